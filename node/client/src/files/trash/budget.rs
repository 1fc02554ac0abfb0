//! The limit on the size of the trash, which all roots on one file system share.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use swarm_api::display::pluralize;
use swarm_workspace::state::sync_record;

use super::KeepError;
use super::log::LOG_NAME;
use super::roots::{self, DiskSpace, RunDirectory, SENT_DIRECTORY, TrashSection};
use crate::files::apply::interruption_point;

/// How long the sizes of other runs are trusted, which other processes may change.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// What the trash holds on one file system, from the view of the current run.
#[derive(Debug)]
pub(super) struct TrashBudget {
    main_root: PathBuf,
    /// Never empty.
    roots: Vec<PathBuf>,
    own_name: String,
    /// Includes the files that have been admitted, but whose renaming has failed.
    own_bytes: u64,
    /// What has been set aside in the current batch for files that are yet to be admitted.
    reserved_bytes: u64,
    /// Whether `own_bytes` has been measured between an admission and its renaming, and may lack that file.
    is_own_size_incomplete: bool,
    /// Everything but the run's own originals, in the order in which it gives way.
    others: VecDeque<EvictionCandidate>,
    others_bytes: u64,
    /// The sections that have been deleted since the user was last told.
    pub(super) evicted: Vec<Eviction>,
    measured_at: Instant,
    /// Whether the other runs have been measured in the current batch.
    are_others_current: bool,
    /// Whether their files have been measured, rather than their cached sizes read.
    has_scanned_others: bool,
}

/// A section of a run that has files.
#[derive(Debug)]
struct EvictionCandidate {
    /// The run's directory in each root.
    directories: Vec<RunDirectory>,
    section: TrashSection,
    /// Its disk usage.
    bytes: u64,
}

/// The deletion of a run's section before its time, of which the user has yet to be told.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::files) struct Eviction {
    pub section: TrashSection,
    /// An empty file beside the run's log, from which the next delivery learns of the eviction if this
    /// process is killed.
    marker: PathBuf,
}

impl Eviction {
    fn new(main_root: &Path, run: &RunDirectory, section: TrashSection) -> Self {
        let name = run.path.file_name().unwrap_or_default();
        let marker = main_root.join(name).join(section.eviction_marker_name());
        Self { section, marker }
    }

    /// What the user is told about some evictions.
    pub(in crate::files) fn warnings(evicted: &[Self]) -> Vec<String> {
        let warning = |section| {
            let count = evicted.iter().filter(|it| it.section == section).count();
            let runs = pluralize(count as u64, "earlier run");
            (count > 0).then(|| match section {
                TrashSection::Undone => format!("the trash is full, so the undone results of {runs} were deleted"),
                TrashSection::Originals => format!("the trash is full, so the originals of {runs} were deleted; `swarm undo` cannot restore them"),
            })
        };
        TrashSection::IN_EVICTION_ORDER
            .into_iter()
            .filter_map(warning)
            .collect()
    }

    /// Notes that the user will be told in another way.
    pub(in crate::files) fn mark_reported(self) {
        let _repeated_at_worst = fs::remove_file(self.marker);
    }
}

/// Applies the limits on age and size to all roots. Failures are ignored, since the next run tries
/// again. Returns the evictions, including those that a killed process has not reported. The run with
/// the directory name `current_run` keeps its originals, as it would without an interruption.
pub(in crate::files) fn enforce_limits(main_root: &Path, current_run: &str) -> Vec<Eviction> {
    roots::remove_expired(main_root);
    let mut evicted = unreported_evictions(main_root);
    for roots in roots_by_device(main_root).into_values() {
        let mut budget = TrashBudget::measure(main_root, roots, current_run);
        budget.evict_excess();
        evicted.append(&mut budget.evicted);
    }
    // An interrupted eviction has just been repeated.
    evicted.sort_by(|left, right| left.marker.cmp(&right.marker));
    evicted.dedup();
    evicted
}

fn unreported_evictions(main_root: &Path) -> Vec<Eviction> {
    let runs = roots::list_runs(main_root);
    let possible = runs.iter().flat_map(|run| {
        TrashSection::IN_EVICTION_ORDER.map(|section| Eviction::new(main_root, run, section))
    });
    possible.filter(|it| it.marker.exists()).collect()
}

/// The roots that exist, by the device numbers of their file systems.
pub(super) fn roots_by_device(main_root: &Path) -> BTreeMap<u64, Vec<PathBuf>> {
    // Bind mounts can show one root at several paths.
    let identify = |root: PathBuf| root.metadata().map(|it| ((it.dev(), it.ino()), root));
    let distinct = BTreeMap::from_iter(roots::all_roots(main_root).into_iter().flat_map(identify));
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for ((device, _), root) in distinct {
        groups.entry(device).or_default().push(root);
    }
    groups
}

impl TrashBudget {
    /// Measures one or more `roots` of a file system.
    pub(super) fn measure(main_root: &Path, roots: Vec<PathBuf>, own_name: &str) -> Self {
        let is_own =
            |it: &EvictionCandidate| is_own_section(own_name, &it.directories[0], it.section);
        let (own, others): (VecDeque<_>, VecDeque<_>) =
            eviction_candidates(main_root, &roots, |_, _| true)
                .into_iter()
                .partition(is_own);
        Self {
            main_root: main_root.to_owned(),
            roots,
            own_name: own_name.to_owned(),
            own_bytes: own.iter().map(|it| it.bytes).sum(),
            reserved_bytes: 0,
            is_own_size_incomplete: false,
            others_bytes: others.iter().map(|it| it.bytes).sum(),
            others,
            evicted: Vec::new(),
            measured_at: Instant::now(),
            are_others_current: true,
            has_scanned_others: false,
        }
    }

    /// Since the last batch, the user may have undone or pruned other runs.
    pub(super) const fn begin_batch(&mut self) {
        self.reserved_bytes = 0;
        self.are_others_current = false;
    }

    /// Nothing is deleted or refused on account of files that are no longer there.
    fn update_others(&mut self) {
        if std::mem::replace(&mut self.are_others_current, true) {
            return;
        }
        let candidates = eviction_candidates(&self.main_root, &self.roots, |directory, section| {
            !is_own_section(&self.own_name, directory, section)
        });
        self.others_bytes = candidates.iter().map(|it| it.bytes).sum();
        self.others = candidates.into();
    }

    pub(super) fn is_stale(&self) -> bool {
        self.measured_at.elapsed() >= REFRESH_INTERVAL
    }

    /// Takes the current `roots`, after the run may have created another.
    pub(super) fn set_roots(&mut self, roots: Vec<PathBuf>) {
        self.roots = roots;
    }

    /// Counts a new file of `bytes` if it fits once older runs have given way. They do so only in
    /// [`Self::before_copy`] and [`Self::end_batch`], since a rename needs no space, and may fail.
    pub(super) fn admit(&mut self, bytes: u64) -> Result<(), KeepError> {
        self.check_room(bytes)?;
        self.own_bytes = self.own_bytes.saturating_add(bytes);
        Ok(())
    }

    /// Keeps `bytes` from being [admitted](Self::admit) to others, if they fit.
    pub(super) fn reserve(&mut self, bytes: u64) -> Result<(), KeepError> {
        self.check_room(bytes)?;
        self.reserved_bytes = self.reserved_bytes.saturating_add(bytes);
        Ok(())
    }

    /// Admits `bytes` of those that have been reserved.
    pub(super) const fn use_reservation(&mut self, bytes: u64) {
        self.reserved_bytes = self.reserved_bytes.saturating_sub(bytes);
        self.own_bytes = self.own_bytes.saturating_add(bytes);
    }

    fn check_room(&mut self, bytes: u64) -> Result<(), KeepError> {
        if bytes == 0 {
            return Ok(());
        }
        let needed = bytes.saturating_add(self.own_bytes + self.reserved_bytes);
        let space = DiskSpace::of(&self.roots[0])?;
        if needed.saturating_add(self.others_bytes) > space.trash_limit() {
            self.update_others();
        }
        let limit = space.trash_limit_after_freeing(self.others_bytes);
        if needed > limit {
            return Err(KeepError::NoRoom(limit));
        }
        Ok(())
    }

    /// Has older runs give way to an admitted copy of `bytes`, which is about to be written.
    pub(super) fn before_copy(&mut self, bytes: u64) {
        if self.must_evict() {
            self.own_bytes = self.measure_own().saturating_add(bytes);
            self.is_own_size_incomplete = true;
            self.evict_excess();
        }
    }

    /// Has older runs give way to the files that have really arrived.
    pub(super) fn end_batch(&mut self) {
        self.reserved_bytes = 0;
        if std::mem::take(&mut self.is_own_size_incomplete) || self.must_evict() {
            self.own_bytes = self.measure_own();
            self.evict_excess();
        }
    }

    fn must_evict(&self) -> bool {
        !self.others.is_empty() && self.excess_bytes() > 0
    }

    /// Does not use the cache, which would be out of date after the next file.
    fn measure_own(&self) -> u64 {
        let directories = self.roots.iter().flat_map(|root| {
            let names = TrashSection::Originals.subdirectories().iter();
            names.map(|name| root.join(&self.own_name).join(name))
        });
        directories.map(|it| roots::disk_usage(&it)).sum()
    }

    /// Deletes files until `missing_bytes` returns zero, if there are enough. Returns whether that
    /// has cost the run its sent originals.
    pub(super) fn give_way(&mut self, missing_bytes: impl Fn() -> u64) -> bool {
        self.update_others();
        let runs = self.roots.iter().flat_map(|it| roots::list_runs(it));
        let own = Vec::from_iter(runs.filter(|it| it.path.ends_with(&self.own_name)));
        let sent_bytes: u64 = own
            .iter()
            .map(|it| roots::disk_usage(&it.path.join(SENT_DIRECTORY)))
            .sum();
        if self.others_bytes + sent_bytes < missing_bytes() {
            return false;
        }
        while missing_bytes() > 0 && self.evict_oldest() {}
        if missing_bytes() == 0 || missing_bytes() > sent_bytes {
            return false;
        }
        for directory in &own {
            directory.evict(&[SENT_DIRECTORY]);
        }
        self.own_bytes = self.own_bytes.saturating_sub(sent_bytes);
        sent_bytes > 0
    }

    fn excess_bytes(&self) -> u64 {
        let Ok(space) = DiskSpace::of(&self.roots[0]) else {
            return 0;
        };
        // A run that keeps nothing deletes no originals merely because something else has filled the disk.
        let limit = match self.own_bytes {
            0 => space.trash_share(),
            _ => space.trash_limit(),
        };
        (self.own_bytes + self.others_bytes).saturating_sub(limit)
    }

    /// By how much the sizes of the runs exceed that of the trash, since several have links to one file.
    fn measure_overcount(&self) -> u64 {
        let used_bytes = self.roots.iter().map(|it| roots::disk_usage(it)).sum();
        (self.measure_own() + self.others_bytes).saturating_sub(used_bytes)
    }

    fn evict_excess(&mut self) {
        let mut may_overcount = true;
        while self.must_evict() {
            let overcount = if may_overcount {
                self.measure_overcount()
            } else {
                0
            };
            may_overcount = overcount > 0;
            if self.excess_bytes() <= overcount || !self.evict_oldest() {
                break;
            }
        }
    }

    /// Returns whether there was another candidate. The first call only corrects the sizes, since the
    /// user may have taken files out of the trash by hand.
    fn evict_oldest(&mut self) -> bool {
        if !std::mem::replace(&mut self.has_scanned_others, true) {
            for directory in self.others.iter().flat_map(|it| &it.directories) {
                roots::forget_sizes(&directory.path);
            }
            self.are_others_current = false;
            self.update_others();
            return true;
        }
        let Some(candidate) = self.others.pop_front() else {
            return false;
        };
        // Even if it has to stay for now, no other run gives way in its place.
        self.others_bytes -= candidate.bytes;
        // An undo has checked that the originals exist, and is taking away what was made from them.
        let Ok(_lock) = candidate.directories[0].lock(&self.main_root) else {
            return true;
        };
        let eviction = Eviction::new(
            &self.main_root,
            &candidate.directories[0],
            candidate.section,
        );
        let _needs_a_free_inode =
            File::create_new(&eviction.marker).and_then(|_| sync_record(&eviction.marker));
        for directory in &candidate.directories {
            directory.evict(candidate.section.subdirectories());
        }
        interruption_point();
        self.evicted.push(eviction);
        true
    }
}

fn is_own_section(own_name: &str, directory: &RunDirectory, section: TrashSection) -> bool {
    section == TrashSection::Originals && directory.path.ends_with(own_name)
}

/// What some roots hold, in the order in which it gives way. No undo may cost a run its originals.
fn eviction_candidates(
    main_root: &Path,
    roots: &[PathBuf],
    is_wanted: impl Fn(&RunDirectory, TrashSection) -> bool,
) -> Vec<EvictionCandidate> {
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    for directory in roots.iter().flat_map(|it| roots::list_runs(it)) {
        let name = directory.path.file_name().unwrap_or_default().to_owned();
        by_name.entry(name).or_default().push(directory);
    }
    let mut runs = Vec::from_iter(by_name);
    let mut candidates = Vec::new();
    for section in TrashSection::IN_EVICTION_ORDER {
        runs.sort_by_cached_key(|(name, directories)| {
            // An undo counts as a use, but does not make the run's originals any newer.
            let log = main_root.join(name).join(LOG_NAME).metadata();
            let delivered_at = log.and_then(|it| it.modified()).ok();
            delivered_at
                .filter(|_| section == TrashSection::Originals)
                .or_else(|| directories.iter().map(|it| it.last_use).max())
        });
        let wanted = runs
            .iter()
            .map(|(_, directories)| directories)
            .filter(|directories| is_wanted(&directories[0], section));
        candidates.extend(wanted.map(|directories| EvictionCandidate {
            directories: directories.clone(),
            section,
            bytes: directories.iter().map(|it| it.section_size(section)).sum(),
        }));
    }
    candidates.retain(|it| it.bytes > 0);
    candidates
}
