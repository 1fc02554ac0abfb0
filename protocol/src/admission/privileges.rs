//! Which nodes may hold secrets, or run tasks without a sandbox. Either gives anyone who can submit a
//! job what belongs to the node's owner, so all submitters must be the owner's machines.
//!
//! There is no role for outsiders who may only submit jobs, since their native code cannot be run
//! safely. A machine that only submits is a trusted node with `--slots 0`.

use super::NodeAdmissionState;

/// Why a node may not give secrets to tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SecretsRefused {
    /// Any node may submit jobs to an open swarm.
    #[error(
        "--secret is refused in an open swarm: every machine that reaches it could read the secrets"
    )]
    OpenSwarm,
    /// A volunteer runs jobs that belong to someone else.
    #[error("--secret is refused on a volunteer: the owner of the swarm could read the secrets")]
    Volunteer,
}

/// Why a node may not run tasks without a sandbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoSandboxRefused {
    /// Any node may submit jobs to an open swarm.
    #[error(
        "--no-sandbox is refused in an open swarm: every machine that reaches it could use your account"
    )]
    OpenSwarm,
    /// A volunteer runs jobs that belong to someone else.
    #[error(
        "--no-sandbox is refused on a volunteer: the owner of the swarm could use your account"
    )]
    Volunteer,
}

impl NodeAdmissionState {
    /// Checks that the local node may run tasks without a sandbox. The result can change when the
    /// node joins a swarm and learns its role.
    pub fn check_no_sandbox(&self) -> Result<(), NoSandboxRefused> {
        self.check_secrets().map_err(|refusal| match refusal {
            SecretsRefused::OpenSwarm => NoSandboxRefused::OpenSwarm,
            SecretsRefused::Volunteer => NoSandboxRefused::Volunteer,
        })
    }

    /// Checks that the local node may expose secrets to tasks. The result can change when the node
    /// joins a swarm and learns its role.
    pub fn check_secrets(&self) -> Result<(), SecretsRefused> {
        if !self.roster.is_closed() {
            return Err(SecretsRefused::OpenSwarm);
        }
        if self.is_volunteering() {
            Err(SecretsRefused::Volunteer)
        } else {
            Ok(())
        }
    }
}
