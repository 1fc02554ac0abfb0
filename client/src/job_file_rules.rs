//! Applies the rules of `swarm run` to the files that a job file names.

use std::cell::RefCell;
use std::fs::{File, Metadata};
use std::io;
use std::path::Path;

use swarm_api::format_error_chain;
use swarm_jobfile::{FoundFileVerdict, UserFileRules};
use swarm_protocol::Hash;
use swarm_protocol::workspace::WorkspacePath;
use swarm_workspace::capture::hash_unless_unchanged;
use swarm_workspace::selector::{
    FileSelector, IgnorePatternError, NamedPath, WithheldFileReason, database_of_journal,
    is_journal_of, named_credential_warning, origin_of_content,
};

struct SelectorRules(RefCell<FileSelector>);

/// Returns the rules for a job file in the directory `base`. Its project is that of the current
/// directory if it is in that, and otherwise its own.
pub fn job_file_rules(base: &Path) -> Box<dyn UserFileRules> {
    let home = std::env::home_dir();
    let current = std::env::current_dir().ok();
    let current = current.filter(|it| base.canonicalize().is_ok_and(|base| base.starts_with(it)));
    let of_current = current.map(|it| FileSelector::in_directory(&it, home.as_deref()));
    let of_project = of_current.filter(|it| it.project().is_some());
    let selector = of_project.unwrap_or_else(|| FileSelector::in_directory(base, home.as_deref()));
    Box::new(SelectorRules(RefCell::new(selector)))
}

impl UserFileRules for SelectorRules {
    fn check_named(&self, path: &Path, shown: &str) -> Result<Option<String>, String> {
        let named = self.0.borrow_mut().classify_named_path(path);
        match named.map_err(|error| describe(&error))? {
            NamedPath::Disguised { target, reason, .. } => Err(format!(
                "leads through a symbolic link to `{target}`, which {reason}; name that path to send it"
            )),
            NamedPath::Trash => Err("is in swarm's trash, which is never sent".into()),
            NamedPath::Credential => Ok(Some(named_credential_warning(shown))),
            NamedPath::Ordinary => Ok(None),
        }
    }

    fn judge_found(&self, path: &Path, named: &Path) -> Result<FoundFileVerdict, String> {
        let reason = self.0.borrow_mut().withholds_found_path(path, named);
        Ok(match reason.map_err(|error| describe(&error))? {
            None => FoundFileVerdict::Sent,
            Some(WithheldFileReason::Excluded) => FoundFileVerdict::Excluded,
            Some(reason) => FoundFileVerdict::Withheld(reason.to_string()),
        })
    }

    fn origin_of_content(&self, root: &Path, relative_path: &str) -> Option<String> {
        let path = WorkspacePath::new(format!("/{relative_path}").into_bytes()).ok()?;
        let origin = origin_of_content(&path)?;
        let origin = String::from_utf8_lossy(&origin.as_bytes()[1..]).into_owned();
        let is_derived = database_of_journal(&path).is_none()
            || is_journal_of(&root.join(relative_path), &root.join(&origin));
        is_derived.then_some(origin)
    }

    fn hash(
        &self,
        file: &File,
        metadata: &Metadata,
        read: &dyn Fn() -> io::Result<(Hash, u64)>,
    ) -> io::Result<(Hash, u64)> {
        hash_unless_unchanged(file, metadata, read)
    }
}

fn describe(error: &IgnorePatternError) -> String {
    format!("cannot be listed: {}", format_error_chain(error))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use swarm_jobfile::{JobFileLoadOptions, parse};

    use super::job_file_rules;

    #[test]
    fn directory_input_skips_a_link_that_leaves_the_project() {
        let [base, elsewhere] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let inside = base.path().join("in");
        fs::create_dir(&inside).unwrap();
        fs::write(inside.join("a.txt"), "near").unwrap();
        fs::write(elsewhere.path().join("b.txt"), "far").unwrap();
        symlink("a.txt", inside.join("alias")).unwrap();
        symlink(elsewhere.path(), inside.join("data")).unwrap();
        let options = JobFileLoadOptions {
            name: None,
            param_values: Vec::new(),
            user_files: Some(job_file_rules),
            list_memory_bytes_max: None,
            validate: &|_, _| Ok(0),
            resolve: &|name| Err(name.to_owned()),
            submitter: None,
        };
        let text = "name = 'a'\n[task.a]\ncommand = ['true']\ninputs.d = { dir = 'in' }\n";

        let files = parse(text, base.path(), "job.toml", &options)
            .unwrap()
            .files;

        assert_eq!(Vec::from_iter(files.sent.keys()), ["in/a.txt", "in/alias"]);
        assert_eq!(
            files.skipped,
            ["`in/data` is a link that leaves the project"]
        );
    }
}
