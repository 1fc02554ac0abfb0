//! The software with which the commands of `swarm run` run: `--with`, `--conda`, `--image` and
//! `--ship`.
//!
//! Invariant: `--dry-run` neither pulls, installs nor packs an environment.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::PathBuf;

use swarm_api::display::sanitize;
use swarm_api::{ApiError, ErrorCode};
use swarm_client::NamedPathRules;
use swarm_client::environment::{
    BuiltEnvironment, ImageRequest, ImageShell, LocalSoftwareRequest, SoftwareRecipe,
    activate_conda,
};
use swarm_client::library_error;
use swarm_environment::{CondaActivation, EnvironmentPreview, ExtraFiles, ShipPolicy, UserShell};
use swarm_jobfile::ImageSelection;
use swarm_protocol::{PlacementConstraint, StageSpec};
use swarm_workspace::capture::InvokedPrograms;

use super::commands::CapturedCommands;
use super::target::RunTarget;
use crate::args::RunArgs;
use crate::node::working_directory;
use crate::terminal;

/// The program that runs each command line.
pub(super) const SHELL: &str = "bash";
/// The one that does so in an image without bash.
const POSIX_SHELL: &str = "sh";

/// The user's shell, as the software options change it.
pub(super) struct SubmitterShell {
    pub(super) working_directory: PathBuf,
    /// The exported variables, after `conda` has been activated.
    pub(super) variables: Vec<(OsString, OsString)>,
    pub(super) user_shell: UserShell,
    conda: Option<CondaActivation>,
}

/// The environment of the previous part of a run, with the programs and paths for which it was built.
#[derive(Default)]
pub(super) struct SoftwareCache(Option<((InvokedPrograms, Vec<String>), CommandSoftware)>);

/// The environment of a job of commands.
#[derive(Clone)]
pub(super) struct CommandSoftware {
    pub(super) environment: BuiltEnvironment,
    /// The program that runs each line.
    pub(super) shell: &'static str,
}

impl SubmitterShell {
    pub(super) fn path_rules<'a>(&'a self, args: &'a RunArgs) -> NamedPathRules<'a> {
        NamedPathRules::new(&self.working_directory, &args.exclude)
    }

    /// Creates the environment of `--conda`, if the job will be submitted.
    pub(super) fn activate(args: &RunArgs) -> Result<Self, ApiError> {
        if args.image.is_some() && args.ship == Some(ShipPolicy::Never) {
            let message = "`--image` cannot be combined with `--ship never`";
            return Err(ApiError::new(ErrorCode::Usage, message).hint("remove one of them"));
        }
        let working_directory = working_directory()?;
        let mut variables = args.inherited_variables.clone();
        let conda = args.conda.as_deref().filter(|_| !args.parallel.dry_run);
        let conda = conda.map(|path| {
            activate_conda(
                &*terminal::frontend(),
                path,
                NamedPathRules::new(&working_directory, &args.exclude),
                &mut variables,
            )
        });
        Ok(Self {
            conda: conda.transpose()?,
            user_shell: UserShell::new(&working_directory, &variables)
                .with_excludes(&args.exclude)
                .map_err(|error| library_error(ErrorCode::Usage, &error, None))?,
            working_directory,
            variables,
        })
    }
}

impl SoftwareCache {
    /// Builds the environment of a job, unless the previous one has needed the same.
    pub(super) fn get_or_build(
        &mut self,
        args: &RunArgs,
        target: &RunTarget,
        captured: &CapturedCommands<'_>,
        stage: &StageSpec,
    ) -> Result<CommandSoftware, ApiError> {
        let key = (
            captured.workspace.programs.clone(),
            shipped_words(args, captured),
        );
        let software = match self.0.take() {
            Some((known, software)) if known == key || args.image.is_some() => software,
            _ => CommandSoftware::build(args, target, captured, stage)?,
        };
        Ok(self.0.insert((key, software)).1.clone())
    }
}

impl CommandSoftware {
    /// Pulls the image, or packs the programs of the commands. `stage` has the job's conditions.
    fn build(
        args: &RunArgs,
        target: &RunTarget,
        captured: &CapturedCommands<'_>,
        stage: &StageSpec,
    ) -> Result<Self, ApiError> {
        match &args.image {
            None if args.in_place => Ok(Self {
                environment: BuiltEnvironment::default(),
                shell: SHELL,
            }),
            Some(image) => Self::pull_image(image, args, target, captured.shell),
            None => Ok(Self {
                environment: pack_programs(args, target, captured, stage)?,
                shell: SHELL,
            }),
        }
    }

    fn pull_image(
        image: &str,
        args: &RunArgs,
        target: &RunTarget,
        shell: &SubmitterShell,
    ) -> Result<Self, ApiError> {
        let request = ImageRequest {
            frontend: &terminal::frontend(),
            selection: &ImageSelection::Single(image.to_owned()),
            path_rules: shell.path_rules(args),
            overridden_variables: &explicit_variable_names(args),
            variables: &[],
        };
        let (environment, shell) = request.pull(&target.platforms)?;
        let image = sanitize(image);
        let shell = match shell {
            ImageShell::Bash => SHELL,
            ImageShell::Posix => {
                stderr_line!("warning: `{image}` has no bash, so its `sh` runs the commands");
                POSIX_SHELL
            }
            ImageShell::None => {
                let message = format!("the image `{image}` has no shell to run the commands");
                return Err(ApiError::new(ErrorCode::Invalid, message).hint(
                    "use a job file with `image` and `command`, which starts the program directly",
                ));
            }
        };
        Ok(Self { environment, shell })
    }
}

fn pack_programs(
    args: &RunArgs,
    target: &RunTarget,
    captured: &CapturedCommands<'_>,
    stage: &StageSpec,
) -> Result<BuiltEnvironment, ApiError> {
    // An attached run cannot replace its environment, and may be detached at any time. Only on a
    // single machine would every user pay for the rare upgrade between submission and start.
    let has_other_nodes = target.nodes.iter().any(|node| !target.is_local(node));
    with_request(
        args,
        captured,
        &installed_programs(args, stage),
        |mut request| {
            request.expects_upgrades = args.detach || has_other_nodes;
            request.build(&target.platforms)
        },
    )
}

/// Finds the paths that the programs of the commands would bring along.
pub(super) fn preview_programs(
    args: &RunArgs,
    captured: &CapturedCommands<'_>,
) -> Result<EnvironmentPreview, ApiError> {
    with_request(args, captured, &BTreeSet::new(), |request| {
        request.preview()
    })
}

fn with_request<T>(
    args: &RunArgs,
    captured: &CapturedCommands<'_>,
    installed_programs: &BTreeSet<&str>,
    use_request: impl FnOnce(LocalSoftwareRequest<'_>) -> T,
) -> T {
    let variables = captured.environment.variables.iter();
    let variables = variables.map(|(name, value)| (name.as_str().into(), value.as_str().into()));
    let variables = Vec::from_iter(variables);
    let mut conda = captured.shell.conda.clone();
    if let Some(conda) = &mut conda {
        let explicit = explicit_variable_names(args);
        conda.variables.retain(|it| !explicit.contains(&*it.0));
    }
    let software = LocalSoftwareRequest {
        frontend: &*terminal::frontend(),
        programs: &captured.workspace.programs,
        installed_programs,
        with: &shipped_words(args, captured),
        conda,
        extra: ExtraFiles::default(),
        variables: &variables,
        working_directory: &captured.shell.working_directory,
        shell: &captured.shell.user_shell,
        for_volunteers: false,
        has_workspace: true,
        expects_upgrades: false,
        ship: args.ship.unwrap_or_default(),
    };
    use_request(software)
}

/// What a continuation needs in order to ship further programs, unless the options rule that out.
pub(super) fn recipe(
    args: &RunArgs,
    captured: &CapturedCommands<'_>,
    stage: &StageSpec,
) -> Option<SoftwareRecipe> {
    let is_extensible = !args.in_place
        && args.image.is_none()
        && args.conda.is_none()
        && args.ship != Some(ShipPolicy::Never)
        && installed_programs(args, stage).is_empty();
    is_extensible.then(|| SoftwareRecipe {
        programs: captured.workspace.programs.clone(),
        with: shipped_words(args, captured),
        ships_always: args.ship == Some(ShipPolicy::Always),
    })
}

/// The programs that `--where` requires nodes to have. Only the first conditions come from there.
fn installed_programs<'a>(args: &RunArgs, stage: &'a StageSpec) -> BTreeSet<&'a str> {
    let conditions = stage.options.placement.require.iter();
    let conditions = conditions.take(args.job.conditions.len());
    conditions
        .filter_map(PlacementConstraint::tested_program)
        .collect()
}

/// The words of `--with`, and the workspace's files in `/usr`, which can only replace shipped ones.
fn shipped_words(args: &RunArgs, captured: &CapturedCommands<'_>) -> Vec<String> {
    let system_files = captured.workspace.manifest.system_files.iter();
    let system_files = system_files.map(|file| file.path.to_string());
    let system_files = system_files.filter(|path| path.starts_with("/usr/"));
    args.with.iter().cloned().chain(system_files).collect()
}

/// The names of the variables that `--env` sets or passes on.
fn explicit_variable_names(args: &RunArgs) -> BTreeSet<&str> {
    let names = args.env.iter().flat_map(|it| match it.split_once('=') {
        Some((name, _value)) => vec![name],
        None => it.split(',').collect(),
    });
    names.collect()
}
