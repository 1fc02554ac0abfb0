//! Undoes deliveries into real directories.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Write as _;
use std::ops::Range;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::MetadataExt as _;

use fastrand::Rng;
use swarm_protocol::workspace::FileChangeKind;
use walkdir::WalkDir;

use super::steps::read_steps;
use super::*;
use crate::files::fixture::{NO_PROBLEMS, SmallFileSystem, TestResult, TestRun, run_until_point};
use crate::files::trash::log::{LOG_NAME, NewVersion, Original, RecordedChange, UndoLog};

/// The files that a generated run may start with.
const FILES: [&str; 9] = ["a", "b", "c", "db", "db-wal", "d/a", "d/b", "e/a", "e/f/a"];
/// The paths that only tasks create.
const NEW_PATHS: [&str; 4] = ["x", "y", "z", "db-journal"];
/// About as many interruption points as the delivery or the undo of one change has.
const POINTS_PER_CHANGE: usize = 8;

#[test]
fn generated_runs_are_undone() {
    check_seeds(0..100);
}

#[test]
fn two_thousand_generated_runs_are_undone() {
    check_seeds(0..2000);
}

/// The log names inodes, so no copy of its run's files can be undone completely.
#[test]
fn logs_of_releases_are_read_completely() {
    check_log_of_release(include_bytes!(
        "../../../../tests/upgrade/fixtures/0.2.0-undo.log"
    ));
    check_log_of_release(include_bytes!(
        "../../../../tests/upgrade/fixtures/0.3.0-undo.log"
    ));
}

fn check_log_of_release(bytes: &[u8]) {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join(LOG_NAME), bytes).unwrap();

    let (_, entries) = UndoLog::open(directory.path()).unwrap();

    let base = &entries[0].delivery().unwrap().directory;
    let describe = |step: &steps::LoggedStep| {
        let change = match &step.change {
            RecordedChange::Changed {
                old: Original::Kept { at, .. },
                new,
            } => match new {
                NewVersion::Absent if at.starts_with(base) => {
                    format!("moved to {}", at.display_from(base))
                }
                NewVersion::Absent => "removed".to_owned(),
                _ => "replaced".to_owned(),
            },
            RecordedChange::Changed {
                old: Original::Absent,
                ..
            } => "created".to_owned(),
            RecordedChange::Moved { from, .. } => {
                let to = step.path.display_from(base);
                return format!("{}: moved to {to}", from.display_from(base));
            }
            RecordedChange::Appended { old, .. } => format!("appended to {} bytes", old.len),
            RecordedChange::Metadata { .. } => "metadata set".to_owned(),
            other => format!("{other:?}"),
        };
        format!("{}: {change}", step.path.display_from(base))
    };
    let changes = BTreeSet::from_iter(read_steps(&entries).iter().map(describe));
    let expected = [
        "appended: appended to 6 bytes",
        "appended: metadata set",
        "created: created",
        "moved: moved to sub/moved",
        "removed: removed",
        "replaced: replaced",
        "sub: created",
        "sub: metadata set",
    ];
    assert_eq!(Vec::from_iter(changes), expected);
}

#[test]
fn later_edit_that_keeps_size_and_time_survives() {
    let run = TestRun::new().sent("a", "1");
    run.apply(&[&run.result(0).write("a", "2")]);
    let mut file = File::options().write(true).open(run.local("a")).unwrap();
    let delivered_at = file.metadata().unwrap().modified().unwrap();
    file.write_all(b"3").unwrap();
    file.set_modified(delivered_at).unwrap();
    drop(file);

    assert_eq!(try_undo(&run, false).unwrap().skipped.len(), 1);
    assert_eq!(run.files(), ["a=3"]);
}

#[test]
fn older_runs_give_way_in_a_full_trash() {
    let mut run = TestRun::new();
    let Some(_mount) = SmallFileSystem::mount(run.local("")) else {
        return swarm_test_support::skip_unsupported("mounting a tmpfs is not permitted");
    };
    // The trash may take 100 KB there.
    let content = "x".repeat(40_000);
    let mut warnings = Vec::new();
    for name in ["a", "b", "c"] {
        run = run.sent(name, &content);
        run.number += 1;
        let mut applier = run.open();
        applier.apply(vec![run.result(0).remove(name).changes()]);
        warnings.push(applier.take_warnings().concat());
    }

    assert_eq!(
        run.trashed_files(),
        ["b", "c"].map(|it| format!("{it}={content}"))
    );
    assert_eq!(warnings[..2], ["", ""]);
    assert!(warnings[2].contains("the originals of 1 earlier run were deleted"));
}

fn check_seeds(seeds: Range<u64>) {
    let count = seeds.clone().count();
    let (mut with_changes, mut failed) = (0, Vec::new());
    for seed in seeds {
        match std::panic::catch_unwind(|| check_seed(seed)) {
            Ok(has_changes) => with_changes += usize::from(has_changes),
            Err(_) => failed.push(seed),
        }
    }
    assert!(failed.is_empty(), "these seeds have failed: {failed:?}");
    assert!(
        with_changes > count * 2 / 3,
        "only {with_changes} runs have changed files"
    );
}

/// Delivers generated results and undoes them. Both may be killed several times, and the user may edit a file in
/// between. Returns whether the delivery has changed anything.
fn check_seed(seed: u64) -> bool {
    let rng = &mut Rng::with_seed(seed);
    let run = generate_files(rng);
    let results =
        Vec::from_iter((0..rng.u32(1..=3)).map(|index| generate_result(&run, index, rng)));
    let points_max =
        POINTS_PER_CHANGE * results.iter().map(|it| it.entries.len() + 1).sum::<usize>();
    let context = format!("seed {seed}");
    let before = snapshot(&run);

    let deliver = || {
        run.open()
            .apply(results.iter().map(TestResult::changes).collect())
    };
    while !run_until_point(rng.usize(..points_max * 2), deliver) && rng.u8(..3) > 0 {}
    let delivered = snapshot(&run);

    if rng.u8(..4) == 0 {
        check_edit_survives(&run, rng, &context);
        return delivered != before;
    }
    let planned = try_undo(&run, true).map(|it| it.actions);
    assert_eq!(snapshot(&run), delivered, "{context}: after a dry run");
    let mut is_first_attempt = true;
    let mut report = None;
    while !run_until_point(rng.usize(..points_max), || report = try_undo(&run, false)) {
        is_first_attempt = false;
    }

    assert_eq!(
        report.as_ref().map_or(&[][..], |it| &it.skipped),
        NO_PROBLEMS,
        "{context}"
    );
    assert_eq!(snapshot(&run), before, "{context}");
    if is_first_attempt {
        assert_eq!(report.map(|it| it.actions), planned, "{context}");
    }
    assert!(
        try_undo(&run, false).is_none_or(|it| it.was_undone),
        "{context}"
    );
    delivered != before
}

/// The edit stays at its path, and whatever leaves the directory is in the trash.
fn check_edit_survives(run: &TestRun, rng: &mut Rng, context: &str) {
    let visible_files = || {
        let entries = WalkDir::new(run.local(""))
            .sort_by_file_name()
            .into_iter()
            .flatten();
        entries.filter(|it| {
            it.file_type().is_file() && !it.file_name().as_encoded_bytes().starts_with(b".")
        })
    };
    let Some(edited) = rng.choice(Vec::from_iter(visible_files())) else {
        return;
    };
    let file = File::options().append(true).open(edited.path());
    file.unwrap().write_all(b"edit;").unwrap();
    let edited_content = fs::read(edited.path()).unwrap();
    let contents = Vec::from_iter(visible_files().map(|it| fs::read_to_string(it.path()).unwrap()));

    try_undo(run, false);

    assert_eq!(
        fs::read(edited.path()).ok(),
        Some(edited_content),
        "{context}"
    );
    let remaining = [run.files(), run.trashed_files()].concat().concat();
    for part in contents.iter().flat_map(|it| it.split_inclusive(';')) {
        assert!(remaining.contains(part), "{context}: `{part}` is lost");
    }
}

/// All contents have the same length and often the same time, so that these tell no files apart.
fn generate_text(rng: &mut Rng) -> String {
    format!("{:08x};", rng.u32(..))
}

fn generate_files(rng: &mut Rng) -> TestRun {
    let mut run = TestRun::new().named("d").named("e");
    for name in FILES {
        run = match rng.u8(..6) {
            0 => continue,
            1 => run.placeholder(name, &generate_text(rng)),
            _ => run.sent(name, &generate_text(rng)),
        };
        // Such a file is overwritten in place.
        if rng.u8(..3) == 0 {
            fs::hard_link(run.local(name), run.root.join(name.replace('/', "_"))).unwrap();
        }
    }
    run
}

/// Changes to different paths, which may conflict with those of other tasks.
fn generate_result<'a>(run: &'a TestRun, index: u32, rng: &mut Rng) -> TestResult<'a> {
    let mut files = Vec::from_iter(FILES.into_iter().filter(|it| run.local(it).exists()));
    let mut new_paths = NEW_PATHS.to_vec();
    rng.shuffle(&mut files);
    rng.shuffle(&mut new_paths);
    let mut result = run.result(index);
    if run.local("e").exists() && rng.u8(..5) == 0 {
        result = remove_directory(result, "e", rng);
        files.retain(|it| !it.starts_with("e/"));
    }
    for new in new_paths.into_iter().take(rng.usize(1..=4)) {
        let (Some(file), Some(other)) = (files.pop(), files.pop()) else {
            break;
        };
        let text = &generate_text(rng);
        let inside = |directory| format!("{directory}/inside");
        result = match rng.u8(..17) {
            0 => result.write(new, text),
            1 => result.write(file, text),
            2 => result.overwrite(file, text),
            3 => result.overwrite(file, &text.repeat(2)).with_mode(0o600),
            4 => result.append(file, text),
            5 => result.remove(file),
            6 => result
                .change(file, FileChangeKind::Metadata, "")
                .with_mode(0o755),
            7 => result.symlink(rng.choice(&[new, file]).unwrap(), "elsewhere"),
            // The time of the new link would make the database look edited.
            8 if !file.starts_with("db") => result.link(new, file),
            9 => result.link(new, file).remove(file),
            10 => result.link(other, file).remove(file),
            11 => result.link(other, file).link(file, other),
            12 => result.link(new, file).write(file, text),
            13 => result.link(new, other).link(other, file).write(file, text),
            14 => result.directory(new).write(&inside(new), text),
            15 => result.directory(file).link(&inside(file), file),
            _ => result.directory(new).link(&inside(new), file).remove(file),
        };
    }
    result
}

/// Removes a directory with all that is in it, and may put a file in its place.
fn remove_directory<'a>(mut result: TestResult<'a>, name: &str, rng: &mut Rng) -> TestResult<'a> {
    let work = result.run.local("");
    for entry in WalkDir::new(work.join(name))
        .min_depth(1)
        .into_iter()
        .flatten()
    {
        result = result.remove(entry.path().strip_prefix(&work).unwrap().to_str().unwrap());
    }
    match rng.bool() {
        true => result.write(name, &generate_text(rng)),
        false => result.remove(name),
    }
}

/// Returns `None` if no change was logged.
fn try_undo(run: &TestRun, is_dry_run: bool) -> Option<UndoReport> {
    let request = UndoRequest {
        trash: &run.trash(),
        job: None,
        directory: &run.root.join("work"),
        is_dry_run,
        is_forced: false,
    };
    match undo(&request) {
        Err(UndoError::NoRunHere { .. }) => None,
        report => Some(report.unwrap()),
    }
}

/// The type, mode, time, link count and content of each entry of the working directory.
fn snapshot(run: &TestRun) -> BTreeMap<PathBuf, String> {
    let describe = |entry: walkdir::DirEntry| {
        let status = entry.metadata().unwrap();
        let content = match entry.path().read_link() {
            Ok(target) => target.into_os_string().into_vec(),
            Err(_) => fs::read(entry.path()).unwrap_or_default(),
        };
        let description = format!(
            "{:o}, {}.{:09}, {} links: {}",
            status.mode(),
            status.mtime(),
            status.mtime_nsec(),
            status.nlink(),
            content.escape_ascii()
        );
        (
            entry.path().strip_prefix(&run.root).unwrap().to_owned(),
            description,
        )
    };
    WalkDir::new(run.local(""))
        .into_iter()
        .flatten()
        .map(describe)
        .collect()
}
