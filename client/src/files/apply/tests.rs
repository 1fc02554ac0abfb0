//! Delivers results into real directories.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::time::{Duration, SystemTime};

use super::*;
use crate::files::fixture::{
    NO_PROBLEMS, SmallFileSystem, TestResult, TestRun, interfere_at_point, list_files, problems,
    run_until_point,
};
use crate::files::tree::{COPY_BUFFER_BYTES, as_std_path};

#[test]
fn compressing_replaces_the_original_exactly_once() {
    let run = TestRun::new().sent("x", "text");
    let result = run.result(0).remove("x").write("x.gz", "zip");
    assert_eq!(run.apply(&[&result]), NO_PROBLEMS);
    assert_eq!(run.files(), ["x.gz=zip"]);

    fs::remove_file(run.local("x.gz")).unwrap();
    assert!(run.open().is_applied(0, result.archive()));
    assert_eq!(run.apply(&[&result]), NO_PROBLEMS);
    assert!(run.files().is_empty());
}

#[test]
fn local_edit_keeps_both_versions_and_prevents_removals() {
    let run = TestRun::new().sent("a", "old").sent("b", "old");
    fs::write(run.local("a"), "own").unwrap();
    let result = run.result(3).write("a", "new").remove("b");
    let problems = run.apply(&[&result]);
    assert_eq!(
        problems,
        [
            "conflict: `a` has changed since the job was submitted; the task's version is \
             `a.swarm-conflict-4`",
            "`b` was kept, although the task removed it"
        ]
    );
    assert_eq!(run.files(), ["a=own", "a.swarm-conflict-4=new", "b=old"]);
    assert_eq!(run.apply(&[&result]), problems);
}

#[test]
fn local_append_survives_a_replacement_and_a_removal() {
    let run = TestRun::new().sent("a", "old").sent("b", "old");
    for name in ["a", "b"] {
        fs::write(run.local(name), "old+own").unwrap();
    }
    run.apply(&[&run.result(0).write("a", "new"), &run.result(1).remove("b")]);
    assert_eq!(
        run.files(),
        ["a=old+own", "a.swarm-conflict-1=new", "b=old+own"]
    );
}

#[test]
fn tasks_conflict_only_if_they_disagree() {
    let run = TestRun::new().sent("gone", "x");
    let result = |index, text| {
        let result = run.result(index).remove("gone").directory("out");
        result.write("out/a", text)
    };
    assert_eq!(run.apply(&[&result(0, "1"), &result(1, "1")]), NO_PROBLEMS);
    assert_eq!(run.apply(&[&result(2, "2")]).len(), 1);
    assert_eq!(run.apply(&[&run.result(3).write("gone", "y")]).len(), 1);
    assert_eq!(
        run.files(),
        [
            "gone.swarm-conflict-4=y",
            "out/a=1",
            "out/a.swarm-conflict-3=2"
        ]
    );
}

#[test]
fn tasks_that_increment_one_counter_conflict_although_they_agree() {
    let run = TestRun::new().sent("n", "0");
    let increment = |index| run.result(index).write("n", "1").having_read("n");
    assert_eq!(run.apply(&[&increment(0), &increment(1)]).len(), 1);
    assert_eq!(run.files(), ["n=1", "n.swarm-conflict-2=1"]);
}

#[test]
fn conflict_name_fits_and_overwrites_nothing() {
    let name = "n".repeat(255);
    let run = TestRun::new();
    let taken = format!("{}.swarm-conflict-1", &name[..238]);
    fs::write(run.local(&name), "own").unwrap();
    fs::write(run.local(&taken), "older").unwrap();
    assert_eq!(run.apply(&[&run.result(0).write(&name, "new")]).len(), 1);
    assert_eq!(run.files().len(), 3);
}

#[test]
fn retry_replaces_what_the_same_task_wrote() {
    let run = TestRun::new();
    run.apply(&[&run.result(0).write("out", "failed")]);
    assert_eq!(run.apply(&[&run.result(0).write("out", "ok")]), NO_PROBLEMS);
    assert_eq!(run.files(), ["out=ok"]);
}

#[test]
fn appends_are_concatenated_until_the_user_rewrites_the_file() {
    let mut run = TestRun::new().sent("log", "0");
    run.task.appended.insert(run.path("new"));
    let result = |index, text| run.result(index).append("log", text).write("new", text);
    assert!(needs_task_order(&run.task, result(0, "a").report()));
    fs::write(run.local("log"), "0u").unwrap();
    assert_eq!(run.apply(&[&result(0, "a"), &result(1, "a")]), NO_PROBLEMS);
    assert_eq!(run.files(), ["log=0uaa", "new=aa"]);

    fs::write(run.local("log"), "rewritten").unwrap();
    assert_eq!(run.apply(&[&result(2, "c")]).len(), 1);
    assert_eq!(
        run.files(),
        ["log=rewritten", "log.swarm-appended-3=c", "new=aac"]
    );
}

#[test]
fn originals_move_to_the_trash_whether_or_not_they_were_sent() {
    let run = TestRun::new().placeholder("a", "1").sent("b", "2");
    let result = run.result(0).remove("a").write("b", "new");
    assert_eq!(run.apply(&[&result]), NO_PROBLEMS);
    assert_eq!(run.files(), ["b=new"]);
    assert_eq!(run.trashed_files(), ["a=1", "b=2"]);
}

#[test]
fn swaps_and_renamed_directories_keep_their_files() {
    let run = TestRun::new().placeholder("a", "1").sent("b", "2");
    let run = run.placeholder("d/c", "3");
    fs::write(run.local("d/c"), "edited").unwrap();
    fs::create_dir(run.local("d/__pycache__")).unwrap();
    let inode = fs::metadata(run.local("a")).unwrap().ino();
    let result = run.result(0).link("a", "b").link("b", "a");
    let result = result.remove("d").remove("d/c");
    let result = result.directory("e").link("e/c", "d/c");
    assert_eq!(run.apply(&[&result]), NO_PROBLEMS);
    assert_eq!(run.files(), ["a=2", "b=1", "e/c=edited"]);
    assert_eq!(fs::metadata(run.local("b")).unwrap().ino(), inode);
    assert!(!run.local("d").exists());
}

#[test]
fn second_move_of_one_original_is_reported() {
    let run = TestRun::new().placeholder("x", "1");
    let result = |index, to| run.result(index).link(to, "x").remove("x");
    assert_eq!(run.apply(&[&result(0, "a"), &result(1, "b")]).len(), 1);
    assert_eq!(run.files(), ["a=1"]);
}

#[test]
fn conflict_leaves_no_moved_file_with_two_names() {
    let run = TestRun::new().sent("a", "1").placeholder("b", "2");
    fs::write(run.local("taken"), "own").unwrap();
    let result = run.result(0).link("moved", "a").remove("a");
    assert_eq!(
        run.apply(&[&result.link("taken", "b").remove("b")]).len(),
        1
    );
    assert_eq!(run.files(), ["a=1", "b=2", "taken=own"]);
}

#[test]
fn equal_appends_to_two_links_of_a_file_are_not_taken_for_one() {
    let run = TestRun::new().sent("a", "0").sent("b", "0");
    fs::remove_file(run.local("b")).unwrap();
    fs::hard_link(run.local("a"), run.local("b")).unwrap();

    assert_eq!(
        run.apply(&[&run.result(0).append("a", "1").append("b", "1")])
            .len(),
        1
    );
    assert_eq!(run.files(), ["a=01", "b=01", "b.swarm-appended-1=1"]);
}

#[test]
fn local_append_during_a_delivery_is_not_taken_for_part_of_the_tasks() {
    for points in 0.. {
        let run = TestRun::new().sent("log", "0");
        let path = run.local("log");
        let open = move || File::options().append(true).open(path).unwrap();
        if !interfere_at_point(
            points,
            move || open().write_all(b"+").unwrap(),
            || run.apply(&[&run.result(0).append("log", "+2")]),
        ) {
            break;
        }
        let files = run.files().concat();
        assert_eq!(files.matches('+').count(), 2, "point {points}: {files}");
    }
}

#[test]
fn chain_of_renames_with_a_missing_source_changes_nothing() {
    let run = TestRun::new()
        .placeholder("current", "1")
        .placeholder("new", "2");
    fs::rename(run.local("new"), run.local("mine")).unwrap();
    let result = run
        .result(0)
        .link("old", "current")
        .link("current", "new")
        .remove("new");

    assert!(run.apply(&[&result])[0].contains("none of the task's changes"));
    assert_eq!(run.files(), ["current=1", "mine=2"]);
}

#[test]
fn excluded_file_does_not_move_if_its_ignore_file_cannot() {
    let run = TestRun::new()
        .sent("d/.swarmignore", "secret")
        .placeholder("d/secret", "1")
        .named("d");
    fs::write(run.local("d/.swarmignore"), "secret*").unwrap();
    let mut result = run.result(0).directory("e").remove("d");
    for name in [".swarmignore", "secret"] {
        let source = format!("d/{name}");
        result = result.link(&format!("e/{name}"), &source).remove(&source);
    }

    assert!(run.apply(&[&result])[0].contains("none of the task's changes"));
    assert_eq!(run.files(), ["d/.swarmignore=secret*", "d/secret=1"]);
}

#[test]
fn resumed_move_does_not_go_on_without_its_ignore_file() {
    for points in 0.. {
        let run = TestRun::new()
            .sent("d/.swarmignore", "secret")
            .placeholder("d/secret", "1")
            .named("d");
        let mut result = run.result(0).directory("e").remove("d");
        for name in [".swarmignore", "secret"] {
            let source = format!("d/{name}");
            result = result.link(&format!("e/{name}"), &source).remove(&source);
        }
        let has_finished = run_until_point(points, || run.apply(&[&result]));
        if run.local("e/secret").exists() {
            break;
        }
        assert!(!has_finished);
        let _may_be_absent = fs::remove_dir_all(run.local("e"));

        run.apply(&[&result]);
        let presence =
            |directory| ["secret", ".swarmignore"].map(|it| run.local(directory).join(it).exists());
        let (old, new) = (presence("d"), presence("e"));
        assert!(
            new == [true; 2] || (old == [true; 2] && !new[0]),
            "point {points}"
        );
    }
}

#[test]
fn linked_ignore_file_is_guarded_after_an_editor_has_replaced_it() {
    let run = TestRun::new().sent("rules", "secret");
    std::os::unix::fs::symlink("rules", run.local(".swarmignore")).unwrap();
    let mut applier = ChangeApplier::open(Arc::new(run.manifest.clone()), run.options()).unwrap();
    fs::copy(run.local("rules"), run.local("saved")).unwrap();
    fs::rename(run.local("saved"), run.local("rules")).unwrap();

    applier.apply(vec![run.result(0).append("rules", "\n!secret").changes()]);
    assert_eq!(fs::read(run.local("rules")).unwrap(), b"secret");
}

#[test]
fn excluded_file_does_not_move_while_an_ignore_file_is_invalid() {
    let run = TestRun::new()
        .sent(".swarmignore", "d/secret")
        .placeholder("d/secret", "1")
        .named("d");
    fs::write(run.local(".swarmignore"), "d/secret\n[z-a]").unwrap();
    let result = run
        .result(0)
        .directory("e")
        .link("e/secret", "d/secret")
        .remove("d/secret")
        .remove("d");

    assert!(run.apply(&[&result])[0].contains("invalid or unreadable"));
}

#[test]
fn directory_with_a_new_local_file_is_not_removed() {
    let run = TestRun::new().sent("d/a", "1");
    fs::write(run.local("d/own"), "2").unwrap();
    let result = run.result(0).write("d", "file").remove("d/a");
    assert!(!run.apply(&[&result]).is_empty());
    assert_eq!(run.files(), ["d/a=1", "d/own=2", "d.swarm-conflict-1=file"]);
}

#[test]
fn hostile_report_changes_nothing() {
    let run = TestRun::new()
        .sent("a", "1")
        .sent("d/e/f", "1")
        .placeholder("../secret", "s");
    let start = || run.result(0).write("0", "harmless");
    let mut unsorted = start().write("z", "");
    unsorted.keeps_order = true;
    for hostile in [
        start().write("../outside", "x"),
        start().remove("../secret"),
        start().link("stolen", "../secret"),
        start().link("stolen", "../unknown"),
        start().remove("unknown"),
        start().append("unknown", "x"),
        start().write("missing/x", "x"),
        start().symlink("l", "..").write("l/outside", "x"),
        start().write("b", "1").write("b", "2"),
        start().remove("d").write("d/e/f", "x"),
        unsorted.write("b", ""),
    ] {
        let problems = run.apply(&[&hostile]);
        assert!(problems[0].contains("refused"), "{problems:?}");
        assert_eq!(run.files(), ["a=1", "d/e/f=1"]);
    }
    assert!(!run.root.join("outside").exists());
}

#[test]
fn symlink_of_another_task_is_not_followed() {
    let run = TestRun::new();
    fs::create_dir(run.root.join("victim")).unwrap();
    let first = run.result(0).symlink("out", "../victim");
    let second = run.result(1).directory("out").write("out/x", "1");
    assert_eq!(run.apply(&[&first, &second]).len(), 1);
    assert_eq!(run.files(), ["out->../victim", "out.swarm-conflict-2/x=1"]);
    assert!(list_files(&run.root.join("victim")).is_empty());
}

#[test]
fn local_symlink_in_place_of_a_directory_is_not_followed() {
    let run = TestRun::new().sent("d/a", "1");
    fs::rename(run.local("d"), run.root.join("moved")).unwrap();
    symlink("../moved", run.local("d")).unwrap();
    let result = run.result(0).remove("d/a").write("d/b", "2");
    assert_eq!(run.apply(&[&result]).len(), 2);
    assert_eq!(list_files(&run.root.join("moved")), ["a=1"]);
}

#[test]
fn archive_with_a_wrong_length_or_hash_is_not_applied() {
    struct WrongHash;
    impl Read for WrongHash {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::ErrorKind::InvalidData.into())
        }
    }
    let run = TestRun::new().sent("a", "1");
    let result = run.result(0).write("a", "22");
    let contents: [Box<dyn Read + Send>; 3] = [
        Box::new(&b"2"[..]),
        Box::new(&b"222"[..]),
        Box::new(b"22".chain(WrongHash)),
    ];
    let mut applier = run.open();
    for content in contents {
        let changes = TaskChanges {
            content,
            ..result.changes()
        };
        assert!(applier.apply(vec![changes])[0].is_err());
        assert!(!applier.is_applied(0, result.archive()));
        assert_eq!(run.files(), ["a=1"]);
    }
}

#[test]
fn modes_and_times_are_translated() {
    let run = TestRun::new().sent("script", "1");
    let result = run.result(0).directory("d").with_mode(0o555);
    let result = result.write("d/tool", "x").with_mode(0o6755);
    let result = result.change("script", FileChangeKind::Metadata, "");
    let mut result = result.with_mode(0o700).write("old", "x");
    result.entries.last_mut().unwrap().0.modified.seconds = 1000;
    assert_eq!(run.apply(&[&result]), NO_PROBLEMS);

    let metadata = |name| fs::metadata(run.local(name)).unwrap();
    let modes = ["d", "d/tool", "script"].map(|name| metadata(name).mode() & 0o7777);
    assert_eq!(modes, [0o555, 0o755, 0o700]);
    assert_eq!(metadata("old").mtime(), 1000);
    fs::write(run.local("later"), "").unwrap();
    let time = |name| metadata(name).modified().unwrap();
    assert!(time("old") < time("d/tool") && time("d/tool") <= time("later"));
    fs::set_permissions(run.local("d"), fs::Permissions::from_mode(0o755)).unwrap();
}

#[test]
fn another_machine_gets_the_same_files_from_downloaded_originals() {
    let mut run = TestRun::new().sent("d/log", "0").sent("x", "1");
    run.task.writable.insert(run.path("../named"));
    let elsewhere = run.root.join("elsewhere");
    run.destination = Destination::Below(elsewhere.clone().into());
    let result = run.result(0).append("d/log", "a").remove("x");
    let result = result.link("y", "x").write("../named", "n");

    let mut applier = run.open();
    let mut changes = result.changes();
    for (path, hash) in applier.missing_originals(&changes) {
        changes.originals.insert(hash, as_std_path(&path).into());
    }
    assert_eq!(problems(applier.apply(vec![changes])), NO_PROBLEMS);
    let outside = format!("swarm-outside{}/named=n", run.root.display());
    assert_eq!(list_files(&elsewhere), ["d/log=0a", &outside, "y=1"]);
    assert!(applier.summary().outside.is_some());
    assert_eq!(run.files(), ["d/log=0", "x=1"]);

    drop(applier);
    run.destination = Destination::Below(run.root.join("without-originals").into());
    let result = run.result(0).append("d/log", "a").link("y", "x");
    assert_eq!(run.apply(&[&result]).len(), 2);
}

#[test]
fn subdirectory_receives_everything() {
    let run = TestRun::new().sent("a", "1").sent("b", "2").sent("c", "3");
    let mut result = run.result(0).write("a", "x").remove("b").append("c", "y");
    result.subdirectory = Some("node".into());
    assert_eq!(run.apply(&[&result]), NO_PROBLEMS);
    assert_eq!(run.files(), ["a=1", "b=2", "c=3", "node/a=x", "node/c=3y"]);
}

#[test]
fn second_client_is_locked_out_and_a_torn_record_is_dropped() {
    let run = TestRun::new();
    let result = run.result(0).write("a", "1");
    run.apply(&[&result]);
    let journal = File::options().append(true).open(run.options().journal);
    journal.unwrap().write_all(&[7; 21]).unwrap();
    let applier = run.open();
    assert!(applier.is_applied(0, result.archive()));
    let second = ChangeApplier::open(Arc::new(run.manifest.clone()), run.options());
    assert!(matches!(second, Err(ApplyError::Locked { .. })));
}

#[test]
fn delivery_that_is_killed_at_any_point_is_finished_exactly_once() {
    let long = "x".repeat(COPY_BUFFER_BYTES + 1);
    for points in 0.. {
        let run = TestRun::new().placeholder("a", "1").placeholder("b", "2");
        let run = run.sent("c", "3").sent("d/x", "4").sent("f", "5");
        let run = run.sent("log", "0").placeholder("old", "6");
        fs::write(run.local("own"), "7").unwrap();
        let first = run.result(0).link("a", "b").link("b", "a").remove("c");
        let first = first.link("d", "d/x").remove("d/x").append("log", &long);
        let first = first.directory("f").write("f/y", "8").write("old", "9");
        let second = run.result(1).append("log", "!").write("own", "task");

        let has_finished = run_until_point(points, || run.apply(&[&first, &second]));

        let problems = run.apply(&[&first, &second]);
        assert_eq!(problems.len(), 1, "point {points}: {problems:?}");
        let log = format!("log=0{long}!");
        let kept = "own.swarm-conflict-2=task";
        let expected = ["a=2", "b=1", "d=4", "f/y=8", &log, "old=9", "own=7", kept];
        assert!(run.files() == expected, "point {points}");
        assert_eq!(
            run.trashed_files(),
            ["c=3", "f=5", "old=6"],
            "point {points}"
        );
        if has_finished {
            break;
        }
    }
}

#[test]
fn edit_after_an_interruption_is_never_lost() {
    for points in 0.. {
        let run = TestRun::new().sent("a", "1").sent("b", "2");
        let result = run.result(0).write("a", "new").remove("b");
        let has_finished = run_until_point(points, || run.apply(&[&result]));

        fs::write(run.local("a"), "edited").unwrap();
        fs::write(run.local("b"), "edited").unwrap();
        run.apply(&[&result]);
        for name in ["a", "b"] {
            assert_eq!(fs::read_to_string(run.local(name)).unwrap(), "edited");
        }
        if has_finished {
            break;
        }
    }
}

#[test]
fn full_disk_leaves_the_originals_and_can_be_retried() {
    let run = TestRun::new();
    let Some(_mount) = SmallFileSystem::mount(run.local("")) else {
        return swarm_test_support::skip_unsupported("mounting a tmpfs is not permitted");
    };
    let run = run.sent("log", "0").placeholder("x", "1");
    // The first fails while it is staged, and the second while it is appended.
    for kibibytes in [400, 200] {
        fs::write(run.local("filler"), vec![0; 700 << 10]).unwrap();
        let text = "t".repeat(kibibytes << 10);
        let result = run.result(0).append("log", &text).remove("x");
        let mut applier = run.open();
        let error = applier.apply(vec![result.changes()]).remove(0).unwrap_err();
        assert!(error.hint().unwrap().contains("disk space"), "{error:?}");
        assert!(!applier.is_applied(0, result.archive()));
        fs::remove_file(run.local("filler")).unwrap();
        assert_eq!(run.files(), ["log=0", "x=1"]);
    }
    let text = "t".repeat(200 << 10);
    let result = run.result(0).append("log", &text).remove("x");
    assert_eq!(run.apply(&[&result]), NO_PROBLEMS);
    assert!(run.files() == [format!("log=0{text}")]);
    assert_eq!(run.trashed_files(), ["x=1"]);
}

#[test]
fn destination_is_never_replaced_and_nothing_is_written_beside_it() {
    for subdirectory in [None, Some("node")] {
        let mut run = TestRun::new();
        let parent = run.root.join("parent");
        let destination = parent.join("destination");
        run.destination = Destination::Below(destination.clone().into());
        let start = |index| TestResult {
            subdirectory: subdirectory.map(str::to_owned),
            ..run.result(index)
        };
        for hostile in [
            start(0).symlink("../work", "/victim"),
            start(1).write("../work", "x"),
            start(2).remove("../work"),
            start(3).directory("../work").with_mode(0),
            start(4).change("../work", FileChangeKind::Metadata, ""),
        ] {
            assert_eq!(run.apply(&[&hostile]).len(), 1);
            assert!(list_files(&parent).is_empty());
            assert_eq!(fs::metadata(&destination).unwrap().mode() & 0o700, 0o700);
        }

        let mut applier = run.open();
        fs::remove_dir(&destination).unwrap();
        symlink("../work", &destination).unwrap();
        let result = start(5).write("payload", "x");
        assert!(applier.apply(vec![result.changes()])[0].is_err());
        assert_eq!(list_files(&parent), ["destination->../work"]);
    }
}

#[test]
fn hard_links_see_a_write_into_the_file_but_not_a_replacement() {
    let run = TestRun::new().sent("a", "1").sent("b", "2");
    for name in ["a", "b"] {
        fs::hard_link(run.local(name), run.local(&format!("{name}2"))).unwrap();
    }
    let result = run.result(0).overwrite("a", "x").write("b", "y");
    assert_eq!(run.apply(&[&result]), NO_PROBLEMS);
    assert_eq!(run.files(), ["a=x", "a2=x", "b=y", "b2=2"]);
}

#[test]
#[cfg(target_os = "linux")]
fn open_log_keeps_receiving_writes_after_it_is_truncated() {
    let run = TestRun::new().sent("log", "old");
    let mut log = File::options().append(true).open(run.local("log")).unwrap();
    assert_eq!(
        run.apply(&[&run.result(0).overwrite("log", "")]),
        NO_PROBLEMS
    );
    log.write_all(b"later").unwrap();
    assert_eq!(run.files(), ["log=later"]);
}

#[test]
fn interrupted_overwrite_is_finished_and_loses_no_version() {
    let long = "x".repeat(COPY_BUFFER_BYTES + 1);
    for is_edited in [false, true] {
        for points in 0.. {
            let run = TestRun::new().placeholder("a", "old");
            fs::hard_link(run.local("a"), run.local("b")).unwrap();
            let result = run.result(0).overwrite("a", &long);
            let has_finished = run_until_point(points, || run.apply(&[&result]));
            if has_finished {
                break;
            }
            if is_edited {
                fs::write(run.local("a"), "edited").unwrap();
                if run.apply(&[&result]).is_empty() {
                    // Only the removal of the temporary file was left to do.
                    assert_eq!(run.files(), ["a=edited", "b=edited"]);
                    continue;
                }
                let kept = format!("a.swarm-conflict-1={long}");
                assert!(run.files() == ["a=edited", &kept, "b=edited"]);
            } else {
                assert_eq!(run.apply(&[&result]), NO_PROBLEMS, "point {points}");
                assert!(run.files() == [format!("a={long}"), format!("b={long}")]);
                assert_eq!(run.trashed_files(), ["a=old"]);
            }
        }
    }
}

#[test]
fn overwrite_that_fills_the_disk_is_finished_later() {
    let run = TestRun::new();
    let Some(_mount) = SmallFileSystem::mount(run.local("")) else {
        return swarm_test_support::skip_unsupported("mounting a tmpfs is not permitted");
    };
    let run = run.placeholder("a", "old");
    fs::hard_link(run.local("a"), run.local("b")).unwrap();
    fs::write(run.local("filler"), vec![0; 700 << 10]).unwrap();
    let text = "t".repeat(200 << 10);
    let result = run.result(0).overwrite("a", &text);
    assert!(run.open().apply(vec![result.changes()])[0].is_err());
    assert_eq!(run.trashed_files(), ["a=old"]);

    fs::remove_file(run.local("filler")).unwrap();
    assert_eq!(run.apply(&[&result]), NO_PROBLEMS);
    assert!(run.files() == [format!("a={text}"), format!("b={text}")]);
}

#[test]
fn success_replaces_a_failure_and_only_a_retry_replaces_a_success() {
    let run = TestRun::new();
    let result = |text, is_success| TestResult {
        is_success,
        ..run.result(0).write("out", text)
    };
    for (text, is_success, expected) in [
        ("1", false, "1"),
        ("2", true, "2"),
        ("3", true, "2"),
        ("4", false, "2"),
    ] {
        assert_eq!(run.apply(&[&result(text, is_success)]), NO_PROBLEMS);
        assert_eq!(run.files(), [format!("out={expected}")]);
    }

    let mut options = run.options();
    options.job.id = "retry".to_owned();
    let mut applier = ChangeApplier::open(Arc::new(run.manifest.clone()), options).unwrap();
    let (reused, computed) = (result("5", true), result("6", true));
    applier.apply(vec![TaskChanges {
        is_reused: true,
        ..reused.changes()
    }]);
    assert_eq!(run.files(), ["out=2"]);
    applier.apply(vec![computed.changes()]);
    assert_eq!(run.files(), ["out=6"]);
}

#[test]
fn results_of_an_edited_input_are_older_than_the_edit() {
    for is_named_by_all in [false, true] {
        let mut run = TestRun::new().sent("in", "old").sent("touched", "same");
        let inputs = [run.path("in"), run.path("touched")].into();
        match is_named_by_all {
            true => run.manifest.named_inputs = inputs,
            false => run.task.shared_inputs = inputs,
        }
        fs::write(run.local("in"), "newer").unwrap();
        File::open(run.local("touched"))
            .unwrap()
            .set_modified(SystemTime::UNIX_EPOCH)
            .unwrap();

        let mut applier = run.open();
        applier.apply(vec![run.result(0).write("out", "old").changes()]);
        let warnings = applier.take_warnings();
        assert!(
            matches!(&warnings[..], [it] if it.starts_with("`in` has changed")),
            "{warnings:?}"
        );
        let time = |name| fs::metadata(run.local(name)).unwrap().modified().unwrap();
        assert!(SystemTime::UNIX_EPOCH < time("out") && time("out") < time("in"));
    }
}

#[test]
#[cfg(target_os = "linux")]
fn file_that_is_open_for_writing_can_be_moved_but_not_removed() {
    let run = TestRun::new()
        .sent("db", "1")
        .sent("wal", "2")
        .sent("read", "3");
    let _writer = File::options().append(true).open(run.local("wal")).unwrap();
    let _reader = File::open(run.local("read")).unwrap();
    let problems = run.apply(&[&run.result(0).overwrite("db", "12").remove("wal")]);
    assert!(problems[0].contains("open for writing"), "{problems:?}");
    assert_eq!(run.files(), ["db=1", "read=3", "wal=2"]);

    let result = run
        .result(1)
        .link("wal.1", "wal")
        .remove("wal")
        .remove("read");
    assert_eq!(run.apply(&[&result]), NO_PROBLEMS);
}

#[test]
fn database_that_is_used_during_an_interruption_is_not_replaced() {
    for points in 0.. {
        let run = TestRun::new().sent("db", "1");
        let result = run.result(0).write("db", "2");
        run_until_point(points, || run.apply(&[&result]));
        if run.files().contains(&"db=2".to_owned()) {
            break;
        }
        fs::write(run.local("db-wal"), b"\x37\x7f\x06\x82").unwrap();
        let later = SystemTime::now() + Duration::from_secs(1);
        File::open(run.local("db-wal"))
            .unwrap()
            .set_modified(later)
            .unwrap();

        let outcome = run.open().apply(vec![result.changes()]).remove(0);
        assert!(
            !outcome.is_ok_and(|it| it.problems.is_empty()),
            "point {points}"
        );
        assert_eq!(fs::read(run.local("db")).unwrap(), b"1", "point {points}");
    }
}

#[test]
fn target_of_an_ignore_file_that_the_manifest_lacks_is_guarded() {
    let run = TestRun::new().sent("d/rules", "secret");
    let mut applier = run.open();
    symlink("rules", run.local("d/.swarmignore")).unwrap();

    let outcomes = applier.apply(vec![run.result(0).write("d/rules", "").changes()]);
    assert!(problems(outcomes)[0].contains("decides which files are sent"));
}

#[test]
fn hooks_and_ignore_files_change_only_if_they_are_named() {
    let run = TestRun::new()
        .sent(".git/hooks/a.sample", "")
        .sent(".swarmignore", "x");
    let run = run.sent(".git/modules/m/hooks/a", "").sent("d/x", "");
    let mut run = run.sent("alias", "x").sent("d/.swarmignore", "");
    fs::remove_file(run.local("d/.swarmignore")).unwrap();
    symlink("../alias", run.local("d/.swarmignore")).unwrap();
    for result in [
        run.result(0).write(".git/hooks/pre-commit", "x"),
        run.result(1).write(".git/modules/m/hooks/a", "x"),
        run.result(2)
            .symlink(".git/hooks", "../d")
            .remove(".git/hooks/a.sample"),
        run.result(3).remove(".swarmignore"),
        run.result(4).directory(".swarmignore"),
        run.result(7).write(".git/config", ""),
        run.result(9).link("hook", ".git/modules/m/hooks/a"),
        run.result(10).write(".git/.swarmignore", ""),
        run.result(8).write("alias", ""),
    ] {
        let problems = run.apply(&[&result]);
        assert!(problems[0].contains("does not name"), "{problems:?}");
    }
    let created = run.result(5).directory("d/.git").directory("d/.git/hooks");
    assert_eq!(
        run.apply(&[&created.write("d/.git/hooks/pre-commit", "x")]),
        NO_PROBLEMS
    );

    run.task.writable.insert(run.path(".git/hooks"));
    let named = run.result(6).write(".git/hooks/pre-commit", "x");
    assert_eq!(run.apply(&[&named]), NO_PROBLEMS);
}

#[test]
fn state_of_swarm_is_not_changed() {
    let run = TestRun::new()
        .sent("node/identity.key", "")
        .sent("node/db/CURRENT", "");
    for result in [
        run.result(0).write("node/tokens", "x"),
        run.result(1).write(".swarm-tmp-0-0", ""),
        run.result(2).directory(".swarm-trash-0"),
    ] {
        let problems = run.apply(&[&result]);
        assert!(problems[0].contains("swarm keeps"), "{problems:?}");
    }
}

#[test]
fn refusals_in_the_journals_of_other_releases_are_read() {
    use swarm_protocol::codec;

    use super::problem::Refusal;

    for (stored, expected) in [
        ("GitHook", Refusal::GitFile),
        ("TildeAsName", Refusal::Unknown),
    ] {
        let bytes = codec::encode(&stored);
        assert_eq!(
            codec::decode::<Refusal>(&bytes, bytes.len()).unwrap(),
            expected
        );
    }
}

#[test]
fn result_cannot_make_a_later_run_send_a_private_file() {
    let run = TestRun::new()
        .sent(".swarmignore", "diary*\n/e/anchored")
        .sent("g/.swarmignore", "/own")
        .placeholder("d/diary", "1")
        .placeholder("d/.env", "2")
        .placeholder("e/anchored", "3")
        .placeholder("g/own", "4")
        .placeholder("g/.env", "5");
    let run = run.named("d").named("e").named("g");
    let start = || run.result(0);
    for hostile in [
        start().link("a", "d/diary"),
        start().link("d/a", "d/.env").remove("d/.env"),
        start().symlink("a", "d/diary"),
        start().directory("n").symlink("n/a", "../d/diary"),
        start()
            .link("a", "e/anchored")
            .remove("e")
            .remove("e/anchored"),
        start()
            .directory("f")
            .link("f/anchored", "e/anchored")
            .remove("e")
            .remove("e/anchored"),
        start()
            .directory("f")
            .write("f/.swarmignore", "!diary")
            .link("f/diary", "d/diary"),
        TestResult {
            subdirectory: Some("node".into()),
            ..start().link("a", "d/.env")
        },
    ] {
        let problems = run.apply(&[&hostile]);
        assert!(
            problems[0].contains("later jobs would send"),
            "{problems:?}"
        );
    }
    let links = start()
        .symlink("a", "../named")
        .symlink("b", "/bin/sh")
        .symlink("c", "missing");
    let mut moved = links.directory("h").remove("g");
    for name in [".swarmignore", "own", ".env"] {
        let source = format!("g/{name}");
        moved = moved.link(&format!("h/{name}"), &source).remove(&source);
    }
    assert_eq!(run.apply(&[&moved]), NO_PROBLEMS);
}

#[test]
fn directory_with_a_newer_file_keeps_its_ignore_file() {
    let run = TestRun::new()
        .sent("d/.swarmignore", "*.csv")
        .sent("d/x", "1");
    fs::write(run.local("d/new.csv"), "2").unwrap();
    let result = run
        .result(0)
        .remove("d")
        .remove("d/.swarmignore")
        .remove("d/x");
    assert!(run.apply(&[&result])[0].contains("contains files"));
    assert_eq!(
        run.files(),
        ["d/.swarmignore=*.csv", "d/new.csv=2", "d/x=1"]
    );
}

#[test]
fn fifty_thousand_files_arrive() {
    let run = TestRun::new();
    let mut result = run.result(0);
    for directory in 0..100 {
        result = result.directory(&format!("{directory}"));
        for file in 0..500 {
            result = result.write(&format!("{directory}/{file}"), "");
        }
    }
    assert_eq!(run.apply(&[&result]), NO_PROBLEMS);
    assert_eq!(run.files().len(), 50_000);
}

#[test]
fn report_is_read_up_to_the_content() {
    let report = WorkspaceReport::default();
    let archive = [report.encode_header().unwrap(), b"rest".to_vec()].concat();
    let mut reader = &archive[..];
    assert_eq!(WorkspaceReport::read_header(&mut reader).unwrap(), report);
    assert_eq!(reader, b"rest");
    assert!(WorkspaceReport::read_header(&mut &archive[..6]).is_err());
    assert!(WorkspaceReport::read_header(&mut &[0xff; 8][..]).is_err());
}
