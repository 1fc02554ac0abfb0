//! Which nodes may hold secrets. Whoever can submit a job can make a task print a secret, so all of them must be the owner's machines.

use super::Admission;

/// Why a node may not give secrets to tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SecretsRefused {
    /// Everyone may submit jobs.
    #[error("--secret is refused in an open swarm: every machine that reaches it could read the secrets")]
    OpenSwarm,
    /// The jobs are those of another owner.
    #[error("--secret is refused on a volunteer: the owner of the swarm could read the secrets")]
    Volunteer,
}

impl Admission {
    /// Checks that this node may give secrets to tasks. The answer can change when it joins a swarm, since it learns its role only then.
    pub fn check_secrets(&self) -> Result<(), SecretsRefused> {
        if !self.roster.is_closed() {
            return Err(SecretsRefused::OpenSwarm);
        }
        if self.is_volunteering() { Err(SecretsRefused::Volunteer) } else { Ok(()) }
    }
}
