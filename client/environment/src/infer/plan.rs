//! The variants of an inferred environment, before anything is packed.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::path::{Path, PathBuf};

use swarm_protocol::workspace::WorkspacePath;
use swarm_protocol::{
    ENVIRONMENT_DIRECTORY, ENVIRONMENT_PROGRAMS_MAX, EnvName, EnvValue, EnvironmentManifest,
    ExecutableName,
};

use super::files::ShippedFiles;
use super::paths::{is_listed, is_standard_directory, is_system_path, workspace_path};
use super::selection::ProgramSelection;
use super::stubs::{SandboxSystem, SearchPathFiles};
use super::system::{BASE_PROGRAMS, SystemNeeds};
use super::{ExtraFiles, InferenceError, InferenceRequest, PortableFiles};
use crate::LayerContents;

/// At least one of the variants is present.
#[derive(Debug)]
pub(super) struct EnvironmentPlan {
    pub native: Option<NativePlan>,
    pub installed: Option<InstalledPlan>,
    pub shipped_programs: Vec<String>,
    pub import_directories: BTreeSet<PathBuf>,
    pub warnings: Vec<String>,
}

/// The submitter's own software.
#[derive(Debug)]
pub(super) struct NativePlan {
    pub variant: VariantPlan,
    /// What nodes with other installed software need in addition.
    pub system: SystemNeeds,
    pub system_layers: Vec<LayerContents>,
}

/// The variant for nodes that use their own programs.
#[derive(Debug)]
pub(super) struct InstalledPlan {
    pub variant: VariantPlan,
    pub programs: BTreeSet<ExecutableName>,
    /// The submitter's files for those programs.
    pub local_programs: BTreeMap<String, PathBuf>,
    /// Whether the variant is too large to pack for nodes that might join later.
    pub is_on_demand: bool,
}

/// A variant on top of the node's system directories.
#[derive(Debug)]
pub(super) struct VariantPlan {
    /// Still without layers.
    pub manifest: EnvironmentManifest,
    pub layers: Vec<LayerContents>,
}

impl EnvironmentPlan {
    /// `extra` stands in for that of the request.
    pub(super) fn new(
        request: &InferenceRequest<'_>,
        mut extra: ExtraFiles,
        is_linux: bool,
    ) -> Result<Self, InferenceError> {
        let mut selection = ProgramSelection::new(request, is_linux)?;
        let missing_program = selection.missing_programs.first().cloned();
        let has_native = is_linux && missing_program.is_none();
        let is_portable =
            extra.portable.is_some() || (extra.interpreter.is_none() && extra.layers.is_empty());
        if !has_native && !is_portable {
            let error = missing_program.map(InferenceError::MissingProgram);
            return Err(error.unwrap_or(InferenceError::NotLinux));
        }
        let has_installed = !has_native || (is_portable && !selection.is_machine_specific);
        let installed = has_installed
            .then(|| InstalledPlan::new(request, &selection, extra.portable.take(), &extra))
            .transpose()?;
        let native = has_native
            .then(|| NativePlan::new(request, &mut selection, extra))
            .transpose()?;
        let mut warnings = Vec::from_iter(selection.warnings);
        // Users of macOS do not expect to have the programs of their nodes.
        if is_linux && !has_native {
            let names = selection
                .missing_programs
                .iter()
                .map(|it| format!("`{it}`"));
            warnings.push(format!(
                "this machine lacks {}, so nodes use their own installed programs",
                Vec::from_iter(names).join(", ")
            ));
        }
        Ok(Self {
            native,
            installed,
            shipped_programs: notable_programs(selection.found_programs),
            import_directories: selection.import_directories,
            warnings,
        })
    }
}

impl NativePlan {
    fn new(
        request: &InferenceRequest<'_>,
        selection: &mut ProgramSelection<'_>,
        extra: ExtraFiles,
    ) -> Result<Self, InferenceError> {
        selection.add_extra(extra)?;
        let mut files = mem::take(&mut selection.files);
        Ok(Self {
            system_layers: mem::take(&mut files.system_layers),
            variant: VariantPlan::new(request, selection, files, None)?,
            system: mem::take(&mut selection.system),
        })
    }
}

impl InstalledPlan {
    fn new(
        request: &InferenceRequest<'_>,
        selection: &ProgramSelection<'_>,
        portable: Option<PortableFiles>,
        extra: &ExtraFiles,
    ) -> Result<Self, InferenceError> {
        let is_on_demand = portable.is_some();
        let portable = portable.unwrap_or_else(|| PortableFiles {
            variables: extra.variables.clone(),
            ..PortableFiles::default()
        });
        let mut files = selection.files.clone();
        files.add_layers(portable.layers);
        files.variables.extend(portable.variables);
        portable
            .mounts
            .into_iter()
            .for_each(|it| files.add_mount(it));
        if let Some(path) = files
            .system_layers
            .iter()
            .filter(|_| is_on_demand)
            .find_map(|layer| layer.entries.keys().next())
        {
            return Err(InferenceError::SystemPath(path.clone()));
        }

        let mut names = Vec::from_iter(portable.programs.iter().chain(&selection.missing_programs));
        names.extend(selection.installed_programs.keys());
        // Stubs stand in for any programs beyond the limit, and nodes are unlikely to lack these.
        names.sort_by_key(|name| is_listed(name, BASE_PROGRAMS));
        names.truncate(ENVIRONMENT_PROGRAMS_MAX);
        let names: BTreeSet<&str> = names.into_iter().map(String::as_str).collect();
        let parse = |name: &&str| {
            name.parse()
                .map_err(|_| InferenceError::InvalidProgramName((*name).to_owned()))
        };
        Ok(Self {
            programs: names.iter().map(parse).collect::<Result<_, _>>()?,
            variant: VariantPlan::new(request, selection, files, Some(&names))?,
            local_programs: selection.installed_programs.clone(),
            is_on_demand,
        })
    }
}

impl VariantPlan {
    /// With `installed_programs`, the variant is for nodes of which nothing else is known.
    fn new(
        request: &InferenceRequest<'_>,
        selection: &ProgramSelection<'_>,
        mut files: ShippedFiles,
        installed_programs: Option<&BTreeSet<&str>>,
    ) -> Result<Self, InferenceError> {
        let search_path = selection.resolved_search_path();
        let (system, installed) = match installed_programs {
            Some(programs) => (SandboxSystem::Unknown, programs),
            None => (SandboxSystem::Submitters, &BTreeSet::new()),
        };
        let stubs =
            SearchPathFiles::new(&search_path, system, &files, &selection.wrappers, installed);

        let mut path_prefix = Vec::from_iter(stubs.first_directory());
        let leading_directories = selection.leading_directories.iter();
        path_prefix.extend(leading_directories.map(PathBuf::from));
        let mut path_suffix = Vec::new();
        if !request.has_workspace {
            let (before, after) = users_directories(search_path, &files);
            path_prefix.extend(
                before
                    .into_iter()
                    .filter(|it| !selection.leading_directories.contains(it)),
            );
            path_suffix = after;
        }
        path_suffix.extend(stubs.last_directory());

        let (mut layers, mut mounts) = files.take_layers(|it| selection.may_hide(it));
        for layer in stubs.into_layers() {
            layers.push(layer);
            mounts.insert(ENVIRONMENT_DIRECTORY.into());
        }
        let variables = files.variables.iter().map(parse_variable);
        let manifest = EnvironmentManifest {
            mounts: checked_paths(&mounts)?,
            variables: variables.collect::<Result<_, _>>()?,
            path_prefix: checked_paths(&path_prefix)?,
            path_suffix: checked_paths(&path_suffix)?,
            ..EnvironmentManifest::default()
        };
        manifest.check()?;
        Ok(Self { manifest, layers })
    }
}

/// The directories of the user's `PATH` that a sandbox has but would not search: those before the
/// standard directories, and those after.
fn users_directories(
    mut search_path: Vec<PathBuf>,
    files: &ShippedFiles,
) -> (Vec<PathBuf>, Vec<PathBuf>) {
    search_path.retain(|it| is_system_path(it) || files.has_files_in(it));
    let first_standard = search_path.iter().position(|it| is_standard_directory(it));
    let mut after = search_path.split_off(first_standard.unwrap_or(search_path.len()));
    after.retain(|it| !is_standard_directory(it));
    (search_path, after)
}

/// Leaves out programs such as `cat`, unless there are no others.
fn notable_programs(mut programs: Vec<String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    programs.retain(|name| seen.insert(name.clone()));
    if programs.iter().any(|name| !is_listed(name, BASE_PROGRAMS)) {
        programs.retain(|name| !is_listed(name, BASE_PROGRAMS));
    }
    programs
}

fn checked_paths<T: FromIterator<WorkspacePath>>(
    paths: impl IntoIterator<Item: AsRef<Path>>,
) -> Result<T, InferenceError> {
    let check = |path: &Path| {
        let path = PathBuf::from_iter(path.components());
        workspace_path(&path).ok_or(InferenceError::InvalidPath(path))
    };
    paths.into_iter().map(|it| check(it.as_ref())).collect()
}

fn parse_variable(
    (name, value): (&String, &String),
) -> Result<(EnvName, EnvValue), InferenceError> {
    let variable = name.parse().ok().zip(value.parse().ok());
    variable.ok_or_else(|| InferenceError::InvalidVariable(name.clone()))
}
