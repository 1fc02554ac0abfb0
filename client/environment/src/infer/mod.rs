//! Infers an environment from the programs that the submitter's shell would run.
//!
//! The result has up to three variants, of which a node uses the first that fits:
//! 1. For nodes with the submitter's installed software: only what is not in system directories.
//! 2. For other nodes of the same architecture: a whole root file system.
//! 3. For nodes with their own copies of the programs, where those can be equivalent.
//!
//! Invariants:
//! - While all nodes have the submitter's software, no system file is packed, and the package
//!   database is not read, unless an upgrade of a node could otherwise strand the job.
//! - A program in the submitter's `PATH` that a variant lacks has a stub, with the exceptions that
//!   `stubs` lists.
//!
//! `selection` follows the programs, `plan` arranges the variants, and `system` adds the packages.

mod elf;
mod error;
mod files;
mod libraries;
mod paths;
mod plan;
mod program_file;
mod selection;
mod stubs;
mod system;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::env::consts::ARCH;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{env, mem};

use swarm_protocol::workspace::WorkspacePath;
use swarm_protocol::{ENVIRONMENT_DIRECTORY, EnvironmentRoot, EnvironmentTarget};

pub use self::error::InferenceError;
pub use self::libraries::{LINKER_CACHE_FILE, installed_libraries};
use self::paths::FileSystemRoot;
use self::plan::{EnvironmentPlan, InstalledPlan, NativePlan};
use self::system::InstalledSystem;
use crate::{LayerContents, LayerPacker, PackProgress, PackedEnvironment, PackedLayer, UserShell};

/// Maximum unpacked size of a root file system that [`ShipPolicy::Auto`] ships.
pub const AUTO_SHIP_BYTES_MAX: u64 = 2_000_000_000;

/// When the submitter's system programs are shipped. Programs outside the system directories always
/// are, since no sandbox would have them otherwise.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ShipPolicy {
    /// If a known node needs them, or would after an upgrade, up to [`AUTO_SHIP_BYTES_MAX`].
    #[default]
    Auto,
    Always,
    Never,
}

/// Text that is not the name of a [`ShipPolicy`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected `auto`, `always` or `never`, but found `{0}`")]
pub struct InvalidShipPolicy(String);

/// A known node that runs commands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodePlatform {
    pub name: String,
    pub arch: String,
    /// The value of its [`SYSTEM_LABEL`](swarm_protocol::SYSTEM_LABEL).
    pub fingerprint: Option<String>,
}

/// The programs of a job, and where it is submitted.
pub struct InferenceRequest<'a> {
    pub programs: Vec<RequestedProgram>,
    /// Names of programs, or paths of files and directories, all of which must exist.
    pub with: &'a [String],
    /// Installation prefixes that are shipped, and whose programs come first in `PATH`.
    pub prefixes: Vec<PathBuf>,
    pub extra: ExtraFiles,
    /// The user's environment variables.
    pub variables: &'a [(OsString, OsString)],
    /// Differs from `variables` in having what tasks do not get.
    pub shell: &'a UserShell,
    pub working_directory: &'a Path,
    /// Whether untrusted nodes can read the environment. It then has fewer of the user's own files.
    pub for_volunteers: bool,
    /// Whether the job has a workspace, which sends the user's scripts and variables itself.
    /// Without one, a program that is given by its path is also available under its file name.
    pub has_workspace: bool,
    pub ship: ShipPolicy,
    /// Whether the job must also start on a node whose software changes after the submission.
    pub expects_upgrades: bool,
    pub nodes: &'a [NodePlatform],
    pub cache_directory: &'a Path,
    /// Work is planned in up to three parts, which add up.
    pub on_progress: &'a (dyn Fn(PackProgress) + Sync),
}

/// A program that a job's command names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestedProgram {
    /// A name to look up in `PATH`, or a path if it has a `/`.
    pub name: String,
    /// False for a guess, such as a word in a branch, which need not exist.
    pub is_required: bool,
}

/// Files that the caller has selected itself, as the Python SDK does with packages.
#[derive(Clone, Debug, Default)]
pub struct ExtraFiles {
    /// The libraries of their ELF files are added.
    pub layers: Vec<LayerContents>,
    pub mounts: BTreeSet<PathBuf>,
    pub variables: Vec<(String, String)>,
    /// The absolute path of a Python, which tasks find under its file name. It is shipped with its
    /// standard library and shared libraries, but without any packages.
    pub interpreter: Option<PathBuf>,
    /// What replaces the other fields on nodes that use their own programs. If there are layers or
    /// an interpreter, no node does so without it.
    pub portable: Option<PortableFiles>,
}

/// Files that work on any architecture. They are packed only if a known node needs them.
#[derive(Clone, Debug, Default)]
pub struct PortableFiles {
    /// The programs that a node must have.
    pub programs: BTreeSet<String>,
    /// These must be outside the system directories.
    pub layers: Vec<LayerContents>,
    pub mounts: BTreeSet<PathBuf>,
    pub variables: Vec<(String, String)>,
}

/// The result of [`infer_environment`].
#[derive(Debug, Default)]
pub struct InferredEnvironment {
    pub packed: PackedEnvironment,
    /// The names to use in a message about what is shipped.
    pub shipped_programs: Vec<String>,
    /// The directories of editable installs from which only the modules are shipped.
    pub import_directories: BTreeSet<PathBuf>,
    /// The versions of the submitter's system programs. Empty unless a known node will use its own.
    pub versions: BTreeMap<String, String>,
    /// Messages for the user, without the `warning:` prefix.
    pub warnings: Vec<String>,
}

/// The result of [`preview_environment`].
#[derive(Debug)]
pub struct EnvironmentPreview {
    /// The files and directories outside the system directories that would be shipped.
    pub paths: BTreeSet<WorkspacePath>,
    /// Messages for the user, without the `warning:` prefix.
    pub warnings: Vec<String>,
}

/// Packs the variants of a plan that the nodes need.
struct VariantPacker<'a> {
    request: &'a InferenceRequest<'a>,
    fingerprint: &'a str,
    system: InstalledSystem<'a>,
    packer: LayerPacker,
    result: InferredEnvironment,
}

/// Finds the files that the requested programs need, and packs those that the nodes lack. Blocks.
///
/// If this machine lacks a required program, or does not run Linux, nodes use their own programs.
///
/// # Errors
///
/// If a file cannot be read or must not be shipped, or if no node could run the result.
pub fn infer_environment(
    mut request: InferenceRequest<'_>,
) -> Result<InferredEnvironment, InferenceError> {
    let extra = mem::take(&mut request.extra);
    let plan = EnvironmentPlan::new(&request, extra, cfg!(target_os = "linux"))?;
    let fingerprint = swarm_layers::system_fingerprint();
    let root = FileSystemRoot::new("/");
    VariantPacker::new(&request, root, &fingerprint).pack(plan, AUTO_SHIP_BYTES_MAX)
}

/// Like [`infer_environment`], but packs nothing. Blocks.
///
/// # Errors
///
/// If a file cannot be read or must not be shipped.
pub fn preview_environment(
    mut request: InferenceRequest<'_>,
) -> Result<EnvironmentPreview, InferenceError> {
    let extra = mem::take(&mut request.extra);
    let plan = EnvironmentPlan::new(&request, extra, cfg!(target_os = "linux"))?;
    let native = plan.native.map(|it| it.variant);
    let variants = native
        .into_iter()
        .chain(plan.installed.map(|it| it.variant));
    let mounts = variants.flat_map(|it| it.manifest.mounts);
    let paths = mounts.filter(|it| it.as_bytes() != ENVIRONMENT_DIRECTORY.as_bytes());
    Ok(EnvironmentPreview {
        paths: paths.collect(),
        warnings: plan.warnings,
    })
}

impl FromStr for ShipPolicy {
    type Err = InvalidShipPolicy;

    fn from_str(text: &str) -> Result<Self, InvalidShipPolicy> {
        match text {
            "auto" => Ok(Self::Auto),
            "always" => Ok(Self::Always),
            "never" => Ok(Self::Never),
            _ => Err(InvalidShipPolicy(text.to_owned())),
        }
    }
}

impl InferenceRequest<'_> {
    /// The value of one of the user's variables, unless it is empty.
    fn variable(&self, name: &str) -> Option<&OsStr> {
        let (_, value) = self.variables.iter().rfind(|(it, _)| it == name)?;
        Some(value.as_os_str()).filter(|it| !it.is_empty())
    }

    /// The absolute paths in a variable such as `PATH`.
    fn directories(&self, name: &str) -> Vec<PathBuf> {
        let entries = self.variable(name).into_iter().flat_map(env::split_paths);
        entries.map(|it| self.working_directory.join(it)).collect()
    }
}

impl<'a> VariantPacker<'a> {
    fn new(request: &'a InferenceRequest<'a>, root: FileSystemRoot, fingerprint: &'a str) -> Self {
        Self {
            request,
            fingerprint,
            system: InstalledSystem::new(root, fingerprint, request.cache_directory),
            packer: LayerPacker::new(request.cache_directory),
            result: InferredEnvironment::default(),
        }
    }

    fn pack(
        mut self,
        plan: EnvironmentPlan,
        auto_bytes_max: u64,
    ) -> Result<InferredEnvironment, InferenceError> {
        self.result.shipped_programs = plan.shipped_programs;
        self.result.import_directories = plan.import_directories;
        self.result.warnings = plan.warnings;
        if let Some(native) = plan.native {
            let root_layers = self.pack_root(&native, auto_bytes_max, plan.installed.as_ref())?;
            self.add_native_variants(native, root_layers)?;
        }
        if let Some(installed) = plan.installed {
            self.add_installed_variant(installed)?;
        }
        Ok(self.result)
    }

    /// The layers for the system directories, if they are to be shipped.
    fn pack_root(
        &mut self,
        plan: &NativePlan,
        auto_bytes_max: u64,
        installed: Option<&InstalledPlan>,
    ) -> Result<Option<Vec<PackedLayer>>, InferenceError> {
        let nodes = self.request.nodes;
        let is_needed = nodes.iter().any(|it| it.arch == ARCH && !self.is_alike(it));
        // Any change to a node's software ends its match with the first variant.
        let is_precaution = self.request.ship == ShipPolicy::Auto
            && !is_needed
            && self.request.expects_upgrades
            && installed.is_none_or(|it| it.is_on_demand)
            && nodes.iter().any(|it| self.is_alike(it));
        let (bytes_max, other_bytes) = match self.request.ship {
            ShipPolicy::Always => (u64::MAX, 0),
            ShipPolicy::Auto if is_needed || is_precaution => {
                let layers = [&plan.variant.layers, &plan.system_layers];
                let bytes = layers.map(|it| self.packer.unpacked_bytes(it));
                (auto_bytes_max, bytes.iter().sum())
            }
            ShipPolicy::Auto | ShipPolicy::Never => return Ok(None),
        };
        let system = self.system.pack(
            &plan.system,
            &swarm_layers::visible_config_paths(),
            bytes_max.saturating_sub(other_bytes),
            &self.packer,
            self.request.on_progress,
        )?;
        let Some(mut layers) = system.layers else {
            if is_precaution {
                return Ok(None);
            }
            let unpacked_bytes = system.unpacked_bytes + other_bytes;
            let error = InferenceError::TooLarge { unpacked_bytes };
            if installed.is_none() && !nodes.iter().any(|it| self.is_alike(it)) {
                return Err(error);
            }
            self.result.warnings.push(format!(
                "{error}, so nodes need their own programs; set the `ship` option to `always` to ship it anyway"
            ));
            return Ok(None);
        };
        if !is_precaution {
            self.result.warnings.extend(system.warnings);
        }
        layers.extend(self.pack_layers(&plan.system_layers)?);
        Ok(Some(layers))
    }

    fn add_native_variants(
        &mut self,
        plan: NativePlan,
        root_layers: Option<Vec<PackedLayer>>,
    ) -> Result<(), InferenceError> {
        let layers = self.pack_layers(&plan.variant.layers)?;
        let mut manifest = plan.variant.manifest;
        let packed = &mut self.result.packed;
        let target = EnvironmentTarget::System(self.fingerprint.to_owned());
        packed.add_variant(target, manifest.clone(), layers.clone())?;
        if let Some(root_layers) = root_layers {
            manifest.root = EnvironmentRoot::Layers;
            // The stubs in the system directories are links into this one.
            let stub_directory = WorkspacePath::new(ENVIRONMENT_DIRECTORY);
            manifest
                .mounts
                .insert(stub_directory.expect("it is normalized"));
            let target = EnvironmentTarget::Arch(ARCH.to_owned());
            packed.add_variant(target, manifest, root_layers.into_iter().chain(layers))?;
        }
        Ok(())
    }

    fn add_installed_variant(&mut self, plan: InstalledPlan) -> Result<(), InferenceError> {
        let variants = &self.result.packed.environment.variants;
        let is_served = |node: &NodePlatform| {
            variants.iter().any(|variant| match &variant.target {
                EnvironmentTarget::System(_) => self.is_alike(node),
                EnvironmentTarget::Arch(arch) => node.arch == *arch,
                EnvironmentTarget::Installed(_) => false,
            })
        };
        if !self.request.nodes.iter().all(is_served) {
            self.result.versions = self.system.versions(&plan.local_programs)?;
        } else if plan.is_on_demand && !variants.is_empty() {
            return Ok(());
        }
        let layers = self.pack_layers(&plan.variant.layers)?;
        let target = EnvironmentTarget::Installed(plan.programs);
        self.result
            .packed
            .add_variant(target, plan.variant.manifest, layers)?;
        Ok(())
    }

    fn pack_layers(&self, layers: &[LayerContents]) -> Result<Vec<PackedLayer>, InferenceError> {
        if layers.is_empty() {
            return Ok(Vec::new());
        }
        Ok(self.packer.pack(layers, self.request.on_progress)?)
    }

    /// Whether a node has the same installed software as this machine.
    fn is_alike(&self, node: &NodePlatform) -> bool {
        node.fingerprint.as_deref() == Some(self.fingerprint)
    }
}

/// Formats a size, rounded up so that one above a limit does not look equal to it.
fn gigabytes(bytes: u64) -> String {
    let tenths = bytes.div_ceil(100_000_000);
    format!("{}.{} GB", tenths / 10, tenths % 10)
}
