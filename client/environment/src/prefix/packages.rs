//! Which package installed which file, according to conda's records and Python's `RECORD` files.
//!
//! Invariant: a package's layer has no bytecode, because Python writes more of it at any time.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::Deserialize;

use super::PrefixError;
use super::paths::{self, name_of};
use super::tool::is_executable_file;
use crate::{LayerContents, LayerEntry};

/// The owners of a prefix's files. The first package that claims a file owns it.
#[derive(Default)]
pub(super) struct PackageIndex {
    names: Vec<String>,
    /// Indexes into `names`. Keys are strings because they hash much faster than paths.
    owners: HashMap<OsString, usize>,
}

/// A file in `conda-meta`.
#[derive(Deserialize)]
pub(super) struct CondaRecord {
    name: String,
    /// Match specifications, such as `openssl >=3`.
    #[serde(default)]
    depends: Vec<String>,
    #[serde(default)]
    files: Vec<PathBuf>,
}

impl PackageIndex {
    pub(super) fn add_conda_packages(&mut self, prefix: &Path, records: Vec<CondaRecord>) {
        for record in records {
            self.add(record.name, record.files.iter().map(|it| prefix.join(it)));
        }
    }

    /// Adds the distributions in a `site-packages` directory.
    pub(super) fn add_distributions(&mut self, site: &Path) -> Result<(), PrefixError> {
        self.add_recorded_files(site, b"")
    }

    /// Adds only what the distributions installed outside `site`, such as scripts.
    pub(super) fn add_files_outside(&mut self, site: &Path) -> Result<(), PrefixError> {
        self.add_recorded_files(site, b"../")
    }

    /// The paths of all packages, whether or not they exist.
    pub(super) fn files(&self) -> impl Iterator<Item = &Path> {
        self.owners.keys().map(Path::new)
    }

    /// Whether a package installed the file, or the source from which it was compiled.
    pub(super) fn is_owned(&self, path: &Path) -> bool {
        self.locate(path).0.is_some()
    }

    /// Divides entries into layers. Those that no package owns go into layers named after the first
    /// of `directories` that contains them.
    pub(super) fn divide(
        &self,
        entries: Vec<(PathBuf, LayerEntry)>,
        directories: &[PathBuf],
    ) -> Vec<LayerContents> {
        let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (path, entry) in entries {
            let (owner, is_bytecode) = self.locate(&path);
            let directory = match owner {
                Some(_) => None,
                None => directories.iter().find(|it| path.starts_with(it)),
            };
            let group = groups.entry((owner, directory, is_bytecode)).or_default();
            group.push((path, entry));
        }
        let mut layers = Vec::new();
        for ((owner, directory, is_bytecode), entries) in groups {
            let mut name = match (owner, directory) {
                (Some(owner), _) => self.names[owner].clone(),
                (None, Some(directory)) => directory.display().to_string(),
                (None, None) => "other files".to_owned(),
            };
            if is_bytecode {
                name.push_str(" (bytecode)");
            }
            let entries = entries.into_iter().collect();
            layers.push(LayerContents { name, entries });
        }
        layers
    }

    fn add_recorded_files(&mut self, site: &Path, line_start: &[u8]) -> Result<(), PrefixError> {
        for directory in paths::list(site)? {
            let Some(name) = name_of(&directory.path).strip_suffix(".dist-info") else {
                continue;
            };
            let path = directory.path.join("RECORD");
            let record = match fs::read(&path) {
                Ok(record) => record,
                // System package managers delete the file.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(PrefixError::reading(&path)(error)),
            };
            let lines = record.split(|&byte| byte == b'\n');
            let lines = lines.filter(|line| line.starts_with(line_start));
            let files = lines.filter_map(recorded_path);
            let files = files.map(|file| paths::join_lexically(site, &file));
            self.add(name.to_owned(), files);
        }
        Ok(())
    }

    fn add(&mut self, name: String, files: impl Iterator<Item = PathBuf>) {
        for file in files {
            let owner = self.owners.entry(file.into_os_string());
            owner.or_insert(self.names.len());
        }
        self.names.push(name);
    }

    /// A file's owner, and whether the file is bytecode.
    fn locate(&self, path: &Path) -> (Option<usize>, bool) {
        let source = bytecode_source(path);
        let owner = self
            .owners
            .get(source.as_deref().unwrap_or(path).as_os_str());
        (owner.copied(), source.is_some())
    }
}

impl CondaRecord {
    pub(super) fn read_all(prefix: &Path) -> Result<Vec<Self>, PrefixError> {
        let mut records = Vec::new();
        for file in paths::list(&prefix.join("conda-meta"))? {
            let path = file.path;
            if name_of(&path).ends_with(".json") {
                let json = fs::read(&path).map_err(PrefixError::reading(&path))?;
                let record = serde_json::from_slice(&json);
                records.push(record.map_err(|source| PrefixError::CondaRecord { path, source })?);
            }
        }
        Ok(records)
    }

    /// Whether any record lists an executable file of the prefix.
    pub(super) fn lists_program(prefix: &Path) -> bool {
        let files = paths::list(&prefix.join("conda-meta")).unwrap_or_default();
        let files = files.iter().filter(|it| it.file_type.is_file());
        let records =
            files.filter_map(|it| serde_json::from_slice::<Self>(&fs::read(&it.path).ok()?).ok());
        let mut listed = records.flat_map(|it| it.files);
        listed.any(|it| {
            it.is_relative() && paths::is_normal(&it) && is_executable_file(&prefix.join(it))
        })
    }

    /// Keeps only the package `python` and what it depends on.
    pub(super) fn retain_interpreter(records: &mut Vec<Self>) {
        let mut needed = BTreeSet::new();
        let mut pending = vec!["python"];
        while let Some(name) = pending.pop() {
            let record = records.iter().find(|it| it.name == name);
            if let Some(record) = record
                && needed.insert(name.to_owned())
            {
                let specifications = record.depends.iter();
                let separators = [' ', '<', '>', '=', '!', '~', '['];
                pending.extend(specifications.filter_map(|it| it.split(separators).next()));
            }
        }
        records.retain(|record| needed.contains(&record.name));
    }
}

/// Whether a distribution in `site` installed `file`, which is outside it.
pub(super) fn has_installed(site: &Path, file: &Path) -> bool {
    let mut index = PackageIndex::default();
    index.add_files_outside(site).is_ok() && index.is_owned(file)
}

/// The first field of a line of `RECORD`, which is CSV with the columns path, hash and size.
fn recorded_path(line: &[u8]) -> Option<PathBuf> {
    let field = line.rsplitn(3, |&byte| byte == b',').nth(2)?;
    let path = match field {
        [b'"', quoted @ .., b'"'] => String::from_utf8_lossy(quoted).replace("\"\"", "\"").into(),
        _ => OsString::from_vec(field.to_vec()),
    };
    Some(path.into())
}

/// `a/b.py` for a file such as `a/__pycache__/b.cpython-311.pyc`.
fn bytecode_source(path: &Path) -> Option<PathBuf> {
    let mut components = path.as_os_str().as_bytes().rsplitn(3, |&byte| byte == b'/');
    let (name, parent, package) = (components.next()?, components.next()?, components.next()?);
    if parent != b"__pycache__" {
        return None;
    }
    let module = name.split(|&byte| byte == b'.').next()?;
    let source = [package, b"/", module, b".py"].concat();
    Some(OsStr::from_bytes(&source).into())
}
