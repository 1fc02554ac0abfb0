//! Finds the other paths that a file has through the user's links to directories.
//!
//! Files are judged by their real location, but users write patterns for the paths that they see.

use swarm_protocol::workspace::WorkspacePath;

use super::{links_of_logical_directory, local_path, real_path, to_workspace_path};

/// A symbolic link, and the real location of its target.
type Link = (WorkspacePath, WorkspacePath);

pub(super) struct LinkAliases {
    working_directory: WorkspacePath,
    /// The links on the way to the working directory and to the paths that a job has used.
    used: Vec<Link>,
    /// Those in the working directory itself that leave it. Listed when first needed.
    top_level: Option<Vec<Link>>,
}

impl LinkAliases {
    pub(super) fn new(working_directory: &WorkspacePath) -> Self {
        Self {
            working_directory: working_directory.clone(),
            used: links_of_logical_directory(working_directory)
                .into_iter()
                .filter(|(link, target)| !link.starts_with(target))
                .collect(),
            top_level: None,
        }
    }

    pub(super) fn add(&mut self, link: &Link) {
        if self.is_relevant(link) && !self.used.contains(link) {
            self.used.push(link.clone());
        }
    }

    /// The links to the directories around `path`.
    pub(super) fn links_above(&mut self, path: &WorkspacePath) -> Vec<Link> {
        if self.top_level.is_none() && !path.starts_with(&self.working_directory) {
            self.top_level = Some(self.list_top_level());
        }
        let links = self.used.iter().chain(self.top_level.iter().flatten());
        let above = links.filter(|(_, target)| path != target && path.starts_with(target));
        above.cloned().collect()
    }

    fn list_top_level(&self) -> Vec<Link> {
        let entries = local_path(&self.working_directory).read_dir();
        let entries = entries.into_iter().flatten().flatten();
        entries
            .filter(|it| it.file_type().is_ok_and(|it| it.is_symlink()))
            .filter_map(|it| to_workspace_path(it.path()).zip(real_path(&it.path())))
            .filter(|it| self.is_relevant(it) && !it.1.starts_with(&self.working_directory))
            .collect()
    }

    /// Through a link such as `up -> ..`, the project's patterns would apply to everything around it.
    fn is_relevant(&self, (link, target): &Link) -> bool {
        !self.working_directory.starts_with(target)
            && !link.starts_with(target)
            && local_path(target).is_dir()
    }
}

/// How `path` is spelled through a link to a directory around it.
pub(super) fn through(path: &WorkspacePath, (link, target): &Link) -> Option<WorkspacePath> {
    let rest = local_path(path).strip_prefix(local_path(target)).ok()?;
    rest.iter()
        .try_fold(link.clone(), |it, name| it.join(name.as_encoded_bytes()))
        .ok()
}
