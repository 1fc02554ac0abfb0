//! The limit on the size of a root of the trash, for which older runs give way to newer ones.
//!
//! Each root has a file with an estimate of its size, to which runs add. Other runs are measured only if that file is
//! missing or exceeds the limit, so a run's cost does not grow with the history.

use std::fs;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use super::KeepError;
use super::roots::{self, DiskSpace, RunDirectory, TrashSection};

/// The file in a root that has the estimate, as a decimal number of bytes.
const USAGE_NAME: &str = "usage";
const ORIGINALS: &[TrashSection] = &[TrashSection::Sent, TrashSection::Unsent];

/// What one root holds, from the view of the current run.
#[derive(Debug)]
pub(super) struct TrashBudget {
    main_root: PathBuf,
    root: PathBuf,
    run_directory: PathBuf,
    /// The size of the run's originals.
    own_bytes: u64,
    /// What the run has added since it last updated the estimate.
    added_bytes: u64,
    /// The size of everything but the run's originals, if that has been measured in this batch.
    others_bytes: Option<u64>,
}

/// What has been deleted before its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Eviction {
    UndoneResults,
    /// Those of another run.
    Originals,
    /// Those of the current run that the swarm has too.
    OwnOriginals,
}

/// Files of a run that are deleted together.
struct EvictionCandidate {
    run: RunDirectory,
    kind: Eviction,
    bytes: u64,
}

impl Eviction {
    const fn sections(self) -> &'static [TrashSection] {
        match self {
            Self::UndoneResults => &[TrashSection::Undone],
            Self::Originals => ORIGINALS,
            Self::OwnOriginals => &[TrashSection::Sent],
        }
    }
}

impl TrashBudget {
    pub(super) fn new(main_root: &Path, root: &Path, run_name: &str) -> Self {
        let run_directory = root.join(run_name);
        Self {
            main_root: main_root.to_owned(),
            root: root.to_owned(),
            own_bytes: TrashSection::usage(ORIGINALS, &run_directory),
            run_directory,
            added_bytes: 0,
            others_bytes: None,
        }
    }

    /// Fails unless originals of `bytes` fit once older runs have given way.
    pub(super) fn check_room(&mut self, bytes: u64) -> Result<(), KeepError> {
        let needed = self.own_bytes.saturating_add(bytes);
        let space = DiskSpace::of(&self.root).map_err(KeepError::Unusable)?;
        if bytes == 0 || needed <= space.trash_limit(0) {
            return Ok(());
        }
        let others_bytes = self
            .others_bytes
            .unwrap_or_else(|| total_bytes(&self.measure_others()));
        self.others_bytes = Some(others_bytes);
        let limit = space.trash_limit(others_bytes);
        match needed <= limit {
            true => Ok(()),
            false => Err(KeepError::NoRoom(limit)),
        }
    }

    /// Counts a file that is about to arrive.
    pub(super) fn add(&mut self, section: TrashSection, bytes: u64) {
        self.added_bytes = self.added_bytes.saturating_add(bytes);
        if section != TrashSection::Undone {
            self.own_bytes = self.own_bytes.saturating_add(bytes);
        }
    }

    /// Adds the new files to the estimate. Returns that, unless there is none.
    pub(super) fn update_estimate(&mut self) -> Option<u64> {
        let added_bytes = std::mem::take(&mut self.added_bytes);
        let file = roots::open_without_following(&self.root.join(USAGE_NAME), OFlags::RDWR).ok()?;
        let _some_file_systems_lack_locks = file.lock();
        let former: u64 = io::read_to_string(&file).ok()?.parse().ok()?;
        let estimate = former.saturating_add(added_bytes);
        // The number only grows, so it covers the former one.
        file.write_all_at(estimate.to_string().as_bytes(), 0).ok()?;
        Some(estimate)
    }

    /// Has older runs give way to the files that this one has added.
    pub(super) fn enforce_limit(&mut self) -> Vec<Eviction> {
        self.others_bytes = None;
        let root = self.root.clone();
        let fits = |bytes| DiskSpace::of(&root).map_or(true, |it| bytes <= it.trash_limit(0));
        if self.added_bytes == 0 || self.update_estimate().is_some_and(fits) {
            return Vec::new();
        }
        self.own_bytes = TrashSection::usage(ORIGINALS, &self.run_directory);
        let candidates = self.measure_others();
        let mut used_bytes = self.own_bytes + total_bytes(&candidates);
        let mut evicted = Vec::new();
        for candidate in candidates {
            if !fits(used_bytes) && self.evict(&candidate) {
                used_bytes -= candidate.bytes;
                evicted.push(candidate.kind);
            }
        }
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
        let _measured_again_next_time =
            roots::open_without_following(&root.join(USAGE_NAME), flags)
                .and_then(|it| it.write_all_at(used_bytes.to_string().as_bytes(), 0));
        evicted
    }

    /// Deletes files until `missing_bytes` returns zero, if there are enough.
    pub(super) fn give_way(&mut self, missing_bytes: impl Fn() -> u64) -> Vec<Eviction> {
        self.others_bytes = None;
        let mut candidates = self.measure_others();
        let runs = roots::list_runs(&self.root).into_iter();
        let own = runs.filter(|run| run.path == self.run_directory);
        candidates.extend(own.filter_map(|run| measure(&run, Eviction::OwnOriginals)));
        if total_bytes(&candidates) < missing_bytes() {
            return Vec::new();
        }
        candidates.retain(|candidate| missing_bytes() > 0 && self.evict(candidate));
        self.own_bytes = TrashSection::usage(ORIGINALS, &self.run_directory);
        candidates.iter().map(|it| it.kind).collect()
    }

    /// Everything but the run's own originals, in the order in which it gives way.
    fn measure_others(&self) -> Vec<EvictionCandidate> {
        let runs = roots::list_runs(&self.root);
        let undone = runs.iter().map(|run| measure(run, Eviction::UndoneResults));
        let others = runs.iter().filter(|run| run.path != self.run_directory);
        let originals = others.map(|run| measure(run, Eviction::Originals));
        undone.chain(originals).flatten().collect()
    }

    /// Returns `false` if the run is being undone. Its log stays, so that an undo can say what is missing.
    fn evict(&self, EvictionCandidate { run, kind, .. }: &EvictionCandidate) -> bool {
        let Ok(_lock) = run.lock(&self.main_root) else {
            return false;
        };
        for section in kind.sections() {
            let _retried_later = roots::remove_tree(&run.path.join(section.directory_name()));
        }
        true
    }
}

/// Has the next run that adds to a root measure it.
pub(super) fn forget_usage(root: &Path) {
    let _may_be_absent = fs::remove_file(root.join(USAGE_NAME));
}

fn measure(run: &RunDirectory, kind: Eviction) -> Option<EvictionCandidate> {
    let bytes = TrashSection::usage(kind.sections(), &run.path);
    let run = run.clone();
    (bytes > 0).then_some(EvictionCandidate { run, kind, bytes })
}

fn total_bytes(candidates: &[EvictionCandidate]) -> u64 {
    candidates.iter().map(|it| it.bytes).sum()
}
