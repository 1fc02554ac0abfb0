//! Resolves the keys of a job file that need this machine: its programs, images and URLs.
//!
//! Invariants:
//! - Stages that need the same software share one environment, which is built once.
//! - A preview downloads, installs and packs nothing.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::env::consts::ARCH;
use std::env::{self};
use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::sync::Arc;

use swarm_api::view::NodeListEntry;
use swarm_api::{ApiError, ErrorCode, RemoteNodeClient};
use swarm_environment::{ExtraFiles, NodePlatform, ShipPolicy, UserShell};
use swarm_jobfile::{
    BlobContentSource, ImageSelection, LocalBlobToUpload, ResolvedEnvironment, ShipSetting,
    StageEnvironmentRequest, SubmitterResolver, text,
};
use swarm_protocol::{ENVIRONMENT_PROGRAMS_MAX, EnvironmentTarget, EnvironmentVariant, Hash};
use swarm_workspace::capture::InvokedPrograms;

use super::{
    BuiltEnvironment, ImageRequest, LocalSoftwareRequest, activate_conda, find_on_search_path,
    node_platforms,
};
use crate::blocking::block_on_thread;
use crate::error::library_error;
use crate::frontend::Frontend;
use crate::named_path::NamedPathRules;
use crate::remote::remote_client;

/// How much of an input script is searched for programs.
const SCRIPT_BYTES_MAX: u64 = 1 << 20;

/// The [`SubmitterResolver`] of this machine.
pub struct JobFileSubmitter {
    frontend: Arc<dyn Frontend>,
    is_preview: bool,
    /// The node that knows the swarm, unless it is an embedded one.
    client: Option<RemoteNodeClient>,
    nodes: OnceCell<Vec<NodeListEntry>>,
    built: RefCell<BTreeMap<SoftwareKey, BuiltEnvironment>>,
    first_failure: RefCell<Option<ApiError>>,
}

/// Everything about a stage that its environment depends on.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SoftwareKey {
    Image(ImageSelection),
    Local {
        programs: InvokedPrograms,
        installed_programs: Vec<String>,
        conda: Option<String>,
        with: Vec<String>,
        ship: ShipSetting,
    },
}

impl JobFileSubmitter {
    /// Builds environments for the swarm of `client`, or without one for an embedded node.
    pub fn new(frontend: Arc<dyn Frontend>, client: Option<RemoteNodeClient>) -> Self {
        Self {
            frontend,
            is_preview: false,
            client,
            nodes: OnceCell::new(),
            built: RefCell::default(),
            first_failure: RefCell::default(),
        }
    }

    /// Only estimates which nodes an environment would suit. The job must not be submitted, because
    /// its blobs do not exist.
    pub fn preview(frontend: Arc<dyn Frontend>) -> Self {
        Self {
            is_preview: true,
            ..Self::new(frontend, None)
        }
    }

    /// The first error, with the code and the hint that a diagnostic lacks.
    pub fn take_failure(&self) -> Option<ApiError> {
        self.first_failure.take()
    }

    pub fn take_environments(&self) -> Vec<BuiltEnvironment> {
        self.built.take().into_values().collect()
    }

    fn build(
        &self,
        request: &StageEnvironmentRequest<'_>,
        programs: &InvokedPrograms,
    ) -> Result<BuiltEnvironment, ApiError> {
        let path_rules = NamedPathRules::new(request.base_directory, &[]);
        if let Some(selection) = &request.image {
            let image = ImageRequest {
                frontend: &self.frontend,
                selection,
                path_rules,
                overridden_variables: &BTreeSet::new(),
                variables: &[],
            };
            return match self.is_preview {
                true => image.check().map(|()| estimate_image(selection)),
                false => Ok(image.pull(&self.platforms(request)?)?.0),
            };
        }
        let nodes = self.platforms(request)?;
        let mut variables = Vec::from_iter(env::vars_os());
        let conda = match request.conda.map(Path::new) {
            Some(path) if self.is_preview => {
                check_exists(request.base_directory, path).map(|()| None)
            }
            Some(path) => {
                activate_conda(&*self.frontend, path, path_rules, &mut variables).map(Some)
            }
            None => Ok(None),
        };
        let software = LocalSoftwareRequest {
            frontend: &*self.frontend,
            programs,
            installed_programs: &request.installed_programs,
            with: &request.with,
            conda: conda?,
            extra: ExtraFiles::default(),
            variables: &variables,
            shell: &UserShell::new(request.base_directory, &variables),
            working_directory: request.base_directory,
            for_volunteers: request.allows_volunteers,
            has_workspace: false,
            expects_upgrades: true,
            ship: match request.ship {
                ShipSetting::Auto => ShipPolicy::Auto,
                ShipSetting::Always => ShipPolicy::Always,
                ShipSetting::Never => ShipPolicy::Never,
            },
        };
        match self.is_preview {
            true => Ok(estimate_local(&software, request.conda.is_some())),
            false => software.build(&nodes),
        }
    }

    fn platforms(
        &self,
        request: &StageEnvironmentRequest<'_>,
    ) -> Result<Vec<NodePlatform>, ApiError> {
        Ok(node_platforms(self.nodes()?, request.allows_volunteers))
    }

    fn nodes(&self) -> Result<&[NodeListEntry], ApiError> {
        match (self.nodes.get(), &self.client) {
            (Some(nodes), _) => Ok(nodes),
            (None, None) => Ok(&[]),
            (None, Some(client)) => {
                let nodes = block_on_thread(async || client.nodes().await)?;
                Ok(self.nodes.get_or_init(|| nodes.items))
            }
        }
    }

    fn fail(&self, failure: ApiError) -> String {
        let message = failure.message.clone();
        self.first_failure.borrow_mut().get_or_insert(failure);
        message
    }
}

impl SubmitterResolver for JobFileSubmitter {
    fn environment(
        &self,
        request: &StageEnvironmentRequest<'_>,
    ) -> Result<ResolvedEnvironment, String> {
        if uses_only_the_nodes_software(request) {
            return Ok(ResolvedEnvironment::default());
        }
        let programs = invoked_programs(request);
        let key = SoftwareKey::new(request, &programs);
        let mut built = self.built.borrow_mut();
        let environment = match built.remove(&key) {
            Some(environment) => environment,
            None => self.build(request, &programs).map_err(|it| self.fail(it))?,
        };
        let environment = built.entry(key).or_insert(environment);
        Ok(ResolvedEnvironment {
            environment: environment.packed.environment.clone(),
            blobs: environment.blobs(),
        })
    }

    fn download(&self, url: &str, sha256: Option<&str>) -> Result<LocalBlobToUpload, String> {
        if self.is_preview {
            return Ok(LocalBlobToUpload {
                hash: Hash::of(&[]),
                len: 0,
                location: BlobContentSource::Memory(Vec::new()),
            });
        }
        let frontend = &self.frontend;
        let downloaded = block_on_thread(async || {
            let downloaded = remote_client(frontend)?.download(url, sha256).await;
            downloaded.map_err(|error| library_error(ErrorCode::Invalid, &error, error.hint()))
        });
        let downloaded = downloaded.map_err(|failure| self.fail(failure))?;
        Ok(LocalBlobToUpload {
            hash: downloaded.blob.hash,
            len: downloaded.blob.len,
            location: BlobContentSource::File(downloaded.file),
        })
    }
}

impl SoftwareKey {
    fn new(request: &StageEnvironmentRequest<'_>, programs: &InvokedPrograms) -> Self {
        let installed_programs = request.installed_programs.iter();
        match &request.image {
            Some(image) => Self::Image(image.clone()),
            None => Self::Local {
                programs: programs.clone(),
                installed_programs: installed_programs.map(|&it| it.to_owned()).collect(),
                conda: request.conda.map(str::to_owned),
                with: request.with.clone(),
                ship: request.ship,
            },
        }
    }
}

/// Whether `where` asks for the node's own copy of the command, and no key asks to ship anything.
fn uses_only_the_nodes_software(request: &StageEnvironmentRequest<'_>) -> bool {
    let mut programs = request.commands.iter().filter_map(|argv| argv.first());
    programs.all(|name| request.installed_programs.contains(name.as_str()))
        && request.ship != ShipSetting::Always
        && request.image.is_none()
        && request.conda.is_none()
        && request.with.is_empty()
}

fn invoked_programs(request: &StageEnvironmentRequest<'_>) -> InvokedPrograms {
    let mut programs = InvokedPrograms::default();
    programs.add_commands(&request.commands, &|path| read_input(request, path));
    if request.sets_search_path {
        // The other programs may be among the inputs.
        programs.relax(|name| request.commands.iter().any(|argv| argv[0] == name));
    }
    programs
}

/// Reads the start of the input that a task has at `path`.
fn read_input(request: &StageEnvironmentRequest<'_>, path: &str) -> Option<Vec<u8>> {
    let relative = path.strip_prefix("/in/").or(path.strip_prefix("./"));
    match request.input_files.get(relative.unwrap_or(path))? {
        BlobContentSource::Memory(bytes) => Some(bytes.clone()),
        BlobContentSource::File(path) => {
            let mut content = Vec::new();
            let mut start = File::open(path).ok()?.take(SCRIPT_BYTES_MAX);
            start.read_to_end(&mut content).ok()?;
            Some(content)
        }
    }
}

fn check_exists(base_directory: &Path, path: &Path) -> Result<(), ApiError> {
    let metadata = base_directory
        .join(text::expand_tilde(path.into()))
        .metadata();
    metadata.map(drop).map_err(|error| {
        let context = format!("cannot read `{}`", path.display());
        ApiError::with_cause(ErrorCode::Invalid, &context, &error)
            .hint("paths are relative to the job file")
    })
}

/// Assumes that a single image has every architecture.
fn estimate_image(selection: &ImageSelection) -> BuiltEnvironment {
    match selection {
        ImageSelection::Single(_) => with_targets([EnvironmentTarget::Installed(BTreeSet::new())]),
        ImageSelection::ByArchitecture(images) => {
            with_targets(images.keys().cloned().map(EnvironmentTarget::Arch))
        }
    }
}

fn estimate_local(software: &LocalSoftwareRequest<'_>, uses_conda: bool) -> BuiltEnvironment {
    let same_arch = EnvironmentTarget::Arch(ARCH.to_owned());
    if uses_conda {
        return with_targets([same_arch]);
    }
    let (mut programs, ship) = software.programs_and_policy();
    programs.retain(|program| program.is_required);
    let mut names = programs.iter().map(|program| &program.name);
    let installed = names.clone().filter_map(|name| name.parse().ok());
    let installed = installed.take(ENVIRONMENT_PROGRAMS_MAX).collect();
    let can_ship = cfg!(target_os = "linux")
        && ship != ShipPolicy::Never
        && names.all(|name| find_on_search_path(name, software.variables).is_some());
    let shipped = can_ship.then_some(same_arch).into_iter();
    with_targets(shipped.chain([EnvironmentTarget::Installed(installed)]))
}

fn with_targets(targets: impl IntoIterator<Item = EnvironmentTarget>) -> BuiltEnvironment {
    let manifest = Hash::of(&[]);
    let variants = targets.into_iter();
    let variants = variants.map(|target| EnvironmentVariant { target, manifest });
    let mut built = BuiltEnvironment::default();
    built.packed.environment.variants = variants.collect();
    built
}
