//! Finds a project's own package index, which installing a script's dependencies would bypass.

use std::fs;
use std::path::PathBuf;

use toml::{Table, Value};

use crate::UserShell;

/// The settings of uv that choose where packages come from.
const INDEX_KEYS: [&str; 5] = [
    "extra-index-url",
    "find-links",
    "index",
    "index-url",
    "no-index",
];

/// Returns the `uv.toml` or `pyproject.toml` that uv would read in the working directory, if that
/// names an index.
pub(super) fn find_index_configuration(shell: &UserShell) -> Option<PathBuf> {
    let read = |path: &PathBuf| fs::read_to_string(path).ok()?.parse::<Table>().ok();
    let (path, settings) = shell.working_directory.ancestors().find_map(|directory| {
        let (own, project) = (directory.join("uv.toml"), directory.join("pyproject.toml"));
        let of_project = || read(&project)?.get("tool")?.get("uv")?.as_table().cloned();
        read(&own)
            .map(|it| (own, it))
            .or_else(|| Some((project.clone(), of_project()?)))
    })?;
    let names_index = |table: &Table| INDEX_KEYS.iter().any(|key| table.contains_key(*key));
    let of_pip = settings.get("pip").and_then(Value::as_table);
    (names_index(&settings) || of_pip.is_some_and(names_index)).then_some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_is_found_where_uv_would_look() {
        for (name, text, is_found) in [
            ("uv.toml", "index-url = 'https://example.org'", true),
            ("sub/uv.toml", "[pip]\nfind-links = ['wheels']", true),
            (
                "pyproject.toml",
                "[[tool.uv.index]]\nurl = 'https://example.org'",
                true,
            ),
            (
                "pyproject.toml",
                "[tool.uv]\ncompile-bytecode = true",
                false,
            ),
        ] {
            let project = tempfile::tempdir().unwrap();
            fs::create_dir(project.path().join("sub")).unwrap();
            fs::write(project.path().join(name), text).unwrap();
            let shell = UserShell::new(&project.path().join("sub"), &[]);
            assert_eq!(
                find_index_configuration(&shell).is_some(),
                is_found,
                "{text}"
            );
        }
    }
}
