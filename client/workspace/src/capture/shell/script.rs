//! What a shell script may run, for shipping those programs with it.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::{ShellEnvironment, ShellWord, UNKNOWN, WordRole, analyze};

/// The programs that a shell script mentions in any of its branches. They need not exist.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ScriptReferences {
    /// The names that it may look up in `PATH`.
    pub names: BTreeSet<String>,
    /// The absolute paths of files that it may execute, source, or pass to a shell.
    pub paths: BTreeSet<PathBuf>,
}

/// Reads `text`, the content of the script at `script`, without running it or accessing any file.
pub fn script_references(
    script: &Path,
    text: &[u8],
    variables: &[(OsString, OsString)],
    working_directory: &Path,
) -> ScriptReferences {
    let mut environment = ShellEnvironment {
        variables: variables
            .iter()
            .filter_map(|(name, value)| name.to_str().zip(value.to_str()))
            .collect(),
        home: None,
        working_directory: working_directory.as_os_str().as_bytes(),
    };
    environment.home = environment.variables.get("HOME").map(|it| it.as_bytes());
    let analysis = analyze(text, &environment);
    let script_directory = script.parent().unwrap_or(script);
    let paths = analysis
        .words
        .iter()
        .flat_map(|word| candidate_paths(word, script_directory, working_directory));
    ScriptReferences {
        paths: paths.collect(),
        names: analysis.programs,
    }
}

/// The files that a word may run. Scripts compute their own directory in countless ways, so any
/// unknown directory is assumed to be that one, or its parent.
pub(in crate::capture) fn candidate_paths(
    word: &ShellWord,
    script_directory: &Path,
    working_directory: &Path,
) -> Vec<PathBuf> {
    let text = word.pattern.literal();
    let is_script_argument =
        matches!(word.role, WordRole::Argument | WordRole::Assigned) && text.ends_with(b".sh");
    if !matches!(word.role, WordRole::Program | WordRole::ShellScript) && !is_script_argument {
        return Vec::new();
    }
    let as_path = |bytes: &[u8]| PathBuf::from(OsStr::from_bytes(bytes));
    match text.iter().rposition(|byte| *byte == UNKNOWN) {
        Some(index) => {
            let relative = text[index + 1..].strip_prefix(b"/").map(as_path);
            let directories = script_directory.ancestors().take(2);
            directories
                .filter_map(|directory| Some(directory.join(relative.as_ref()?)))
                .collect()
        }
        None if word.directory.contains(&UNKNOWN) => vec![script_directory.join(as_path(&text))],
        None => {
            let directory = working_directory.join(as_path(&word.directory));
            vec![directory.join(as_path(&text))]
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_refers_to_programs_and_to_the_files_beside_it() {
        let text = b"#!/bin/sh\n# needs gs\nhere=$(dirname \"$0\")\n. \"$here/common\"\n\
            cat <<END\nlatex\nEND\nconvert a b | ~/bin/crop\nbash steps/last.sh\n";
        let variables = [("HOME".into(), "/home/anna".into())];
        let script = Path::new("/opt/tool/run");
        let references = script_references(script, text, &variables, Path::new("/data"));
        let names = ["bash", "cat", "convert", "dirname"];
        assert_eq!(references.names, names.map(String::from).into());
        let paths = [
            "/data/steps/last.sh",
            "/home/anna/bin/crop",
            "/opt/common",
            "/opt/tool/common",
        ];
        assert_eq!(references.paths, paths.map(PathBuf::from).into());
    }
}
