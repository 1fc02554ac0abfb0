//! Checks a path that an option names, and whose content is sent apart from the workspace.

use std::path::Path;

use swarm_api::display::sanitize;
use swarm_api::{ApiError, ErrorCode};
use swarm_workspace::selector::{FileSelector, NamedPath};

use crate::error::capture_error;

/// The rules by which one submission follows links.
#[derive(Clone, Copy)]
pub struct NamedPathRules<'a> {
    /// The directory to which paths and patterns are relative.
    pub base_directory: &'a Path,
    /// The job's own patterns.
    pub excludes: &'a [String],
}

impl<'a> NamedPathRules<'a> {
    pub const fn new(base_directory: &'a Path, excludes: &'a [String]) -> Self {
        Self {
            base_directory,
            excludes,
        }
    }

    /// Holds `path` to the rules for a named input.
    ///
    /// # Errors
    ///
    /// If it is in the trash, leads through a symbolic link to a file that stays on this machine, or a pattern is invalid.
    pub fn check(&self, path: &Path) -> Result<(), ApiError> {
        let home = std::env::home_dir();
        let selector = FileSelector::in_directory(self.base_directory, home.as_deref());
        let named = selector
            .with_excludes(self.excludes)
            .and_then(|mut it| it.classify_named_path(&self.base_directory.join(path)));
        let named = named.map_err(|error| capture_error(&error.into()))?;
        if named == NamedPath::Trash {
            let message = format!(
                "`{}` is in swarm's trash, which is never sent",
                path.display()
            );
            return Err(ApiError::new(ErrorCode::Invalid, message)
                .hint("restore it with `swarm undo`, or copy it out of the trash"));
        }
        let NamedPath::Disguised { reason, target, .. } = named else {
            return Ok(());
        };
        let (path, target) = (path.display(), sanitize(&target.to_string()));
        let message =
            format!("`{path}` leads through a symbolic link to `{target}`, which {reason}");
        Err(ApiError::new(ErrorCode::Invalid, message)
            .hint("to send its content, name that path itself"))
    }
}
