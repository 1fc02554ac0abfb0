//! What the environment of a job of commands was built from, so that a continuation can ship more.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use serde::{Deserialize, Serialize};
use swarm_api::view::NodeListEntry;
use swarm_api::{ApiError, ErrorCode};
use swarm_environment::{ExtraFiles, ShipPolicy, UserShell};
use swarm_protocol::workspace::WorkspaceManifest;
use swarm_workspace::capture::InvokedPrograms;

use super::{BuiltEnvironment, LocalSoftwareRequest, node_platforms};
use crate::frontend::Frontend;
use crate::library_error;

/// The programs and options of a job that ships the submitter's own software.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SoftwareRecipe {
    pub programs: InvokedPrograms,
    /// The words of `--with`.
    pub with: Vec<String>,
    /// Whether the job has `--ship always`.
    pub ships_always: bool,
}

impl SoftwareRecipe {
    /// Packs the programs for `nodes`, as the shell that `manifest` describes finds them. Blocks.
    pub(crate) fn build(
        &self,
        frontend: &dyn Frontend,
        manifest: &WorkspaceManifest,
        nodes: &[NodeListEntry],
    ) -> Result<BuiltEnvironment, ApiError> {
        let working_directory = Path::new(OsStr::from_bytes(manifest.working_directory.as_bytes()));
        let variables = manifest.variables.iter();
        let variables = Vec::from_iter(
            variables.map(|(name, value)| (name.as_str().into(), value.as_str().into())),
        );
        let shell = UserShell::new(working_directory, &variables)
            .with_excludes(&manifest.excludes)
            .map_err(|error| library_error(ErrorCode::Usage, &error, None))?;
        let request = LocalSoftwareRequest {
            frontend,
            programs: &self.programs,
            installed_programs: &BTreeSet::new(),
            with: &self.with,
            conda: None,
            extra: ExtraFiles::default(),
            variables: &variables,
            shell: &shell,
            working_directory,
            for_volunteers: false,
            has_workspace: true,
            ship: match self.ships_always {
                true => ShipPolicy::Always,
                false => ShipPolicy::Auto,
            },
            expects_upgrades: nodes.len() > 1,
        };
        request.build(&node_platforms(nodes, false))
    }
}
