//! The installed packages according to dpkg's database: their relations and their files.
//!
//! Invariant: a file's path has no symbolic link among its parents. dpkg itself may list `/bin/sh`
//! for a file in `/usr/bin`.

use std::collections::{BTreeSet, HashMap};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::infer::InferenceError;
use crate::infer::paths::FileSystemRoot;

pub(super) const STATUS_FILE: &str = "/var/lib/dpkg/status";
const INFO_DIRECTORY: &str = "/var/lib/dpkg/info";
/// The states in which a package's files are in place.
const INSTALLED_STATES: [&str; 3] = [" installed", " triggers-pending", " triggers-awaited"];

/// A package's position in [`PackageDatabase::packages`].
pub(super) type PackageIndex = usize;

/// Empty on a system without dpkg.
#[derive(Default)]
pub(super) struct PackageDatabase {
    pub packages: Vec<InstalledPackage>,
    by_name: HashMap<String, Vec<PackageIndex>>,
    providers: HashMap<String, Vec<PackageIndex>>,
    owners: HashMap<OsString, Vec<PackageIndex>>,
}

pub(super) struct InstalledPackage {
    pub name: String,
    pub version: String,
    /// The name of the source package.
    pub source: String,
    /// Includes directories.
    pub files: Vec<PathBuf>,
    architecture: String,
    depends: String,
    recommends: String,
    provides: String,
}

impl PackageDatabase {
    pub(super) fn read(root: &FileSystemRoot) -> Result<Self, InferenceError> {
        let status = read_if_present(root, Path::new(STATUS_FILE))?.unwrap_or_default();
        let status = String::from_utf8_lossy(&status);
        let mut database = Self::default();
        let mut resolved_directories = HashMap::new();
        for mut package in status.split("\n\n").filter_map(InstalledPackage::parse) {
            let list = package.read_list(root)?;
            let lines = list.split(|byte| *byte == b'\n');
            package.files = lines
                .filter_map(|line| resolve_parent(root, line, &mut resolved_directories))
                .collect();
            database.insert(package);
        }
        Ok(database)
    }

    /// The packages that list a path. A directory or a diverted file can have several.
    pub(super) fn owners(&self, path: &Path) -> &[PackageIndex] {
        self.owners.get(path.as_os_str()).map_or(&[], Vec::as_slice)
    }

    /// The package with this name, for each architecture.
    pub(super) fn named(&self, name: &str) -> &[PackageIndex] {
        self.by_name.get(name).map_or(&[], Vec::as_slice)
    }

    /// Every installed package that satisfies a dependency. Which of several is in use, as with
    /// BLAS, is up to the administrator.
    pub(super) fn dependencies(&self, index: PackageIndex) -> BTreeSet<PackageIndex> {
        let package = &self.packages[index];
        let candidates = |name| {
            let providers = self.providers.get(name).map_or(&[][..], Vec::as_slice);
            self.for_architecture_of(package, [self.named(name), providers].concat())
        };
        let names = package_names(&package.depends);
        names.flat_map(candidates).collect()
    }

    /// The first installed choice of each recommendation. Virtual packages such as `www-browser` do
    /// not count.
    pub(super) fn recommendations(&self, index: PackageIndex) -> BTreeSet<PackageIndex> {
        let package = &self.packages[index];
        let first_choice = |choices| {
            let installed = package_names(choices).map(|name| self.named(name));
            installed.into_iter().find(|it| !it.is_empty())
        };
        package
            .recommends
            .split(',')
            .filter_map(first_choice)
            .flat_map(|candidates| self.for_architecture_of(package, candidates.to_vec()))
            .collect()
    }

    /// The packages that were built from the same source, including the package itself.
    pub(super) fn siblings(&self, index: PackageIndex) -> Vec<PackageIndex> {
        let package = &self.packages[index];
        let all = 0..self.packages.len();
        let siblings = all.filter(|it| self.packages[*it].source == package.source);
        self.for_architecture_of(package, siblings.collect())
    }

    /// Drops the candidates for other architectures, unless there are no others.
    fn for_architecture_of(
        &self,
        package: &InstalledPackage,
        mut candidates: Vec<PackageIndex>,
    ) -> Vec<PackageIndex> {
        let is_compatible = |index: &PackageIndex| {
            let pair = [&package.architecture, &self.packages[*index].architecture];
            pair[0] == pair[1] || pair.iter().any(|it| *it == "all")
        };
        if candidates.iter().any(is_compatible) {
            candidates.retain(is_compatible);
        }
        candidates
    }

    fn insert(&mut self, package: InstalledPackage) {
        let index = self.packages.len();
        let name = package.name.clone();
        self.by_name.entry(name).or_default().push(index);
        for name in package_names(&package.provides) {
            self.providers.entry(name.into()).or_default().push(index);
        }
        for file in &package.files {
            self.owners.entry(file.into()).or_default().push(index);
        }
        self.packages.push(package);
    }
}

impl InstalledPackage {
    /// Parses a paragraph of the status file. `None` if the package is not installed.
    fn parse(paragraph: &str) -> Option<Self> {
        let lines = paragraph.lines().filter(|line| !line.starts_with(' '));
        let fields: HashMap<_, _> = lines.filter_map(|line| line.split_once(": ")).collect();
        let field = |name| fields.get(name).copied().unwrap_or_default();
        let name = *fields.get("Package")?;
        let is_installed = INSTALLED_STATES
            .iter()
            .any(|it| field("Status").ends_with(it));
        is_installed.then(|| Self {
            name: name.into(),
            version: field("Version").into(),
            source: package_names(field("Source")).next().unwrap_or(name).into(),
            files: Vec::new(),
            architecture: field("Architecture").into(),
            depends: [field("Pre-Depends"), field("Depends")].join(","),
            recommends: field("Recommends").into(),
            provides: field("Provides").into(),
        })
    }

    fn read_list(&self, root: &FileSystemRoot) -> Result<Vec<u8>, InferenceError> {
        let qualified_name = format!("{}:{}", self.name, self.architecture);
        for name in [&qualified_name, &self.name] {
            let path = Path::new(INFO_DIRECTORY).join(format!("{name}.list"));
            if let Some(list) = read_if_present(root, &path)? {
                return Ok(list);
            }
        }
        Ok(Vec::new())
    }
}

/// The names in a field such as `libc6 (>= 2.34), mawk | awk, python3:any`.
fn package_names(field: &str) -> impl Iterator<Item = &str> {
    field
        .split([',', '|'])
        .filter_map(|relation| relation.trim().split([' ', ':', '(']).next())
        .filter(|name| !name.is_empty())
}

/// `None` for the root, and for a file whose directory has been removed.
fn resolve_parent(
    root: &FileSystemRoot,
    line: &[u8],
    resolved_directories: &mut HashMap<OsString, Option<PathBuf>>,
) -> Option<PathBuf> {
    let path = Path::new(OsStr::from_bytes(line));
    let (parent, name) = path.parent().zip(path.file_name())?;
    let resolved = resolved_directories.entry(parent.into());
    let resolved = resolved.or_insert_with(|| root.resolve(parent));
    Some(resolved.as_ref()?.join(name))
}

fn read_if_present(root: &FileSystemRoot, path: &Path) -> Result<Option<Vec<u8>>, InferenceError> {
    match fs::read(root.local(path)) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(InferenceError::read(path, source)),
    }
}
