//! Finds the misses that call for shipping software: a program whose stub a task has started, and a
//! virtual environment to which it has turned.

use std::collections::BTreeSet;

use rustix::fs::Access;
use swarm_protocol::workspace::WorkspacePath;

use super::{Addition, MissChecker, MissHandling, MissedPath};
use crate::capture::file_system::{DirectoryKind, LocalFileSystem, local_path};
use crate::selector::{real_path, to_workspace_path};

impl MissChecker {
    /// Judges a task that has started the stub of a program. Returns `None` unless the next attempt can have it.
    pub fn check_missing_program(&mut self, name: &str) -> Option<MissedPath> {
        let is_executable = |path: &WorkspacePath| {
            local_path(path).is_file()
                && rustix::fs::access(local_path(path), Access::EXEC_OK).is_ok()
        };
        let mut candidates = self
            .search_path
            .iter()
            .flat_map(|it| it.join(name.as_bytes()));
        let program = candidates.find(is_executable)?;
        let location = real_path(local_path(&program))?;
        let is_allowed = matches!(self.selector.withholds_needed(&location, false), Ok(None));
        (is_allowed && self.can_ship(&program)).then(|| MissedPath {
            need: Addition::Program,
            is_entry: true,
            ..MissedPath::unsendable(&program, MissHandling::Automatic)
        })
    }

    /// Has a virtual environment shipped if a task has looked for one of its programs, and has not walked
    /// it like any other directory.
    pub(super) fn ship_virtual_environments(
        &self,
        file_system: &mut LocalFileSystem,
        missed: &mut Vec<MissedPath>,
    ) {
        let roots = missed.iter().filter_map(|miss| {
            let programs = miss
                .path
                .parent()
                .filter(|it| it.file_name() == Some(b"bin"));
            programs?.parent()
        });
        for root in BTreeSet::from_iter(roots) {
            let Some(python) = to_workspace_path(local_path(&root).join("bin/python")) else {
                continue;
            };
            let is_obstacle = |miss: &MissedPath| {
                (miss.path == root && miss.need == Addition::Names)
                    || (miss.path.starts_with(&root)
                        && matches!(miss.handling, MissHandling::Withheld(_)))
            };
            if file_system.directory_kind(&root) == DirectoryKind::VirtualEnvironment
                && !self.working_directory.starts_with(&root)
                && !self.is_listed(&root)
                && !missed.iter().any(is_obstacle)
                && local_path(&python).is_file()
                && self.can_ship(&python)
            {
                missed.retain(|it| !it.path.starts_with(&root));
                missed.push(MissedPath {
                    location: python,
                    need: Addition::Program,
                    is_entry: true,
                    ..MissedPath::unsendable(&root, MissHandling::Automatic)
                });
            }
        }
    }

    fn can_ship(&self, program: &WorkspacePath) -> bool {
        let shipped = self.shipped_programs.as_ref();
        shipped.is_some_and(|it| !it.contains(&program.to_string()))
    }
}
