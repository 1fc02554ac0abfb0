//! Builds an environment from the software that is installed on this machine.
//!
//! See also: `swarm-environment` decides which files that takes.

use std::collections::BTreeSet;
use std::env;
use std::ffi::{OsStr, OsString};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use swarm_api::display::{format_bytes, sanitize};
use swarm_api::{ApiError, ErrorCode};
use swarm_environment::{
    CondaActivation, EnvironmentPreview, ExtraFiles, InferenceError, InferenceRequest,
    InstallationPrefix, NodePlatform, PackProgress, RequestedProgram, ShipPolicy, UserShell,
    create_conda_prefix, infer_environment, is_shim, preview_environment,
};
use swarm_jobfile::text;
use swarm_workspace::capture::{InvokedPrograms, is_credential_variable};

use super::BuiltEnvironment;
use crate::cache::cache_directory;
use crate::error::{inference_error, library_error};
use crate::frontend::{ANNOUNCED_BYTES_MIN, Frontend, TransferProgress};
use crate::named_path::NamedPathRules;

/// What to ship of this machine's software.
pub struct LocalSoftwareRequest<'a> {
    pub frontend: &'a dyn Frontend,
    pub programs: &'a InvokedPrograms,
    /// The programs on which the job has a placement condition, and which nodes therefore have.
    pub installed_programs: &'a BTreeSet<&'a str>,
    /// Further programs and paths.
    pub with: &'a [String],
    pub conda: Option<CondaActivation>,
    pub extra: ExtraFiles,
    /// The variables with which the user would run the programs.
    pub variables: &'a [(OsString, OsString)],
    pub shell: &'a UserShell,
    pub working_directory: &'a Path,
    pub for_volunteers: bool,
    pub has_workspace: bool,
    pub ship: ShipPolicy,
    /// See [`InferenceRequest::expects_upgrades`].
    pub expects_upgrades: bool,
}

impl LocalSoftwareRequest<'_> {
    /// Packs what `nodes` need, and prints the warnings. Blocks.
    pub fn build(self, nodes: &[NodePlatform]) -> Result<BuiltEnvironment, ApiError> {
        let frontend = self.frontend;
        let inferred = self.infer_with(nodes, infer_environment)?;
        print_warnings(frontend, &inferred.warnings);
        Ok(BuiltEnvironment {
            packed: inferred.packed,
            contents: inferred.shipped_programs,
            import_directories: inferred.import_directories,
            versions: inferred.versions,
            images: Vec::new(),
        })
    }

    /// Finds what would be shipped, and prints the warnings. Blocks.
    pub fn preview(self) -> Result<EnvironmentPreview, ApiError> {
        let frontend = self.frontend;
        let preview = self.infer_with(&[], preview_environment)?;
        print_warnings(frontend, &preview.warnings);
        Ok(preview)
    }

    fn infer_with<T>(
        mut self,
        nodes: &[NodePlatform],
        infer: fn(InferenceRequest<'_>) -> Result<T, InferenceError>,
    ) -> Result<T, ApiError> {
        let (programs, ship) = self.programs_and_policy();
        let expand = |path: &String| text::expand_tilde(path.into()).display().to_string();
        let with = Vec::from_iter(self.with.iter().map(expand));
        let mut prefixes = Vec::new();
        if let Some(mut conda) = self.conda {
            if self.for_volunteers {
                withhold_credentials(self.frontend, &mut conda);
            }
            prefixes.push(conda.prefix);
            self.extra.variables.splice(0..0, conda.variables);
        }
        let bar = OnceLock::new();
        let inferred = infer(InferenceRequest {
            programs,
            with: &with,
            prefixes,
            extra: self.extra,
            variables: self.variables,
            shell: self.shell,
            for_volunteers: self.for_volunteers,
            working_directory: self.working_directory,
            has_workspace: self.has_workspace,
            ship,
            expects_upgrades: self.expects_upgrades,
            nodes,
            cache_directory: cache_directory(self.frontend)?,
            on_progress: &|progress| show_progress(self.frontend, &bar, progress),
        });
        drop(bar);
        inferred.map_err(|error| inference_error(&error))
    }

    /// Leaves out the programs that nodes must have. Shipped system directories would hide them.
    pub(super) fn programs_and_policy(&self) -> (Vec<RequestedProgram>, ShipPolicy) {
        let uses_installed = self.ship != ShipPolicy::Always && !self.installed_programs.is_empty();
        let programs = self.programs.iter();
        let programs = programs
            .filter(|(name, _)| !(uses_installed && self.installed_programs.contains(name)))
            .map(|(name, is_required)| RequestedProgram {
                name: name.to_owned(),
                is_required,
            });
        match uses_installed {
            true => (programs.collect(), ShipPolicy::Never),
            false => (programs.collect(), self.ship),
        }
    }
}

/// Creates a conda environment unless it is cached, and activates it in `variables`. Blocks.
pub fn activate_conda(
    frontend: &dyn Frontend,
    specification: &Path,
    path_rules: NamedPathRules<'_>,
    variables: &mut Vec<(OsString, OsString)>,
) -> Result<CondaActivation, ApiError> {
    let base_directory = path_rules.base_directory;
    let specification = base_directory.join(text::expand_tilde(specification.into()));
    path_rules.check(&specification)?;
    let on_start = |message: &str| frontend.progress(sanitize(message));
    let shell = UserShell::new(base_directory, variables);
    let activation = create_conda_prefix(
        &specification,
        &shell,
        cache_directory(frontend)?,
        &on_start,
    )
    .map_err(|error| library_error(ErrorCode::Invalid, &error, error.hint()))?;
    let mut search_path = activation.prefix.join("bin").into_os_string();
    if let Some(inherited) = variable(variables, "PATH") {
        search_path.extend([OsStr::new(":"), inherited]);
    }
    let activated = activation.variables.iter();
    let activated = activated.map(|(name, value)| (name.into(), value.into()));
    for (name, value) in activated.chain([(OsString::from("PATH"), search_path)]) {
        variables.retain(|(inherited, _)| *inherited != name);
        variables.push((name, value));
    }
    Ok(activation)
}

/// Whether a program is part of an installation prefix, or a shim for a program in one.
pub fn is_in_installation(program: &Path, shell: &UserShell) -> bool {
    InstallationPrefix::of_program(program, shell).is_some() || is_shim(program, shell)
}

fn variable<'a>(variables: &'a [(OsString, OsString)], name: &str) -> Option<&'a OsStr> {
    let found = variables.iter().rfind(|(key, _)| key == name);
    found.map(|(_, value)| value.as_os_str())
}

/// The executable that a shell with these `variables` would start for `name`.
pub fn find_on_search_path(name: &str, variables: &[(OsString, OsString)]) -> Option<PathBuf> {
    let is_executable = |path: &PathBuf| {
        let metadata = path.metadata();
        metadata.is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o111 != 0)
    };
    let directories = env::split_paths(variable(variables, "PATH")?);
    directories.map(|it| it.join(name)).find(is_executable)
}

/// Removes the credentials from the variables that activation has set.
fn withhold_credentials(frontend: &dyn Frontend, conda: &mut CondaActivation) {
    let credentials = conda
        .variables
        .extract_if(.., |(name, value)| is_credential_variable(name, value));
    for (name, _) in credentials {
        let name = sanitize(&name);
        frontend.warn(format!(
            "volunteers do not get conda's {name}, which may be a credential"
        ));
    }
}

fn print_warnings(frontend: &dyn Frontend, warnings: &[String]) {
    for warning in warnings {
        frontend.warn(sanitize(warning));
    }
}

fn show_progress(
    frontend: &dyn Frontend,
    transfer: &OnceLock<Box<dyn TransferProgress>>,
    progress: PackProgress,
) {
    let transfer = transfer.get_or_init(|| frontend.start_transfer(1, 0));
    match progress {
        PackProgress::Planned { bytes, .. } => {
            if bytes > ANNOUNCED_BYTES_MIN {
                let size = format_bytes(bytes);
                frontend.progress(format!("packing {size} of installed software"));
            }
            transfer.add_work(bytes);
            transfer.describe("packing programs");
        }
        PackProgress::Packed { bytes } => transfer.advance(bytes),
    }
}
