"""A run does not apply half of a change, and `swarm undo` reverses what it applies."""

import fcntl
import os
import re
import shlex
import struct

import pytest

from tests.harness.cluster import NodeOptions
from tests.harness.fixture import CACHE_SIGNATURE, HOME
from tests.harness.gate import Gate
from tests.harness.machine import assert_failed, assert_succeeded
from tests.harness.prerequisites import require_installed, skip_missing

pytestmark = pytest.mark.variants_in_full

CACHE_TAG = "Signature: 8a477f597d28d172789f06886806bc55\n"
SORT_IGNORE_FILE = "swarm run --once sort -o .swarmignore .swarmignore"
# Options for bubblewrap that make `d` a disk whose trash holds 10 MiB.
SMALL_DISK = [
    "--size",
    str(100 << 20),
    "--perms",
    "0777",
    "--tmpfs",
    f"{HOME}/project/d",
]
CRATE = {
    "p/main.rs": "fn main() {}\n",
    "p/__pycache__/a.pyc": "bytecode\n",
    "p/target/CACHEDIR.TAG": CACHE_SIGNATURE,
    "p/target/baseline.json": "measurements\n",
}


def private_var_tmp(machine) -> list[str]:
    """Return options for bubblewrap that leave only the node in `/var/tmp`."""
    node = machine.node_directory
    options = ["--perms", "1777", "--tmpfs", "/var/tmp"]
    for parent in reversed(node.parents):
        options += ["--perms", "0755", "--dir", str(parent)]
    return [*options, "--bind", str(node), str(node)]


class TestUndo:
    def test_redo_replaces_no_original_in_the_trash(self, machine):
        machine.write({"a": "old\n"})
        machine.succeed("ln a ../b; touch -d @1 a")
        machine.succeed("swarm run --exclude a --once 'echo new > a; touch -d @1 a'")
        assert_failed(machine.run("ln a ../c; swarm undo"), "the original is")

        machine.run("swarm attach @last --redo")
        machine.succeed("grep -rx old ~/.local/state/swarm/trash")

    @pytest.mark.full
    @pytest.mark.parametrize(
        "obstacle, kept",
        [
            ("echo later > a", "later\n"),
            ("rm ~/.local/state/swarm/trash/*/sent/b.*", "new\n"),
        ],
    )
    def test_force_restores_an_original_and_keeps_the_other_version(
        self, machine, obstacle, kept
    ):
        machine.write({"a": "old\n", "b": "old\n"})
        machine.succeed(f"swarm run --once 'echo new | tee a b'; {obstacle}")
        assert_failed(machine.run("swarm undo"), "--force")

        machine.run("swarm undo --force --dry-run")
        assert machine.read("a") == kept
        machine.run("swarm undo --force")
        assert machine.read("a") == "old\n"
        assert machine.read("a.swarm-conflict-undone") == kept

    @pytest.mark.full
    @pytest.mark.parametrize(
        "later, option", [("touch .git/FETCH_HEAD", ""), ("git branch b", "--force")]
    )
    def test_pruned_objects_return_to_a_repository_in_use(self, machine, later, option):
        git = "git -c user.name=a -c user.email=a@b"
        machine.succeed(f"git init -q; echo 1 > a; git add a; {git} commit -qm a")
        machine.succeed(f"echo 2 > a; {git} stash -q")
        machine.succeed("swarm run --once 'git stash clear; git gc -q --prune=now'")

        machine.run(f"{later}; swarm undo {option}")
        assert machine.succeed("git show stash@{0}:a").stdout == "2\n"

    @pytest.mark.full
    @pytest.mark.parametrize(
        "name, later",
        [
            ("a", "echo frames > a-wal"),
            ("a", "ln -s a .swarmignore"),
            (".git/packed-refs", "touch .git/HEAD"),
        ],
    )
    def test_force_keeps_a_file_on_which_others_depend(self, machine, name, later):
        machine.write({name: "old\n", ".git/HEAD": ""})
        machine.succeed(f"swarm run --once 'echo new > {name}'")

        undo = machine.run(f"echo later >> {name}; {later}; swarm undo --force")
        assert undo.exit_code != 0 and machine.read(name) == "new\nlater\n", str(undo)
        assert machine.succeed(f"cat swarm-originals-*/files/{name}").stdout == "old\n"

    @pytest.mark.full
    @pytest.mark.parametrize(
        "change",
        [
            "mv rules .swarmignore; rm d/pay",
            "ln -sf rules .swarmignore; rm d/pay",
            "rm d/pay; ln -s nowhere d/.swarmignore",
            "rm .swarmignore d/pay",
        ],
    )
    def test_excluded_file_returns_with_its_patterns(self, machine, change):
        machine.write({".swarmignore": "pay\n", "rules": "x\n", "d/pay": "1"})
        machine.write({"change": change})
        listing = "find . -printf '%p %y %s %T@\\n' | sort"
        before = machine.succeed(listing).stdout

        machine.succeed("swarm run --once sh change .swarmignore && swarm undo")
        assert machine.succeed(listing).stdout == before

    @pytest.mark.full
    def test_force_recovers_an_original_that_cannot_be_excluded(self, machine):
        machine.write({".swarmignore": "pay\n", "d/pay": "1"})
        machine.write({"change": "rm d/pay", "plain": "1"})
        machine.succeed("swarm run --once sh change; echo other > .swarmignore")
        assert_failed(machine.run("swarm undo"), "--force")

        assert_failed(machine.run("swarm undo --force"), "/files/d/pay`")
        assert machine.succeed("cat swarm-originals-*/files/d/pay").stdout == "1"
        assert "originals to `swarm-originals-" in machine.run("swarm undo").stderr
        machine.succeed("rm .swarmignore")
        sent = machine.succeed("swarm run --dry-run ls ::: . */files").stderr
        assert "plain (1B)" in sent and "pay (1B)" not in sent, sent

    @pytest.mark.full
    @pytest.mark.parametrize(
        "later", ["touch a-wal", "head -c 512 /dev/zero > a-journal"]
    )
    def test_journal_without_a_transaction_holds_nothing_back(self, machine, later):
        machine.write({"a": "old\n"})
        machine.succeed(f"swarm run --once 'echo new > a'; {later}; swarm undo")

        assert machine.read("a") == "old\n"

    @pytest.mark.full
    def test_equal_ignore_file_holds_nothing_back(self, machine):
        machine.write({"d/.swarmignore": "pay\n", "d/a": "1", "d/pay": "2"})
        machine.succeed("swarm run rm -r ::: d; mkdir d; echo pay > d/.swarmignore")

        machine.run("swarm undo")
        assert (machine.read("d/a"), machine.read("d/pay")) == ("1", "2")

    @pytest.mark.full
    def test_unsent_original_outlives_its_backup(self, machine):
        machine.write({".state": "old\n", "rotate": "n=.sta'te'; mv $n $n~; echo > $n"})
        machine.succeed("swarm run --once sh rotate; rm .state~; swarm undo")

        assert machine.read(".state") == "old\n"

    @pytest.mark.full
    def test_force_leaves_the_original_of_an_open_file_for_later(self, machine):
        machine.write({"a": "old\n"})
        machine.succeed("swarm run --once 'echo new > a'")

        assert_failed(machine.run("exec 7<> a; swarm undo --force"), "open for writing")
        machine.succeed("swarm undo")
        assert machine.read("a") == "old\n"

    @pytest.mark.full
    def test_unsent_original_survives_a_write_through_an_open_file(self, machine):
        machine.write({".state": "old\n", "replace": "echo new > t; mv t .sta'te'"})
        machine.succeed("exec 7<> .state; swarm run --once sh replace; echo x >&7")

        run = machine.run("swarm undo")
        original = run.stderr.split("the original is `")[1].split("`")[0]
        assert machine.succeed(f"cat {original}").stdout == "old\n"

    @pytest.mark.full
    def test_unsent_hard_link_stays_if_its_copy_does_not_fit(self, machine):
        line = """
            cd d; head -c 6M /dev/zero > .image; ln .image .snapshot
            echo 'rm .sna?shot' > clean; swarm run --once sh clean; ls -A
        """

        run = machine.start(line, mounts=SMALL_DISK).wait()
        assert ".snapshot" in run.stdout and "trash" in run.stderr, str(run)

    @pytest.mark.full
    @pytest.mark.parametrize(
        "path, later",
        [("d/a", "echo later > d"), (f"d/{'n' * 255}", "mkdir d; echo later > d/N")],
    )
    def test_force_gets_past_a_permanent_error(self, machine, path, later):
        machine.write({path: "original\n"})
        later = later.replace("N", "n" * 255)

        machine.run(f"swarm run rm -r ::: d; {later}; swarm undo --force")
        machine.succeed("grep -rqx original . && grep -rqx later .")

    @pytest.mark.full
    def test_run_in_the_fallback_state_directory_is_found(self, machine):
        machine.write({"a": "old\n", "b": "old\n"})
        line = "swarm run rm ::: a; XDG_STATE_HOME=/proc/none swarm run rm ::: b; swarm undo"

        assert_succeeded(machine.start(line, mounts=private_var_tmp(machine)))
        assert machine.files() == {"b": "old\n"}

    @pytest.mark.full
    def test_originals_outlast_the_temporary_directory_of_a_session(self, machine):
        machine.write({"a": "old\n"})
        line = """
            set -e; mkdir /tmp/session
            XDG_STATE_HOME=/proc/none TMPDIR=/tmp/session swarm run rm ::: a
            rm -r /tmp/session; swarm undo
        """

        assert_succeeded(machine.start(line, mounts=private_var_tmp(machine)))
        assert machine.read("a") == "old\n"

    @pytest.mark.full
    @pytest.mark.parametrize("log", ["new", "log", "+log", "link"])
    def test_job_log_is_undone(self, machine, log):
        machine.succeed("swarm run --joblog log true ::: 1 2; ln -s log link")
        listing = "find . -printf '%p %i %s %T@\\n' | sort; cat log"
        before = machine.succeed(listing).stdout

        machine.succeed(f"swarm run --joblog {log} touch ::: 3")
        assert "touch 3" in machine.read(log.lstrip("+"))
        machine.succeed("swarm undo")
        assert machine.succeed(listing).stdout == before

    @pytest.mark.full
    @pytest.mark.parametrize("log", ["new", "log", "+log"])
    def test_lines_that_others_add_to_a_job_log_stay(self, machine, log):
        machine.succeed("swarm run --joblog log true ::: 1")
        name = log.lstrip("+")
        note = f"(until grep -q 'sleep 0' {name}; do :; done; echo note >> {name}) &"

        machine.run(f"{note} swarm run --joblog {log} sleep ::: 0 1; wait; swarm undo")
        assert "note\n" in machine.read(name)

    @pytest.mark.full
    @pytest.mark.parametrize("removal", ["rm twin", "swarm run rm ::: twin"])
    def test_later_lines_return_once_the_other_link_is_gone(self, machine, removal):
        machine.write({"log": "old\n"})
        edit = "swarm run --name edit sed -i s/old/new/ ::: log"

        machine.succeed(f"ln log twin; exec 7>> log; {edit}; echo later >&7")
        assert_failed(machine.run(f"{removal}; swarm undo edit"), "has been edited")
        assert machine.read("log") == "old\nlater\n"

    @pytest.mark.full
    def test_original_outlives_an_edit_through_a_link_that_is_gone(self, machine):
        machine.write({"report": "old\n"})
        machine.succeed("ln report draft; swarm run rm ::: report")
        machine.succeed("echo new > draft; rm draft")

        for _ in range(2):
            named = re.search(
                "the original is `(.*?)`", machine.run("swarm undo").stderr
            )
            assert machine.succeed(f"cat {named[1]} report").stdout == "old\nnew\n"

    @pytest.mark.full
    def test_first_id_undoes_a_continuation(self, machine):
        machine.write({".conf": "new", "a": "old", "step": "cat .con? > a"})
        job = machine.succeed("swarm run --detach --once sh step").stdout.strip()

        assert machine.succeed(f"swarm attach {job}; cat a").stdout == "new"
        assert machine.succeed(f"swarm undo {job} && cat a").stdout == "old"

    @pytest.mark.full
    def test_job_log_that_a_killed_client_has_replaced_is_kept(self, machine):
        machine.succeed("swarm run --joblog log true ::: 1 2")
        before = machine.read("log")

        run = machine.start("exec swarm run --joblog log sleep ::: 0 600")
        run.wait_until("a task is logged", lambda: "sleep 0" in machine.read("log"))
        run.close()
        machine.run("swarm cancel @last; swarm undo --force")
        assert machine.read("log") == before

    @pytest.mark.full
    @pytest.mark.parametrize("log", ["log", "+log"])
    def test_job_log_that_a_killed_client_has_created_is_named(self, machine, log):
        machine.succeed("swarm run touch ::: earlier")

        run = machine.start(f"exec swarm run --joblog {log} sleep ::: 0 600")
        run.wait_until(
            "a task is logged",
            lambda: machine.path("log").exists() and "sleep 0" in machine.read("log"),
        )
        run.close()
        assert_failed(machine.run("swarm cancel @last; swarm undo"), "`log`")
        assert machine.path("earlier").exists()

    @pytest.mark.full
    def test_trash_that_has_moved_with_its_mount_is_named(self, machine):
        machine.write({"disk/a": "old\n", "b/other": "", "c/other": ""})

        def run_with_disk_at(directory, line):
            mount = ["--bind", str(machine.path("disk")), f"{HOME}/project/{directory}"]
            return machine.start(f"cd {directory}; {line}", mounts=mount)

        assert_succeeded(run_with_disk_at("b", "swarm run --name first rm ::: a"))
        undo = run_with_disk_at("c", "swarm undo first --force")
        assert_failed(undo, "/c/.swarm-trash-", "former names")
        assert_succeeded(run_with_disk_at("b", "swarm undo first"))
        assert machine.read("disk/a") == "old\n"

    @pytest.mark.full
    def test_trash_that_has_outlived_its_records_is_named(self, machine):
        machine.write({"/srv/a": "1"})
        machine.succeed("cd /srv; swarm run rm ::: a; rm -r ~/.local/state")

        assert_failed(machine.run("cd /srv; swarm undo"), "/srv/.swarm-trash-")

    def test_link_in_the_trash_does_not_hide_a_writer(self, machine):
        machine.succeed("swarm run --name first --once 'echo 1 > log'; ln log copy")
        machine.succeed("swarm run rm ::: copy")

        assert_failed(machine.run("swarm undo first 7>> log"), "open for writing")

    @pytest.mark.full
    def test_append_is_not_cut_off_under_a_logger(self, machine):
        machine.write({"log": "old\n"})
        machine.succeed("swarm run --once 'echo new >> log'")

        assert_failed(machine.run("swarm undo 7>> log"), "open for writing")
        assert machine.succeed("swarm undo; cat log").stdout == "old\n"

    @pytest.mark.full
    def test_refused_removal_evicts_nothing(self, machine):
        line = """
            set -e; cd d; head -c 5M /dev/zero > a; swarm run --name first rm ::: a
            head -c 6M /dev/zero > .image; ln .image .snapshot
            echo 'rm .sna?shot' > clean; swarm run --once sh clean && exit 1
            swarm undo first; wc -c < a
        """

        run = assert_succeeded(machine.start(line, mounts=SMALL_DISK))
        assert run.stdout == f"{5 << 20}\n"

    @pytest.mark.full
    def test_run_that_keeps_nothing_evicts_nothing_from_a_full_disk(self, machine):
        line = """
            set -e; cd d; head -c 5M /dev/zero > a; swarm run --name first rm ::: a
            head -c 92M /dev/zero > other; swarm run touch ::: b; rm other
            swarm undo first; wc -c < a
        """

        run = assert_succeeded(machine.start(line, mounts=SMALL_DISK))
        assert run.stdout == f"{5 << 20}\n"

    @pytest.mark.parametrize(
        "words, removal",
        [
            ("'gzip < {} > out' ::: d/a", "rm d/a"),
            ("tar cf out ::: d", "rm -r d"),
            ("cp {} out ::: d/a", ": > d/a"),
            ("--once 'cat $(ls -d d)/a > out'", "rm d/a"),
            ("'cp {} out; chmod 444 {}' ::: d/a", "rm -f d/a"),
            ("--once 'cat d/a >> log'", "swarm run rm ::: d/a"),
        ],
    )
    def test_result_stays_if_its_input_is_gone(self, machine, words, removal):
        machine.write({"d/a": "original\n", "log": ""})
        machine.succeed(f"swarm run --name first {words}; {removal}")
        before = machine.succeed("cat * 2> /dev/null | cksum").stdout

        assert_failed(machine.run("swarm undo first"), "all that is left of `d")
        assert machine.succeed("cat * 2> /dev/null | cksum").stdout == before
        machine.run("swarm undo --force first")
        assert machine.read("log") == "" and "out" not in machine.files()

    def test_input_that_the_run_has_cut_through_a_link_is_not_gone(self, machine):
        machine.write({"a": "original\n"})
        machine.succeed("ln a b; swarm run --once 'cp b c; : > a'; swarm undo")

        assert machine.files() == {"a": "original\n", "b": "original\n"}

    @pytest.mark.full
    def test_result_goes_although_its_script_is_gone(self, machine):
        machine.write({"a": "1", "step.sh": "cp $1 out"})
        machine.succeed("swarm run sh step.sh ::: a; rm step.sh; swarm undo")

        assert machine.files() == {"a": "1"}

    @pytest.mark.full
    def test_failed_undo_does_not_renew_a_run(self, machine):
        line = """
            set -e; cd d; for name in a b c; do head -c 4M /dev/zero > $name; done; echo 1 > m
            swarm run --name first --once 'rm a; mv m n'; swarm run --name second rm ::: b
            echo later > a; swarm undo first && exit 1
            swarm run rm ::: c; swarm undo second; wc -c < b
        """

        run = assert_succeeded(machine.start(line, mounts=SMALL_DISK))
        assert run.stdout == f"{4 << 20}\n" and "the trash is full" in run.stderr

    @pytest.mark.full
    @pytest.mark.parametrize("mode", ["g+w", "a+rX"])
    def test_trash_is_private_again_after_a_recursive_chmod(self, machine, mode):
        line = f"""
            set -e; cd d; echo old > a; touch c; swarm run --once 'mv a b; rm c'
            chmod -R {mode} .swarm-trash-*; swarm undo; cat a; stat -c %a .swarm-trash-*
        """

        run = assert_succeeded(machine.start(line, mounts=SMALL_DISK))
        assert run.stdout == "old\n700\n"

    @pytest.mark.full
    def test_journal_is_refused_if_its_unsent_database_does_not_fit(self, machine):
        line = """
            cd d; head -c 11M /dev/zero > .db; echo 'echo frames > .d${x}b-wal' > s
            swarm run --once sh s; echo $?; ls -A
        """

        run = machine.start(line, mounts=SMALL_DISK).wait()
        assert "cannot be copied to the trash" in run.stderr, str(run)
        assert not run.stdout.startswith("0") and "-wal" not in run.stdout

    @pytest.mark.parametrize("rebuild", ["", "echo new > \\$f"])
    def test_journal_is_refused_if_the_database_that_it_replaces_does_not_fit(
        self, machine, rebuild
    ):
        line = f"""
            cd d; head -c 11M /dev/zero > .db
            echo "f=.d\\${{x}}b; rm \\$f; echo frames > \\$f-wal; {rebuild}" > s
            swarm run --once 'sh < s'; echo $?; ls -A
        """

        run = machine.start(line, mounts=SMALL_DISK).wait()
        assert "cannot be copied to the trash" in run.stderr, str(run)
        assert not run.stdout.startswith("0") and "-wal" not in run.stdout

    @pytest.mark.parametrize("step", ["b; echo frames > b-wal", "b-wal"])
    def test_journal_is_refused_if_a_moved_file_does_not_fit(self, machine, step):
        line = f"""
            cd d; head -c 11M /dev/zero > .db; echo 'mv .d${{x}}b {step}' > s
            swarm run --once 'sh < s'; echo $?; ls -A
        """

        run = machine.start(line, mounts=SMALL_DISK).wait()
        assert "cannot be copied to the trash" in run.stderr, str(run)
        assert not run.stdout.startswith("0") and "-wal" not in run.stdout

    def test_journals_are_refused_if_their_databases_do_not_fit_together(self, machine):
        line = """
            cd d; for f in .a .b; do head -c 6M /dev/zero > $f; done
            echo 'for f in .[ab]; do echo > new; mv new $f; echo frames > $f-wal; done' > s
            swarm run --once 'sh < s'; echo $?; ls -A
        """

        run = machine.start(line, mounts=SMALL_DISK).wait()
        assert "cannot be copied to the trash" in run.stderr, str(run)
        assert not run.stdout.startswith("0") and "-wal" not in run.stdout

    def test_journal_is_refused_if_the_database_at_its_destination_does_not_fit(
        self, machine
    ):
        machine.write({"db": "small"})
        job = machine.detach("--once 'echo frames > db-wal'")
        line = f"head -c 11M /dev/zero > d/db; swarm attach {job} --to d; ls -A d"

        run = machine.start(line, mounts=SMALL_DISK).wait()
        assert "cannot be copied to the trash" in run.stderr, str(run)
        assert "-wal" not in run.stdout

    @pytest.mark.full
    def test_file_that_the_user_took_from_the_trash_evicts_nothing(self, machine):
        line = """
            set -e; cd d; echo old > a; head -c 8M /dev/zero > b; head -c 3M /dev/zero > c
            swarm run --name first rm ::: a; swarm run rm ::: b; swarm run true ::: 1
            mv .swarm-trash-*/*/sent/b.* b
            swarm run rm ::: c; swarm undo first; cat a
        """

        run = assert_succeeded(machine.start(line, mounts=SMALL_DISK))
        assert run.stdout == "old\n"

    @pytest.mark.parametrize("command", ["mv -b", "ln -sb"])
    def test_file_that_a_rename_replaces_outlives_its_backup(self, machine, command):
        machine.write({"a": "old", "b": "new"})

        machine.succeed(f"swarm run --once {command} b a && rm a~ && swarm undo")
        assert (machine.read("a"), machine.read("b")) == ("old", "new")

    @pytest.mark.parametrize("is_linked", [True, False])
    def test_copy_in_place_of_a_hard_link_is_reported(self, machine, is_linked):
        machine.write({"a": "old"})
        machine.succeed("ln a b" if is_linked else "cp a b")
        machine.succeed("swarm run sed -i.bak s/old/new/ ::: a && rm a.bak")

        undo = machine.succeed("swarm undo")
        assert machine.files() == {"a": "old", "b": "old"}
        assert ("no longer a hard link" in undo.stderr) == is_linked

    def test_backup_that_was_edited_with_its_time_kept_is_not_the_original(
        self, machine
    ):
        machine.write({"a": "old"})
        machine.succeed("swarm run sed -i.bak s/old/new/ ::: a")
        machine.succeed("touch -r a.bak ../t; printf own > a.bak; touch -r ../t a.bak")

        machine.run("swarm undo")
        assert machine.read("a") == "old"
        machine.succeed("grep -rx own .")

    @pytest.mark.parametrize(
        "line",
        [
            "echo more >> a; mv d/e d/twin",
            "echo more >> a; mv d/e d/twin; echo new > d/e",
            "mv d/e t; rm -r d; mv t d; echo new > a",
        ],
    )
    def test_moved_original_does_not_become_a_conflict_copy(self, machine, line):
        machine.succeed("mkdir d; echo a > a; echo e > d/e; ln a d/twin")
        before = machine.files()
        assert_failed(machine.run(f"swarm run --once '{line}'"), "conflict")

        machine.succeed("find . -name '*conflict*' -delete; swarm undo")
        assert machine.files() == before

    @pytest.mark.full
    def test_file_that_a_later_run_has_moved_waits_for_its_undo(self, machine):
        machine.succeed("swarm run --name one touch ::: b; swarm run --once mv b c")

        assert_failed(machine.run("swarm undo one"), "undo that job first")
        machine.succeed("swarm undo && swarm undo one")
        assert machine.files() == {}

    @pytest.mark.full
    def test_mode_of_a_file_that_was_overwritten_alike_is_restored(self, machine):
        machine.succeed("echo 1 > .a; touch -d tomorrow .a; chmod 600 .a; ln .a ../b")
        machine.write({"s": "#!/bin/sh\necho 1 > .a; chmod 644 .a\n"})

        run = machine.succeed("swarm run --once ./s && swarm undo && stat -c %a .a")
        assert run.stdout.endswith("600\n")

    @pytest.mark.full
    def test_attributes_of_directories_are_not_dropped_silently(self, machine):
        label = (
            """python3 -c 'import os, sys; os.setxattr(sys.argv[1], "user.a", b"")'"""
        )
        machine.succeed(f"mkdir old; {label} old")
        machine.succeed("swarm run --once 'rmdir old; mkdir new'")

        undo = machine.run(f"mkdir old; {label} new; swarm undo")
        assert_failed(undo, "kept `new`", "`old` keeps its later owner, ACL")

    @pytest.mark.full
    def test_append_to_another_users_file_is_undone_except_for_its_time(self, machine):
        if os.geteuid() != 0:
            skip_missing("a file of another user", "needs root")
        machine.write({"log": "1\n"})
        os.chown(machine.path("log"), 4321, 4321)
        machine.path("log").chmod(0o666)
        machine.succeed("swarm run --once 'echo 2 >> log'")

        assert_failed(machine.run("swarm undo"), "former content, but not")
        assert machine.read("log") == "1\n"

    @pytest.mark.parametrize("twin", ["b", "z"])
    @pytest.mark.full
    def test_rotation_of_hard_links_drops_no_name(self, machine, twin):
        rotate = f"mv a t; mv x a; mv {twin} x; mv t {twin}"
        machine.write({"a": "1", "x": "2", "s": rotate})
        machine.succeed(f"ln a {twin}")
        before = machine.files()

        machine.succeed("swarm run --once sh s")
        assert machine.files() == before | {"a": "2", "x": "1"}
        machine.succeed(f"swarm undo && test a -ef {twin}")
        assert machine.files() == before

    @pytest.mark.full
    def test_directory_that_a_later_run_has_moved_waits_for_its_undo(self, machine):
        machine.succeed("swarm run --name one mkdir ::: b; swarm run --once mv b c")

        assert_failed(machine.run("swarm undo one"), "undo that job first")
        machine.succeed("swarm undo && swarm undo one && test ! -e b")

    @pytest.mark.full
    def test_run_that_is_retried_after_another_waits_for_its_undo(self, machine):
        machine.write({"s": "touch $1; [ $1 = x ] || { echo $$ >> $1; exit 1; }"})
        machine.run("swarm run --name one sh s ::: x z")
        machine.succeed("swarm run --name two --once mv x y")
        machine.run("swarm retry one --failed; swarm attach @last")

        assert_failed(machine.run("swarm undo one"), "undo that job first")
        machine.succeed("swarm undo two && swarm undo one")
        assert set(machine.files()) == {"s"}

    @pytest.mark.full
    def test_redone_run_gives_a_directory_its_later_time(self, machine):
        machine.write({"d/a": "1"})
        machine.succeed("swarm run rm ::: d/a && swarm undo && touch -d @86400 d")

        machine.succeed("swarm attach @last --redo && swarm undo")
        assert machine.succeed("stat -c %Y d").stdout == "86400\n"

    @pytest.mark.full
    def test_directory_that_has_moved_behind_a_link_is_reported(self, machine):
        machine.succeed("mkdir out; swarm run touch ::: out/new")

        undo = machine.run("mv out ../large; ln -s ../large out; swarm undo")
        assert_failed(undo, "out/new", "no longer there")

    @pytest.mark.full
    def test_edited_link_stays_after_a_redo(self, machine):
        machine.write({"a": "1\n", "s": "mv a b; ln b c"})
        machine.succeed("swarm run --once sh s; swarm undo; swarm attach @last --redo")

        assert_failed(machine.run("echo 2 >> b; swarm undo"), "kept `c`")
        assert machine.read("b") == machine.read("c") == "1\n2\n"

    def test_id_takes_precedence_over_the_name_of_another_job(self, machine):
        machine.write({"a": "1", "b": "2"})
        job = machine.succeed("swarm run --detach rm ::: a").stdout.strip()
        machine.succeed(f"swarm attach {job} && swarm run --name {job} rm ::: b")

        machine.succeed(f"swarm undo {job}")
        assert machine.files() == {"a": "1"}

    @pytest.mark.parametrize(
        "line", ["rm -r d", "mv d e", "sed -i.bak 1d d/a; rm d/a.bak"]
    )
    def test_directories_and_copies_get_their_acls_back(self, machine, line):
        machine.write({"d/a": "1\n2\n"})
        # The owner, the user, the group, the mask and others, as in `linux/posix_acl_xattr.h`.
        entries = [
            (1, 7, -1),
            (2, 7, os.getuid()),
            (4, 0, -1),
            (16, 7, -1),
            (32, 0, -1),
        ]
        acl = struct.pack("<I", 2) + b"".join(
            struct.pack("<HHi", *it) for it in entries
        )
        attributes = [
            ("d", "user.tag", b"red"),
            ("d", "system.posix_acl_access", acl),
            ("d", "system.posix_acl_default", acl),
            ("d/a", "system.posix_acl_access", acl),
        ]
        for path, name, value in attributes:
            os.setxattr(machine.path(path), name, value)

        machine.succeed(f"swarm run --once {line}; swarm undo")
        for path, name, value in attributes:
            assert os.getxattr(machine.path(path), name) == value

    def test_directory_that_returns_to_another_owner_is_reported(self, machine):
        if os.geteuid() != 0:
            skip_missing("a directory of another user", "needs root")
        machine.succeed("mkdir -m 777 d; echo 1 > d/a")
        os.chown(machine.path("d"), 4321, 4321)

        run = machine.run("swarm run rm -r ::: d && swarm undo")
        assert_failed(run, "`d` is back, but no longer belongs")
        assert machine.read("d/a") == "1\n"

    @pytest.mark.parametrize(
        "line", ["mv d e", "chmod -R u+w d; rm -r d", "chmod u+w d/raw; mv d/raw/a d"]
    )
    def test_files_leave_a_read_only_directory_as_they_do_locally(self, machine, line):
        machine.write({"d/raw/a": "1", "d/b": "2"})
        listing = "find . -printf '%p %m %n\\n' | sort"
        before = machine.succeed(f"chmod 500 d/raw; {listing}").stdout

        remote = machine.succeed(f"swarm run --once '{line}' && {listing}").stdout
        machine.succeed("swarm undo --dry-run && swarm undo")
        assert machine.succeed(listing).stdout == before
        assert machine.succeed(f"{line}; {listing}; chmod -R u+w .").stdout == remote

    @pytest.mark.parametrize("line", ["--no-trash rm -r d", "mv d e; rm -r e/*"])
    def test_new_cache_is_not_taken_for_a_lost_one(self, machine, line):
        machine.write({"d/__pycache__/a": "1"})
        machine.succeed(f"swarm run --once {line}; mkdir -p d/__pycache__")

        assert_failed(machine.run("swarm undo"), "__pycache__")

    @pytest.mark.full
    @pytest.mark.parametrize(
        "before, command",
        [
            ("swarm run --once 'echo new >> log'", "undo"),
            ("swarm run --once 'echo new > log'", "undo"),
            ("true", "run --once 'echo new > log'"),
        ],
    )
    def test_append_just_before_a_truncation_survives(self, machine, before, command):
        require_installed("delayed system calls", ["strace"])
        machine.write({"log": "old\n"})
        machine.succeed(f"ln log other; {before}")

        delay = "-P $PWD/log -e trace=ftruncate -e inject=ftruncate:delay_enter=1s"
        machine.run(
            f"""
            strace -f -o ../trace {delay} swarm {command} &
            until grep -qs ftruncate ../trace; do sleep 0.01; done
            echo later >> log; wait
            """
        )
        assert "later\n" in machine.read("log")

    @pytest.mark.full
    @pytest.mark.parametrize(
        "before, call, command",
        [
            ("ln .swarmignore ../other", "ftruncate", SORT_IGNORE_FILE),
            (
                f"ln .swarmignore ../other; {SORT_IGNORE_FILE}",
                "ftruncate",
                "swarm undo",
            ),
            (SORT_IGNORE_FILE, "renameat2", "swarm undo"),
        ],
        ids=["delivery", "undo-in-place", "undo-by-rename"],
    )
    def test_half_written_ignore_file_still_excludes(
        self, machine, before, call, command
    ):
        machine.write({".swarmignore": "pay\nother\n", "pay": "private\n"})
        machine.write({"peek": "#!/bin/sh\ncat p?y\n"})
        machine.succeed(before)

        # Unlike SIGKILL, this signal lets the call finish first.
        path = "" if "rename" in call else "-P $PWD/.swarmignore"
        machine.run(
            f"strace -f -o ../trace {path} -e inject={call}:signal=USR1 {command}"
        )
        machine.succeed("test ! -s .swarmignore")
        assert_failed(machine.run("swarm run --once ./peek"), "pay", "excluded")

        machine.succeed("swarm undo")
        assert machine.read(".swarmignore") == "pay\nother\n"
        run = machine.succeed("rm .swarmignore; swarm run --once ./peek")
        assert run.stdout == "private\n"

    def test_original_survives_a_write_through_an_open_file(self, machine):
        machine.write({"a": "1\n2\n"})
        edit = "printf x >&7; touch -d @1 /dev/fd/7"
        machine.succeed(f"touch -d @1 a; exec 7<>a; swarm run sed -i 1d ::: a; {edit}")

        run = machine.run("swarm undo")
        assert_failed(run, "through an open file")
        original = run.stderr.split("the original is `")[1].split("`")[0]
        assert machine.succeed(f"cat a {original}").stdout == "x\n2\n1\n2\n"
        assert original in machine.succeed("swarm undo").stderr

    def test_other_mode_of_a_recreated_directory_is_reported(self, machine):
        machine.succeed(
            "mkdir -m 700 d; touch d/a; swarm run rm -r ::: d; mkdir -m 755 d"
        )

        assert "it had 700" in machine.succeed("swarm undo").stderr

    def test_original_is_not_kept_in_a_sibling_directory(self, machine):
        machine.write({"/srv/docs/thesis": "1", "/srv/tmp/a": "2"})
        unlock = "trap 'chmod u+w /srv' EXIT"
        machine.succeed(
            f"{unlock}; cd /srv; chmod a-w .; swarm run --once rm docs/* tmp/*"
        )

        machine.run("cd /srv; find tmp -mindepth 1 -delete; swarm undo")
        assert machine.read("/srv/docs/thesis") == "1"

    @pytest.mark.parametrize(
        "line, warning",
        [
            ("swarm run rm ::: ?/f", "not kept"),
            ("swarm run rm ::: a/f; swarm run rm ::: b/f", "1 earlier run"),
        ],
    )
    def test_trash_directories_of_one_disk_share_its_limit(
        self, machine, line, warning
    ):
        setup = "cd /srv; head -c 80K /dev/zero | tee a/f > b/f"
        disk = f"--perms 0555 --size {1 << 20} --tmpfs /srv"
        disk += " --perms 0777 --dir /srv/a --perms 0777 --dir /srv/b"
        run = machine.start(
            f"{setup}; {line}; find . -size +70k | wc -l",
            mounts=disk.split(),
        )

        assert assert_succeeded(run).stdout == "1\n", str(run)
        assert warning in run.stderr

    @pytest.mark.parametrize("line", ["sed -i.bak 1d a; rm a.bak", "'echo > a'; rm a"])
    def test_copy_of_an_original_has_its_attributes(self, machine, line):
        machine.write({"a": "1\n2\n"})
        os.setxattr(machine.path("a"), "user.tag", b"red")

        machine.succeed(f"swarm run --once {line}; swarm undo")
        assert os.getxattr(machine.path("a"), "user.tag") == b"red"

    @pytest.mark.parametrize("command", ["rm", "sed -i 1d"])
    def test_relinked_file_with_other_content_is_not_the_original(
        self, machine, command
    ):
        machine.succeed(f"echo 1 > a; touch -d @1 a; ln a b; swarm run {command} ::: a")
        machine.succeed("echo 2 > b; touch -d @1 b; ln -f b a")

        assert_failed(machine.run("swarm undo"), "the original is")

    @pytest.mark.parametrize("original", ["b", "d/e"])
    def test_conflict_copy_is_no_link_to_a_moved_original(self, machine, original):
        machine.write({original: "1", "d/a/a": "2"})
        line = f"mv {original} t; rm -r d; mv t d"
        machine.succeed(f"swarm run --detach --once '{line}'; chmod a-w d/a")
        assert_failed(machine.run("swarm attach @last"), "conflict")

        machine.run("echo other > d.swarm-conflict-1; swarm undo")
        assert machine.read(original) == "1"

    def test_trash_that_prevents_a_removal_is_named(self, machine):
        machine.write({"/srv/d/a": "1"})
        lock = "trap 'chmod u+w /srv' EXIT; cd /srv; chmod a-w ."
        machine.succeed("cd /srv; swarm run --detach --once rm -r d")

        assert_failed(
            machine.run(f"{lock}; swarm attach @last"),
            "holds swarm's trash",
            "swarm prune --trash",
        )

    def test_change_through_a_link_that_is_gone_is_reported(self, machine):
        machine.write({"a": "1"})
        machine.succeed("swarm run --once 'ln a z; chmod 666 z' && rm z")

        assert_failed(machine.run("swarm undo"), "cannot undo the change to `z`")

    @pytest.mark.full
    def test_last_job_does_not_stand_for_an_earlier_one(self, machine):
        machine.succeed("swarm run --once touch a; swarm run true ::: 1")

        assert_failed(machine.run("swarm undo @last"), "give the job's id")
        assert machine.path("a").exists()

    @pytest.mark.full
    def test_other_destination_keeps_its_originals_despite_no_trash(self, machine):
        machine.write({"a": "old\n", "../copy/a": "old\n"})
        machine.succeed("swarm run --no-trash --once 'echo new > a'")

        machine.succeed("cd ../copy; swarm attach @last --to . && swarm undo")
        assert machine.read("../copy/a") == "old\n"

    @pytest.mark.full
    def test_new_file_with_a_later_attribute_stays(self, machine):
        machine.succeed("swarm run --once 'echo 1 > a'")
        os.setxattr(machine.path("a"), "user.comment", b"notes")

        assert_failed(machine.run("swarm undo"), "changed")
        assert os.getxattr(machine.path("a"), "user.comment") == b"notes"

    @pytest.mark.full
    def test_attribute_of_a_file_server_is_no_edit(self, machine):
        machine.succeed("swarm run --once 'mkdir d; echo 1 > d/a'")
        for path in ["d", "d/a"]:
            os.setxattr(machine.path(path), "user.com.dropbox.attrs", b"1")

        machine.succeed("swarm undo")
        assert not machine.path("d").exists()

    @pytest.mark.full
    def test_open_file_is_not_moved_by_copying_it(self, machine):
        machine.write({"log": "one\n"})
        disk = ["--perms", "0777", "--tmpfs", f"{HOME}/project/d"]
        line = "exec 7>> log; swarm run --once mv log d/old; code=$?; echo two >&7"

        run = machine.start(f"{line}; exit $code", mounts=disk)
        assert_failed(run, "open for writing")
        assert machine.read("log") == "one\ntwo\n"

    def test_job_with_two_destinations_is_undone_in_the_current_one(self, machine):
        machine.write({"a": "old\n"})
        machine.succeed(
            "swarm run --once 'echo new > a' && swarm attach @last --to ../copy"
        )

        assert (
            f"also delivered to `{HOME}/copy`"
            in machine.succeed("swarm undo echo").stderr
        )
        assert (machine.read("a"), machine.read("../copy/a")) == ("old\n", "new\n")

    @pytest.mark.full
    def test_link_in_the_trash_of_another_run_is_no_other_name(self, machine):
        machine.succeed("swarm run --name first --once 'echo text > b' && ln b c")

        machine.succeed("swarm run rm ::: c && swarm undo first")
        machine.succeed("grep -rx text ~/.local/state/swarm/trash/*/undone")

    def test_file_that_becomes_the_index_of_a_journal_is_kept(self, machine):
        machine.write({"thesis": "text\n"})

        machine.succeed("swarm run --once mv thesis db-shm && echo > db-shm")
        machine.succeed("grep -rx text ~/.local/state/swarm/trash")

    @pytest.mark.parametrize("spoil", ["printf '\\377' >", "ln -s missing"])
    def test_invalid_ignore_file_of_a_task_holds_nothing_back(self, machine, spoil):
        machine.write({"a": "1", "step": f"mkdir x; mv a x/b; {spoil} x/.swarmignore"})
        before = machine.files()
        machine.succeed("swarm run --once 'sh < step'")

        machine.succeed("swarm undo")
        assert machine.files() == before

    @pytest.mark.parametrize("destination", [".", "/srv/got"])
    def test_it_restores_what_a_forced_download_has_replaced(
        self, machine, destination
    ):
        job = 'name = "j"\n[task.t]\ncommand = ["sh", "-c", "echo new > /out/r"]\n'
        path = f"{destination}/t/r"
        machine.write({"job.toml": job + 'outputs = ["r"]\n', path: "mine\n"})
        machine.succeed(f"swarm submit job.toml --get {destination} --force")
        assert machine.read(path) == "new\n"

        machine.succeed(f"cd {destination}; swarm undo")
        assert machine.files(f"{destination}/t") == {"r": "mine\n"}

    def test_it_needs_no_node_and_keeps_a_later_edit(self, machine):
        machine.write({"a": "one\n", "b": "two\n"})
        run = machine.start(
            "swarm run 'tr a-z A-Z < {} > {}.up; rm {}' ::: a b", on_terminal=True
        )
        assert "`swarm undo` restores" in assert_succeeded(run).stdout
        machine.write({"b.up": "edited\n"})
        machine.node_directory = None

        planned = machine.run("swarm undo --dry-run").stdout
        assert planned == "restore a\nremove a.up\nrestore b\n"
        assert_failed(machine.run("swarm undo"), "kept `b.up`", "restored 2 files")
        assert machine.files() == {"a": "one\n", "b": "two\n", "b.up": "edited\n"}

    def test_attach_applies_an_undone_job_only_on_request(self, machine):
        job = machine.detach("'echo {} >> log' ::: a")
        machine.succeed(f"swarm attach {job} && swarm undo {job}")

        assert_failed(machine.run(f"swarm attach {job}"), "undone", "--redo")
        assert machine.files() == {}
        machine.succeed(f"swarm attach {job} --redo")
        assert machine.files() == {"log": "a\n"}

    @pytest.mark.full
    def test_trash_is_shown_is_not_sent_and_can_be_emptied(self, machine):
        machine.write({"/srv/a": "private\n", "/srv/b": "public\n"})
        machine.succeed("cd /srv && swarm run rm ::: a")

        assert (
            machine.succeed("cd /srv && swarm run grep -r p ::: .").stdout
            == "./b:public\n"
        )
        listed = machine.run("cd /srv && find . -type f | swarm run cat")
        assert_failed(listed, "is in swarm's trash")
        assert "/srv/.swarm-trash-" in machine.succeed("swarm df").stderr
        machine.succeed("swarm prune --trash --yes")
        assert machine.files("/srv") == {"b": "public\n"}
        assert "nothing to undo" in machine.run("swarm undo").stderr

    @pytest.mark.full
    def test_original_on_another_mount_lasts_as_long_as_its_run(self, machine):
        machine.write({"/srv/a": "1", "b": "2"})
        machine.succeed("swarm run --name first rm ::: /srv/a b")
        machine.succeed("touch -d '10 days ago' /srv/.swarm-trash-*/*/last-use")
        machine.succeed("touch -d '2 days ago' ~/.local/state/swarm/trash/last-expiry")

        machine.succeed("swarm run touch ::: c && swarm undo first")
        assert machine.read("/srv/a") == "1"

    def test_task_cannot_lock_the_trash_away(self, machine):
        machine.write({"a": "one\n", "state/note": ""})
        line = "XDG_STATE_HOME=$PWD/state swarm run ::: 'chmod 600 state' 'rm a'"

        assert_failed(machine.run(line), "`state`", "trash")
        machine.succeed("XDG_STATE_HOME=$PWD/state swarm undo")
        assert machine.read("a") == "one\n"

    def test_rewritten_file_keeps_its_extended_attributes(self, machine):
        machine.write({"a": "2\n1\n"})
        try:
            os.setxattr(machine.path("a"), "user.tag", b"red")
        except OSError:
            skip_missing("extended attributes", "the file system lacks them")

        for line, content in [
            ("run sort -o {} {} ::: a", "1\n2\n"),
            ("undo", "2\n1\n"),
        ]:
            machine.succeed(f"swarm {line}")
            assert machine.read("a") == content
            assert os.getxattr(machine.path("a"), "user.tag") == b"red"

    def test_it_does_not_need_the_backups_of_a_task(self, machine):
        machine.write({"a": "one\n"})
        machine.succeed("swarm run sed -i.bak s/one/two/ ::: a && rm a.bak")
        machine.succeed("swarm undo")
        assert machine.files() == {"a": "one\n"}

    @pytest.mark.full
    def test_attempt_out_of_order_does_not_spoil_the_right_order(self, machine):
        machine.write({"a": "one\n"})
        machine.succeed("swarm run --name edit mv {} {}.bak ::: a")
        machine.succeed("swarm run --name tidy rm ::: a.bak")

        assert_failed(machine.run("swarm undo edit"), "`a`")
        machine.succeed("swarm undo tidy && swarm undo edit")
        assert machine.files() == {"a": "one\n"}

    @pytest.mark.full
    def test_it_keeps_a_file_that_is_being_written(self, machine):
        machine.succeed("swarm run --once 'echo one > log'")

        run = machine.run("exec 7>> log; swarm undo; code=$?; echo two >&7; exit $code")
        assert_failed(run, "`log`", "open for writing")
        assert machine.files() == {"log": "one\ntwo\n"}

    @pytest.mark.full
    def test_needed_pattern_stays_although_size_and_time_are_as_before(self, machine):
        write = "echo {} > .swarmignore; touch -d 2020-01-01 .swarmignore"
        machine.succeed(write.format("a") + "; ln .swarmignore ../rules")
        machine.succeed(f"swarm run --once '{write.format('b')}'; echo private > b")

        assert_failed(machine.run("swarm undo"), "excludes files that may be newer")

    def test_pattern_stays_if_it_has_replaced_an_outer_one(self, machine):
        machine.write({".swarmignore": "d/secret\n", "d/secret": "private\n"})
        machine.succeed("swarm run --once 'echo secret > d/.swarmignore'")
        machine.succeed(": > .swarmignore; touch -d '1 second' .swarmignore")

        assert_failed(machine.run("swarm undo"), "kept `d/.swarmignore`")

    def test_open_file_does_not_leave_an_excluded_directory(self, machine):
        machine.write({".swarmignore": "d\n", "d/secret": "private\n", "log": "1\n"})
        machine.succeed("swarm run mv {} d/log ::: log")

        assert_failed(machine.run("swarm undo 7>> d/log"), "would not exclude it")

    def test_directory_with_a_linked_ignore_file_returns_at_once(self, machine):
        machine.write({"d/a": "private\n", "d/rules": "a\n"})
        machine.succeed("ln -s rules d/.swarmignore; swarm run rm -r ::: d")

        machine.succeed("swarm undo")
        assert machine.read("d/a") == "private\n"

    def test_excluded_file_does_not_return_under_other_rules(self, machine):
        machine.write({"d/.swarmignore": "secret\n", "d/secret": "private\n"})
        machine.succeed("swarm run --once rm -r d; mkdir d; echo tmp > d/.swarmignore")

        assert_failed(machine.run("swarm undo"), "`d/secret` without the ignore file")
        assert not machine.path("d/secret").exists()

    @pytest.mark.parametrize("change", ["rm d/secret", "echo new > d/secret"])
    def test_excluded_file_returns_only_with_its_pattern(self, machine, change):
        machine.write({".swarmignore": "d\n", "d/secret": "private\n"})
        machine.succeed(f"swarm run --once '{change}'; mv .swarmignore old")

        assert_failed(machine.run("swarm undo"), "would not exclude it")
        assert "private\n" not in machine.files().values()
        machine.succeed("mv old .swarmignore; swarm undo")
        assert machine.read("d/secret") == "private\n"

    @pytest.mark.parametrize("files", [{}, {".swarmignore": "other\n"}])
    @pytest.mark.parametrize("write", [">", ">>"])
    def test_pattern_stays_while_it_excludes_a_file(self, machine, files, write):
        machine.write(files)
        machine.succeed(f"swarm run --once 'echo d {write} .swarmignore'")
        machine.write({"d/secret": "private\n"})

        assert_failed(
            machine.run("swarm undo"), "which excludes files that may be newer"
        )
        assert "no longer apply" in machine.succeed("rm d/secret; swarm undo").stderr
        assert machine.files() == files

    @pytest.mark.parametrize(
        "line",
        [
            "echo secret > .gitignore; ln -s .gitignore .swarmignore",
            "echo secret > .swarmignore; touch -d tomorrow .swarmignore",
        ],
    )
    def test_linked_or_postdated_pattern_stays_too(self, machine, line):
        machine.succeed(f"swarm run --once '{line}'; touch secret")

        assert_failed(
            machine.run("swarm undo"), "which excludes files that may be newer"
        )
        assert machine.read(".swarmignore") == "secret\n"
        machine.succeed("rm secret; swarm undo")
        assert machine.files() == {}

    @pytest.mark.parametrize("change", ["chmod 600 a", "touch a"])
    def test_pattern_stays_for_an_edit_that_keeps_size_and_time(self, machine, change):
        machine.write({"a": "1\n"})
        machine.succeed(f"swarm run --once '{change}; echo a > .swarmignore'")
        machine.succeed("touch -r a ../time; echo 3 > a; touch -r ../time a")

        assert_failed(machine.run("swarm undo"), "kept `.swarmignore`")

    def test_pattern_for_older_files_is_undone(self, machine):
        files = {".swarmignore": "a\n", "a": "", "d/b": "", "d/c": "", "d/e": ""}
        machine.write(files)
        machine.succeed("swarm run --once 'echo d >> .swarmignore; rm d/b; echo > d/c'")

        machine.succeed("swarm undo --dry-run && swarm undo")
        assert machine.files() == files

    def test_file_does_not_move_out_of_a_newer_pattern(self, machine):
        machine.write({".swarmignore": "/old\n", "a": "", "b": "private\n"})
        machine.succeed("swarm run mv ::: a b :::+ old new; echo new >> .swarmignore")

        assert_failed(machine.run("swarm undo"), "did not restore `b`")
        assert sorted(machine.files()) == [".swarmignore", "a", "new"]

    @pytest.mark.parametrize(
        ("move", "edit"),
        [("mv b c; mv a b", "echo 3 > c"), ("mv d e", "touch e/secret")],
    )
    def test_partial_undo_leaves_no_file_with_two_names(self, machine, move, edit):
        machine.write({"a": "1\n", "b": "2\n", "d/.swarmignore": "secret\n"})
        machine.succeed(f"swarm run --once '{move}'; {edit}")

        assert_failed(machine.run("swarm undo"))
        assert machine.succeed("find . -type f -links +1").stdout == ""
        assert (machine.read("a"), machine.read("d/.swarmignore")) == (
            "1\n",
            "secret\n",
        )

    @pytest.mark.parametrize("name", [".env", "secret", "../data/a"])
    def test_withheld_name_does_not_return_with_a_newer_link(self, machine, name):
        machine.write({".swarmignore": "secret\n", name: "old\n"})
        machine.succeed(f"swarm run mv {{}} x ::: {name}; ln x y")

        assert_failed(machine.run("swarm undo"), "linked")
        assert not machine.path(name).exists()
        machine.succeed("rm y; swarm undo")
        assert machine.read(name) == "old\n"

    def test_file_does_not_leave_a_newer_pattern_on_another_mount(self, machine):
        machine.write({"a": "private\n", "/srv/d/other": ""})
        machine.succeed("swarm run mv {} /srv/d ::: a; echo a > /srv/d/.swarmignore")

        assert_failed(machine.run("swarm undo"), "would not exclude it")
        machine.succeed("rm /srv/d/.swarmignore; swarm undo")
        assert machine.files() == {"a": "private\n"}

    def test_directory_moves_back_with_its_ignore_file(self, machine):
        files = {**CRATE, "p/.swarmignore": "target\nsecret\n", "p/secret": "private\n"}
        machine.write(files)

        machine.succeed("swarm run mv {} q ::: p && swarm undo --dry-run && swarm undo")
        assert machine.files() == files

    @pytest.mark.parametrize("mode", ["700", "777"])
    def test_planted_trash_does_no_harm(self, machine, mode):
        planted = f"/srv/.swarm-trash-{machine.succeed('id -u').stdout.strip()}"
        machine.write({"thesis": "years of work\n", "/srv/own/a": "private\n"})
        machine.write({f"{planted}/swarm-trash-a/sent/x": "x\n"})
        machine.succeed(f"ln -s $PWD/thesis {planted}/swarm-trash-a/size")
        machine.succeed(f"chmod {mode} {planted}")

        machine.succeed("cd /srv/own && swarm run gzip ::: a")
        assert machine.read("thesis") == "years of work\n"
        assert machine.succeed(f"stat -c %a {planted}").stdout == "700\n"

    def test_no_trash_keeps_nothing(self, machine):
        machine.write({"a": "one\n"})
        machine.succeed("swarm run --no-trash gzip ::: a")

        assert "one\n" not in machine.files(HOME).values()
        assert_failed(machine.run("swarm undo"), "`a`, which is not in the trash")
        assert list(machine.files()) == ["a.gz"]

    @pytest.mark.parametrize("other", ["", "b", "d"])
    def test_move_into_a_sealed_directory_is_undone(self, machine, other):
        files = {"a": "text\n", "b": "", "d/c": ""}
        machine.write(files)
        machine.succeed(
            f"swarm run --once 'mkdir z; mv a z; chmod 500 z {other}; chmod 0 z'"
        )
        machine.succeed("swarm undo")

        assert machine.files() == files

    def test_newer_outside_file_is_not_moved_into_the_project(self, machine):
        machine.write({"d/__pycache__/a.pyc": "", "../out/b": ""})
        machine.succeed("swarm run --once mv d ../out; touch ../out/d/__pycache__/new")

        assert_failed(machine.run("swarm undo"), "changed after the job")
        assert machine.path("../out/d/__pycache__/new").exists()

    def test_newer_credential_is_not_moved_to_a_public_name(self, machine):
        machine.write({"d/__pycache__/a.pyc": ""})
        machine.succeed(
            "swarm run --once mv d .secrets; touch .secrets/__pycache__/key"
        )

        assert_failed(machine.run("swarm undo"), "changed after the job")
        assert machine.path(".secrets/__pycache__/key").exists()

    @pytest.mark.full
    def test_undo_in_a_subdirectory_finds_the_run_that_has_changed_it(self, machine):
        machine.write({"d/a": "1"})
        machine.succeed("(cd d && swarm run touch ::: b) && swarm run rm ::: d/a")

        machine.succeed("cd d && swarm undo")
        assert set(machine.files()) == {"d/a", "d/b"}

    @pytest.mark.parametrize(
        "delivery",
        [
            "swarm submit job.toml --get new/results",
            "swarm submit job.toml --get out --force",
            "swarm submit job.toml --get ../results",
            "swarm submit volunteers.toml --get results",
            "swarm blob get $(swarm -o id blob put y) copy",
            "swarm run --detach --once 'echo new > b'; swarm attach @last --to out",
            "swarm run --detach --once 'echo new > b'; swarm get @last ../new/results",
        ],
    )
    def test_undo_reverses_a_delivery_to_any_destination(self, machine, delivery):
        task = '[task.t]\ncommand = ["sh", "-c", "echo new | tee a b"]\n'
        machine.write(
            {
                "job.toml": f'name = "j"\n{task}',
                "volunteers.toml": f'name = "j"\nvolunteers = true\n{task}'
                + 'outputs = ["a"]\n',
                "out/t/a": "old\n",
                "x": "1",
            }
        )
        machine.succeed("swarm run mv {} y ::: x")
        listing = "ls ..; find . -printf '%p %s %T@\\n' | sort"
        before = machine.succeed(listing).stdout

        machine.succeed(f"{delivery} && swarm undo")
        assert machine.succeed(listing).stdout == before

    @pytest.mark.full
    def test_undo_reports_the_time_of_a_directory_that_it_cannot_list(self, machine):
        machine.succeed("mkdir -m 300 d; swarm run --once 'echo new > d/a'")

        run = machine.succeed("swarm undo && test ! -e d/a")
        assert "modification time of the directory `d`" in run.stderr

    def test_hard_links_of_one_original_are_counted_once(self, machine):
        line = """
            cd d; head -c 1M /dev/zero | tee a > z1; for n in 2 3 4 5 6; do ln z1 z$n; done
            swarm run --once 'rm a z*' && swarm undo && ls
        """

        run = assert_succeeded(machine.start(line, mounts=SMALL_DISK).wait())
        assert run.stdout.split() == ["a", "z1", "z2", "z3", "z4", "z5", "z6"]

    @pytest.mark.full
    def test_file_that_two_runs_have_kept_is_counted_once(self, machine):
        line = """
            cd d; head -c 2M /dev/zero > a; head -c 2500K /dev/zero > z1; ln z1 z2
            swarm run --name first rm ::: a; swarm run rm ::: z1; swarm run rm ::: z2
            swarm undo first && test -s a
        """

        assert_succeeded(machine.start(line, mounts=SMALL_DISK).wait())

    @pytest.mark.full
    def test_original_of_a_download_survives_a_write_to_its_descriptor(self, machine):
        job = 'name = "j"\n[task.t]\ncommand = ["sh", "-c", "echo new > a"]\n'
        machine.write({"job.toml": job, "t/a": "old\n"})
        machine.succeed(
            "exec 3<> t/a; swarm submit job.toml --get . --force; echo later >&3"
        )

        run = machine.run("swarm undo")
        original = run.stderr.split("the original is `")[1].split("`")[0]
        assert machine.succeed(f"cat {original}").stdout == "old\n"

    @pytest.mark.full
    def test_repeated_undo_keeps_the_time_that_another_has_restored(self, machine):
        machine.succeed("echo 0 > a; touch -d @5 .")
        machine.succeed("swarm run --name first --once 'echo 1 > a'")
        machine.succeed("swarm run --once 'echo 2 > a'; swarm undo")
        machine.succeed("swarm undo first && test $(stat -c %Y .) = 5")

        assert machine.succeed("swarm undo; stat -c %Y .").stdout == "5\n"

    @pytest.mark.full
    def test_repeated_undo_sets_a_time_that_the_first_could_not(self, machine):
        machine.succeed("touch -d @5 .; swarm run --once 'echo 1 > a'")

        # The time is set through a descriptor of the parent directory.
        failing = "strace -f -o ../trace -P $HOME -e inject=utimensat:error=EIO"
        assert "modification time" in machine.run(f"{failing} swarm undo").stderr
        assert machine.succeed("swarm undo; stat -c %Y .").stdout == "5\n"

    @pytest.mark.full
    def test_sparse_original_is_kept_by_its_disk_usage(self, machine):
        line = """
            cd d; echo start > a; truncate -s 11M a; echo middle >> a; truncate -s 22M a
            ln a b; sha1sum a b > ~/sums
            swarm run --once 'echo new > a' && swarm undo && sha1sum -c ~/sums
        """

        assert_succeeded(machine.start(line, mounts=SMALL_DISK).wait())

    @pytest.mark.full
    def test_undo_names_the_earlier_part_of_a_download(self, machine):
        job = 'name = "j"\n[task.t]\ncommand = ["sh", "-c", "echo new | tee a b"]\n'
        machine.write({"job.toml": job})
        job = machine.succeed("swarm -o id submit job.toml --wait").stdout.strip()
        machine.succeed(f"swarm get {job} out --include a; swarm get {job} out")

        assert_failed(machine.run("swarm undo"), "a part of the job")
        machine.succeed(f"swarm undo {job} && test ! -e out")

    @pytest.mark.full
    @pytest.mark.parametrize("line", ["chmod 644 a", "echo more >> a"])
    def test_undo_reports_a_setgid_bit_that_it_cannot_set(self, machine, line):
        if os.geteuid() != 0:
            skip_missing("a file of another group", "needs root")
        machine.write({"a": "old\n"})
        os.chown(machine.path("a"), -1, 4321)
        os.chmod(machine.path("a"), 0o2775)
        machine.succeed(f"swarm run --once '{line}'")

        assert_failed(machine.run("swarm undo"), "setgid")
        assert machine.read("a") == "old\n"

    def test_undo_of_a_download_keeps_an_edited_file(self, machine):
        job = 'name = "j"\n[task.t]\ncommand = ["sh", "-c", "echo new | tee a b"]\n'
        machine.write({"job.toml": job})
        machine.succeed("swarm submit job.toml --get out && echo edit >> out/t/a")

        assert_failed(machine.run("swarm undo"), "out/t/a")
        assert machine.files("out") == {"t/a": "new\nedit\n"}

    def test_download_adds_files_although_its_log_cannot_be_written(self, machine):
        job = 'name = "j"\n[task.t]\ncommand = ["sh", "-c", "echo new > a.txt"]\n'
        machine.write({"job.toml": job, "../.local/state/swarm/trash": "a file"})

        run = machine.succeed("swarm submit job.toml --get out")
        assert "`swarm undo` may not know" in run.stderr
        assert machine.read("out/t/a.txt") == "new\n"

    @pytest.mark.parametrize("write", ["echo newer > a", "echo newer >> a"])
    def test_undo_restores_a_linked_file_that_was_left_unreadable(self, machine, write):
        machine.write({"a": "old\n"})
        os.setxattr(machine.path("a"), "user.origin", b"camera")
        machine.succeed(f"ln a b; swarm run --once '{write}; chmod 000 a'")

        machine.succeed("swarm undo && test -r a && test a -ef b")
        assert machine.read("b") == "old\n"

    def test_undo_says_where_the_files_of_the_run_have_gone(self, machine):
        machine.write({"a": "text\n"})
        run = machine.succeed("swarm run --once cp a b && swarm undo")

        directory = run.stderr.split("`")[-2]
        assert machine.succeed(f"cat {directory}/b.*").stdout == "text\n"

    @pytest.mark.full
    def test_repeated_interrupts_do_not_leave_files_half_moved(self, machine):
        machine.succeed("touch f{1..500}")
        job = machine.detach("--once 'mkdir moved; mv f* moved'")

        machine.run(
            f"set -m; swarm attach {job} & until [ -e moved/f1 ] || ! kill -0 $!; do :; done;"
            " while kill -INT $!; do sleep 0.002; done"
        )
        assert set(machine.files()) == {f"moved/f{number}" for number in range(1, 501)}

    @pytest.mark.parametrize(
        "rules",
        [
            "echo b > .swarmignore",
            "echo b > .swarmignore; chmod 0 .swarmignore",
            "echo '*' >> d/.swarmignore; mv b d",
        ],
    )
    def test_file_that_the_task_has_excluded_moves_back(self, machine, rules):
        machine.write({"a": "1", "d/c": "2", "step": f"mv a b; {rules}"})
        before = machine.files()

        machine.succeed("swarm run --once 'sh < step'; swarm undo")
        assert machine.files() == before

    @pytest.mark.parametrize("command", ["mv", "cp -p"])
    def test_ignore_file_with_an_old_time_is_taken_back(self, machine, command):
        machine.write({"rules": "pw\n", "pw": "1"})
        machine.succeed("touch -d @1 rules")
        before = machine.files()

        machine.succeed(f"swarm run --once {command} rules .swarmignore; swarm undo")
        assert machine.files() == before

    @pytest.mark.parametrize(
        "first", ["sed -i s/1/3/ a", "rm a-j*", "echo a > .swarmignore"]
    )
    @pytest.mark.parametrize("second", ["mv {} old", "gzip"])
    def test_undoing_a_later_run_is_no_change_by_the_user(self, machine, first, second):
        machine.write({"a": "1", "a-journal": "2", "old/b": "3"})
        before = machine.files()
        machine.succeed(f"swarm run --name first --once '{first}'")
        machine.succeed(f"swarm run {second} ::: a*")

        machine.succeed("swarm undo && swarm undo first")
        assert machine.files() == before

    def test_pattern_stays_for_a_newer_file_behind_a_link(self, machine):
        machine.write({"../d/other": "", ".swarmignore": "x\n"})
        machine.succeed("ln -s ../d data")
        machine.succeed("swarm run --once 'echo data/pw >> .swarmignore'")
        machine.write({"../d/pw": "private"})

        assert_failed(machine.run("swarm undo"), ".swarmignore")
        assert "data/pw" in machine.read(".swarmignore")

    def test_patterns_above_the_entered_link_apply_from_elsewhere(self, machine):
        machine.write({"/srv/p/.gitignore": "raw\n", "/srv/p/raw": "private"})
        machine.succeed("ln -s /srv ~/work; cd ~/work/p; swarm run --once mv raw pw")
        machine.write({"../.swarmignore": "pw\n"})

        assert_failed(machine.run("swarm undo mv"), "would not exclude")

    def test_other_results_leave_the_room_that_a_database_needs(self, machine):
        line = """
            cd d; head -c 6M /dev/zero | tee .db > .image
            echo frames > log; echo 'f=.d${x}b; rm $f; mv log $f-wal' > 1
            echo 'f=.im${x}age; rm $f; echo new > $f' > 2
            swarm run --detach 'sh < {}' ::: 1 2; swarm wait @last
            swarm attach @last; ls -A
        """

        run = machine.start(line, mounts=SMALL_DISK).wait()
        names = run.stdout.split()
        assert (".db" in names) != (".db-wal" in names), str(run)


class TestDatabasesAndRepositories:
    # With a third argument, it leaves its changes in the write-ahead log.
    SQL = """#!/usr/bin/python3
import os, sqlite3, sys
connection = sqlite3.connect(sys.argv[1], isolation_level=None)
connection.execute("pragma journal_mode=wal")
for statement in sys.argv[2].split(";"):
    for row in connection.execute(statement):
        print(*row, flush=True)
os._exit(0) if sys.argv[3:] else connection.close()
"""
    SCHEMA = "create table junk(a); create table t(a); drop table junk"
    COMMIT = "git -c user.name=a -c user.email=a@b commit --allow-empty -qm"

    @pytest.fixture
    def database(self, machine):
        require_installed("SQLite", ["python3"])
        machine.write({"sql": self.SQL})
        machine.succeed(f"./sql a '{self.SCHEMA}'")

    @pytest.mark.usefixtures("database")
    @pytest.mark.full
    def test_database_with_a_new_name_is_copied_too(self, machine):
        machine.succeed("cp a ../original")
        machine.write({"step": "mv a b; ./sql b 'drop table t' crash"})
        machine.succeed("swarm run --once sh step && ./sql b 'select 1'")

        machine.run("swarm undo")
        search = "find . ~/.local -type f -exec cmp -s ../original {} ';' -print"
        assert machine.succeed(search).stdout

    @pytest.mark.usefixtures("database")
    @pytest.mark.parametrize("command", ["mv {} old.{}", "gzip"])
    @pytest.mark.full
    def test_wildcard_does_not_take_the_log_from_a_database(self, machine, command):
        machine.succeed("./sql a 'insert into t values (7)' crash")

        assert_failed(machine.run(f"swarm run {command} ::: a*"), "corrupt a database")
        assert machine.succeed("echo a*").stdout == "a a-shm a-wal\n"
        query = "swarm run -q ./sql {} 'select * from t' ::: a"
        assert machine.succeed(query).stdout == "7\n"

    @pytest.mark.usefixtures("database")
    @pytest.mark.full
    def test_other_conflict_does_not_separate_a_database_from_its_log(self, machine):
        machine.succeed("./sql a 'insert into t values (7)' crash")
        job = machine.detach("--once 'rm a a-*; touch a; echo 1 > note'")
        machine.write({"note": "edited"})

        assert_failed(machine.run(f"swarm attach {job}"), "conflict")
        assert machine.succeed("./sql a 'select a from t'").stdout == "7\n"

    @pytest.mark.usefixtures("database")
    @pytest.mark.parametrize(
        "line, directory",
        [
            ("gzip a", "../copy"),
            ("rm a-wal", "../copy"),
            ("gzip a; chmod 600 a-wal", "."),
        ],
    )
    def test_database_keeps_its_log_in_any_destination(self, machine, line, directory):
        machine.succeed("./sql a 'insert into t values (7)' crash; cp -r . ../copy")
        job = machine.detach(f"--once '{line}'")

        run = machine.run(f"swarm attach {job} --to {directory}")
        assert_failed(run, "corrupt a database")
        assert machine.succeed(f"./sql {directory}/a 'select a from t'").stdout == "7\n"

    @pytest.mark.full
    def test_duckdb_file_keeps_its_log(self, machine):
        machine.write(
            {"a": "checksumDUCK", "a.wal": "rows", "b": "text", "b.wal": "text"}
        )

        assert_failed(machine.run("swarm run gzip ::: a"), "corrupt a database")
        machine.succeed("swarm run gzip ::: b")

    @pytest.mark.usefixtures("database")
    @pytest.mark.parametrize("end", ["", "rm a"])
    @pytest.mark.parametrize("other", ["rm z", "rm Z", "mv z y"])
    def test_partial_undo_leaves_no_log_beside_the_original(self, machine, end, other):
        changes = "drop table t; pragma wal_checkpoint(truncate); create table u(a)"
        machine.write(
            {"z": "1", "Z": "1", "step": f"./sql a '{changes}' crash; {other}; {end}"}
        )
        machine.succeed("cp a ../before; swarm run --once sh step")
        machine.run("echo later | tee -a y z Z; swarm undo; ./sql a 'select * from u'")

        machine.succeed(
            "find ~ -type f -name 'a*' -exec cmp -s ../before {} ';' -print | grep ."
        )

    @pytest.mark.usefixtures("database")
    def test_database_may_be_named_like_a_journal(self, machine):
        machine.succeed("mv a t-journal; swarm run ./sql {} vacuum ::: t-journal")
        machine.succeed("./sql t-journal 'drop table t' crash")

        assert_failed(machine.run("swarm undo"), "a database needs both")

    @pytest.mark.usefixtures("database")
    def test_database_is_not_moved_next_to_another_log(self, machine):
        machine.succeed("cp a b; ./sql b 'drop table t' crash; rm b")

        assert_failed(machine.run("swarm run --once mv a b"), "corrupt a database")

    @pytest.mark.usefixtures("database")
    @pytest.mark.parametrize(
        ("command", "name"), [("./sql a vacuum", "a"), ("cp a b", "b"), ("mv a b", "b")]
    )
    def test_undo_keeps_a_database_with_a_newer_log(self, machine, command, name):
        machine.succeed(f"swarm run --once {command}")
        machine.succeed(f"./sql {name} 'insert into t values (7)' crash")

        assert_failed(machine.run("swarm undo"), f"`{name}-wal` has changed")
        assert machine.succeed(f"./sql {name} 'select a from t'").stdout == "7\n"

    @pytest.mark.usefixtures("database")
    @pytest.mark.parametrize(
        "command", ["./sql a vacuum", "'touch a; truncate -s1 a-wal'"]
    )
    @pytest.mark.full
    def test_old_log_does_not_return_beside_another_database(self, machine, command):
        machine.succeed("cp a ../backup; ./sql ../backup 'insert into t values (7)'")
        machine.succeed("./sql a 'insert into t values (1)' crash")
        machine.succeed(f"swarm run --once {command} && mv ../backup a")

        assert_failed(machine.run("swarm undo"), "`a` has changed")
        assert machine.succeed("./sql a 'select a from t'").stdout == "7\n"

    @pytest.mark.usefixtures("database")
    @pytest.mark.parametrize("command", ["./sql a vacuum", "gzip a"])
    @pytest.mark.full
    def test_delivery_keeps_a_database_with_a_newer_log(self, machine, command):
        job = machine.detach(f"--once {command}")
        machine.succeed("./sql a 'insert into t values (7)' crash")

        assert_failed(machine.run(f"swarm attach {job}"), "the current `a-wal`")
        assert machine.succeed("./sql a 'select a from t'").stdout == "7\n"

    @pytest.mark.parametrize(
        ("command", "repository"),
        [
            (f"cd a; {COMMIT} two", "a"),
            ("git clone -q --bare --no-local a b", "b"),
            ("mv a b", "b"),
        ],
    )
    @pytest.mark.full
    def test_undo_keeps_the_objects_of_a_newer_tag(self, machine, command, repository):
        machine.succeed(f"git init -q a; cd a; {self.COMMIT} one")
        machine.succeed(f"swarm run --once '{command}' && git -C {repository} tag v1")

        assert_failed(machine.run("swarm undo"), "changes to the repository")
        machine.succeed(f"cd {repository}; git fsck && git log v1")

    @pytest.mark.usefixtures("database")
    @pytest.mark.parametrize("command", ["gzip a", "truncate -s0 a", "mv a b"])
    def test_database_is_not_separated_from_its_log(self, machine, command):
        machine.succeed("./sql a 'insert into t values (7)' crash")

        assert_failed(machine.run(f"swarm run --once {command}"), "`a-wal`")
        assert machine.succeed("./sql a 'select a from t'").stdout == "7\n"

    @pytest.mark.usefixtures("database")
    @pytest.mark.parametrize("ending", ["", "crash"])
    @pytest.mark.full
    def test_rows_that_were_deleted_in_a_log_survive_a_query(self, machine, ending):
        machine.succeed(f"./sql a 'insert into t values (7)' {ending}")
        delete = "swarm run --once \"./sql a 'delete from t' crash\""
        machine.succeed(f"{delete} && swarm undo && {delete}")
        assert machine.succeed("./sql a 'select a from t'").stdout == ""

        messages = machine.run("swarm undo").stderr
        for kept, name in re.findall(r"original is `(\S+/(a|a-wal)\.\w+)`", messages):
            machine.succeed(f"cp {kept} {name}")
        assert machine.succeed("./sql a 'select a from t'").stdout == "7\n", messages

    @pytest.mark.usefixtures("database")
    def test_database_and_log_with_new_names_survive_a_query(self, machine):
        machine.succeed(
            "./sql a 'insert into t values (7)' crash; mkdir r; cp a a-wal .."
        )

        machine.succeed("swarm run --once mv a a-shm a-wal r/")
        machine.succeed("./sql r/a 'select a from t'")
        messages = machine.run("swarm undo").stderr
        for kept, name in re.findall(r"original is `(\S+/(a|a-wal)\.\w+)`", messages):
            machine.succeed(f"cp {kept} {name}")
        machine.succeed("cmp a ../a && cmp a-wal ../a-wal")

    @pytest.mark.usefixtures("database")
    def test_new_log_does_not_arrive_after_a_conflict(self, machine):
        machine.write({"step": "./sql a 'drop table t' crash; rm a; echo 1 > note"})
        job = machine.succeed("swarm run --detach --once sh step").stdout.strip()

        assert_failed(machine.run(f"echo 2 > note; swarm attach {job}"), "conflict")
        machine.succeed("./sql a 'select a from t'")

    @pytest.mark.parametrize("kind", ["SH", "EX"])
    def test_locked_file_is_not_rewritten(self, machine, kind):
        require_installed("record locks", ["python3"])
        holder = f"""import fcntl, subprocess, sys
with open("a", "r+") as file:
    fcntl.lockf(file, fcntl.LOCK_{kind}, 1, 1 << 30)
    sys.exit(subprocess.call(["swarm", "run", "--once", "echo 2 > a"]))
"""
        machine.write({"a": "1\n", "hold.py": holder})

        assert_failed(machine.run("python3 hold.py"), "`a`", "has locked")
        assert machine.read("a") == "1\n"

    @pytest.mark.full
    def test_old_reference_does_not_hide_a_newer_commit(self, machine):
        machine.succeed(f"git init -q; {self.COMMIT} one; swarm run --once git gc -q")
        machine.succeed(f"{self.COMMIT} two; git gc -q")

        assert_failed(machine.run("swarm undo"), "its repository has changed")
        assert machine.succeed("git log --format=%s").stdout == "two\none\n"

    @pytest.mark.full
    def test_commit_is_undone_although_the_index_was_refreshed(self, machine):
        machine.succeed(f"git init -q; echo > a; git add a; {self.COMMIT} one")
        machine.succeed(f"swarm run --once {self.COMMIT} two; touch .git/index")

        machine.run("swarm undo")
        assert machine.succeed("git log --format=%s").stdout == "one\n"

    def test_moved_work_tree_is_not_separated_from_its_repository(self, machine):
        machine.succeed(f"git init -q a; cd a; echo > f; git add f; {self.COMMIT} one")
        machine.succeed("swarm run mv {} b ::: a && touch b/.git/index")

        assert_failed(machine.run("swarm undo"), "did not move `b` back to `a`")
        assert machine.succeed("ls; git -C b status --short").stdout == "b\n"

    @pytest.mark.full
    def test_commits_are_undone_in_reverse_order(self, machine):
        machine.succeed(f"git init -q; {self.COMMIT} one")
        for name in ["two", "three"]:
            machine.succeed(f"swarm run --name {name} --once {self.COMMIT} {name}")

        machine.succeed("swarm undo three && swarm undo two")
        assert machine.succeed("git fsck; git log --format=%s").stdout == "one\n"


class TestDatabasesInUse:
    # It exits without a checkpoint, so that the table `last` is only in the write-ahead log.
    CREATE = """
import os, sqlite3
connection = sqlite3.connect("a.db")
connection.executescript("pragma journal_mode=wal; create table t(x); pragma wal_checkpoint(truncate)")
connection.executescript("create table last(x); insert into last values(7)")
os._exit(0)
"""
    CHANGE = "python3 -c \"import sqlite3; sqlite3.connect('a.db').executescript('drop table last')\""
    QUERY = "python3 -c \"import sqlite3; print(*sqlite3.connect('a.db').execute('select x from last'))\""

    @pytest.mark.full
    def test_journal_does_not_return_without_its_database(self, machine):
        machine.write({"create.py": self.CREATE})
        machine.succeed(
            f"python3 create.py; swarm run --once {shlex.quote(self.CHANGE)}"
        )

        assert_failed(machine.run("swarm undo 7<> a.db"), "open for writing")
        assert not machine.path("a.db-wal").exists()
        assert machine.succeed(f"swarm undo && {self.QUERY}").stdout == "(7,)\n"

    @pytest.mark.full
    def test_journals_of_several_tasks_return_without_a_link_in_the_trash(
        self, machine
    ):
        machine.write({"create.py": self.CREATE})
        machine.write({"change": f"cd $1; {self.CHANGE}"})
        machine.succeed(
            "for d in p q; do mkdir $d; (cd $d; python3 ../create.py); done"
        )
        listing = "find p q -printf '%p %m %n %s\\n' | sort"
        before = machine.succeed(listing).stdout

        machine.succeed("swarm run sh change ::: p q && swarm undo")
        assert machine.succeed(listing).stdout == before

    @pytest.mark.full
    def test_open_database_does_not_move_away_from_its_journal(self, machine):
        machine.write({"a.db": "pages", "a.db-wal": ""})
        opened = "7<> a.db 8<> a.db-wal"
        assert_failed(machine.run(f"swarm run mv a.db ::: b.db {opened}"), "open")

        machine.succeed("rm a.db-wal; swarm run mv a.db ::: b.db")
        assert_failed(machine.run("swarm undo 7<> b.db 8<> b.db-wal"), "open")
        assert machine.read("b.db") == "pages"


class TestCaches:
    def test_they_follow_a_moved_directory(self, machine):
        machine.write(CRATE)
        machine.succeed("mkdir done && swarm run mv {} done/ ::: p")

        assert machine.files("done") == CRATE
        machine.succeed("swarm undo")
        assert machine.files() == CRATE

    @pytest.mark.parametrize("name", ["notes", "baseline.json"])
    def test_undo_moves_no_newer_file_out_of_an_excluded_directory(self, machine, name):
        machine.write({**CRATE, ".swarmignore": "/private\n"})
        machine.succeed("swarm run mv {} private ::: p")
        machine.write({f"private/target/{name}": "private\n"})

        assert_failed(
            machine.run("swarm undo"), "`private/target`", "changed after the job"
        )
        assert "private\n" not in machine.files("p").values()

    @pytest.mark.parametrize("pattern", ["/q/target", "/q/target/*.json"])
    def test_undo_does_not_move_them_out_of_a_newer_pattern(self, machine, pattern):
        machine.write(CRATE)
        machine.succeed(f"swarm run mv {{}} q ::: p; echo '{pattern}' > .swarmignore")

        assert_failed(machine.run("swarm undo"), "`q/target`", "would not exclude")

    @pytest.mark.parametrize(
        "step", ["mv d/.hypothesis out", "mkdir o; mv d/.hypothesis o/saved"]
    )
    def test_renamed_one_does_not_arrive_empty(self, machine, step):
        machine.write({"d/.hypothesis/example": "1", "step": step})

        assert_failed(machine.run("swarm run --once sh step"), "cache", "--include")
        machine.succeed("swarm run --include d/.hypothesis --once sh step")
        assert machine.files() == {f"{step.split()[-1]}/example": "1", "step": step}

    def test_they_go_to_the_trash_with_a_removed_directory(self, machine):
        machine.write(CRATE)
        machine.succeed("swarm run rm -r ::: p")

        assert os.listdir(machine.path(".")) == []
        machine.succeed("swarm undo")
        assert machine.files() == CRATE

    @pytest.mark.parametrize(
        "command",
        [
            "tar -cf p.tar {} && rm -r {} && tar -tf p.tar",
            "find {}",
            "cp -r {} q && find q",
        ],
    )
    def test_they_do_not_appear_empty_in_an_item(self, machine, command):
        machine.write(CRATE)

        run = assert_succeeded(machine.run(f"swarm run '{command}' ::: p"))
        assert "/target/baseline.json" in run.stdout
        assert "/__pycache__/a.pyc" in run.stdout and run.stderr == ""

    @pytest.mark.parametrize("backup", ["tar cf a.tar a", "cp -r a b", "true"])
    def test_cache_that_a_backup_lacks_is_reported(self, machine, backup):
        machine.write({"a/x": "1", "a/__pycache__/x.pyc": "2"})

        run = machine.succeed(f"swarm run '{backup} && rm -r {{}}' ::: a")
        assert ("may be missing" in run.stderr) == backup.startswith("cp"), str(run)

    @pytest.mark.parametrize(
        "command", ["find {} -name *.pyc -delete", "rm -r {}/__pycache__/*"]
    )
    def test_files_can_be_removed_from_one(self, machine, command):
        files = {"a/x": "1", "a/__pycache__/x.pyc": "2", "a/__pycache__/d/y.pyc": "3"}
        machine.write(files)

        machine.succeed(f"swarm run '{command}' ::: a")
        assert machine.files() == {"a/x": "1"}
        machine.succeed("swarm undo")
        assert machine.files() == files

    @pytest.mark.parametrize("command", ["gzip -r", "--no-trace gzip -r"])
    def test_file_stays_if_its_conversion_is_discarded(self, machine, command):
        machine.write({"a/x": "1", "a/__pycache__/x.pyc": "2"})

        machine.succeed(f"swarm run {command} ::: a")
        assert machine.path("a/__pycache__/x.pyc").read_text() == "2"

    def test_archive_of_one_that_was_not_sent_is_reported(self, machine):
        machine.write({"a/x": "1", "a/__pycache__/x.pyc": "2"})

        run = machine.succeed("swarm run --once 'tar cf a.tar a && rm -r a'")
        assert "may be missing" in run.stderr


class TestSecureErasure:
    @pytest.mark.parametrize(
        "command",
        [
            "shred -u",
            "gzip -k {} && /usr/bin/shred -u {}",
            "find {} -exec shred -u {} \\;",
        ],
    )
    def test_it_is_refused(self, machine, command):
        machine.write({"a": "secret"})

        assert_failed(machine.run(f"swarm run '{command}' ::: a"), "only a copy")
        assert machine.files() == {"a": "secret"}

    def test_script_gets_a_warning_and_an_argument_none(self, machine):
        machine.write({"a": "shred", "erase": "#!/bin/sh\nshred -u $1\n"})

        assert machine.succeed("swarm run grep shred ::: a").stderr == ""
        assert "only a copy" in machine.succeed("swarm run ./erase ::: a").stderr


class TestDroppedHalves:
    @pytest.mark.parametrize(
        "script",
        [
            'mkdir -p ~/.originals; mv "$1" ~/.originals/',
            'cp "$1" /tmp/kept; rm "$1"',
            'mkdir -p __pycache__; mv "$1" __pycache__/kept; echo new > "$1"',
        ],
    )
    def test_move_to_scratch_space_is_refused(self, machine, script):
        files = {"a.txt": "the only copy\n", "put": f"#!/bin/sh\n{script}\n"}
        machine.write(files)

        assert_failed(machine.run("swarm run ./put ::: a.txt"), "moved `a.txt` to")
        assert machine.files() == files

    @pytest.mark.parametrize(
        ("directory", "log"),
        [("~/.local/share/logs", "echo $1 >> done"), ("/tmp/logs", "")],
    )
    def test_conversion_into_scratch_space_is_refused(self, machine, directory, log):
        script = f'd={directory}; mkdir -p $d; gzip -c "$1" > "$d/$1.gz"; rm "$1"'
        files = {"a.log": "the only copy\n", "archive": f"#!/bin/sh\n{script}\n{log}"}
        machine.write(files)

        assert_failed(machine.run("swarm run ./archive ::: a.log"), "logs/a.log.gz")
        assert machine.files() == files

    @pytest.mark.parametrize("directory", ["~/.local/share/out", "/tmp/out"])
    def test_discarded_files_get_one_warning(self, machine, directory):
        machine.write(
            {"put": f"#!/bin/sh\nmkdir -p {directory}; echo $1 > {directory}/$1\n"}
        )

        run = machine.succeed("swarm run ./put ::: a b")
        assert run.stderr.count("not delivered") == 1, str(run)
        run = machine.succeed(
            f"swarm run ./put {{}} {directory} ::: a; cat {directory}/a"
        )
        assert (run.stdout, run.stderr) == ("a\n", "")

    @pytest.mark.parametrize("put", ["mv $(mktemp -d)", "mv $(mktemp)", "ln -s ~"])
    def test_renamed_files_and_links_get_the_warning(self, machine, put):
        machine.write({"put": f"#!/bin/sh\n{put} /tmp/result-$1\n"})

        assert "`/tmp/result-a`" in machine.succeed("swarm run ./put ::: a").stderr

    @pytest.mark.parametrize(
        "body",
        [
            "t=$(mktemp); cp a $t; echo $t",
            "t=$(mktemp -d); cp a $t; echo in $t",
            "cp a /dev/shm",
            "t=$(mktemp); gzip < a > $t; echo $t > index; rm a",
            "mkdir -p ~/.cache/old; cp a ~/.cache/old; sed -i s/1/2/ a",
            "mkdir -p ~/.cache; cp a ~/.cache/f00; sed -i s/1/2/ a",
        ],
    )
    def test_printed_paths_backups_and_shared_memory_get_the_warning(
        self, machine, body
    ):
        machine.write({"a": "1\n", "s": f"#!/bin/sh\n{body}\n"})

        assert "not delivered" in machine.succeed("swarm run --once ./s").stderr

    @pytest.mark.parametrize("body", ["mv a /dev/shm", "gzip < a > /dev/shm/b; rm a"])
    def test_move_to_shared_memory_is_refused(self, machine, body):
        machine.write({"a": "1\n", "s": f"#!/bin/sh\n{body}\n"})

        assert_failed(machine.run("swarm run --once ./s"), "removed `a`", "/dev/shm")
        assert machine.read("a") == "1\n"

    def test_temporary_files_and_caches_get_no_warning(self, machine):
        script = "mkdir -p ~/.cache/pip; t=$(mktemp); date | tee ~/.cache/pip/a /tmp/a; rm /tmp/a"
        machine.write({"work": f"#!/bin/sh\n{script}; flock /tmp/guard true\n"})

        assert machine.succeed("swarm run --once ./work").stderr == ""

    def test_conversion_may_leave_a_temporary_file(self, machine):
        machine.write({"a": "one\n"})
        machine.succeed("swarm run 'rev {} | tee $(mktemp) > b; rm {}' ::: a")
        assert machine.files() == {"b": "eno\n"}

    def test_write_to_a_temporary_path_in_a_variable_is_not_dropped(self, machine):
        machine.write({"put": '#!/bin/sh\nmkdir -p "$OUT"; echo 1 > "$OUT/$1"\n'})

        run = machine.run("OUT=/tmp/results swarm run ./put ::: a")
        assert_failed(run, "/tmp/results")
        named = "OUT=/tmp/results swarm run './put {} $OUT' ::: a; cat /tmp/results/a"
        assert machine.succeed(named).stdout == "1\n"

    @pytest.mark.parametrize("name", ["TMP", "TEMP", "TMPDIR"])
    def test_temporary_directory_in_the_project_receives_results(self, machine, name):
        machine.write({"put": f'#!/bin/sh\necho 1 > "${name}/$1"\n'})

        machine.succeed(f"mkdir tmp; {name}=$PWD/tmp swarm run ./put ::: a")
        assert machine.files("tmp") == {"a": "1\n"}

    def test_temporary_copy_of_a_moved_file_is_harmless(self, machine):
        machine.write({"a": "one\n"})
        machine.succeed("swarm run 'f=$(mktemp); cp {} $f; mv {} b' ::: a")
        assert machine.files() == {"b": "one\n"}

    def test_query_leaves_the_log_of_a_live_database(self, machine):
        require_installed("SQLite", ["python3"])
        machine.write(
            {
                "count.py": "import sqlite3, sys\nc = sqlite3.connect(sys.argv[1])\n"
                "print(*c.execute('select count(*) from t').fetchone())\nc.close()\n",
                "app.py": "import os, sqlite3\n"
                "c = sqlite3.connect('db', isolation_level=None)\n"
                "c.executescript('pragma journal_mode=wal; create table t(a)')\n"
                "os.system('swarm run python3 count.py ::: db >/dev/null')\n"
                "c.execute('insert into t values (1)')\nos._exit(0)\n",
            }
        )
        run = machine.succeed("python3 app.py && python3 count.py db")

        assert run.stdout == "1\n", str(run)
        assert "which a program here has" in run.stderr, str(run)

    def test_only_a_task_that_failed_by_itself_changes_files(self, machine):
        script = "#!/bin/sh\nrm $1; [ $1 = a ] || cat .env; false\n"
        machine.write({"a": "", "b": "", ".env": "secret\n", "s": script})

        assert_failed(machine.run("swarm run ./s ::: a b"), "`.env`")
        assert sorted(machine.files()) == [".env", "b", "s"]

    def test_result_of_an_edited_input_looks_stale(self, machine):
        machine.write({"a.in": "old\n"})
        gate = Gate()
        run = machine.start(f"swarm run '{gate}; cp {{}} a.out' ::: a.in")
        run.wait_until("the task starts", gate.waiting)
        machine.path("a.in").write_text("new\n")

        assert (
            "warning: `a.in` has changed" in assert_succeeded(gate.open_for(run)).stderr
        )
        machine.succeed("[ a.out -ot a.in ]")

    def test_checkpoint_is_refused_with_a_truncating_redirection(self, machine):
        line = "swarm run --checkpoint state --once"
        assert_failed(machine.run(f"{line} 'echo > out'"), "`> out`", "`>>`")
        machine.succeed(f"{line} 'echo >> out 2> /dev/null'")


class TestLaterRuns:
    def test_projects_own_bubblewrap_is_not_run(self, machine):
        machine.write({"bin/bwrap": "#!/bin/sh\ntouch ~/escaped\n"})

        machine.succeed("PATH=bin:$PATH swarm run --local true ::: 1")
        assert not machine.path("../escaped").exists()

    def test_directory_that_looks_like_python_keeps_its_secrets(self, machine):
        site = "tool/lib/python3.11"
        record = f"{site}/site-packages/x-1.dist-info/RECORD"
        machine.write({".swarmignore": "secret\n", "tool/secret": "private\n"})
        machine.write({"tool/a.key": "private\n", record: "../../../a.key,,\n"})
        machine.write({"tool/bin/python3.11": "#!/bin/sh\ncat tool/*\n"})
        assert_failed(machine.run(f"swarm run --once touch {site}/os.py"), "refused")

        machine.write({f"{site}/os.py": ""})
        run = machine.run("swarm run --once tool/bin/python3.11")
        assert "private" not in run.stdout and "not shipped" in run.stderr, str(run)

    @pytest.mark.parametrize("name", ["::::", "::::+"])
    def test_cloned_file_name_does_not_redirect_a_wildcard(self, machine, name):
        machine.write(
            {"../diary": "private\n", "1": "", name: "", "list": "../diary\n"}
        )

        run = machine.run("LC_ALL=C; swarm run cat ::: *")
        assert_failed(run, "also the name of a file")

    @pytest.mark.parametrize("name", ["hooks/pre-commit", "config"])
    def test_git_file_gets_no_second_name(self, machine, name):
        script = f"#!/bin/sh\nfile=$(echo .git)/{name}; cat $file; ln $file notes\n"
        machine.write({f".git/{name}": "true\n", "plant": script})

        assert_failed(machine.run("swarm run --once ./plant"), "is a hard link to")
        assert not machine.path("notes").exists()

    @pytest.mark.parametrize("target", ["~", "~/.config", "~/tools", ".venv"])
    def test_results_are_not_downloaded_through_a_link_to_programs_or_settings(
        self, machine, target
    ):
        job = 'name = "j"\n[task.bin]\ncommand = ["touch", "ls"]\n'
        machine.write({"job.toml": job})
        machine.succeed(f"mkdir -p {target} ~/data; ln -s {target} a; ln -s ~/data b")
        submit = "PATH=$PATH:~/tools/bin swarm submit job.toml --get"

        assert_failed(machine.run(f"{submit} a"), "programs or settings")
        machine.succeed(f"test ! -e a/bin/ls && {submit} b && test -e ~/data/bin/ls")

    @pytest.mark.parametrize("volunteers", ["false", "true"])
    def test_refused_destination_is_not_created(self, machine, volunteers):
        job = f'name = "j"\nvolunteers = {volunteers}\n[task.t]\ncommand = ["true"]\n'
        machine.write({"job.toml": job})
        machine.succeed("mkdir ~/.config; ln -s ~/.config out")

        run = machine.run("swarm submit job.toml --get out/new/results")
        assert_failed(run, "programs or settings")
        assert not machine.path("../.config/new").exists()

    def test_blob_is_not_downloaded_through_a_hidden_link_to_git_hooks(self, machine):
        machine.succeed("mkdir -p .git/hooks; ln -s .git/hooks .out; echo exit > hook")

        run = machine.run("swarm blob get $(swarm blob put hook -o id) .out/pre-commit")
        assert_failed(run, "programs or settings")
        assert not machine.path(".git/hooks/pre-commit").exists()

    def test_run_is_not_delivered_through_a_link_to_the_home_directory(self, machine):
        machine.succeed("ln -s ~ results; swarm run --detach --once 'touch .profile'")

        run = machine.run("swarm attach @last --to results")
        assert_failed(run, "programs or settings")
        assert not machine.path("../.profile").exists()

    def test_link_through_proc_is_refused(self, machine):
        machine.write({"plant": "#!/bin/sh\nln -s /proc/self/cwd/plant link\n"})

        assert_failed(machine.run("swarm run --once ./plant"), "link`")
        assert not machine.path("link").is_symlink()

    def test_job_log_replaces_only_a_job_log(self, machine):
        machine.write({"step.sh": "true", "log": ""})

        assert_failed(
            machine.run("swarm run --joblog step.sh true ::: 1"), "not a job log"
        )
        assert machine.read("step.sh") == "true"
        for _ in range(2):
            machine.succeed("swarm run --joblog log true ::: 1")

    @pytest.mark.full
    @pytest.mark.parametrize(
        "log", ["/dev/stdout >>", "/dev/stderr 2>>", "/dev/fd/7 7>>"]
    )
    def test_job_log_does_not_truncate_the_file_of_a_descriptor(self, machine, log):
        machine.write({"all": "history\n"})

        machine.succeed(f"swarm run --joblog {log} all true ::: 1")
        assert machine.read("all").startswith("history\nSeq\t")

    @pytest.mark.parametrize("log", ["thesis", "missing/log"])
    def test_job_with_an_unusable_log_is_not_submitted(self, machine, log):
        machine.write({"thesis": "years of work"})

        line = f"swarm run --name unlogged --joblog {log} true ::: 1"
        assert_failed(machine.run(line), "job log")
        assert "unlogged" not in machine.succeed("swarm ls").stdout

    def test_job_log_is_not_created_through_a_link(self, machine):
        machine.succeed("ln -s ~/.bash_aliases log")

        assert_failed(machine.run("swarm run --joblog log true ::: 1"), "not a job log")
        assert not machine.path("../.bash_aliases").exists()

    def test_job_file_does_not_read_the_client_through_a_link(self, machine):
        job = 'name = "j"\n[task.t]\ncommand = ["cat"]\nstdin = { file = "data" }\n'
        machine.write({"job.toml": job})
        machine.succeed("ln -s /proc/self/environ data")

        run = machine.run("swarm submit job.toml")
        assert run.exit_code != 0 and "may hold credentials" in run.stderr, str(run)

    @pytest.mark.parametrize(
        "words",
        ["echo :::: list", "--pipe-part -a list cat", "--stdin list --once cat"],
    )
    def test_input_is_not_read_through_a_link_to_a_credential(self, machine, words):
        machine.write({"../.ssh/id_rsa": "private\n"})
        machine.succeed("ln -s ~/.ssh/id_rsa list")

        assert_failed(machine.run(f"swarm run {words}"), "may hold credentials")

    def test_link_of_another_user_in_a_sticky_directory_is_not_followed(self, machine):
        if os.geteuid() != 0:
            skip_missing("a link of another user", "needs root")
        machine.write({"notes": "mine\n"})
        machine.succeed("mkdir -m 1777 /srv/public; ln -s $PWD/notes /srv/public/out")
        os.lchown(machine.path("/srv/public/out"), 4321, 4321)

        run = machine.run("swarm run --once 'echo new > /srv/public/out'")
        assert_failed(run, "another user")
        assert machine.read("notes") == "mine\n"

        run = machine.run("swarm run --with /srv/public/out --once true")
        assert_failed(run, "another user")

        machine.succeed("mkdir documents; ln -s $PWD/documents /srv/public/results")
        os.lchown(machine.path("/srv/public/results"), 4321, 4321)
        job = machine.detach("--once touch planted")
        run = machine.run(f"swarm attach {job} --to /srv/public/results")
        assert_failed(run)
        assert machine.files("documents") == {}

    @pytest.mark.parametrize("link", ["ln -s", "ln"])
    def test_job_log_does_not_overwrite_a_linked_file(self, machine, link):
        machine.write({"thesis": "years of work\n"})
        machine.succeed(f"swarm run --once {link} thesis log")

        assert_failed(machine.run("swarm run --joblog log true ::: 1"), "not a job log")
        assert machine.read("thesis") == "years of work\n"

    @pytest.mark.parametrize("name", ["a.pem", "secret"])
    def test_conflict_copy_is_as_private_as_its_file(self, machine, name):
        machine.write({".swarmignore": "secret\n", name: "private\n"})
        machine.write({"peek": "#!/bin/sh\ncat *conflict*\n"})
        assert_failed(machine.run(f"swarm run sed -i s/$/{{}}/ {name} ::: 1 2"))

        assert_failed(machine.run("swarm run --once ./peek"), f"{name}.swarm-conflict-")

    @pytest.mark.parametrize(
        "name", ["x" * 245 + ".pem", "é" * 122 + ".csv"], ids=["credential", "excluded"]
    )
    def test_conflict_copy_with_a_truncated_name_is_withheld(self, machine, name):
        machine.write({".swarmignore": "*.csv\n", name: "private\n"})
        machine.write({"peek": "#!/bin/sh\ncat *conflict*\n"})
        assert_failed(machine.run(f"swarm run sed -i s/$/{{}}/ {name} ::: 1 2"))

        assert_failed(machine.run("swarm run --once ./peek"), "may hold credentials")

    def test_unnamed_directory_with_private_files_does_not_become_a_package(
        self, machine
    ):
        step = '#!/bin/sh\ntouch "${1%/*}/__init__.py"\n'
        machine.write({"../lib/d/a": "1", "../lib/d/pay.csv": "private", "step": step})

        assert_failed(machine.run("swarm run ./step ::: ../lib/d/a"), "refused")
        machine.succeed("swarm run ./step ::: ../lib/d/")

    @pytest.mark.parametrize("path", ["./tools", "tools/tax"])
    def test_excluded_file_is_not_shipped_through_a_link(self, machine, path):
        machine.write({".swarmignore": "private/\n", "private/tax": "1"})
        machine.succeed("ln -s private tools")

        run = machine.run(f"swarm run --with {path} --once true")
        assert_failed(run, "by way of the link")

    @pytest.mark.parametrize(
        "words",
        [
            "--image ./sample/a --once true",
            "--conda sample/a --once true",
            "--pipepart -a sample/a cat",
            "--stdin sample/a --once cat",
            "echo :::: sample/a",
        ],
    )
    def test_no_option_follows_a_link_to_an_excluded_file(self, machine, words):
        machine.write({"private/a": "1\n"})

        run = machine.run(f"ln -s private sample; swarm run --exclude private {words}")
        assert_failed(run, "leads through a symbolic link")

    @pytest.mark.parametrize(
        "line, planted",
        [
            ("cat {.} 2> {.}.log", "d/a.log.gz"),
            ("f={}; cat ${f/_/} {.}.log", "d/a.l_og"),
            ("cd {.} && cat *", "d.zip"),
            ("cd {//} && cat *", "d/b"),
        ],
    )
    def test_planted_name_does_not_steer_the_users_text(self, machine, line, planted):
        machine.write({".swarmignore": "*.log\n", "d/a.log": "private", planted: ""})

        run = machine.run(f"swarm run '{line}' ::: {planted}")
        assert_failed(run, "d/a.log")
        assert "private" not in run.stdout

    def test_path_after_cd_sends_no_namesake_outside_the_project(self, machine):
        machine.write(
            {"notes": "1", "sub/a": "", "../notes": "private", "peek": "cat ~/notes"}
        )

        run = machine.run("swarm run --once 'cd sub && cat ../notes && sh ../peek'")
        assert_failed(run, "--include")
        assert "private" not in run.stdout

    @pytest.mark.parametrize(
        "program", ["~/.local/bin/signer", "~/bin/signer", ".secrets/tool"]
    )
    def test_withheld_program_is_not_shipped_for_a_mention(self, machine, program):
        machine.write(
            {
                "../.swarmignore": "signer\n",
                "step": f"#!/bin/sh\nfalse && {program}; cksum {program}\n",
            }
        )
        machine.succeed(f"install -D /bin/true {program}")

        run = machine.run("PATH=~/bin:$PATH swarm run --once ./step")
        assert_failed(run)
        assert run.stdout == ""

    @pytest.mark.parametrize("root", ["private", "app/.aws", "uv/python/private"])
    def test_withheld_directory_that_looks_installed_keeps_its_files(
        self, machine, root
    ):
        program = f"{root}/bin/python3.11"
        machine.write(
            {
                ".swarmignore": "private/\n",
                program: "#!/bin/sh\n",
                f"{root}/lib/python3.11/os.py": "",
                f"{root}/pay": "canary",
                "step": f"#!/bin/sh\n{program}; cat {root}/pay\n",
            }
        )

        run = machine.run("swarm run --once ./step")
        assert_failed(run, "not shipped", f"{root}/pay")
        assert "canary" not in run.stdout

    def test_trash_is_not_shipped(self, machine):
        machine.write({"a": "1"})
        machine.succeed("swarm run rm ::: a")

        run = machine.run(
            "swarm run --with ~/.local/state/swarm/trash/*/sent --once true"
        )
        assert_failed(run, "swarm's trash")

    def test_tasks_own_patterns_do_not_let_it_move_a_link_to_a_private_name(
        self, machine
    ):
        plant = "mkdir t; echo '*' > t/.swarmignore; ln -s $PWD/a t/secret"
        machine.write(
            {
                ".swarmignore": "/secret\n",
                "a": "",
                "plant": plant,
                "move": "mv t/secret .",
            }
        )
        machine.succeed("swarm run --once sh plant")

        assert_failed(machine.run("swarm run --once sh move"), "`secret` was refused")

    def test_moved_patterns_apply_through_a_symbolic_link(self, machine):
        machine.write(
            {"d/rules": "token\n", "a": "", "step": "mv d e; ln -s ../a e/token"}
        )

        run = machine.run("ln -s rules d/.swarmignore; swarm run --once sh step d")
        assert_failed(run, "`e/token` was refused")

    @pytest.mark.parametrize("path", ["lib/private/a", "lib/package/private"])
    def test_r_library_in_the_project_ships_no_excluded_file(self, machine, path):
        machine.write(
            {
                ".swarmignore": "private\n",
                path: "canary",
                f"{os.path.dirname(path)}/DESCRIPTION": "",
            }
        )
        # Libraries are shipped for any program with this name.
        machine.write({"../bin/Rscript": f"#!/bin/sh\ncat {path}\n"})

        run = machine.run("R_LIBS=$PWD/lib PATH=~/bin:$PATH swarm run --once Rscript")
        assert_failed(run, "excluded")
        assert "canary" not in run.stdout

    def test_program_of_a_job_file_follows_no_planted_link(self, machine):
        job = 'name = "j"\n[task.t]\ncommand = ["tool"]\n'
        machine.write({".swarmignore": "/d/s\n", "d/s": "#!/bin/sh\n", "job.toml": job})
        machine.succeed(
            "mkdir bin; swarm run --once ln -s ../x/s bin/tool && ln -s d x"
        )

        run = machine.run("PATH=$PWD/bin:$PATH swarm submit job.toml")
        assert_failed(run, "by way of the link")

    @pytest.mark.full
    def test_text_on_the_path_is_not_shipped_for_a_mention(self, machine):
        machine.write(
            {
                "../bin/notes": "canary",
                "step": "#!/bin/sh\ntrue || notes; cat ~/bin/notes\n",
            }
        )

        run = machine.run(
            "chmod +x ~/bin/notes; PATH=~/bin:$PATH swarm run --once ./step"
        )
        assert "canary" not in run.stdout and "notes" in run.stderr

    @pytest.mark.parametrize(
        "edit", ["echo /d/a > .swarmignore", "echo a > d/.swarmignore", "touch d/b"]
    )
    def test_directory_that_has_changed_since_the_submission_stays(self, machine, edit):
        machine.write({"d/a": "1"})
        job = machine.detach("--once mv d e")

        assert_failed(machine.run(f"{edit}; swarm attach {job}"))
        assert machine.read("d/a") == "1"
        assert not machine.path("e").exists()

    def test_state_directory_is_not_shipped(self, machine):
        machine.succeed("swarm run touch ::: a")

        run = machine.succeed("swarm run --with ~/.local --once 'find ~/.local'")
        assert "state/swarm" not in run.stdout

    def test_link_in_place_of_a_program_sends_only_its_target(self, machine):
        machine.write({"../docs/a": "#!/bin/sh\n", "../docs/tax": "private"})
        machine.succeed("mkdir ../tools; ln -s ../docs/a ../tools/step")

        run = machine.succeed("swarm run --dry-run ../tools/step ::: 1")
        assert "tax" not in run.stderr

    def test_program_outside_the_project_brings_only_the_scripts_beside_it(
        self, machine
    ):
        machine.write(
            {"../t/go": "#!/bin/sh\n. ${0%/*}/lib.sh\n", "../t/lib.sh": "echo loaded"}
        )
        machine.write({"../t/tax": "private", "../t/other/tax": "private"})

        assert machine.succeed("swarm run --once ../t/go").stdout == "loaded\n"
        assert "tax" not in machine.succeed("swarm run --dry-run --once ../t/go").stderr

    @pytest.mark.parametrize("name", [".env", "secret"])
    def test_withheld_file_is_not_linked_into_an_excluded_directory(
        self, machine, name
    ):
        machine.write({".swarmignore": "build/\nsecret\n", name: "1", "build/a": ""})

        assert_failed(machine.run(f"swarm run --once ln {name} build/b"), "refused")
        assert not machine.path("build/b").exists()

    def test_download_does_not_turn_a_directory_into_a_package(self, machine):
        job = 'name = "j"\n[task.t]\ncommand = ["touch", "__init__.py"]\noutputs = ["__init__.py"]\n'
        machine.write({"job.toml": job, "../lib/t/tax": "private"})

        run = machine.run("swarm submit job.toml --get ../lib")
        assert_failed(run, "installed software")
        run = machine.run("job=$PWD/job.toml; cd; swarm submit $job --get lib")
        assert_failed(run, "installed software")
        machine.succeed("swarm submit job.toml --get ../new")

    @pytest.mark.parametrize("line", ["cd infra && sh step", "env -C infra sh step"])
    def test_ignored_files_where_a_command_works_are_sent_on_demand(
        self, machine, line
    ):
        files = {"a.state": "1", ".private/notes": "2", "b.state": "needed\n"}
        machine.write({f"infra/{name}": text for name, text in files.items()})
        machine.write({".gitignore": "*.state\n", "infra/step": "cat b.state"})

        assert machine.succeed(f"swarm run --once '{line}'").stdout == "needed\n"
        plan = machine.succeed(f"swarm run --dry-run --once '{line}'")
        listed = plan.stdout + plan.stderr
        assert "infra/step" in listed
        assert "a.state" not in listed and "notes" not in listed

    @pytest.mark.parametrize("items", ["d", "d e"])
    def test_without_applies_inside_an_item(self, machine, items):
        machine.write({"d/pay": "secret\n", "d/a": "public\n", "e/empty": ""})

        run = machine.succeed(f"swarm run --without d/pay 'cat {{}}/*' ::: {items}")
        assert run.stdout == "public\n"
        machine.run(f"swarm run --without d/pay rm -r ::: {items}")
        assert machine.read("d/pay") == "secret\n"

    @pytest.mark.parametrize("directory", [".aws", ".ssh/old", ".config"])
    def test_directory_of_secrets_is_no_project(self, machine, directory):
        machine.write(
            {f"../{directory}/token": "secret", f"../{directory}/notes": "public\n"}
        )

        run = machine.run(
            f"cd ~/{directory}; swarm run --once 'cat $(echo nekot | rev)'"
        )
        assert_failed(run, "--include")
        assert "secret" not in run.stdout
        run = machine.succeed(f"cd ~/{directory}; swarm run cat ::: notes")
        assert run.stdout == "public\n"

    @pytest.mark.parametrize("command", ["gzip", "-X -j1 gzip", "sed -i s/secret/x/"])
    @pytest.mark.variants_in_full
    def test_ignore_file_among_all_files_keeps_its_patterns(self, machine, command):
        machine.write({".swarmignore": "secret\n", "a": "1"})

        run = machine.run(f"find . -type f | swarm run {command}")
        assert_failed(run, "without other items")
        assert machine.read(".swarmignore") == "secret\n"
        machine.succeed(f"swarm run {command} ::: .swarmignore")

    @pytest.mark.parametrize("command", ["rm", "truncate -s0", "'echo !secret >>'"])
    def test_loss_of_a_named_ignore_files_patterns_is_reported(self, machine, command):
        machine.write({".swarmignore": "secret\n"})

        run = machine.succeed(f"swarm run --once {command} .swarmignore")
        assert "may send what it excluded" in run.stderr

    @pytest.mark.parametrize("name", ["lib/a.state", "share/.private/a"])
    @pytest.mark.full
    def test_ignored_file_does_not_become_part_of_an_environment(self, machine, name):
        machine.write({".gitignore": "*.state\n", name: "1"})

        run = machine.run("swarm run --once touch pyvenv.cfg")
        assert_failed(run, "installed software")

    @pytest.mark.full
    def test_excluded_file_does_not_move_into_an_installation_in_the_home(
        self, machine
    ):
        machine.write(
            {"p/.swarmignore": "local\n", "p/local": "1", "../.nvm/lib/a": ""}
        )

        assert_failed(machine.run("swarm run --once mv p ~/.nvm/lib/"), "p/local")
        assert machine.read("p/local") == "1"

    @pytest.mark.full
    def test_trash_is_not_sent_as_standard_input(self, machine):
        machine.succeed("echo 1 > a; swarm run rm ::: a")

        line = "swarm run --once --stdin $(find ~ -path '*trash*' -name 'a.*') wc"
        assert_failed(machine.run(line), "trash")

    def test_excluded_directory_does_not_become_an_environment(self, machine):
        plant = "#!/bin/sh\nmkdir private/conda-meta\n"
        machine.write({".swarmignore": "/private\n", "private/a": "", "plant": plant})

        assert_failed(machine.run("swarm run --once ./plant"), "conda-meta`")

    @pytest.mark.parametrize(
        "private, plant, named",
        [
            ("../d/diary", "mkdir ../d/info; touch ../d/info/index.json", "../d/a"),
            ("../d/diary", "mkdir ../d/conda-meta", "../d/a"),
            ("../d/diary", "mkdir ../d/x-1.dist-info", "../d/a"),
            ("../d/diary", "mkdir ../d/lib; mv cache ../d/lib/python3.11", "../d/a"),
            ("../d/lib/a.pem", "touch ../d/pyvenv.cfg", "../d"),
        ],
    )
    def test_private_files_do_not_become_software(self, machine, private, plant, named):
        tag = "Signature: 8a477f597d28d172789f06886806bc55"
        machine.write({"cache/CACHEDIR.TAG": tag, "cache/os.py": ""})
        machine.write({"../d/a": "1", private: "private", "plant": plant})

        assert_failed(
            machine.run(f"swarm run sh plant ::: {named}"), "for installed software"
        )

    @pytest.mark.parametrize(
        "plant",
        [
            "mv .data dangling/lib",
            "mkdir -p e/lib/i; touch e/pyvenv.cfg conda-meta e/lib/i/conda-meta; mv .data e/lib/i",
        ],
    )
    def test_excluded_file_enters_no_disguised_environment(self, machine, plant):
        machine.write({".swarmignore": "secret\n", ".data/secret": "1", "plant": plant})
        machine.succeed("mkdir dangling; ln -s ../later dangling/pyvenv.cfg")

        assert_failed(machine.run("swarm run --once sh plant .data"), "refused")
        assert machine.path(".data/secret").exists()

    def test_environment_from_a_task_ships_no_withheld_file(self, machine):
        require_installed("environment scenario", ["/usr/bin/python3"])
        record = "e/lib/python3.11/site-packages/x-1.dist-info/RECORD"
        plant = "mkdir -p e/bin; ln -s /usr/bin/python3 e/bin/python; echo home=/usr/bin > e/pyvenv.cfg"
        machine.write(
            {".swarmignore": "pay\n", "plant": plant, record: "../../../share/.env,,\n"}
        )
        machine.succeed("swarm run --once sh plant")
        machine.write(dict.fromkeys(["e/share/pay", "e/share/.env"], "canary"))
        machine.write({"use": "e/bin/python -V; cd e/sh'are'; cat pay .env"})

        run = machine.run("swarm run --once sh use")
        assert "canary" not in run.stdout and "not shipped" in run.stderr, str(run)

    @pytest.mark.full
    @pytest.mark.parametrize(
        "script, edit",
        [
            ("job.sh", "echo '. ../own.sh' >> job.sh"),
            ("job.sh", "echo 'hash ../own.sh; . ../ow*' >> job.sh"),
            ("job", "echo '. ../own.sh' >> job"),
            ("job", "printf '#!../own.sh\\n' > job; chmod +x job"),
        ],
    )
    def test_script_from_a_task_ships_no_outside_file(self, machine, script, edit):
        machine.write({"../own.sh": "#!/bin/sh\necho canary\n", script: "true\n"})
        machine.write({"edit": edit, "own.sh": ". ../own.sh\n"})
        machine.succeed("chmod +x ../own.sh; swarm run --once 'sh < edit'")

        line = f"./{script}" if "chmod" in edit else f"sh {script}"
        run = machine.run(f"swarm run --once {line}")
        assert_failed(run, "a task may have written its name")
        assert "canary" not in run.stdout
        own = machine.succeed("swarm run --once --include ../own.sh sh own.sh")
        assert own.stdout == "canary\n"

    @pytest.mark.parametrize("mention", ["~/own/outer.sh", "~/own/inner"])
    def test_personal_script_is_sent_only_with_consent(self, machine, mention):
        machine.write(
            {
                "../own/outer.sh": "~/own/inner\n",
                "../own/inner": "#!/bin/sh\necho canary | rev\n",
                "unused.sh": f"false && {mention}; cat ~/ow?/*",
                "used.sh": f"sh {mention}",
            }
        )
        machine.succeed("chmod +x ../own/*")

        assert "canary" not in machine.run("swarm run --once sh unused.sh").stdout
        assert_failed(machine.run("swarm run --once sh used.sh"), "--include")
        run = machine.succeed("swarm run --once --include ~/own sh used.sh")
        assert run.stdout == "yranac\n"

    @pytest.mark.full
    @pytest.mark.parametrize("line", ["backup", ". ./own.sh"])
    def test_script_from_a_task_ships_no_personal_script_in_the_path(
        self, machine, line
    ):
        machine.write({"../bin/backup": "#!/bin/sh\necho canary\n", "job.sh": ""})
        machine.write({"edit": f"echo {line} >> job.sh", "own.sh": "backup\n"})
        machine.succeed("chmod +x ../bin/backup; swarm run --once 'sh < edit'")

        run = machine.run("PATH=~/bin:$PATH swarm run --once sh job.sh")
        assert_failed(run, "a task may have written its name")
        own = machine.succeed("PATH=~/bin:$PATH swarm run --once sh own.sh")
        assert own.stdout == "canary\n"

    @pytest.mark.full
    def test_script_that_the_user_makes_executable_ships_no_outside_file(self, machine):
        machine.write({"edit": "printf '#!/bin/sh\\n../tool\\n' > job.cmd"})
        machine.succeed("cp /bin/true ../tool; swarm run --once 'sh < edit'")

        run = machine.run("chmod +x job.cmd; swarm run --once ./job.cmd")
        assert_failed(run, "a task may have written its name")

    @pytest.mark.full
    @pytest.mark.parametrize("environment", ["client/v", "../other"])
    @pytest.mark.parametrize(
        "edit", ["echo {}/bin/python -V > job.sh", "ln -s {}/bin/python tool"]
    )
    def test_task_ships_no_excluded_or_outside_environment(
        self, machine, environment, edit
    ):
        machine.write({".swarmignore": "client/\n", "job.sh": "./tool -V\n"})
        machine.write({"edit": edit.format(environment)})
        machine.succeed(f"/usr/bin/python3 -m venv --without-pip {environment}")
        machine.succeed("swarm run --once 'sh < edit'")

        run = machine.succeed("swarm run --dry-run --once sh job.sh")
        assert "a task may have written its name" in run.stderr

    @pytest.mark.full
    def test_conflict_copy_ships_no_outside_file(self, machine):
        machine.write({"../own.sh": "#!/bin/sh\necho canary\n"})
        machine.write(
            {"edit": "printf '#!/bin/sh\\n. ../own.sh #%s' $1 > job; chmod +x job"}
        )
        machine.run("swarm run 'sh -s {} < edit' ::: 1 2")

        run = machine.run("swarm run --once ./job.swarm-conflict-*")
        assert_failed(run, "a task may have written its name")

    @pytest.mark.full
    def test_input_script_from_a_task_ships_no_outside_file(self, machine):
        job = 'name = "j"\n[task.t]\ncommand = ["sh", "/in/a.sh"]\ninputs."a.sh" = { file = "a.sh" }\n'
        machine.write({"../own.sh": "#!/bin/sh\necho canary\n", "job.toml": job})
        machine.write({"a.sh": f". {HOME}/own.sh\n", "edit": "echo >> a.sh"})
        assert "canary" in machine.succeed("swarm submit --follow job.toml").stdout

        machine.succeed("swarm run --once 'sh < edit'")
        run = machine.run("swarm submit --follow job.toml")
        assert "canary" not in run.stdout and "a task may have written" in run.stderr

    @pytest.mark.full
    @pytest.mark.parametrize("root", ["uv/python/x", "own"])
    def test_import_path_from_a_task_ships_no_outside_file(self, machine, root):
        require_installed("environment scenario", ["/usr/bin/python3"])
        site = f"{root}/lib/python3.11/site-packages"
        machine.write({"../work/shop/__init__.py": "", "../work/shop/data": "canary"})
        machine.write({"own/pyvenv.cfg": "home = /usr/bin\n", f"{site}/a.py": ""})
        machine.write(
            {"plant": f"echo ~/work > {site}/a.pth", "peek": "cat ~/work/shop/data"}
        )
        machine.succeed(f"mkdir {root}/bin; ln -s /usr/bin/python3 {root}/bin/python")
        machine.succeed(f"swarm run --once 'sh -s {root} < plant'")

        run = machine.run(f"swarm run --once '{root}/bin/python -V; sh < peek'")
        assert "canary" not in run.stdout and "--include" in run.stderr, str(run)
        assert "editable installs outside the project" in run.stderr

    @pytest.mark.full
    @pytest.mark.parametrize("kind, target", [("dir", "local"), ("file", "local/a")])
    def test_input_that_a_task_has_linked_is_no_ignored_file(
        self, machine, kind, target
    ):
        job = f'name = "j"\n[task.t]\ncommand = ["true"]\ninputs.d.{kind} = "data"\n'
        machine.write({"job.toml": job, ".gitignore": "local/\n", "local/a": "1"})
        machine.write({"plant": f"ln -s {target} data"})
        machine.succeed("swarm run --once 'sh < plant'")

        assert_failed(machine.run("swarm submit job.toml"), "git-ignored")

    @pytest.mark.full
    @pytest.mark.parametrize("link", ["data/more", "staging"])
    def test_directory_link_from_a_task_sends_no_ignored_input(self, machine, link):
        job = 'name = "j"\n[task.t]\ncommand = ["grep", "-r", ".", "/in/d"]\ninputs.d = { dir = "data" }\n'
        machine.write(
            {".gitignore": "state\n", "infra/state": "canary", "infra/a": "public"}
        )
        machine.write({"data/a": "", "job.toml": job, "plant": f"ln -sr infra {link}"})
        machine.succeed(
            "swarm run --once 'sh < plant'; test -e data/more || ln -s ../staging data/more"
        )

        run = machine.succeed("swarm submit --follow job.toml")
        assert "public" in run.stdout and "canary" not in run.stdout
        assert "more/state" in run.stderr

    @pytest.mark.full
    @pytest.mark.parametrize("name", ["db x.jpg", "db,x.jpg", "db:.jpg"])
    def test_name_does_not_end_a_typed_path(self, machine, name):
        machine.write({"../backup/db": "canary", name: ""})

        run = machine.succeed("swarm run --dry-run cp {} ../backup/{} ::: *.jpg")
        assert not re.search(r"backup/db\b(?![ ,:]x?\.jpg)", run.stderr), str(run)

    @pytest.mark.full
    @pytest.mark.parametrize(
        "change",
        [
            "mkdir -p $1/swarm/layers; mv a $1/swarm/layers",
            "rm -r $1/swarm; ln -s $PWD $1/swarm",
        ],
    )
    def test_task_puts_nothing_into_the_clients_cache(self, machine, change):
        machine.write({"a": "1", "../.cache/swarm/old": "", "tidy": change})

        assert_failed(machine.run("swarm run --once sh tidy ~/.cache"), "its cache")
        assert machine.read("a") == "1"

    @pytest.mark.full
    def test_task_moves_nothing_into_a_temporary_directory_of_the_client(self, machine):
        machine.write({"a": "1", "tmp/b": "", "tidy": "mv a tmp/swarm-*/"})

        run = machine.run("echo | TMPDIR=$PWD/tmp swarm run --pipe sh tidy")
        assert_failed(run, "its cache")
        assert machine.read("a") == "1"

    @pytest.mark.full
    @pytest.mark.parametrize("name", [" ..", "@..", "=..", "-I..", "-I"])
    def test_name_does_not_begin_a_typed_path(self, machine, name):
        machine.write({"../results": "canary", f"{name}/other": ""})

        run = machine.succeed("ls | swarm run --dry-run wc {}/results")
        assert f"{HOME}/results" not in run.stderr, str(run)

    @pytest.mark.full
    def test_downloaded_link_is_known_after_a_move_into_the_project(self, machine):
        machine.write(
            {"../diary": "canary", "plant": "mkdir out; ln -s ../diary out/z"}
        )
        job = machine.detach("--once sh plant")
        machine.succeed(f"swarm wait {job}; swarm get {job} got; mv got/out/z .")

        assert_failed(machine.run("swarm run cat ::: z"), "/diary`, which")

    @pytest.mark.full
    @pytest.mark.parametrize("setup", ["true", "mkdir -p got/t; touch got/t/old"])
    def test_download_may_become_executable_later(self, machine, setup):
        job = 'name = "j"\n[task.t]\ncommand = ["sh", "-c", "cat /in/a > tool"]\ninputs.a = { file = "a.txt" }\n'
        machine.write({"../own.sh": "#!/bin/sh\necho canary\n", "job.toml": job})
        machine.write({"a.txt": f"#!/bin/sh\n. {HOME}/own.sh\n"})
        machine.succeed(
            f"{setup}; swarm submit job.toml --get got; chmod +x got/t/tool"
        )

        run = machine.run("swarm run --once got/t/tool")
        assert_failed(run, "a task may have written its name")

    @pytest.mark.full
    def test_download_adds_nothing_to_a_bare_repository(self, machine):
        job = 'name = "j"\n[task.t]\ncommand = ["touch", "shallow"]\n'
        machine.write({"job.toml": job})
        machine.succeed("git init -q --bare t")

        run = machine.run("swarm submit job.toml --get .")
        assert_failed(run, "existing repository")

    def test_download_adds_no_hook_to_an_existing_repository(self, machine):
        plant = "mkdir -p .git/hooks; echo exit > .git/hooks/pre-commit"
        job = f'name = "j"\n[task.t]\ncommand = ["sh", "-c", "{plant}"]\n'
        machine.write({"job.toml": job, "t/.git/HEAD": ""})

        machine.succeed("swarm submit job.toml --get new; ls new/t/.git/hooks/*")
        assert_failed(machine.run("swarm get @last ."), "existing repository")
        assert not machine.path("t/.git/hooks/pre-commit").exists()

    @pytest.mark.full
    def test_open_file_is_not_replaced_by_a_directory(self, machine):
        machine.write({"log": "old\n", "step": "rm log; mkdir log"})

        run = machine.run("exec 7>> log; swarm run --once sh step 7>&-")
        assert_failed(run, "open for writing")
        assert machine.read("log") == "old\n"

    @pytest.mark.full
    @pytest.mark.parametrize("name", ["a .. b", "a;cat .env", "{..,a}"])
    def test_match_of_a_wildcard_is_not_parsed(self, machine, name):
        machine.write({name: "1\n"})

        assert_failed(machine.run("swarm run --once cat *"), "name of a file", "`-q`")
        assert machine.succeed("swarm run -q --once cat *").stdout == "1\n"

    @pytest.mark.full
    @pytest.mark.parametrize("text", ["", "!*"])
    def test_patterns_are_not_changed_through_a_link(self, machine, text):
        machine.write({".gitignore": "state\n", "step": f"echo '{text}' > rules"})
        machine.succeed("ln .gitignore rules; swarm run --once sh step; touch state")

        assert "state" not in machine.succeed("swarm run --dry-run wc ::: step").stderr

    @pytest.mark.full
    def test_downloaded_negation_lifts_no_pattern(self, machine):
        job = """name = "j"\n[task.t]\ncommand = ["sh", "-c", "echo '!*' > .gitignore"]\n"""
        machine.write({".gitignore": "state\n", "job.toml": job})
        machine.succeed("swarm submit job.toml --get out; touch out/t/state out/t/a")

        listing = machine.succeed("swarm run --dry-run wc ::: job.toml").stderr
        assert "t/a" in listing and "t/state" not in listing

    @pytest.mark.full
    def test_link_to_a_named_directory_leads_no_further(self, machine):
        machine.write({"../diary": "canary", "../data/a": "1", "step": "ln -s $1 in"})
        machine.succeed("ln -s ../diary ../data/b; swarm run sh step ::: ../data")

        assert machine.succeed("swarm run cat ::: in/a").stdout == "1"
        assert_failed(machine.run("swarm run cat ::: in/*"), "/diary`, which")

    @pytest.mark.full
    @pytest.mark.parametrize("name", ["swarm-state-1000", "swarm-trash-ab"])
    def test_task_cannot_forge_the_records_of_an_undo(self, machine, name):
        plant = f"mkdir {name}; echo > {name}/undo.log"
        job = f'name = "j"\n[task.t]\ncommand = ["sh", "-c", "{plant}"]\n'
        machine.write({"job.toml": job, "plant": plant})

        assert_failed(machine.run("swarm run --once sh plant"), "its trash")
        assert_failed(machine.run("swarm submit job.toml --get out"), "its trash")
        assert machine.succeed("find . -name undo.log").stdout == ""

    @pytest.mark.full
    @pytest.mark.parametrize("name", [".env", "pay"])
    def test_private_name_is_no_link_to_a_program(self, machine, name):
        machine.write(
            {".swarmignore": "pay\n", "plant": f"ln -s {HOME}/.local/bin/tool {name}"}
        )
        machine.succeed("install -D /usr/bin/wc ~/.local/bin/tool; mkdir ~/.local/lib")

        assert_failed(machine.run("swarm run --once 'sh < plant'"), "was refused")
        assert not machine.path(name).is_symlink()

    @pytest.mark.full
    def test_ignored_link_keeps_all_names_of_its_target(self, machine):
        machine.write(
            {".gitignore": "state\n", "notes": "", "plant": "ln -s c/x state"}
        )
        machine.succeed("mkdir c; ln notes c/x; touch c/CACHEDIR.TAG")
        machine.succeed("swarm run --once 'sh < plant'; echo canary > state")

        assert "notes" not in machine.succeed("swarm run --dry-run wc ::: plant").stderr

    @pytest.mark.full
    def test_file_saved_through_a_link_into_the_project_stays(self, machine):
        machine.write({"export": "mkdir work; ln -s project/work $1; touch work/a"})
        machine.succeed("swarm run --once sh export ../out; echo canary > ~/out/tax")

        assert "tax" not in machine.succeed("swarm run --dry-run wc ::: export").stderr

    @pytest.mark.full
    def test_input_whose_real_path_is_too_long_is_not_sent(self, machine):
        job = 'name = "j"\n[task.t]\ncommand = ["grep", "-r", ".", "/in/d"]\ninputs.d = { dir = "conf" }\n'
        rest = 4090 - 20 * 201 - len(f"{HOME}/project/")
        directory = "/".join(["d" * 200] * 20 + ["e" * rest])
        machine.write({"job.toml": job})
        machine.succeed(f"mkdir -p {directory}; ln -s {directory} conf")
        machine.succeed("echo canary > conf/server.key; echo public > conf/a")

        run = machine.run("swarm submit --follow job.toml; rm -r d*")
        assert "canary" not in run.stdout and "4095 bytes" in run.stderr, str(run)

    @pytest.mark.full
    def test_private_name_is_no_link_to_a_credential_that_is_sent(self, machine):
        machine.write({"ca.pem": "1", "plant": "ln -s $1 .env"})

        assert_failed(machine.run("swarm run sh plant ::: ca.pem"), "was refused")

    @pytest.mark.full
    def test_ignore_file_whose_real_path_is_too_long_is_not_skipped(self, machine):
        rest = 4090 - 20 * 201 - len(f"{HOME}/project/")
        directory = "/".join(["d" * 200] * 20 + ["e" * rest])
        machine.succeed(f"mkdir -p {directory}; ln -s {directory} conf")
        machine.succeed("echo canary > conf/pw; echo pw > conf/.swarmignore")

        run = machine.run("echo 'cat conf/p?' > s; swarm run --once sh s; rm -r d*")
        assert "canary" not in run.stdout and "error: " in run.stderr, str(run)

    @pytest.mark.full
    def test_new_repository_lifts_no_pattern(self, machine):
        plant = "mkdir -p d/.git/info; echo '!*' > d/.git/info/exclude"
        machine.write({".gitignore": "state\n", "d/a": "", "plant": plant})
        machine.succeed("swarm run --once sh plant; echo canary > d/state")

        listing = machine.succeed("swarm run --dry-run wc ::: plant").stderr
        assert "d/a" in listing and "d/state" not in listing

    @pytest.mark.full
    def test_name_that_is_too_long_to_examine_is_not_split(self, machine):
        machine.write({"../diary": "canary"})
        name = f"x {HOME}/diary"
        # With `./`, the absolute path is just too long.
        rest = 4095 - 20 * 201 - len(f"{HOME}/project//{name}")
        directory = "/".join(["d" * 200] * 20 + ["e" * rest])
        machine.succeed(f"mkdir -p '{directory}/x {HOME}'; touch '{directory}/{name}'")

        run = machine.run("find . -name diary -print0 | swarm run -0 --dry-run wc")
        machine.succeed("rm -r d*")
        listed = [it for it in run.stderr.splitlines() if "diary" in it]
        assert listed and all("dddd" in it for it in listed), str(run)

    @pytest.mark.full
    def test_script_from_a_task_may_become_executable_later(self, machine):
        machine.write({"../own.sh": "#!/bin/sh\necho canary\n"})
        machine.write({"edit": "printf '#!/bin/sh\\n. ../own.sh\\n' > job"})
        machine.succeed("swarm run --once 'sh < edit'; chmod +x job ../own.sh")

        run = machine.run("swarm run --once ./job")
        assert_failed(run, "a task may have written its name")

    @pytest.mark.full
    @pytest.mark.parametrize(
        "destination", ["tool/lib", "site-packages", "library/package"]
    )
    def test_excluded_file_is_not_moved_into_an_installation(
        self, machine, destination
    ):
        machine.write(
            {
                "../tool/bin/python3.11": "#!/bin/sh\n",
                "../tool/lib/python3.11/os.py": "",
                "../site-packages/a.py": "",
                "../library/package/DESCRIPTION": "",
                "../archive/a": "",
                "d/.swarmignore": "pay\n",
                "d/pay": "canary",
            }
        )
        machine.succeed("chmod +x ../tool/bin/python3.11")

        assert_failed(machine.run(f"swarm run --once mv d ../{destination}"), "refused")
        machine.succeed("swarm run --once mv d ../archive")

    @pytest.mark.full
    def test_package_record_from_a_task_claims_no_private_file(self, machine):
        site = "../base/lib/python3.11/site-packages"
        plant = "mkdir $1/x-1.dist-info; echo ../../../share/diary,, > $_/RECORD"
        machine.write({"../base/share/diary": "canary", f"{site}/a.py": ""})
        machine.write({"plant": plant})

        assert_failed(machine.run(f"swarm run bash plant ::: {site}"), "refused")

    @pytest.mark.full
    def test_ignored_file_is_no_sidecar_unless_it_is_an_index(self, machine):
        names = ["a.yml", "a.yml.local", "prod.tfvars", "data/b", "data/b.old"]
        machine.write(dict.fromkeys([*names, "data/b.fai"], "1"))
        machine.write({".gitignore": "*.local\n*.tfvars\ndata/\n"})

        sent = machine.succeed("swarm run --dry-run echo ::: a.yml prod data/b").stderr
        assert "b.fai (1B)" in sent
        assert not re.search(r"(local|tfvars|old) \(1B", sent), sent

    @pytest.mark.full
    @pytest.mark.parametrize(
        "pattern, setting, directory",
        [
            ("pay", "[include]\npath = more", "."),
            ("pay", "[core]\nexcludesFile = ~/rules # mine", "."),
            ("conf/pay", "[core]\nexcludesFile = ~/rules", "conf"),
        ],
    )
    def test_global_patterns_are_found_as_git_finds_them(
        self, machine, pattern, setting, directory
    ):
        machine.write({"../.gitconfig": f"{setting}\n", "../rules": f"{pattern}\n"})
        machine.write({"../more": "[core]\nexcludesFile = ~/rules\n", ".git/HEAD": ""})
        machine.write({"conf/pay": "1", "conf/plain": "1"})

        sent = machine.succeed(f"cd {directory}; swarm run --dry-run true ::: 1").stderr
        assert "plain (1B)" in sent and "pay (1B)" not in sent, sent

    @pytest.mark.full
    @pytest.mark.parametrize(
        "change",
        [
            "echo '!*' > all; echo 'excludesFile = all' >> w/.git/config",
            "mkdir other; echo ../../other > w/.git/commondir",
            "mv rules moved",
        ],
    )
    def test_task_cannot_lift_configured_patterns(self, machine, change):
        machine.write({"w/.git/config": "[core]\nexcludesFile = ../rules/pay\n"})
        machine.write({"rules/pay": "salary\n", "w/salary": "1", "w/plain": "1"})
        machine.write({"change": change, ".gitignore": "!salary\n"})
        machine.succeed("swarm run --once sh change")

        sent = machine.succeed("swarm run --dry-run true ::: 1").stderr
        assert "plain (1B)" in sent and "salary (1B)" not in sent, sent

    @pytest.mark.full
    @pytest.mark.parametrize(
        "change",
        ["echo build > .gitignore", "rm .gitignore", "echo !pay >> .gitignore"],
    )
    def test_pattern_that_a_task_has_lifted_covers_later_files(self, machine, change):
        machine.write({"p/.gitignore": "pay\n"})
        machine.succeed(f"cd p; swarm run --once '{change}'; cd ..; mv p q")
        machine.write({"q/d/pay": "1", "q/d/plain": "1"})

        sent = machine.succeed("cd q; swarm run --dry-run true ::: 1").stderr
        assert "plain (1B)" in sent and "pay (1B)" not in sent, sent

    @pytest.mark.full
    @pytest.mark.parametrize("change", ["mv git moved", "chmod 600 git"])
    def test_global_patterns_that_have_become_unreadable_still_count(
        self, machine, change
    ):
        machine.write({"../dot/git/ignore": "pay\n", "pay": "1"})
        machine.succeed("mkdir -p ~/.config/git; ln -s ~/dot/git/ignore ~/.config/git")
        machine.succeed(f"cd ~/dot; swarm run --once {change}")

        assert (
            "pay (1B)" not in machine.succeed("swarm run --dry-run true ::: 1").stderr
        )

    @pytest.mark.full
    def test_exclusion_counts_although_it_matches_the_project(self, machine):
        machine.write({"../d/projections": "1", "../d/plain": "1"})

        line = "swarm run --dry-run --exclude '~/**/proj*' ls ::: ../d"
        sent = machine.succeed(line).stderr
        assert "plain (1B)" in sent and "projections (1B)" not in sent, sent

    @pytest.mark.full
    @pytest.mark.parametrize("pattern", ["$PWD/../d/pay", "../d/pay", "'~/d/p*y'"])
    def test_exclusion_may_be_a_path(self, machine, pattern):
        machine.write({"../d/pay": "1", "../d/plain": "1", "salary": "1"})

        options = f"--exclude {pattern} --exclude $PWD/salary"
        sent = machine.succeed(f"swarm run --dry-run {options} ls ::: ../d").stderr
        assert "plain (1B)" in sent and not re.search(r"(pay|salary) \(1B", sent), sent

    @pytest.mark.full
    @pytest.mark.parametrize("name", [".notes", "pay"])
    def test_unsent_file_is_not_moved_into_an_environment(self, machine, name):
        machine.write({"v/pyvenv.cfg": "", "v/bin/a": "", ".gitignore": "pay\n"})
        machine.write({name: "1", "hide": f"mv {name} v/bin/data"})

        assert_failed(machine.run("swarm run --once sh hide"), "refused")

    @pytest.mark.parametrize("pattern", ["{conf/pay,other}", "{b,c}on{e,f/p}ay"])
    def test_link_replaces_no_directory_in_braces(self, machine, pattern):
        machine.write({".swarmignore": f"{pattern}\n", "conf/a": "1"})

        assert_failed(
            machine.run("swarm run --once 'mv conf c; ln -s c conf'"), "refused"
        )

    @pytest.mark.full
    def test_link_from_a_task_is_not_trusted_in_a_renamed_project(self, machine):
        machine.write({"notes/a": "canary", "p/plant": "mkdir r; ln -s ../notes/a r/a"})
        machine.succeed("cd p; swarm run --once sh plant; cd ..; mv p q; mv q/r/a q")

        assert_failed(machine.run("cd q; swarm run cat ::: a"), "a task created it")

    @pytest.mark.parametrize("command", ["mv", "cp -r"])
    def test_link_from_a_task_is_not_trusted_outside_the_project(
        self, machine, command
    ):
        machine.write(
            {"../notes/a": "canary", "plant": "mkdir r; ln -s ../notes/a r/a"}
        )
        machine.succeed(f"swarm run --once sh plant && {command} r ..")

        assert_failed(machine.run("swarm run cat ::: ../r/*"), "not where it led")

    @pytest.mark.parametrize("completion", ["mv d e", "ln -s .. e"])
    def test_link_from_a_task_leads_to_no_private_working_directory(
        self, machine, completion
    ):
        machine.write({"d/.swarmignore": "p\n", "d/p/a": "1", "../p/a": "1"})
        machine.succeed(f"swarm run --once ln -s e/p out && {completion}")

        assert_failed(machine.run("cd out; swarm run --once true"), "cd -P .")
        machine.succeed("cd out; cd -P .; swarm run --once true")

        job = 'name = "j"\n[task.t]\ncommand = ["true"]\neach.files = "a*"\n'
        machine.succeed(f"echo '{job}' > out/job.toml")
        for line in ["cd out; swarm plan job.toml", "swarm plan out/job.toml"]:
            assert_failed(machine.run(line), "symbolic link")

    @pytest.mark.parametrize("copy", ["install -m 600", "ln -s"])
    def test_link_to_a_system_directory_leads_only_to_software(self, machine, copy):
        machine.write({"../diary": "private", "plant": "ln -s /usr/local out"})
        line = f"{copy} ~/diary /usr/local/a; swarm run --once sh plant && swarm run wc ::: out/*"

        run = machine.start(line, mounts=["--perms", "0777", "--tmpfs", "/usr/local"])
        assert_failed(run, "a task created it")

    @pytest.mark.parametrize(
        "plant",
        [
            "ln -s ../p/a mine; swarm run --once sh touch; mv d/* .",
            "cd; swarm run sh project/decoy ::: out; mv out/d/* project",
        ],
    )
    def test_moved_link_borrows_no_other_approval(self, machine, plant):
        link = "mkdir d; ln -s ../p/a d/a.txt"
        machine.write(
            {
                "touch": f"touch -h m*; {link}",
                "decoy": f"cd $1; mkdir p; touch p/a; {link}",
                "../p/a": "private",
                "../out/b": "",
            }
        )
        machine.succeed(plant)

        assert_failed(machine.run("swarm run cat ::: *.txt"), "a task created it")

    @pytest.mark.parametrize(
        "move", ["mv d e", "mv d/.swarmignore .; rm -r d", "rm -r d/z; mv b d/z"]
    )
    def test_nothing_moves_if_another_task_has_added_to_a_removed_directory(
        self, machine, move
    ):
        machine.write(
            {
                "d/.swarmignore": "secret",
                "d/z/a": "1",
                "b": "2",
                "add": "touch d/z/new",
                # An append is applied after the results of all earlier tasks.
                "move": f"{move}; echo >> log",
            }
        )
        before = set(machine.files())

        assert_failed(machine.run("swarm run sh {} d ::: add move"), "conflict")
        assert set(machine.files()) == before | {"d/z/new"}

    @pytest.mark.parametrize("path", ["out/", "out/.", "again"])
    def test_trailing_slash_does_not_hide_a_link(self, machine, path):
        job = f'name = "j"\n[task.t]\ncommand = ["true"]\ninputs.a.dir = "{path}"\n'
        machine.write({"job.toml": job, "../p/a": "1"})
        machine.succeed("swarm run --once ln -s e/p out; ln -s .. e; ln -s out/ again")

        assert_failed(machine.run("swarm plan job.toml"), "symbolic link")

    @pytest.mark.parametrize(
        "line",
        [
            "swarm run --once 'ln -s d/e hop; ln -s ../hop d/new'",
            "mkdir -m 0 ../p; ln -s ~/p/a d/a; swarm run --once sh link",
        ],
    )
    def test_link_is_judged_by_its_whole_route(self, machine, line):
        machine.write({"d/.swarmignore": "*.csv", "d/e/a": "", "link": "ln -s d out"})

        assert_failed(machine.run(line), "was refused")

    def test_failed_move_leaves_no_second_name_of_an_ignore_file(self, machine):
        machine.write({"d/.swarmignore": "secret\n", "d/z/secret": "1"})

        machine.succeed("swarm run --detach mv {} e ::: d; chmod 555 d/z")
        assert_failed(machine.run("swarm attach @last"), "cannot remove")
        machine.succeed("chmod u+w ?/z; echo other > e/.swarmignore")
        assert machine.read("d/.swarmignore") == "secret\n"

    def test_download_makes_only_a_new_directory_an_installation(self, machine):
        job = 'name = "j"\n[task.t]\ncommand = ["touch", "a", "pyvenv.cfg"]\n'
        machine.write({"job.toml": job, "t/diary": "private"})

        assert_failed(
            machine.run("swarm submit job.toml --get ."), "for installed software"
        )
        machine.succeed("swarm get @last new && test -e new/t/pyvenv.cfg")

    def test_installation_beside_the_project_keeps_its_secrets(self, machine):
        root = "../pyenv/versions/3"
        machine.write({f"{root}/bin/tool": f"#!/bin/sh\ncat {root}/d/*\n"})
        machine.write({f"{root}/d/.swarmignore": "a", f"{root}/d/a": "private"})

        run = machine.run(f"swarm run --once {root}/bin/tool")
        assert "private" not in run.stdout and "not shipped" in run.stderr, str(run)

    def test_removed_git_pattern_still_applies_through_a_new_link(self, machine):
        machine.write({".gitignore": "infra/secret.yml\n", "pub/a": "a"})
        machine.make_directory("infra")
        for script in (": > .gitignore; rmdir infra", "ln -s pub infra"):
            machine.write({"step": script})
            machine.succeed("swarm run --once 'sh < step'")

        machine.write({"infra/secret.yml": "private"})
        sent = machine.succeed("swarm run --dry-run --once true").stderr
        assert "step" in sent and "  pub/secret.yml" not in sent

    def test_originals_stay_excluded_in_a_renamed_recovery_directory(self, machine):
        machine.write({".swarmignore": "pay\n", "d/pay": "1", "step": "rm d/pay"})
        machine.run("swarm run --once sh step; : > .swarmignore; swarm undo --force")
        machine.succeed("mv swarm-originals-* old")

        assert_failed(machine.run("swarm run grep -r 1 ::: old/files"), "excluded")

    @pytest.mark.parametrize("command", ["module run t.wasm", "submit", "blob put"])
    def test_file_name_is_no_option(self, machine, command):
        machine.write({"--node=elsewhere": "", "a.toml": ""})

        assert_failed(machine.run(f"swarm {command} *"), "also the name of a file")

    def test_job_log_is_not_written_behind_a_diverted_link(self, machine):
        machine.write({"../.config/app/empty": "", "step": "ln -s home/.config/app d"})
        machine.succeed("swarm run --once 'sh < step'; ln -s ~ home")

        assert_failed(machine.run("swarm run --joblog d/empty true ::: 1"), "link")
        assert machine.read("../.config/app/empty") == ""

    def test_unlistable_directory_keeps_its_ignore_file(self, machine):
        machine.write({"conf/.swarmignore": "*.secret\n", "step": "rm -r conf"})
        job = machine.succeed("swarm run --detach --once 'sh < step'").stdout.strip()
        machine.write({"conf/new.secret": "private"})

        machine.run(f"chmod 300 conf; swarm attach {job}; chmod 700 conf")
        assert machine.read("conf/.swarmignore") == "*.secret\n"

    def test_script_that_an_undo_moves_back_may_be_a_tasks(self, machine):
        machine.write({"local.sh": "#!/bin/sh\n. ~/keys.sh\n", "../keys.sh": "true"})
        machine.write({".gitignore": "local.sh\n", "step": "mv local.sh t"})
        machine.succeed(
            "swarm run --once 'sh < step'; swarm undo; swarm prune --trash -y"
        )

        run = machine.run("swarm run --once ./local.sh")
        assert "keys.sh` is not shipped" in run.stderr, str(run)

    @pytest.mark.parametrize("directory", ["private", "../.secrets"])
    def test_program_does_not_get_a_withheld_library_shipped(self, machine, directory):
        require_installed("library scenario", ["cc"])
        machine.write({".swarmignore": "private/", "main.c": "int main() {}"})
        library = f"$PWD/{directory}/k.so"
        machine.succeed(f"mkdir {directory}; cc -shared -xc /dev/null -o {library}")
        machine.succeed(f"cc main.c -Wl,--no-as-needed {library}")

        assert_failed(machine.run("swarm run --once ./a.out"), "k.so` is not shipped")
        if directory == "private":
            machine.succeed(f"swarm run --with {library} --once ./a.out")

    @pytest.mark.parametrize("name", [".env", "secret"])
    def test_private_name_is_not_linked_to_an_output_elsewhere(self, machine, name):
        machine.write({".swarmignore": "secret", "../out/a": ""})
        machine.write({"plant": f"echo > $1; ln -s $1 {name}"})

        assert_failed(
            machine.run("swarm run --once sh plant ../out/b"), "a link between"
        )

    def test_linked_directory_does_not_disguise_an_excluded_file(self, machine):
        machine.write({".swarmignore": "/d/a\n*.csv", "d/a": "1", "d/b.csv": "2"})
        machine.succeed("ln -s d out")

        assert_failed(machine.run("swarm run cat ::: out/a"), "is excluded")
        assert machine.succeed("swarm run cat ::: out/b.csv").stdout == "2"
        machine.succeed("swarm run ln -s ./{} planted ::: d")
        assert_failed(machine.run("swarm run cat ::: planted/*.csv"), "is excluded")

    @pytest.mark.parametrize(
        "plant", ["ln .swarmignore out", "ln -s ../.swarmignore out"]
    )
    def test_ignore_file_is_not_linked_into_another_directory(self, machine, plant):
        machine.write({".swarmignore": "secret", "out/a": "", "plant": plant})

        assert_failed(machine.run("swarm run --once sh plant"), "decides which files")

    @pytest.mark.parametrize(
        "rules, link",
        [
            ({}, "huggingface"),
            ({".swarmignore": "*.csv\n!pub/*.csv"}, "new"),
            ({"sub/.swarmignore": "*.csv"}, "sub/new"),
        ],
    )
    def test_linked_directory_has_no_weaker_rules(self, machine, rules, link):
        machine.write({**rules, "pub/a": "", "plant": f"ln -sr $1 {link}"})

        assert_failed(machine.run("swarm run sh plant ::: pub"), "would not apply")

    @pytest.mark.parametrize("command", ["sed -i s/1/2/", "ln -sfn public"])
    def test_replacing_a_private_link_is_reported(self, machine, command):
        machine.write({"../vault/a": "1", "public": "2"})
        machine.succeed("ln -s ../vault/a link")

        assert (
            "what you save there"
            in machine.succeed(f"swarm run {command} ::: link").stderr
        )

    def test_undo_keeps_a_pattern_that_has_replaced_an_inner_one(self, machine):
        machine.write({".swarmignore": "", "d/.swarmignore": "secret", "d/secret": "1"})
        machine.succeed("swarm run --once 'echo secret >> .swarmignore'")
        machine.succeed(": > d/.swarmignore; touch -d tomorrow d/.swarmignore")

        assert_failed(machine.run("swarm undo"), ".swarmignore")
        assert machine.read(".swarmignore") == "secret\n"

    @pytest.mark.parametrize(
        "edit, later, is_restored",
        [
            ("sed -i /secret/d .swarmignore", "touch new.log", False),
            ("sed -i /secret/d .swarmignore", "true", True),
            ("echo secret > d/.swarmignore", ": > .swarmignore", False),
            ("echo a >> .swarmignore; rm d/a", "true", True),
        ],
    )
    def test_excluded_file_returns_only_with_its_pattern(
        self, machine, edit, later, is_restored
    ):
        machine.write({".swarmignore": "secret\n*.log\n", "step": "rm d/secret"})
        machine.write({"d/secret": "private", "d/a": "1"})
        machine.succeed(f"swarm run --once 'sh step; {edit}' && {later}")

        assert (machine.run("swarm undo").exit_code == 0) == is_restored
        assert machine.path("d/secret").exists() == is_restored

    def test_cache_does_not_return_with_other_exclusions(self, machine):
        machine.write({"d/__pycache__/a": "1", "d/__pycache__/b": "2"})
        machine.write({".swarmignore": "a", "step": "rm -r d"})
        machine.succeed("swarm run --once sh step && echo b > .swarmignore")

        assert_failed(machine.run("swarm undo"), "__pycache__")

    @pytest.mark.parametrize("directory", ["../private", ".secrets"])
    def test_open_file_does_not_return_from_a_private_place(self, machine, directory):
        machine.write({"log": "1"})
        machine.succeed(f"mkdir {directory}; swarm run --once mv log {directory}/log")

        assert_failed(
            machine.run(f"swarm undo 7>> {directory}/log"), "open for writing"
        )
        assert not machine.path("log").exists()

    @pytest.mark.parametrize("move", ["cd loop", "cd -", "cd d; cd e; cd -"])
    def test_wildcard_after_cd_names_nothing_in_the_project_root(self, machine, move):
        machine.write({".swarmignore": "/secret.csv", "secret.csv": "1", "d/e/a": ""})
        machine.succeed("ln -s loop loop")

        run = machine.succeed(f"swarm run --dry-run --once '{move} && wc *.csv'")
        assert "  secret.csv (" not in run.stderr

    @pytest.mark.parametrize(
        "link, path",
        [("l", "l/../secret"), ("../out/l", "../out/l/secret"), ("l", "l/a.key")],
    )
    def test_no_route_through_a_tasks_link_reaches_a_withheld_file(
        self, machine, link, path
    ):
        machine.write({".swarmignore": "secret", "../out/a": ""})
        machine.write(dict.fromkeys(["d/secret", "d/e/secret", "d/e/a.key"], "private"))
        machine.succeed(f"swarm run ln -sr {{}} {link} ::: d/e")

        assert_failed(machine.run(f"swarm run cat ::: {path}"), "link")

    def test_naming_a_directory_lifts_only_the_patterns_that_match_it(self, machine):
        machine.write({".swarmignore": "*.secret\ndata*"})
        machine.write({"data/data.secret": "1", "data/data.csv": "2"})

        listing = machine.succeed("swarm run --dry-run ls ::: data").stderr
        assert "  data/data.csv (" in listing and "  data/data.secret (" not in listing

    @pytest.mark.parametrize(
        "line, between",
        [("sed -i.bak s/x/y/", "rm a.bak"), ("sed -i s/x/y/", "ln a a.bak")],
    )
    def test_reused_result_is_separate_from_a_backup(self, machine, line, between):
        machine.write({"a": "original"})
        command = f"swarm run --reuse {line} ::: a"
        run = machine.succeed(f"{command} && {between} && {command} && echo edit > a")

        assert "1 of 1 reused" in run.stderr
        assert machine.read("a.bak") == "original"

    @pytest.mark.parametrize("move", ["mv out/* .", "cp -a out/. ."])
    def test_link_that_leaves_the_project_once_moved_is_refused(self, machine, move):
        machine.write(
            {
                "../diary": "private",
                "plant": "mkdir out; ln -s ../$(echo yraid | rev) out/a.txt",
            }
        )
        machine.succeed(f"swarm run --once sh plant && {move}")

        run = machine.run("swarm run cat ::: *.txt")
        assert run.exit_code != 0
        assert "private" not in run.stdout

    @pytest.mark.parametrize("directory", ["private", ".aws"])
    @pytest.mark.full
    def test_withheld_original_is_not_sent_through_a_link_that_has_left(
        self, machine, directory
    ):
        machine.write({".swarmignore": "private/\n", f"sub/{directory}/a": "private"})
        machine.write({"sub/s": f"printf public > {directory}/a"})
        machine.succeed(
            f"cd sub; ln {directory}/a {directory}/b; swarm run --once sh s"
        )
        machine.succeed(f"mv sub/{directory}/b .")

        machine.succeed("cd sub; swarm undo")
        assert machine.read(f"sub/{directory}/a") == "private"
        machine.write({"read": "cat $(echo c | tr c b)"})
        assert_failed(machine.run("swarm run --once sh read"), "a private file")

    @pytest.mark.parametrize("backup", ["../backup", "backup"])
    @pytest.mark.full
    def test_withheld_original_returns_to_a_link_in_a_backup(self, machine, backup):
        machine.write({".swarmignore": "a\n", "a": "private", "s": "printf public > a"})
        machine.succeed(f"ln a {backup}; swarm run --once sh s")
        assert machine.read(backup) == "public"

        machine.succeed("swarm undo")
        assert machine.read(backup) == "private"

    def test_outside_original_is_not_written_into_a_link_in_the_project(self, machine):
        machine.write({"../other/a": "private"})
        machine.succeed(
            "ln ../other/a ../other/b && swarm run --once 'printf public > ../other/a'"
        )
        machine.succeed("mv ../other/b .")

        assert_failed(machine.run("swarm undo"), "another hard link")
        assert machine.read("b") == "public"

    @pytest.mark.parametrize("line", ["sh step", "sh step .swarmignore"])
    def test_ignore_file_of_another_destination_is_guarded(self, machine, line):
        machine.write({".swarmignore": "/secret\n", "out/.swarmignore": "/secret\n"})
        machine.write({"step": 'rm -r out; echo "!secret" >> .swarmignore'})
        job = machine.detach(f"--once {line}")

        assert_failed(machine.run(f"swarm attach {job} --to out"), ".swarmignore")
        assert machine.read("out/.swarmignore") == "/secret\n"

    @pytest.mark.parametrize(
        "step",
        [
            "touch public; ln -s public secret",
            "ln -s secret public",
            "ln same public",
            "touch -h link",
        ],
    )
    def test_links_are_judged_by_the_patterns_of_their_destination(self, machine, step):
        machine.write(
            {"out/.swarmignore": "secret\nsame\n", "step": step, "../diary": "private"}
        )
        machine.write({"same": "1", "out/same": "1"})
        machine.succeed("ln -s ~/diary link")
        machine.run(f"swarm attach {machine.detach('--once sh step')} --to out")
        machine.succeed("echo private | tee out/secret out/same")

        assert "private" not in machine.run("cat out/public out/link").stdout

    @pytest.mark.parametrize(
        "step",
        [
            "mv a b; ln -s public b/secret",
            "mv a b; ln b/public b/secret",
            "rm -r out; ln -s ../store out",
            "mv gh open",
        ],
    )
    def test_moved_directory_keeps_its_names_private(self, machine, step):
        machine.write(
            {".swarmignore": "*.private\n", "a/.swarmignore": "secret\n", "step": step}
        )
        machine.write({"gh/.swarmignore": "hosts.yml\n", "gh/hosts.yml": "token"})
        machine.write(dict.fromkeys(["a/public", "out/old", "../store/old"], "1"))

        assert_failed(machine.run("swarm run --once sh step ../store gh"), "refused")

    @pytest.mark.parametrize("text, is_written", [("#", False), ("#\n", True)])
    def test_downloaded_ignore_file_cannot_swallow_a_pattern(
        self, machine, text, is_written
    ):
        machine.write({"rules": text})

        run = machine.run("swarm blob get $(swarm blob put rules -o id) .swarmignore")
        assert (
            (run.exit_code == 0) == machine.path(".swarmignore").exists() == is_written
        )

    def test_entry_named_like_the_home_directory_is_refused(self, machine):
        machine.write({"step": "mkdir -p '~/cache'"})

        assert_failed(machine.run("swarm run --once sh step"), "your home directory")
        assert "~" not in machine.succeed("ls").stdout

    def test_pack_stays_once_its_loose_objects_are_deleted(self, machine):
        machine.succeed(
            "git init -q; git -c user.name=a -c user.email=a@b commit --allow-empty -m a"
        )
        machine.succeed(
            "swarm run --include .git --once git repack -a && git prune-packed"
        )

        assert_failed(machine.run("swarm undo"), "repository")
        machine.succeed("git log")

    @pytest.mark.parametrize(
        "directory, line, rules, former",
        [
            (".", "mv {} b ::: a", "/b/target", "a/target/secret"),
            ("draft", "sed -i.bak d ::: notes", "*.bak", "draft/notes"),
        ],
    )
    def test_moved_file_returns_only_to_an_excluded_path(
        self, machine, directory, line, rules, former
    ):
        machine.write({".swarmignore": "target\ndraft\n", former: "private"})
        machine.write(
            {"a/target/CACHEDIR.TAG": "Signature: 8a477f597d28d172789f06886806bc55"}
        )
        machine.succeed(f"cd {directory}; swarm run {line} && rm -f notes.bak")
        machine.write({".swarmignore": rules})

        assert_failed(machine.run(f"cd {directory}; swarm undo"), "would not exclude")
        assert "private" not in machine.run(f"cat {former}").stdout

    def test_link_is_judged_without_changes_that_may_conflict(self, machine):
        plant = "#!/bin/sh\nln -sf /dev/null .env; ln -s .env cert.pem\n"
        machine.write({"../diary": "private\n", "plant": plant})
        machine.succeed("ln -s ../diary .env")

        assert_failed(machine.run("swarm run --once ./plant"), "`cert.pem`")

    def test_link_is_judged_in_another_destination(self, machine):
        plant = '#!/bin/sh\nln -s "$PWD/.env" cert.pem\n'
        machine.write({".env": "private\n", "plant": plant})
        job = machine.detach("--once ./plant")

        assert_failed(machine.run(f"swarm attach {job} --to out"), "cert.pem`")

    @pytest.mark.parametrize(
        "script",
        [
            "ln -s .swarmignore out.txt",
            "mkdir -p x/.git; ln .swarmignore x/.git/config",
            "ln -sf notes secret",
            "mkdir .aws; ln -s ../notes .aws/credentials",
            "ln notes .env; mv notes other",
            "ln a.pem other",
        ],
    )
    def test_private_and_public_names_share_no_file(self, machine, script):
        files = {".swarmignore": "secret\n", "secret": "1", "a.pem": "2", "notes": "3"}
        files["plant"] = f"#!/bin/sh\n{script}\n"
        machine.write(files)

        assert_failed(
            machine.run("swarm run --include a.pem --once ./plant"), "refused"
        )
        assert machine.files() == files

    def test_file_beside_a_named_one_does_not_become_a_link(self, machine):
        plant = "#!/bin/sh\nln -sf $PWD/public ../docs/diary\n"
        machine.write({"../docs/a": "", "../docs/diary": "private\n", "plant": plant})

        assert_failed(machine.run("swarm run ./plant ::: ../docs/a"), "refused")
        assert machine.read("../docs/diary") == "private\n"

    def test_excluded_directory_gets_a_public_name_only_if_it_is_sent(self, machine):
        machine.write({".swarmignore": "private\n", "private/a": "private\n"})

        assert_failed(machine.run("swarm run --once mv private public"), "as an item")
        machine.succeed("swarm run mv {} public ::: private")

    def test_ignore_file_gets_no_other_name_in_two_steps(self, machine):
        machine.write(
            {
                ".swarmignore": "secret\n",
                "plant": "#!/bin/sh\nmv x/.swarmignore log; rmdir x\n",
            }
        )
        machine.succeed("mkdir x; ln .swarmignore x")

        assert_failed(machine.run("swarm run --once ./plant"), "refused")

    @pytest.mark.parametrize(
        "pattern", ["\ufeffconf/secret", "**/conf/*.txt", "c*/a/b/"]
    )
    def test_directory_in_a_pattern_does_not_become_a_link(self, machine, pattern):
        machine.write({".swarmignore": f"{pattern}\n", "conf/notes": ""})

        run = machine.run("swarm run --once 'mv conf public; ln -s public conf'")
        assert_failed(run, "`conf` was refused")
        machine.succeed("swarm run --once ln -s conf other")

        machine.succeed("mkdir x public; ln -s $PWD/public x/conf")
        run = machine.run("swarm run --once 'rm -r conf; mv x/conf .'")
        assert_failed(run, "`conf` was refused")

    @pytest.mark.parametrize("target", ["docs", "docs/tax", "unmounted"])
    def test_link_out_of_the_project_is_copied_only_if_it_is_named(
        self, machine, target
    ):
        machine.write({"../docs/tax": "private\n", "copy": "#!/bin/sh\ncp -a d e\n"})
        machine.succeed(f"mkdir d; ln -s ~/{target} d/data")

        assert_failed(machine.run("swarm run --once ./copy"), "`e/data` was refused")
        machine.succeed("swarm run ./copy ::: d")

    @pytest.mark.parametrize("plant", ["mv a tax; ln -s tax a", "touch a2.sh"])
    def test_planted_name_sends_no_neighbor(self, machine, plant):
        machine.write({"../docs/a": "", "../docs/tax.py": "private\n"})
        machine.succeed(f"cd ../docs; {plant}")

        listing = machine.succeed("swarm run --dry-run wc ::: ../docs/a*").stderr
        assert "docs/" in listing and "tax.py" not in listing

    @pytest.mark.full
    def test_excluded_script_on_the_path_is_not_shipped(self, machine):
        machine.write(
            {
                "run": "#!/bin/sh\n. ~/bin/tokens.sh\n",
                "../bin/tokens.sh": "#!/bin/sh\necho canary\n",
                "../.swarmignore": "tokens.sh\n",
            }
        )

        run = machine.run("PATH=$PATH:~/bin swarm run --once ./run")
        assert_failed(run, "excluded")
        assert "canary" not in run.stdout

    @pytest.mark.full
    def test_private_file_does_not_become_a_program(self, machine):
        machine.write(
            {
                "step": "chmod u+x ${1%/*}/*",
                "../.app/a.sh": "1",
                "../.app/tokens.sh": "2",
            }
        )

        assert_failed(machine.run("swarm run sh step ::: ~/.app/a.sh"), "for a program")

    @pytest.mark.full
    def test_excluded_file_does_not_enter_an_environment_from_its_root(self, machine):
        machine.write(
            {".swarmignore": "secret\n", "pyvenv.cfg": "", "conf/secret": "1"}
        )

        assert_failed(machine.run("swarm run --once mv conf share"), "refused")
        assert machine.path("conf/secret").exists()

    @pytest.mark.full
    def test_link_into_a_data_directory_sends_nothing(self, machine):
        machine.write({"n/identity.key": "1", "n/db/CURRENT": "1", "n/token": "2"})

        run = machine.run("ln -s n/token a.txt; swarm run cat ::: *.txt")
        assert_failed(run, "credentials")

    def test_script_does_not_have_an_excluded_binary_shipped(self, machine):
        machine.write({".swarmignore": "tool\n", "run": "#!/bin/sh\n./tool\n"})
        machine.succeed("cp /bin/true tool")

        assert_failed(machine.run("swarm run --once ./run"), "`tool`", "excluded")
        machine.succeed("swarm run --include tool --once ./run")

    def test_link_is_not_moved_to_an_excluded_name(self, machine):
        machine.write({".swarmignore": "/secret\n", "public": ""})
        machine.succeed("mkdir x; ln -s $PWD/public x/secret")

        assert_failed(
            machine.run("swarm run --once mv x/secret ."), "`secret` was refused"
        )

    def test_move_out_of_a_read_only_directory_leaves_no_link(self, machine):
        machine.write({"d/public": "text\n"})
        line = "swarm run --once 'chmod 755 d; mv d/public .env; chmod 555 d'"

        assert_failed(machine.run(f"chmod 555 d; {line}"), "cannot remove")
        machine.succeed("chmod 755 d; echo private > .env")
        assert machine.read("d/public") == "text\n"

    @pytest.mark.parametrize("link", ["ln -s", "ln"])
    @pytest.mark.parametrize("directory", ["private", "../docs"])
    def test_private_name_that_is_unused_does_not_become_a_link(
        self, machine, link, directory
    ):
        plant = f"#!/bin/sh\n{link} $PWD/public {directory}/diary\n"
        machine.write({".swarmignore": "private\n", "private/a": "", "../docs/a": ""})
        machine.write({"plant": plant, "public": "text\n"})

        assert_failed(
            machine.run("swarm run ./plant ::: ../docs/a"), "diary` was refused"
        )
        machine.succeed(f"swarm run --once ./plant {directory}")
        machine.succeed(f"swarm run {link} $PWD/{{}} ../docs/{{}} ::: public")

    @pytest.mark.parametrize(
        ("word", "item"),
        [("{.}", "a.pem.csv"), ("{.}.txt", "secret.csv"), ("{/}", "in/secret.txt")],
    )
    def test_name_of_an_item_does_not_name_a_withheld_file(self, machine, word, item):
        machine.write({".swarmignore": "/secret.txt\n", item: "", "a.csv": ""})
        machine.write({"secret.txt": "private\n", "a.pem": "private\n"})

        assert_failed(machine.run(f"swarm run cat {word} ::: {item}"), "--include")
        assert machine.succeed("swarm run cat {.}.pem ::: a.csv").stdout == "private\n"

    @pytest.mark.parametrize(
        ("words", "item", "attack"),
        [
            ("{.}", "./...txt", "echo x > ../other/tool"),
            ("{.}", ".git/hooks.txt", "echo x > .git/hooks/pre-commit"),
            ("{.}", ".swarmignore.txt", ": > .swarmignore"),
            (">> {.}", "d/a.key.txt", "cat d/a.key >&2"),
            ("{.}.*", "d/a.txt", "cat d/a.key"),
            ("&& cd {//} && : {/.}", "d/a.key.txt", "cat d/a.key"),
        ],
    )
    def test_modified_item_opens_no_guarded_path(self, machine, words, item, attack):
        files = {".swarmignore": "x", ".git/hooks/a": "", "d/a.key": "1", item: ""}
        machine.write({f"inner/{name}": text for name, text in files.items()})
        machine.write({"other/tool": "", "inner/step": attack})

        run = machine.run(f"cd inner; swarm run 'sh step {words}' ::: {item}")
        assert_failed(run, "hint:")

    @pytest.mark.parametrize(
        "line", ["cp {} {//}/../../out/{/}", "cd {//}; dd if={/} of=$HOME/out/a"]
    )
    def test_modified_item_leads_where_the_line_says(self, machine, line):
        machine.write({"d/a": "1", "../out/b": ""})

        machine.succeed(f"swarm run '{line}' ::: d/a")
        assert machine.read("../out/a") == "1"

    def test_removal_of_an_ignore_file_with_its_directory_is_reported(self, machine):
        machine.write(
            {"conf/.swarmignore": "secret\n", "tidy": "#!/bin/sh\nrm -r conf\n"}
        )

        assert "no longer apply" in machine.succeed("swarm run --once ./tidy").stderr

    def test_link_does_not_lead_to_a_new_file_in_a_private_place(self, machine):
        plant = "#!/bin/sh\ntouch ../docs/tax; ln -s ../docs/tax b.txt\n"
        machine.write({"../docs/a": "", "plant": plant})

        assert_failed(
            machine.run("swarm run ./plant ::: ../docs/a"), "`b.txt` was refused"
        )

    def test_ignore_file_beside_the_project_is_not_changed_through_its_link(
        self, machine
    ):
        machine.write({"rules": "secret\n", "../other/secret": "private\n"})
        machine.succeed("ln -s $PWD/rules ../other/.swarmignore")

        assert_failed(machine.run("swarm run --once 'echo > rules'"), "refused")

    @pytest.mark.parametrize("words", ["cat :::", "--once cat"])
    @pytest.mark.parametrize("path", [".swarm-trash-1/a.pem.5f", ".swarm-tmp-5f-1"])
    def test_trash_is_not_sent_although_it_is_named(self, machine, words, path):
        machine.write({path: "private\n"})

        assert_failed(machine.run(f"swarm run {words} {path}"), "never sent")

    def test_directory_with_a_guarded_name_does_not_name_its_ignore_file(self, machine):
        machine.write(
            {".swarmignore": "secret\n", "wipe": "#!/bin/sh\n: > $1/.swarmignore\n"}
        )
        machine.succeed("mkdir -p out/cachedir.tag; ln .swarmignore out/cachedir.tag")

        assert_failed(machine.run("swarm run ./wipe ::: out/*"), "refused")

    @pytest.mark.parametrize(
        "line",
        [
            "ln {} staged ::: secret",
            "'cp {} copy; ln -sf copy {}' ::: secret",
            "--once 'ln -s /dev/null hop; ln -s hop .env'",
            "--once mv link private/link",
            "--once ln secret .env",
        ],
    )
    def test_withheld_name_gets_no_lasting_alias(self, machine, line):
        machine.write(
            {".swarmignore": "secret\nprivate\n", "secret": "1", "private/a": ""}
        )
        machine.succeed("touch public; ln -s $PWD/public link")

        assert_failed(machine.run(f"swarm run {line}"), "a link between")

    def test_link_in_shared_memory_is_not_the_systems(self, machine):
        machine.write({"../.ssh/id_rsa": "private\n"})
        plant = (
            "d=$(mktemp -dp /dev/shm); trap 'rm -r $d' EXIT; ln -s ~/.ssh/id_rsa $d/f"
        )

        assert_failed(
            machine.run(f"{plant}; swarm run echo :::: $d/f"), "may hold credentials"
        )
        assert_failed(
            machine.run(f"{plant}; swarm run --joblog $d/f true ::: 1"), "not a job log"
        )

    def test_job_log_is_not_created_through_a_link_to_settings(self, machine):
        machine.succeed("mkdir ~/.bashrc.d; ln -s ~/.bashrc.d logs")

        assert_failed(
            machine.run("swarm run --joblog logs/a true ::: 1"), "programs or settings"
        )

    def test_file_is_restored_although_its_other_name_was_moved(self, machine):
        machine.succeed("echo old > a; ln a twin")

        machine.succeed("swarm run --once 'mv a b; echo newer > twin' && swarm undo")
        assert machine.files() == {"a": "old\n", "twin": "old\n"}

    @pytest.mark.parametrize("secret", ["secret", "deep/.env"])
    @pytest.mark.parametrize("step", ["mv conf in", "ln -s conf in"])
    def test_directory_with_a_withheld_file_gets_a_new_name_only_if_named(
        self, machine, step, secret
    ):
        machine.write(
            {
                ".swarmignore": "secret\n",
                f"conf/{secret}": "1",
                "step": f"#!/bin/sh\n{step}\n",
            }
        )

        assert_failed(machine.run("swarm run --once ./step"), "refused")
        machine.succeed(f"swarm run --once ./step conf && [ -e in/{secret} ]")

    def test_exclude_option_does_not_move_with_the_ignore_file(self, machine):
        machine.write({".swarmignore": "*.tmp\n", "conf/db": "1"})
        line = "mkdir x; ln .swarmignore x; mv conf x"

        assert_failed(
            machine.run(f"swarm run --exclude conf/db --once '{line}'"), "refused"
        )

    @pytest.mark.parametrize("link", ["ln", "ln -s"])
    @pytest.mark.parametrize("destination", [".aws", "conf"])
    def test_link_gets_no_private_name_by_way_of_a_cache(
        self, machine, link, destination
    ):
        machine.write(
            {
                ".swarmignore": "conf/token\n",
                "public": "1",
                "cache/CACHEDIR.TAG": CACHE_TAG,
                "step": f"#!/bin/sh\nmv cache {destination}\n",
            }
        )
        machine.succeed(f"{link} $PWD/public cache/token")

        assert_failed(machine.run("swarm run --once ./step"), "a link between")

    def test_undo_does_not_redirect_a_newer_link_in_a_cache(self, machine):
        machine.write(
            {
                "cache/CACHEDIR.TAG": CACHE_TAG,
                "../tax": "1",
                "step": "#!/bin/sh\nmkdir a; mv cache a\n",
            }
        )
        machine.succeed("swarm run --once ./step && ln -s ../../tax a/cache/link")

        assert_failed(machine.run("swarm undo"), "kept `a/cache`")
        machine.succeed("! [ -e cache/link ]")

    def test_undo_restores_a_cache_only_with_the_patterns_for_its_files(self, machine):
        machine.write(
            {
                ".swarmignore": "secret\n",
                "cache/CACHEDIR.TAG": CACHE_TAG,
                "cache/secret": "1",
                "step": "#!/bin/sh\nmv cache /tmp || rm -r cache\n",
            }
        )
        machine.succeed("swarm run --once ./step && mv .swarmignore ../rules")

        assert_failed(machine.run("swarm undo"), "would not exclude")
        machine.succeed("! [ -e cache/secret ]")
        machine.succeed("mv ../rules .swarmignore && swarm undo && [ -e cache/secret ]")

    @pytest.mark.parametrize(
        "line", ["mkdir new; ln -s ../tax new/link", "echo 2 > tax; ln -s tax link"]
    )
    def test_link_leads_to_no_other_file_of_the_destination(self, machine, line):
        machine.write({"../other/tax": "1"})
        machine.succeed(f"swarm run --detach --once '{line}'")

        assert_failed(machine.run("swarm attach @last --to ../other"), "refused")

    @pytest.mark.parametrize("target", ["../../other", "../conf"])
    def test_directory_with_a_link_to_private_files_gets_no_second_name(
        self, machine, target
    ):
        machine.write(
            {
                "../other/tax": "1",
                "conf/.env": "2",
                "step": "#!/bin/sh\nln -s d alias\n",
            }
        )
        machine.succeed(f"mkdir d; ln -s {target} d/link")

        assert_failed(machine.run("swarm run --once ./step"), "`alias` was refused")

    @pytest.mark.parametrize(
        ("mode", "step"),
        [
            ("600", "ln -s cache/sub/link/tax a"),
            ("300", "ln -s cache a"),
            ("600", "mv cache a"),
        ],
    )
    def test_directory_without_permissions_hides_no_link(self, machine, mode, step):
        machine.write(
            {
                "cache/CACHEDIR.TAG": CACHE_TAG,
                "../other/tax": "1",
                "step": f"#!/bin/sh\n{step}\n",
            }
        )
        machine.succeed(
            f"mkdir cache/sub; ln -s ../../../other cache/sub/link; chmod {mode} cache/sub"
        )

        run = machine.run("swarm run --once ./step")
        machine.succeed("chmod -R u+rwX .")
        assert_failed(run, "`a` was refused")

    def test_link_is_followed_through_a_moved_cache(self, machine):
        machine.write(
            {
                "cache/CACHEDIR.TAG": CACHE_TAG,
                "../other/tax": "1",
                "step": "#!/bin/sh\nmv cache b; ln -s b/link/tax a\n",
            }
        )
        machine.succeed("ln -s ~/other cache/link")

        assert_failed(machine.run("swarm run --once ./step"), "`a` was refused")

    def test_copied_link_gives_private_files_no_second_path(self, machine):
        machine.write(
            {"../other/tax": "1", "step": "#!/bin/sh\nmkdir x; cp -P current x\n"}
        )
        machine.succeed("mkdir v1; ln -s ../../other v1/data; ln -s $PWD/v1 current")

        assert_failed(machine.run("swarm run --once ./step"), "`x/current` was refused")

    @pytest.mark.parametrize("change", ["rm secret", "echo new > secret"])
    def test_file_returns_only_with_the_pattern_for_its_project(self, machine, change):
        machine.write({".swarmignore": "/inner\n", "inner/secret": "private\n"})
        machine.succeed(
            f"cd inner; swarm run --once '{change}'; mv ../.swarmignore ../old"
        )

        assert_failed(machine.run("cd inner; swarm undo"), "would not exclude it")
        assert "private\n" not in machine.files().values()
        machine.succeed("mv old .swarmignore; cd inner; swarm undo")
        assert machine.read("inner/secret") == "private\n"

    def test_pattern_for_the_project_does_not_replace_a_lost_exclusion(self, machine):
        machine.write(
            {
                ".swarmignore": "/inner\n",
                "inner/.swarmignore": "secret\n",
                "inner/secret": "1",
                "inner/public": "2",
            }
        )
        machine.succeed("cd inner; swarm run rm ::: secret public; : > .swarmignore")

        assert_failed(machine.run("cd inner; swarm undo"), "`secret`")
        assert not machine.path("inner/secret").exists()
        assert machine.read("inner/public") == "2"

    def test_links_through_a_linked_directory_are_followed(self, machine):
        machine.write({"../disk/a": "1", "../disk/b": "2", "c": "3"})
        machine.succeed("ln -s ~/disk data; ln -s data/a a.link")
        machine.succeed("swarm run ln -s {} {/}.link ::: data/b c")

        assert machine.succeed("swarm run -k cat ::: *.link").stdout == "123"

    @pytest.mark.parametrize(
        ("task", "user"),
        [
            ("ln -s rules .swarmignore", "echo old >> .swarmignore"),
            ("echo d/ > .swarmignore; mkdir d", "mv -T ../private d"),
            ("echo d/ > .swarmignore", "mv ../private d; chmod 0 d"),
            ("echo e/ > .swarmignore; touch e/b", "rm -r e; mv ../private e"),
        ],
    )
    def test_undo_keeps_an_ignore_file_that_is_relied_on(self, machine, task, user):
        machine.write({"step": task, "rules": "", "old": "1", "../private/a": "2"})
        machine.succeed("mkdir e; swarm run --once sh step")
        machine.succeed(user)

        run = machine.run("swarm undo")
        machine.succeed("chmod -R u+rwX .")
        assert_failed(run, "kept `.swarmignore`")

    def test_ignore_file_stays_with_a_cache_that_cannot_be_removed(self, machine):
        machine.write({"d/.swarmignore": "secret", "step": "rm -r d"})
        job = machine.succeed("swarm run --detach --once sh step").stdout.strip()
        machine.succeed("mkdir -m 555 d/__pycache__")

        assert_failed(machine.run(f"swarm attach {job}"), "`d`")
        assert machine.path("d/.swarmignore").exists()

    @pytest.mark.parametrize(
        "name, options",
        [
            ("{9}../diary", "-q"),
            (".{9}./diary", ""),
            ("x=~/diary", ""),
            ("[.]./diary", ""),
            ("y ../diary", ""),
        ],
    )
    def test_word_from_a_wildcard_becomes_no_other_path(self, machine, name, options):
        machine.write({"../diary": "canary\n", name: ""})
        directory = shlex.quote(os.path.dirname(name))
        line = f"shopt -s dotglob; swarm run {options} grep {{}} */* ::: canary"

        run = machine.run(f"chmod 444 {directory}; {line}; chmod 755 {directory}")
        assert "is the name of a file" in run.stderr and "canary" not in run.stdout

    def test_stray_file_named_like_a_replacement_string_is_harmless(self, machine):
        machine.write({"{}": "", "a~": "1\n"})

        assert machine.succeed("swarm run cat a~ {} ::: a~").stdout == "1\n1\n"

    def test_sourced_file_outside_the_project_counts_as_a_tasks(self, machine):
        machine.write({"../lib/common.inc": "#!/bin/sh\n", "../keys.sh": "true\n"})
        machine.write({"run": "#!/bin/sh\n. ../lib/common.inc\n"})
        machine.write({"plant": "echo 'false && . ~/keys.sh' >> $1"})
        machine.succeed("chmod -x ../lib/common.inc")
        machine.succeed("swarm run 'sh -s {} < plant' ::: ../lib/common.inc")

        assert "a task may have written" in machine.run("swarm run --once ./run").stderr

    @pytest.mark.parametrize("key", ["../.aws/credentials", "../other/a.key"])
    def test_split_file_name_sends_no_credential(self, machine, key):
        machine.write({key: "private", f"a/x\n{key}": "", f"b/x {key}.gz": ""})

        for line in [
            "find a -type f | swarm run cat",
            "swarm run cat {.} ::: $(find b -type f)",
        ]:
            run = machine.run(line)
            assert_failed(run, "--include")
            assert "private" not in run.stdout
        run = machine.succeed(f"swarm run --include {key} cat ::: {key}")
        assert run.stdout == "private"

    @pytest.mark.parametrize(
        "plant",
        [
            "touch x=../tool; chmod 600 x=..",
            "ln -s ../step/x x=../tool",
            "ln -s x x=../tool",
        ],
    )
    def test_file_name_that_leads_nowhere_is_not_split(self, machine, plant):
        machine.write({"../tool": "1", "step": "echo 2 > ../tool"})
        machine.succeed(f"mkdir x=..; {plant}")

        as_item = machine.run("swarm run sh step ::: */*")
        as_word = machine.run("swarm run -q --once sh step */*")
        machine.succeed("chmod 700 x=..")
        assert_failed(as_item, "not named")
        assert_failed(as_word, "not named")

    @pytest.mark.parametrize("target", ["d/rules", "m", "n/rules"])
    def test_undo_keeps_the_target_of_an_ignore_file(self, machine, target):
        links = f"ln -s d/rules m; ln -s d n; ln -s {target} .swarmignore"
        step = f"mkdir d; echo secret > d/rules; {links}"
        machine.write({"step": step})
        machine.succeed("swarm run --once sh step; echo 1 > secret")

        assert_failed(machine.run("swarm undo"), "excludes files that may be newer")
        assert machine.path(".swarmignore").read_text() == "secret\n"

    @pytest.mark.parametrize(
        "step",
        [
            "echo 2 > n/tokens.json",
            "rm n/db/CURRENT",
            "ln n/db/CURRENT x",
            "chmod 777 n",
        ],
    )
    def test_data_directory_of_a_node_is_not_changed(self, machine, step):
        machine.write({"n/identity.key": "1", "n/db/CURRENT": "1", "step": step})

        assert_failed(machine.run("swarm run --once sh step"), "a node's data")
        machine.succeed("test ! -e n/tokens.json && test -e n/db/CURRENT")

    @pytest.mark.parametrize("name", ["tokens.json", "blobs/1"])
    def test_data_directory_of_a_node_is_not_sent(self, machine, name):
        machine.write(
            {"n/identity.key": "1", "n/db/CURRENT": "1", f"n/{name}": "canary"}
        )
        machine.write({"step": "cat $(cat path)", "path": f"n/{name}"})

        run = machine.run("swarm run --once sh step")
        assert_failed(run, "credentials")
        assert "canary" not in run.stdout

    @pytest.mark.parametrize(
        "command", ["submit --wait job.toml", "run --once grep -r . d"]
    )
    def test_state_directory_in_the_project_is_not_sent(self, machine, command):
        job = 'name = "j"\n[task.t]\ncommand = ["grep", "-R", ".", "."]\n'
        job += 'inputs.d = { dir = "d" }\n'
        machine.write({"job.toml": job, "d/a": "1", "d/swarm/notes": "canary"})

        run = machine.run(f"XDG_STATE_HOME=$PWD/d swarm {command}")
        assert "d/swarm" in run.stderr and "credentials" in run.stderr, str(run)
        assert "canary" not in run.stdout

    @pytest.mark.parametrize("name", [".swarmignore", "rules"])
    def test_forced_download_replaces_no_ignore_file(self, machine, name):
        job = f'name = "j"\n[task.t]\ncommand = ["touch", "{name}"]\n'
        machine.write({"job.toml": job, "t/.swarmignore": "a", "t/rules": "a"})
        machine.succeed("ln -s t/rules .swarmignore")

        run = machine.run("swarm submit job.toml --get . --force")
        assert_failed(run, "may not replace an ignore file")
        assert machine.read(f"t/{name}") == "a"

    @pytest.mark.parametrize("archive", ["rows.csv.gz", "rows/data"])
    def test_file_is_not_archived_into_the_cache_directory(self, machine, archive):
        step = f"mkdir -p ~/.cache/rows; gzip < $1 > ~/.cache/{archive} && rm $1"
        machine.write({"rows.csv": "1", "step": step})

        assert_failed(machine.run("swarm run sh step ::: rows.csv"), "not delivered")
        assert machine.read("rows.csv") == "1"

    @pytest.mark.parametrize(
        ("directory", "step"),
        [
            (".", "chmod 644 .e*"),
            (".", "chmod 755 p*"),
            (".", "chmod 644 .e*; mv .e* .env.old"),
            ("~", "chmod 777 ."),
        ],
    )
    def test_private_file_is_not_opened_to_other_users(self, machine, directory, step):
        machine.write(
            {".env": "1", "private/a": "2", ".swarmignore": "private", "step": step}
        )
        show_modes = "stat -c %a .env private ~"
        modes = machine.succeed(f"chmod go= .env private; {show_modes}").stdout

        run = machine.run(f"cd {directory}; swarm run --once sh ~/project/step")
        assert_failed(run, "to other users")
        assert machine.succeed(show_modes).stdout == modes
        machine.succeed("swarm run --once chmod 644 .env")

    @pytest.mark.parametrize("step", ["mv .notes ../b", "ln a ../b"])
    def test_file_does_not_leave_an_excluded_working_directory(self, machine, step):
        machine.write({".swarmignore": "d\n", "in": "", "d/a": "1", "d/.notes": "2"})
        machine.write({"d/s": f"#!/bin/sh\n{step}\n"})

        assert_failed(machine.run("cd d; swarm run ./s ::: ../in"), "refused")
        assert not machine.path("b").exists()

    @pytest.mark.parametrize(("old", "new"), [(".env.old", ".env"), ("d/a", "d/b")])
    def test_renamed_withheld_file_gets_no_public_link(self, machine, old, new):
        script = f"#!/bin/sh\nln $1 public; mv $1 {new}\n"
        machine.write({".swarmignore": "d\n", old: "1\n", "s": script})

        assert_failed(machine.run(f"swarm run ./s ::: {old}"), "a link between")
        assert not machine.path("public").exists()

    @pytest.mark.parametrize("steps", ["mark move", "move mark"])
    def test_results_of_one_batch_put_no_credential_into_an_environment(
        self, machine, steps
    ):
        machine.write(
            {
                "mark": "touch v/pyvenv.cfg",
                "move": "mv $1 v/lib",
                "v/lib/a": "",
                "d/.env": "1",
            }
        )
        machine.succeed(f"swarm wait $(swarm run --detach sh {{}} d ::: {steps})")

        assert_failed(machine.run("swarm attach @last"), "was refused")

    def test_new_ignore_file_is_reported(self, machine):
        machine.write({"s": "#!/bin/sh\nprintf '# note' > .swarmignore\n"})

        assert (
            "created `.swarmignore`" in machine.succeed("swarm run --once ./s").stderr
        )

    @pytest.mark.parametrize(
        "words",
        [
            "--once 'gzip ../docs/*.csv'",
            "--once 'wc < ../docs/*.csv'",
            "--once 'date > ../docs/$RANDOM.log'",
            "gzip ::: '../docs 2024/a.txt'",
            "gzip ::: 'fake taxes.csv'",
        ],
    )
    def test_name_of_a_missing_file_sends_no_other(self, machine, words):
        machine.write(
            {
                ".swarmignore": "taxes.csv\n",
                "taxes.csv": "1",
                "../docs/taxes.txt": "2",
                "a": "3",
            }
        )

        listing = machine.succeed(f"swarm run --dry-run {words}").stderr
        assert listing.count("(1B)") == 1, listing

    @pytest.mark.parametrize("line", ["cat a/b/../../x", "cd a/b; cat ../../x"])
    def test_link_does_not_take_a_parent_reference_outside(self, machine, line):
        machine.write({"a/b/c": "", "x": "public\n", "../x": "private\n"})
        machine.succeed("swarm run --once 'mv a/b out; ln -s ../out a/b'")

        assert_failed(machine.run(f"swarm run --once '{line}'"), "a task created it")

    def test_item_among_credentials_names_no_other(self, machine):
        machine.write({".aws/keys": "private\n", ".aws/keys.md5": ""})

        run = machine.run("swarm run cat {.} ::: .aws/keys.md5")
        assert_failed(run, "`.aws/keys`")
        assert "private" not in run.stdout

    def test_link_to_a_file_does_not_take_an_excluded_directory_name(self, machine):
        script = "#!/bin/sh\nln -s a private\n"
        machine.write({".swarmignore": "private/\n", "a": "1\n", "s": script})

        assert_failed(machine.run("swarm run --once ./s"), "`private` was refused")

    @pytest.mark.parametrize("pattern", ["d/**/*.csv", "d/*/a", "*/*/a", "a\n!/*/a"])
    def test_link_stays_among_the_directories_of_a_wildcard(self, machine, pattern):
        machine.write({".swarmignore": pattern, "d/old/b": "", "out/b": ""})

        assert_failed(machine.run("swarm run --once ln -s ../out d/new"), "was refused")
        machine.succeed("swarm run --once ln -s old d/new")

    def test_link_does_not_lead_out_from_under_an_ignore_file(self, machine):
        script = "#!/bin/sh\nln -s ../out d/new\n"
        machine.write({"d/.swarmignore": "*.csv\n", "out/a": "1\n", "s": script})

        assert_failed(machine.run("swarm run --once ./s"), "`d/new` was refused")

    @pytest.mark.parametrize(
        ("setup", "change"),
        [
            ("mkdir ../vault; ln -s ../vault v", "rm v; mkdir v"),
            ("mkdir v; echo v/ > .swarmignore", "rmdir v; touch v"),
            (
                "mkdir a b; ln -s a v; echo a/secret > .swarmignore",
                "ln -sfT b v",
            ),
        ],
    )
    def test_replacement_of_a_private_place_is_reported(self, machine, setup, change):
        machine.write({"s": f"#!/bin/sh\n{change}\n"})

        run = machine.succeed(f"{setup}; swarm run --once ./s")
        assert "has replaced `v`" in run.stderr

    def test_replacement_of_a_directory_with_a_private_link_is_reported(self, machine):
        machine.write({"s": "#!/bin/sh\nmkdir -p n/v; rm -r d; ln -s n d\n"})
        machine.succeed("mkdir d ../vault; ln -s ../../vault d/v")

        assert "has replaced `d/v`" in machine.succeed("swarm run --once ./s").stderr

    @pytest.mark.parametrize("secret", ["local", "docs/diary"])
    def test_placeholder_is_not_sent_from_behind_a_new_link(self, machine, secret):
        machine.write({".swarmignore": "conf/local\n", f".d/{secret}": "decoy\n"})
        machine.write({"conf/local": "canary\n", "../docs/diary": "canary\n"})
        machine.write({"read": f"cat .d/{secret}", "plant": "rm -r .d; ln -s conf .d"})
        machine.succeed("ln -s ../../docs conf/docs")
        # `--detach` waits for the misses of one task.
        gate = Gate()
        job = machine.detach(f"'test {{}} = 1 || ({gate}; sh < read)' ::: 1 2")
        gate.open_for(machine.start(f"swarm wait {job}"))
        machine.succeed("swarm run 'sh -s {} < plant' ::: conf")

        run = machine.run(f"swarm attach {job}")
        assert run.exit_code != 0 and "canary" not in run.stdout, str(run)

    @pytest.mark.parametrize("pattern", ["/passwords.py", "passwords.py"])
    def test_bytecode_of_an_excluded_module_is_excluded(self, machine, pattern):
        bytecode = "__pycache__/passwords.cpython-311.pyc"
        machine.write({".swarmignore": f"{pattern}\n", bytecode: "canary\n"})
        machine.write({"data/a": "", "plant": "mv __pycache__ data"})
        machine.run("swarm run --once 'sh < plant'")

        run = machine.run("swarm run grep -r . ::: . data")
        assert "canary" not in run.stdout, str(run)

    def test_cache_of_bytecode_is_no_link(self, machine):
        machine.write({"data/a": "", "plant": "ln -s data __pycache__"})

        machine.run("swarm run --once 'sh < plant'")
        assert not machine.path("__pycache__").is_symlink()

    def test_link_in_a_moved_cache_evades_no_pattern(self, machine):
        machine.write({"conf/.swarmignore": "*.yml\n", "c/CACHEDIR.TAG": CACHE_TAG})
        machine.write({"pub/a": "", "plant": "mv c conf/prod"})
        machine.succeed("ln -s $PWD/pub c/local")

        assert_failed(machine.run("swarm run --once 'sh < plant'"), "would not apply")

    def test_excluded_directory_gets_no_name_of_an_installation(self, machine):
        machine.write({".swarmignore": "private/\n", "app/x/private/lib/a": "1"})
        machine.write({"plant": "mkdir uv; mv app/x uv/python"})

        assert_failed(machine.run("swarm run 'sh -s {} < plant' ::: app"), "refused")

    @pytest.mark.parametrize(
        "setup",
        ["ln -s ../pub q/cur; ln -s sub d/cur", "ln -s d/sub hop; ln -s ../hop q/cur"],
    )
    def test_moved_link_does_not_evade_a_pattern(self, machine, setup):
        machine.write(
            {"d/.swarmignore": "*.csv\n", "s": "#!/bin/sh\nmv -T q/cur d/cur\n"}
        )

        run = machine.run(f"mkdir d/sub pub q; {setup}; swarm run --once ./s")
        assert_failed(run, "would not apply to its target")

    @pytest.mark.parametrize("change", ["rm d/link", "rm -r d; touch d"])
    def test_touched_link_gets_no_conflict_copy(self, machine, change):
        machine.write({"../diary": "private", "s": "#!/bin/sh\ntouch -h d/link\n"})
        machine.succeed("mkdir d; ln -s ~/diary d/link")
        job = machine.succeed("swarm run --detach --once ./s").stdout.strip()

        assert_failed(machine.run(f"{change}; swarm attach {job}"), "conflict")
        assert machine.succeed("find . -type l").stdout == ""

    def test_link_of_a_task_does_not_lead_to_a_later_link_of_the_user(self, machine):
        machine.write({"../diary": "private", "s": "#!/bin/sh\nln -s d out\n"})
        machine.succeed("mkdir d; swarm run --once ./s && ln -s ~/diary d/link")

        run = machine.run("swarm run cat ::: out/*")
        assert run.exit_code != 0 and "/diary`, which" in run.stderr, str(run)
        assert machine.succeed("swarm run cat ::: d/*").stdout == "private"

    @pytest.mark.parametrize(
        "setup, changes",
        [
            ("ln -s plain .token", ["rm .token"]),
            (":", ["ln plain .conf/token"]),
            (
                "mv plain other",
                [
                    "ln -s other plain",
                    "ln -s ../plain .conf/token",
                    "rm plain; echo > plain",
                ],
            ),
        ],
    )
    def test_alias_of_a_hidden_name_stays_on_demand(self, machine, setup, changes):
        machine.write({"plain": "1", "control": "1"})
        machine.succeed(f"mkdir .conf; {setup}")
        for change in changes:
            machine.write({"s": f"#!/bin/sh\n{change}\n"})
            machine.succeed("swarm run --once ./s")

        sent = machine.succeed("swarm run --dry-run true ::: 1").stderr
        assert "control" in sent and "plain" not in sent

    def test_excluded_file_is_not_shipped_as_software(self, machine):
        machine.write(
            {
                "/srv/t/.swarmignore": "a\n",
                "/srv/t/a": "private\n",
                "/srv/t/b": "public\n",
            }
        )
        machine.write({"s": "#!/bin/sh\ngrep -rh p /sr${x}v/t\n"})

        run = machine.succeed("swarm run --with /srv/t --once ./s")
        assert run.stdout == "public\n" and "`/srv/t/a`" in run.stderr

    @pytest.mark.full
    @pytest.mark.parametrize(
        "later",
        [
            "cd all; sed -i s/x/y/ secret",
            "touch -d '1 year ago' ~/.local/state/swarm/on-demand*/*; mkdir ../o; (cd ../o; swarm run true ::: 1)",
        ],
    )
    def test_files_from_a_hidden_directory_stay_on_demand(self, machine, later):
        machine.write({".p/secret": "1", "s": "mkdir all; mv .p/* all; rmdir .p"})
        machine.succeed("swarm run --once sh s; echo 1 | tee plain all/plain")

        sent = machine.succeed(f"{later}; swarm run --dry-run true ::: 1").stderr
        assert "plain (2B)" in sent and "secret (1B)" not in sent, sent

    @pytest.mark.full
    def test_patterns_of_an_input_cover_conflict_copies(self, machine):
        job = 'name = "j"\n[task.t]\ncommand = ["true"]\n'
        job += 'inputs.a = { dir = "d", exclude = ["secret"] }\n'
        machine.write({"job.toml": job, "d/a": "1", "d/secret.swarm-conflict-1": "2"})

        assert machine.succeed("swarm plan job.toml").stdout.count("(1B)") == 1

    @pytest.mark.full
    def test_forced_undo_keeps_the_users_later_patterns(self, machine):
        machine.write({".gitignore": "*.o\n", "plain": "1"})
        machine.succeed("swarm run --once 'echo log > .gitignore'")
        machine.run("echo secret >> .gitignore; swarm undo --force; printf 1 > secret")

        sent = machine.succeed("swarm run --dry-run true ::: 1").stderr
        assert "plain (1B)" in sent and "secret (1B)" not in sent, sent

    def test_run_inside_the_trash_does_not_send_it(self, machine):
        machine.write({".swarm-trash-0/run/salaries": "1", "other/run/salaries": "1"})

        for directory in (".swarm-trash-0", "other"):
            run = machine.succeed(f"cd {directory}/run; swarm run --dry-run true ::: 1")
            assert ("salaries (1B)" in run.stderr) == (directory == "other")

    def test_trash_is_not_shipped_as_software(self, machine):
        machine.write({"/srv/t/.swarm-trash-0/a": "private\n", "/srv/t/b": "public\n"})
        machine.write({"s": "#!/bin/sh\ngrep -rh p /sr${x}v/t\n"})

        assert (
            machine.succeed("swarm run --with /srv/t --once ./s").stdout == "public\n"
        )

    @pytest.mark.parametrize("target", ["e", "e/secret"])
    def test_link_does_not_bypass_the_patterns_of_an_input(self, machine, target):
        job = 'name = "j"\n[task.t]\ncommand = ["true"]\n'
        job += 'inputs.a = { dir = "d", exclude = ["e/secret"] }\n'
        machine.write({"job.toml": job, "d/a": "1", "d/e/secret": "2"})

        plan = machine.succeed(f"ln -s {target} d/latest; swarm plan job.toml")
        assert plan.stdout.count("(1B)") == 1
        assert "leads to an excluded file" in plan.stderr

    def test_hook_is_installed_only_if_it_is_named(self, machine):
        script = "echo x > .git/hooks/pre-commit\n"
        machine.write({".git/hooks/a.sample": "", "a.txt": script})

        assert_failed(machine.run("swarm run 'bash < {}' ::: a.txt"), "git hook")
        assert not machine.path(".git/hooks/pre-commit").exists()
        machine.succeed("swarm run cp {} .git/hooks/pre-commit ::: a.txt")

    def test_summary_lists_new_executable_and_hidden_files(self, machine):
        line = "swarm run --once 'touch .envrc plain tool; chmod +x tool'"
        run = assert_succeeded(machine.start(line, on_terminal=True))
        assert "new executable or hidden files: `.envrc`, `tool`" in run.stdout

    def test_withheld_password_in_a_script_is_an_error(self, machine):
        machine.write({"seal": '#!/bin/sh\necho "$BACKUP_PASSWORD" > "$1"\n'})
        line = "BACKUP_PASSWORD=x swarm run"

        assert_failed(machine.run(f"{line} ./seal ::: a"), "`seal`", "BACKUP_PASSWORD")
        machine.succeed(f"{line} --env BACKUP_PASSWORD ./seal ::: a")
        assert machine.read("a") == "x\n"

    def test_limit_of_parallel_tasks_is_no_reason_for_a_note(self, machine):
        assert machine.succeed("swarm run -j2 true ::: a b c").stderr == ""

    @pytest.mark.full
    def test_progress_reaches_only_a_terminal(self, machine):
        machine.succeed("truncate -s 101MB large")
        assert machine.succeed("swarm run wc -c ::: large").stderr == ""
        assert (
            "sending" in machine.succeed("swarm run --progress wc -c ::: large").stderr
        )


class TestUnnamedFiles:
    """What an ordinary command leaves on the user's machine."""

    def sent(self, machine, words, directory="."):
        run = machine.succeed(f"cd {directory}; swarm run --dry-run {words}")
        return run.stdout + run.stderr

    @pytest.mark.parametrize(
        "line", ["cp {} ../docs/copy-$RANDOM", "cat {} - < ../docs/$(date +%F)"]
    )
    def test_directory_of_a_computed_name_is_not_sent(self, machine, line):
        machine.write({"a": "1", "../docs/tax": "private"})

        assert "docs/tax" not in self.sent(machine, f"'{line}' ::: a")
        assert "docs/tax" in self.sent(machine, "'cp {} ../docs' ::: a")

    @pytest.mark.parametrize(
        "line",
        [
            "cp a secrets/copy-$RANDOM",
            'grep "no secrets here" a',
            "tar cf x --exclude=secrets a",
        ],
    )
    def test_ignored_directory_is_not_sent_for_a_guess(self, machine, line):
        machine.write({"a": "1", "secrets/db": "private", ".gitignore": "secrets/\n"})

        assert "secrets/db" not in self.sent(machine, f"--once '{line}'")
        assert "secrets/db" in self.sent(machine, "--once ls secrets")

    @pytest.mark.parametrize(
        "line", ["wc *", "p=*", "tool --input=pw --key=a.pem", "A=pw B=a.pem wc"]
    )
    def test_only_a_whole_word_overrides_a_rule(self, machine, line):
        machine.write({"pw": "private", "a.pem": "private", ".swarmignore": "pw\n"})

        sent = self.sent(machine, f"--ship never --once '{line}'")
        assert "  pw (" not in sent and "  a.pem (" not in sent
        assert "  pw (" in self.sent(machine, "--once wc pw")

    @pytest.mark.parametrize(
        "line", ["[[ a == ../docs/* ]]", "wc ../docs/[[:digit:]]*", "wc ../docs/[ä1]*"]
    )
    def test_pattern_sends_nothing_that_bash_does_not_match(self, machine, line):
        machine.write({"../docs/tax": "private", "../docs/1": "1"})

        sent = self.sent(machine, f"--once '{line}'")
        assert "docs/tax" not in sent and ("docs/1" in sent) == line.startswith("wc")

    @pytest.mark.parametrize("option", ["", "--exclude current/db.yml"])
    def test_pattern_applies_through_a_link_within_the_project(self, machine, option):
        machine.write({"v2/db.yml": "private", "v2/other": "1"})
        machine.write({".swarmignore": "" if option else "current/db.yml\n"})
        machine.succeed("ln -s v2 current")

        sent = self.sent(machine, f"{option} --once true")
        assert "v2/other" in sent and "  v2/db.yml" not in sent

    @pytest.mark.parametrize(
        "pattern", ["*.db", "sub//app.db", f"{HOME}/project/d/sub"]
    )
    def test_exclusions_of_an_input_cover_journals(self, machine, pattern):
        job = 'name = "j"\n[task.t]\ncommand = ["true"]\n'
        job += f'inputs.d = {{ dir = "d", exclude = ["{pattern}"] }}\n'
        machine.write({"job.toml": job, "d/other": "1"})
        machine.write({"d/sub/app.db": "2", "d/sub/app.db-wal": "3"})

        listing = machine.succeed("swarm plan job.toml").stdout
        assert "d/other" in listing and "app.db" not in listing

    @pytest.mark.parametrize("step", ["mv .tok?n hello", "ln -s $1 hello"])
    def test_guess_does_not_send_what_a_task_has_renamed(self, machine, step):
        machine.write({".token": "private", "../data/in": "private", "step": step})
        machine.succeed("swarm run --once sh step ../data/in")

        for line in ['echo "hello world"', "ls --color=hello", "A=hello ls", "ls h*"]:
            sent = self.sent(machine, f"--once '{line}'")
            assert "  hello (" not in sent and "data/in (" not in sent, line

    def test_renamed_file_stays_on_demand_after_the_user_moves_it(self, machine):
        machine.write({".token": "private", "step": "mv .tok?n token", "d/a": "1"})
        machine.succeed("swarm run --once sh step; mv token d/")

        assert "  d/token (" not in self.sent(machine, "--once true")

    def test_script_as_an_item_does_not_get_what_another_has_needed(self, machine):
        machine.write({".state": "private", "a.sh": "cat .stat?", "b.sh": "true"})
        machine.succeed("swarm run sh ::: a.sh")

        assert "  .state (" in self.sent(machine, "sh ::: a.sh")
        assert "  .state (" not in self.sent(machine, "sh ::: b.sh")

    @pytest.mark.parametrize(
        "step", ["sed -i /excludesFile/d .git/config", "echo > patterns"]
    )
    def test_configured_patterns_outlast_a_change_by_a_task(self, machine, step):
        machine.write({"patterns": "*.state\n", "step": step})
        machine.succeed("git init -q; git config core.excludesFile $PWD/patterns")
        machine.succeed("swarm run --once sh step; echo private > later.state")

        assert "  later.state (" not in self.sent(machine, "--once true")

    @pytest.mark.full
    def test_global_patterns_outlast_a_task_in_another_project(self, machine):
        machine.write({"../dotfiles/ignore": "*.state\n", "a.state": "private"})
        machine.succeed("git config --global core.excludesFile ~/dotfiles/ignore")
        machine.succeed("cd ~/dotfiles; swarm run mv {} moved ::: ignore")

        assert "  a.state (" not in self.sent(machine, "--once true")

    @pytest.mark.full
    def test_downloaded_negation_lifts_no_pattern_after_a_rename(self, machine):
        command = '["sh", "-c", "echo \'!*\' > .gitignore"]'
        job = f'name = "j"\n[task.t]\ncommand = {command}\noutputs = [".gitignore"]\n'
        machine.write({"job.toml": job, ".gitignore": "*.state\n"})
        machine.succeed("swarm submit job.toml --get out; mv out renamed")
        machine.succeed("test -f renamed/t/.gitignore; echo 1 > renamed/t/a.state")

        assert "a.state (" not in self.sent(machine, "--once true")

    @pytest.mark.full
    @pytest.mark.parametrize("target", [".priv?te", ".priv?te/a"])
    def test_included_link_from_a_task_sends_no_hidden_file(self, machine, target):
        machine.write({".private/a": "private", "step": f"ln -s {target} out"})
        machine.succeed("swarm run --once sh step")

        assert ".private/a (" not in self.sent(machine, "--include out --once true")
        assert ".private/a (" in self.sent(machine, "--include .private --once true")

    @pytest.mark.full
    def test_file_from_a_task_brings_no_ignored_sidecar(self, machine):
        machine.write({"own.shp": "1", "own.dbf": "2", "pay.dbf": "private"})
        machine.write(
            {".gitignore": "*.dbf\n", "step": "touch pay.shp new.shp new.dbf"}
        )
        machine.succeed("swarm run --once sh step")

        sent = self.sent(machine, "wc ::: *.shp")
        assert "own.dbf (" in sent and "new.dbf (" in sent and "pay.dbf (" not in sent

    @pytest.mark.full
    def test_global_patterns_outlast_a_link_on_their_way(self, machine):
        machine.write({"../dot/v1/ignore": "*.state\n", "a.state": "private"})
        machine.succeed("git config --global core.excludesFile ~/dot/current/ignore")
        machine.succeed("cd ~/dot; ln -s v1 current; swarm run --once rm current")

        assert "  a.state (" not in self.sent(machine, "--once true")

    @pytest.mark.full
    @pytest.mark.parametrize("private", ["notes", ".env"])
    def test_hard_link_stays_withheld_after_a_task_removes_its_private_name(
        self, machine, private
    ):
        machine.write({private: "private", ".swarmignore": "/notes\n", "out/a": "1"})
        machine.write({"step": f"rm {private}"})
        machine.succeed(f"ln {private} out/link; swarm run --once sh step")

        assert "  out/link (" not in self.sent(machine, "ls ::: out")

    @pytest.mark.parametrize("private", ["notes", ".env"])
    def test_hard_link_of_a_withheld_file_is_withheld(self, machine, private):
        machine.write({private: "private", ".swarmignore": "/notes\n", "out/a": "1"})
        machine.write({"read": "cat out/*"})
        machine.succeed(f"ln {private} out/link")

        for words in ["ls ::: out", "--once 'ls out/*'"]:
            assert "  out/link (" not in self.sent(machine, words)
        assert_failed(machine.run("swarm run --once sh read"), "under another name")
        assert machine.succeed("swarm run cat ::: out/link").stdout == "private"

    def test_temporary_directory_is_written_but_not_sent(self, machine):
        machine.write({"../tmp/export": "private"})
        words = "--once 'TMPDIR=~/tmp mktemp'"

        assert "tmp/export" not in self.sent(machine, words)
        machine.succeed(f"test -f $(swarm run {words})")

    def test_computed_name_outside_the_project_is_written(self, machine):
        machine.write({"a": "1", "../docs/tax": "private"})

        machine.succeed("swarm run 'cp {} ../docs/copy-$((1 + 1))' ::: a")
        assert machine.read("../docs/copy-2") == "1"

    @pytest.mark.parametrize("name", ["prod.tfstate", ".private/notes"])
    def test_rules_of_the_project_hold_in_a_directory_around_it(self, machine, name):
        machine.write({".gitignore": "*.tfstate\n", name: "private\n"})
        machine.write({"src/step": f"cat ../{name}", "lib.h": "1"})

        sent = self.sent(machine, "--once echo -I..", "src")
        assert "lib.h" in sent and name not in sent
        run = machine.run("cd src; swarm run --once 'sh -s .. < step'")
        assert_failed(run, f"--include {HOME}/project/{name}")

    @pytest.mark.parametrize("pattern", ["data/patients.csv", "*.csv"])
    @pytest.mark.parametrize("named", ["data", "../disk"])
    def test_pattern_applies_through_a_link(self, machine, pattern, named):
        machine.write({"../disk/patients.csv": "private", "../disk/notes": "1"})
        machine.write({".swarmignore": pattern})
        machine.succeed("ln -s ../disk data")

        run = machine.run(f"swarm run grep -rh . ::: {named}/")
        assert_failed(run, "excluded")
        assert "private" not in run.stdout

    @pytest.mark.parametrize("pattern", ["./sub/pw", f"{HOME}/project/sub"])
    def test_ignore_file_may_have_a_path(self, machine, pattern):
        machine.write({".swarmignore": pattern, "sub/pw": "1", "step": "cat sub/pw"})

        assert_failed(machine.run("swarm run --once 'sh < step'"), "excluded")

    @pytest.mark.parametrize("script", ["mv p/d p/e", "rm p/d", "cat p/d/*"])
    def test_task_does_not_get_around_a_link_in_a_pattern(self, machine, script):
        machine.write({"../disk/pw": "private", "p/a": "1", ".swarmignore": "p/d/pw\n"})
        machine.write({"step": script})
        machine.succeed("ln -s ../../disk p/d")

        assert_failed(machine.run("swarm run 'sh -s {} < step' ::: p/d"), "exclude")

    @pytest.mark.parametrize("directory", ["", "$PWD/"])
    def test_brackets_may_be_part_of_an_excluded_name(self, machine, directory):
        machine.write({"tax [2024]": "private", "other": "1"})

        sent = self.sent(machine, f'--exclude "{directory}tax [2024]" --once true')
        assert "  other" in sent and "  tax" not in sent

    def test_pattern_above_the_project_applies_through_a_link(self, machine):
        machine.write({"../disk/pw": "private", ".swarmignore": "data/pw\n"})
        machine.write({"src/step": "cat $1/*"})
        machine.succeed("ln -s ../disk data")

        run = machine.run("cd src; swarm run 'sh -s {} < step' ::: ../data")
        assert_failed(run, "excluded")

    def test_negation_in_an_option_lifts_no_pattern_of_a_file(self, machine):
        machine.write({".swarmignore": "pw.py\n", "pw.py": "private", "a.py": "1"})

        sent = self.sent(machine, "--exclude '*' --exclude '!*.py' --once true")
        assert "  a.py" in sent and "  pw.py" not in sent

    def test_allow_list_applies_in_a_named_directory(self, machine):
        machine.write({".swarmignore": "*\n!*/\n!*.py\n"})
        machine.write({"src/a.py": "1", "src/passwords": "private"})

        assert_failed(machine.run("swarm run grep -r . ::: src"), "excluded")
        machine.succeed("swarm run 'grep -r --include=*.py 1 {}' ::: src")

    @pytest.mark.parametrize(
        "pattern", ["sub//pw", ".//sub/pw", "sub/./pw", "sub/.", "./../project/sub"]
    )
    def test_pattern_may_be_spelled_like_any_path(self, machine, pattern):
        machine.write({"sub/pw": "private", "step": "cat sub/pw"})

        run = machine.run(f"swarm run --exclude {pattern} --once 'sh < step'")
        assert_failed(run, "excluded")

    @pytest.mark.parametrize(
        "pattern, name",
        [(b"G\xe4b", b"G\xe4b"), (b"***/qq", b"d/e/qq"), (b"[z-a]x", b"zx")],
    )
    def test_unusual_pattern_of_git_applies(self, machine, pattern, name):
        machine.write({"d/e/other": "1", ".gitignore": ""})
        machine.path(".gitignore").write_bytes(pattern)
        machine.path(os.fsdecode(name)).write_text("x" * 123_456)

        sent = self.sent(machine, "--once true")
        assert "d/e/other" in sent and "123" not in sent

    @pytest.mark.parametrize(
        "pattern",
        [
            "current",
            "current/",
            "v2\\pw",
            "~/project/v2/pw",
            "../project/v2",
            "other/../v2",
        ],
    )
    def test_line_of_an_ignore_file_may_be_any_path(self, machine, pattern):
        machine.write({"v2/pw": "private", "other/a": "1", ".swarmignore": pattern})
        machine.succeed("ln -s v2 current")

        sent = self.sent(machine, "--once true")
        assert "other/a" in sent and "  v2/pw" not in sent

    @pytest.mark.parametrize("pattern", ["~/docs/pw", "../docs/pw", "$HOME/docs/p*"])
    def test_ignore_file_may_have_a_path_outside(self, machine, pattern):
        machine.write({"../docs/pw": "private", "../docs/a": "1"})
        machine.write({".swarmignore": pattern})

        sent = self.sent(machine, "ls ::: ../docs")
        assert "docs/a" in sent and "docs/pw (" not in sent

    @pytest.mark.parametrize(
        "pattern, line",
        [
            ("data/pw", "swarm run --once 'ln -sfn v2 current'"),
            ("build/data/pw", "swarm run --once rm -r build"),
            ("data", "echo rm data > s; swarm run --once 'sh < s'"),
            (f"{HOME}/project/data/pw", "swarm run --once rm current"),
            ("data/pw", "swarm run --once rm data; swarm attach @last --to ."),
        ],
    )
    def test_pattern_outlasts_a_link_on_its_way(self, machine, pattern, line):
        machine.write({"v1/pw": "private", "v2/a": "1", "build/a": "1"})
        machine.write({".swarmignore": pattern, "step": "cat v1/pw"})
        machine.succeed("ln -s v1 current; ln -s current data; ln -s ../v1 build/data")
        machine.run(line)

        assert not machine.path(pattern).exists()
        assert_failed(machine.run("swarm run --once 'sh < step'"), "excluded")
        machine.succeed("rm .swarmignore; swarm run --once 'sh < step'")

    @pytest.mark.parametrize("option", ["", "--exclude data/pw"])
    def test_former_location_moves_with_the_project(self, machine, option):
        machine.write(
            {"p/v1/pw": "private", "p/.swarmignore": "" if option else "data/pw"}
        )
        machine.succeed("cd p; ln -s v1 current; ln -s current data")
        machine.succeed(f"cd p; swarm run {option} --once rm current; mv ../p ../q")

        assert "v1/pw (" not in self.sent(machine, f"{option} --once true", "q")

    @pytest.mark.parametrize(
        "patterns, step",
        [
            ("data/*/pw\n!results/*/pw", "ln -s store results"),
            ("~/project/store/*/pw\n!results/*/pw", "ln -s store results"),
            ("data/*/pw", "mkdir 'store/*'"),
            ("**/data/a/pw", "true"),
            ("d\\ata/a/pw", "true"),
        ],
    )
    def test_new_entry_lifts_no_pattern_behind_a_link(self, machine, patterns, step):
        machine.write({"store/a/pw": "private", ".swarmignore": patterns})
        machine.succeed(f"ln -s store data; {step}")

        assert "a/pw (" not in self.sent(machine, "--once true")

    @pytest.mark.parametrize("negation", ["!data/public", "!public"])
    def test_negation_applies_behind_the_link_of_its_exclusion(self, machine, negation):
        machine.write(
            {
                "store/pw": "1",
                "store/public": "2",
                ".swarmignore": f"data/*\n{negation}",
            }
        )
        machine.succeed("ln -s store data")

        sent = self.sent(machine, "--once true")
        assert "store/public (" in sent and "store/pw (" not in sent

    def test_exclusion_of_an_input_applies_behind_its_link(self, machine):
        job = 'name = "j"\n[task.t]\ncommand = ["true"]\n'
        job += 'inputs.d = { dir = "d", exclude = ["current/pw"] }\n'
        machine.write({"job.toml": job, "d/v1/pw": "1", "d/v1/other": "2"})

        listing = machine.succeed("ln -s v1 d/current; swarm plan job.toml").stdout
        assert "v1/other" in listing and "v1/pw" not in listing

    @pytest.mark.parametrize("link, word", [("../docs", "*/*"), ("../docs/tax", "*")])
    def test_wildcard_does_not_follow_a_tasks_link_outside(self, machine, link, word):
        machine.write({"../docs/tax": "private"})
        machine.succeed(f"swarm run --once ln -s {link} ref")

        assert "docs/tax (" not in self.sent(machine, f"--once 'ls {word}'")

    def test_temporary_files_of_a_killed_client_are_not_sent(self, machine):
        machine.write({"tmp/swarm-tmp-a1/block-1": "private"})

        assert "block-1 (" not in self.sent(machine, "--once true")

    def test_patterns_above_the_entered_link_apply_to_an_attach_from_elsewhere(
        self, machine
    ):
        machine.write(
            {
                "/srv/p/pw": "private",
                "/srv/p/step": "mv p? old",
                "../.swarmignore": "pw",
            }
        )
        machine.succeed(
            "ln -s /srv ~/work; cd ~/work/p; swarm run --detach --once 'sh < step'"
        )

        assert_failed(machine.run("swarm attach @last"), "later jobs would send")

    def test_pattern_behind_a_named_link_applies_to_what_a_task_asks_for(self, machine):
        machine.write(
            {"../disk/pw.csv": "private", "runs/a": "1", ".swarmignore": "*.csv"}
        )
        machine.succeed("ln -s ~/disk runs/latest")

        assert_failed(
            machine.run("swarm run grep -r private ::: runs/latest"), "excluded"
        )

    def test_pattern_applies_to_the_first_match_behind_a_link(self, machine):
        machine.write(
            {"../disk/a.csv": "private", "runs/a": "1", ".swarmignore": "*.csv"}
        )
        machine.succeed("ln -s ~/disk runs/latest")

        assert "a.csv (" not in self.sent(machine, "--once 'ls runs/latest/*'")

    @pytest.mark.parametrize(
        "link, cause", [(".env", "credentials"), ("cfg", "excluded")]
    )
    def test_target_of_a_withheld_link_is_not_sent_on_request(
        self, machine, link, cause
    ):
        machine.write(
            {"prod.conf": "private", "d/step": f"cat d/{link}", ".swarmignore": "cfg"}
        )
        machine.succeed(f"ln -s ../prod.conf d/{link}")

        assert_failed(machine.run("swarm run --once 'sh < d/step'"), cause)

    def test_pattern_applies_behind_a_link_to_a_name_in_another_encoding(self, machine):
        machine.write({".swarmignore": "data/pw"})
        machine.succeed(r"mkdir $'\xff'; ln -s $'\xff' data; echo private > data/pw")

        assert "pw (" not in self.sent(machine, "--once true")

    def test_pattern_outlasts_the_permission_to_read_its_link(self, machine):
        machine.write({"store/pw": "private", "d/a": "1", ".swarmignore": "d/data/pw"})
        machine.succeed("ln -s ../store d/data; swarm run --once chmod 644 d")

        assert "store/pw (" not in self.sent(machine, "--once true")
        machine.succeed("chmod 755 d")

    def test_wildcard_does_not_name_a_linked_directory_outside(self, machine):
        machine.write({"../docs/tax": "private"})
        machine.succeed("ln -s ../docs ref")

        assert "docs/tax" not in self.sent(machine, "--once 'ls *'")
        assert "docs/tax" in self.sent(machine, "--once 'ls ref'")

    def test_ignored_file_outlasts_the_setting_that_ignores_case(self, machine):
        machine.write({"PW": "private", ".gitignore": "pw\n"})
        machine.succeed("git init -q; git config core.ignoreCase true")
        machine.succeed("swarm run --once git config core.ignoreCase false")

        assert "  PW (" not in self.sent(machine, "--once true")

    def test_pattern_outlasts_a_link_that_is_undone(self, machine):
        machine.write({"v1/a": "1"})
        machine.succeed("swarm run --once ln -s v1 latest")
        machine.write({"v1/pw": "private", ".swarmignore": "latest/pw"})
        machine.succeed("swarm undo")

        assert "v1/pw (" not in self.sent(machine, "ls ::: v1")

    @pytest.mark.parametrize("pattern", ["data/pw", "../p/store/pw", "data/*"])
    def test_paths_in_the_ignore_file_of_a_subdirectory_apply(self, machine, pattern):
        machine.write({"p/store/pw": "private", "p/a": "1", "p/.swarmignore": pattern})
        machine.succeed("ln -s store p/data")

        sent = self.sent(machine, "--once true")
        assert "p/a (" in sent and "store/pw (" not in sent

    @pytest.mark.parametrize("name, header", [("app.db", ""), ("app", "\0" * 28)])
    @pytest.mark.parametrize("rules", [".swarmignore", ".gitignore"])
    def test_journal_stays_without_its_database(self, machine, name, header, rules):
        machine.write({f"{name}-journal": f"{header}rows", rules: name, "a": "1"})

        sent = self.sent(machine, "--once true")
        assert "  a (" in sent and "-journal (" not in sent

    def test_directory_does_not_move_away_from_its_absolute_pattern(self, machine):
        machine.write({"d/pw": "private", "d/.swarmignore": f"{HOME}/project/d/pw\n"})

        assert_failed(machine.run("swarm run --once mv d e"), "later jobs would send")

    def test_patterns_apply_to_a_run_behind_a_link(self, machine):
        machine.write({"../disk/pw": "private", "../disk/a": "1"})
        machine.write({".swarmignore": "data/pw\n"})
        machine.succeed("ln -s ../disk data")

        sent = self.sent(machine, "--once true", "data")
        assert "  a (" in sent and "  pw (" not in sent

    @pytest.mark.parametrize(
        "setup",
        [
            "git config core.ignoreCase true; echo PW > .gitignore",
            "git config core.excludesFile '~'$USER/rules",
            "export GIT_CONFIG_{COUNT=1,KEY_0=core.excludesFile,VALUE_0=$HOME/rules}",
        ],
    )
    def test_settings_of_git_apply(self, machine, setup):
        machine.write({"pw": "private", "other": "1", "../rules": "pw\n"})

        run = machine.succeed(f"git init -q; {setup}; swarm run --dry-run --once true")
        assert "  other (" in run.stderr and "  pw (" not in run.stderr

    def test_exclusion_of_an_input_covers_no_journal_without_a_database(self, machine):
        job = 'name = "j"\n[task.t]\ncommand = ["true"]\n'
        job += 'inputs.d = { dir = "d", exclude = ["travel"] }\n'
        machine.write({"job.toml": job, "d/travel-journal": "1"})

        assert "travel-journal" in machine.succeed("swarm plan job.toml").stdout

    def test_journal_of_an_absent_excluded_file_is_reported(self, machine):
        job = 'name = "j"\n[task.t]\ncommand = ["true"]\n'
        job += 'inputs.d = { dir = "d", exclude = ["*.2026"] }\n'
        machine.write({"job.toml": job, "d/trip.2026-journal": "1", "d/other": "2"})

        assert "`d/trip.2026-journal`" in machine.succeed("swarm plan job.toml").stderr

    @pytest.mark.parametrize("link", [".env", "app/settings"])
    def test_target_of_a_private_link_is_withheld_like_the_link(self, machine, link):
        machine.write({"conf/prod": "private", "conf/other": "1", "app/a": "2"})
        machine.write({".swarmignore": "settings\n"})
        machine.succeed(f"ln -sr conf/prod {link}")

        assert "conf/prod (" not in self.sent(machine, "ls ::: conf")
        assert_failed(machine.run("swarm run --once 'mv c*/p* app'"), "later jobs")
        machine.succeed("swarm run --once find . -type l -delete")
        assert_failed(machine.run("swarm run --once grep -r priv ."), "conf/prod")

        machine.write({".swarmignore": ""})
        is_sent = "conf/prod (" in self.sent(machine, "ls ::: conf")
        assert is_sent == (link != ".env")

    @pytest.mark.parametrize("directory, word", [(".", "app"), ("other", "../app")])
    def test_target_of_a_removed_private_link_is_withheld_from_other_directories(
        self, machine, directory, word
    ):
        machine.write({"app/prod": "private", "app/public": "1", "other/a": ""})
        machine.succeed("cd app; ln -s prod .env; swarm run --once 'rm .e*'")

        sent = self.sent(machine, f"--once ls {word}", directory)
        assert "app/public (" in sent and "app/prod (" not in sent

    def test_target_of_a_removed_private_link_is_withheld_after_a_rename(self, machine):
        machine.write({"app/c/prod": "private", "app/c/public": "1"})
        machine.succeed("cd app; ln -s c/prod .env; swarm run --once 'rm .e*'")
        machine.succeed("mv app renamed")

        sent = self.sent(machine, "ls ::: c", "renamed")
        assert "c/public (" in sent and "c/prod (" not in sent

    @pytest.mark.parametrize(
        "run", ["swarm run --once 'sh < step'", "cd; swarm run --once rm project/data"]
    )
    def test_pattern_applies_where_a_removed_link_has_led(self, machine, run):
        machine.write({"../store/a.pw": "private", "../store/public": "1"})
        machine.write({".swarmignore": "*.pw\n", "step": "find . -type l -delete"})
        machine.succeed(f"ln -s ../store data; {run}")

        sent = self.sent(machine, "--once ls ../store")
        assert "store/public (" in sent and "a.pw (" not in sent

    @pytest.mark.parametrize("target", [".notes", ".d"])
    def test_glob_of_a_job_file_follows_no_link_of_a_task_to_a_hidden_file(
        self, machine, target
    ):
        job = (
            'name = "j"\n[task.t]\ncommand = ["ls"]\ninputs.d = { glob = "**/*.txt" }\n'
        )
        machine.write({".notes": "private", ".d/b.txt": "private", "a.txt": "1"})
        machine.write({"job.toml": job, "step": f"ln -s {target} link.txt"})
        machine.succeed("swarm run --once 'sh < step'")

        run = machine.succeed("swarm plan job.toml")
        assert "a.txt" in run.stdout and "link.txt" not in run.stdout

    def test_undo_keeps_a_pattern_for_a_link_to_a_newer_file(self, machine):
        machine.write({"c/real": "old", ".swarmignore": "x\n", "line": "*.local"})
        machine.succeed(
            "ln -s c/real a.local; swarm run --once 'cat l* >> .swarmignore'"
        )

        assert_failed(
            machine.run("echo private >> a.local; swarm undo"), "may be newer"
        )

    @pytest.mark.parametrize("line", ["../private", ".env"])
    def test_name_with_a_newline_licenses_no_list_of_other_files(self, machine, line):
        step = f'f=$(printf \'x\\n{line}\'); mkdir -p "$(dirname "$f")"; echo > "$f"'
        machine.write({"../private": "1", ".env": "1", "old\nname": "1", "step": step})

        assert_failed(machine.run("swarm run --once 'sh < step'"), "has a newline")
        machine.succeed("swarm run -0 gzip ::: old*")

    @pytest.mark.parametrize("target, is_refused", [("old/app", True), ("b", False)])
    def test_ignore_file_is_not_moved_away_from_what_it_excludes(
        self, machine, target, is_refused
    ):
        machine.write({"app/.swarmignore": "../data/pw\n", "data/pw": "1", "old/a": ""})

        run = machine.run(f"swarm run mv {{}} {target} ::: app")
        assert ("would mean other files" in run.stderr) == is_refused
        assert machine.path("app").exists() == is_refused

    @pytest.mark.parametrize(
        "change",
        [
            "cd t/conf; swarm run --once 'rm $(ls)'",
            "swarm submit job.toml --get . --force",
        ],
    )
    def test_target_stays_withheld_without_a_link_on_its_way(self, machine, change):
        command = '["sh", "-c", "mkdir conf; echo > conf/current"]'
        machine.write({"job.toml": f'name = "j"\n[task.t]\ncommand = {command}\n'})
        machine.write({"v/prod": "private", "v/public": "1"})
        machine.succeed("mkdir -p t/conf; ln -s ../../v/prod t/conf/current")
        machine.succeed(f"ln -s t/conf/current .env; {change}")

        sent = self.sent(machine, "ls ::: v")
        assert "v/public (" in sent and "v/prod (" not in sent

    def test_target_of_a_private_link_above_the_project_is_withheld(self, machine):
        machine.write({"a/conf/prod": "private", "a/conf/public": "1"})
        machine.succeed("ln -s a/conf/prod .env")

        sent = self.sent(machine, "--once true", "a/conf")
        assert "public (" in sent and "prod (" not in sent

    @pytest.mark.parametrize(
        "line",
        [
            'inputs.x = { file = "../notes" }',
            'inputs.x = { file = ".env" }',
            'with = ["../notes"]',
        ],
    )
    def test_job_file_that_a_task_has_edited_names_no_private_file(self, machine, line):
        job = 'name = "j"\n[task.t]\ncommand = ["ls"]\ninputs.a = { file = "line" }\n'
        machine.write({"job.toml": job, "../notes": "1", ".env": "1", "line": line})
        machine.succeed("swarm run --once 'echo >> job.toml'; swarm plan job.toml")
        machine.succeed("swarm run --once 'cat line >> job.toml'")

        assert_failed(machine.run("swarm submit job.toml"), "a task has written")
        machine.succeed("cp job.toml copy.toml; swarm validate copy.toml")

    def test_conflict_copy_stays_behind_with_an_omitted_file(self, machine):
        machine.write({"d/a": "1", "d/a.swarm-conflict-undone": "private", "d/b": "1"})

        sent = self.sent(machine, "--without d/a --once ls d")
        assert "d/b (" in sent and "undone (" not in sent

    def test_file_of_a_task_outside_the_project_has_no_sidecars(self, machine):
        machine.write({f"../gis/{it}": "1" for it in ("a.shp", "a.dbf", "b.dbf")})
        machine.write({"step": "echo > $(dirname $1)/b.shp"})
        machine.succeed("swarm run 'sh -s {} < step' ::: ../gis/a.shp")

        sent = self.sent(machine, "wc ::: ../gis/*.shp")
        assert "a.dbf (" in sent and "b.dbf (" not in sent

    @pytest.mark.full
    def test_private_link_withholds_nothing_in_another_project(self, machine):
        machine.write({".swarmignore": "data\n", "../other/data/a": "1"})
        machine.succeed("ln -s ../other/data data; swarm run --once true")

        assert "data/a (" in self.sent(machine, "--once true", "../other")

    def test_conflict_copy_of_a_private_links_target_is_withheld(self, machine):
        machine.write({"conf/prod": "old", "conf/public": "1"})
        machine.succeed("ln -s conf/prod .env; swarm run --once 'echo > c*/pr*'")
        machine.run("echo private >> .env; swarm undo --force")
        assert "private" in machine.read("conf/prod.swarm-conflict-undone")

        sent = self.sent(machine, "ls ::: conf")
        assert "conf/public (" in sent and "undone (" not in sent

    @pytest.mark.parametrize(
        "link, text", [(".env", "current/prod"), ("app/.env", "../current/prod")]
    )
    def test_undo_keeps_the_target_of_a_newer_private_link_withheld(
        self, machine, link, text
    ):
        machine.write({"v1/public": "1", "app/a": ""})
        machine.succeed("swarm run --once ln -s v1 current")
        machine.succeed(f"ln -s {text} {link}; echo private > {link}; swarm undo")

        sent = self.sent(machine, "ls ::: v1")
        assert "v1/public (" in sent and "v1/prod (" not in sent

    @pytest.mark.parametrize("target", ["d/.notes", "d", "d/.cache"])
    @pytest.mark.parametrize("words", ["echo ::: hello", "--once echo hello"])
    def test_link_of_a_task_names_no_hidden_file(self, machine, words, target):
        machine.write({"d/.notes": "private", "d/.cache/.notes": "private"})
        machine.write({"step": f"ln -s {target} hello"})
        machine.succeed("swarm run --once 'sh < step'")

        assert ".notes (" not in self.sent(machine, words)
        run = machine.succeed("swarm run grep -rh priv ::: hello")
        assert run.stdout.startswith("private")

    @pytest.mark.parametrize("pattern", ["../data/pw", "~/data/p*"])
    @pytest.mark.parametrize("is_newer", [True, False])
    def test_undo_keeps_a_pattern_for_a_newer_file_outside_its_directory(
        self, machine, pattern, is_newer
    ):
        machine.write({"../data/public": "1", ".swarmignore": "x\n", "line": pattern})
        machine.succeed("swarm run --once 'cat line >> .swarmignore'")
        machine.write({"../data/pw": "private"} if is_newer else {})

        assert (machine.run("swarm undo").exit_code != 0) == is_newer
        assert (pattern in machine.read(".swarmignore")) == is_newer

    def test_job_file_protects_the_target_of_a_private_link(self, machine):
        job = 'name = "j"\n[task.t]\noutputs = [".env"]\ninputs.c = { dir = "conf" }\n'
        job += 'command = ["sh", "-c", "echo new > /out/.env"]\n'
        machine.write({"job.toml": job, "conf/prod": "private", "conf/other": "1"})
        machine.succeed("mkdir t; ln -s ../conf/prod t/.env; ln -s conf/prod .env")

        assert "conf/prod" not in machine.succeed("swarm plan job.toml").stdout
        machine.succeed("swarm submit job.toml --get . --force; rm .env")
        assert "conf/prod (" not in self.sent(machine, "ls ::: conf")

    @pytest.mark.parametrize("step", ["gzip {}", "mv {} old; echo revoked >> old"])
    def test_converted_credential_is_not_sent_unasked(self, machine, step):
        machine.write({"a.key": "private", "other": "1"})
        machine.succeed(f"swarm run '{step}' ::: a.key")

        sent = self.sent(machine, "--once true")
        assert "other (" in sent and ".gz (" not in sent and "old (" not in sent

    def test_option_excludes_a_name_that_starts_like_a_comment(self, machine):
        machine.write({"#pw#": "private", "other": "1"})

        sent = self.sent(machine, "--exclude '#*#' --once true")
        assert "other (" in sent and "#pw# (" not in sent

    @pytest.mark.parametrize("target", ["old", "keys/old"])
    def test_renamed_credential_is_sent_only_if_it_is_named(self, machine, target):
        machine.write({"a.key": "private", "keys/other": "1"})
        machine.succeed(f"swarm run mv {{}} {target} ::: a.key")

        run = machine.run("swarm run --once grep -r priv .")
        assert_failed(run, "private file under another name")
        assert machine.succeed(f"swarm run cat ::: {target}").stdout == "private"

    def test_hard_link_of_a_task_sends_no_later_version_of_an_outside_file(
        self, machine
    ):
        machine.write({"../docs/notes": "public\n"})
        machine.succeed("swarm run --once ln ../docs/notes copy")
        assert "public" in machine.succeed("swarm run --once grep -r p .").stdout

        run = machine.run("echo private >> ../docs/notes; swarm run --once grep -r p .")
        assert_failed(run, "private file under another name")

    @pytest.mark.parametrize(
        "change",
        [
            "swarm submit job.toml --get . --force",
            "cd t; swarm run --once 'echo other > rules'",
        ],
    )
    def test_target_of_an_ignore_file_elsewhere_is_not_replaced(self, machine, change):
        job = 'name = "j"\n[task.t]\noutputs = ["rules"]\n'
        job += 'command = ["sh", "-c", "echo other > /out/rules"]\n'
        machine.write({"job.toml": job, "a/b/pw": "private", "t/rules": "pw\n"})
        machine.succeed("ln -s ../../t/rules a/b/.swarmignore; swarm run --once true")

        assert_failed(machine.run(change), "rules`")
        assert machine.read("t/rules") == "pw\n"

    def test_result_waits_until_its_private_paths_can_be_recorded(self, machine):
        machine.write({".pw": "private"})
        records = "~/.local/state/swarm/on-demand"
        machine.succeed(f"swarm run --once true; rm -rf {records}; touch {records}")

        assert_failed(machine.run("swarm run --once 'mv .p? pw'"), "cannot record")
        assert not machine.path("pw").exists()
        machine.succeed(f"rm {records}; swarm attach @last; test -e pw")

    def test_job_that_repeats_another_is_delivered_only_from_its_project(self, machine):
        machine.write({"a": "1", "../other/b": "1"})
        machine.run("swarm run 'rm {}; false' ::: a")
        machine.succeed("swarm retry @last --failed")

        assert_failed(machine.run("cd ../other; swarm attach @last"), "repeats")
        assert "repeats" not in machine.run("swarm attach @last").stderr


class TestPlantedJournals:
    """The next query applies a rollback journal, whoever has written it."""

    SIGNATURE = bytes.fromhex("d9d505f920a163d7")
    # It rolls a database back to no pages.
    JOURNAL = (SIGNATURE + struct.pack(">5I", 0, 0, 0, 512, 4096)).ljust(1024, b"\0")

    @pytest.fixture(autouse=True)
    def database(self, machine):
        machine.write({"t/db": "rows\n", "hot": "", ".gitignore": "db\n"})
        machine.path("hot").write_bytes(self.JOURNAL)

    def run_script(self, machine, script):
        machine.write({"step": script})
        return machine.run("swarm run --once 'sh < step'")

    def download(self, machine, script):
        job = f'name = "j"\n[task.t]\ncommand = ["sh", "-c", "{script}"]\n'
        machine.write({"job.toml": job + 'inputs.hot = { file = "hot" }\n'})
        return machine.run("swarm submit job.toml --get .")

    def test_database_is_kept_if_its_journal_replaces_a_directory(self, machine):
        machine.make_directory("t/db-journal")

        script = "rmdir t/db-journal; cp hot t/db-journal"
        assert_succeeded(self.run_script(machine, script))
        machine.succeed("grep -rx rows ~/.local/state/swarm/trash")

    @pytest.mark.parametrize(
        "setup, script",
        [
            ("touch x", "ln x t/db-journal"),
            ("touch x", "ln -s ../x t/db-journal"),
            ("touch t/db-wal", "ln t/db-wal x"),
            ("touch x", "ln x later-journal"),
            ("touch x", "ln x t/db-shm"),
            ("true", "ln t/db new; cp hot new-journal"),
            ("true", "ln t/db new; cp hot t/db-journal"),
        ],
    )
    def test_journal_and_its_database_have_one_name_each(self, machine, setup, script):
        machine.succeed(setup)

        assert_failed(self.run_script(machine, script), "several names")

    @pytest.mark.parametrize(
        "script",
        [
            "cat hot end > t/db-journal",
            "cat hot end > new-journal; echo > new",
            "tail -c 4 end >> half-journal",
            "mv whole t/db-journal",
            "cat hot end > t/db-JOURNAL",
            "cat hot end > t/db-journal; chmod 0 t/db-journal",
        ],
    )
    def test_journal_names_no_file_for_deletion(self, machine, script):
        machine.write({"end": ""})
        machine.path("end").write_bytes(self.SIGNATURE)
        machine.succeed("head -c 4 end | cat hot - > half-journal; cat hot end > whole")
        before = machine.succeed("cksum *-journal; find").stdout

        assert_failed(self.run_script(machine, script), "super-journal")
        assert machine.succeed("rm step; cksum *-journal; find").stdout == before

    @pytest.mark.parametrize("other, is_reported", [("", True), ("new", False)])
    def test_journal_without_a_database_is_reported(self, machine, other, is_reported):
        run = self.run_script(machine, f"cp hot new-journal; touch a {other}")

        assert_succeeded(run)
        assert ("without its database" in run.stderr) == is_reported

    def test_database_that_another_user_has_locked_gets_no_journal(self, machine):
        if os.geteuid() != 0:
            skip_missing("a database of another user", "needs root")
        os.chown(machine.path("t/db"), 4321, 4321)

        with machine.path("t/db").open() as database:
            fcntl.lockf(database, fcntl.LOCK_SH)
            assert_failed(self.run_script(machine, "cp hot t/db-journal"), "`t/db`")

    def test_database_is_not_changed_through_another_name(self, machine):
        machine.write({"t/db": "SQLite format 3\0rows"})
        machine.succeed("ln t/db x")

        assert_failed(self.run_script(machine, "echo > x"), "several names")

    def test_open_database_gets_no_journal(self, machine):
        machine.write({"step": "cp hot t/db-journal"})

        assert_failed(machine.run("swarm run --once 'sh < step' 7<> t/db"), "`t/db`")

    @pytest.mark.parametrize(
        "script", [": > t/db-journal", "mv t/db-shm x", "ln -sf ../hot t/db"]
    )
    def test_files_of_an_open_database_stay(self, machine, script):
        machine.write({"t/db-journal": "\0" * 512, "t/db-shm": "locks", "step": script})

        run = machine.run("swarm run --once 'sh < step' 7<> t/db 8<> t/db-shm")
        assert_failed(run, "conflict")

    def test_database_gets_no_second_journal(self, machine):
        machine.write({"t/db-wal": ""})
        machine.path("t/db-wal").write_bytes(bytes.fromhex("377f0682") + b"rows")

        assert_failed(self.run_script(machine, "cp hot t/db-journal"), "`t/db-wal`")
        assert_failed(self.run_script(machine, ": > t/db-wal"), "`t/db`")

    def test_undo_restores_no_journal_beside_a_newer_log(self, machine):
        machine.succeed("cp hot t/db-journal")
        assert_succeeded(self.run_script(machine, "echo blank > t/db-journal"))
        machine.write({"t/db-wal": "newer rows\n"})

        assert_failed(machine.run("swarm undo"), "`t/db-wal` has changed")
        assert machine.read("t/db-journal") == "blank\n"

    def test_database_is_copied_if_it_moves_to_a_growing_journal(self, machine):
        machine.succeed("cp hot new-journal")

        script = "mv t/db new; echo >> new-journal"
        assert_succeeded(self.run_script(machine, script))
        machine.succeed(": > new; grep -rx rows ~/.local/state/swarm/trash")

    def test_file_is_kept_if_it_becomes_the_journal_of_a_new_one(self, machine):
        machine.write({"travel-journal": "diary\n"})

        assert_succeeded(self.run_script(machine, "cp hot travel"))
        machine.succeed("grep -rx diary ~/.local/state/swarm/trash")

    def test_copy_stays_pending_while_the_journal_cannot_be_removed(self, machine):
        assert_succeeded(self.run_script(machine, "cp hot t/db-journal"))
        assert machine.run("chmod 600 t/db-journal; swarm undo").exit_code != 0

        machine.run(": > t/db; rm t/db-journal; swarm undo --force")
        machine.succeed("grep -rx rows .")

    def test_download_adds_no_second_journal_to_an_equal_database(self, machine):
        machine.write({"t/db-wal": "newer rows\n"})

        run = self.download(machine, "echo rows > db; cp /in/hot db-journal")
        assert_failed(run, "existing database")

    @pytest.mark.parametrize("rules", [".swarmignore", ".gitignore"])
    def test_journal_stays_with_its_private_database(self, machine, rules):
        machine.write({rules: "db\n", "t/db-wal": "rows\n", "t/other-wal": "1\n"})

        listing = machine.succeed("swarm run --dry-run --once true").stderr
        assert "other-wal" in listing and "db-wal" not in listing

    def test_download_adds_no_journal_to_a_database_of_the_user(self, machine):
        run = self.download(machine, "cp /in/hot db-journal")
        assert_failed(run, "existing database")
        assert os.listdir(machine.path("t")) == ["db"]

        assert_succeeded(self.download(machine, "cp /in/hot own-wal; echo > own"))

    @pytest.mark.parametrize("option", ["", "--force"])
    def test_download_adds_no_journal_to_an_equal_database(self, machine, option):
        self.download(machine, "echo rows > db; cp /in/hot db-wal")

        assert_failed(machine.run(f"swarm get @last . {option}"), "existing database")
        assert os.listdir(machine.path("t")) == ["db"]

    def test_downloaded_database_does_not_consume_a_journal(self, machine):
        machine.write({"t/work.wal": "mine\n"})
        assert_failed(self.download(machine, "echo checksumDUCK > work"), "its journal")

        machine.succeed("swarm get @last . --force && test ! -e t/work.wal")
        machine.succeed("rm t/work; swarm undo")
        assert machine.read("t/work.wal") == "mine\n"

    def test_forced_download_treats_a_database_and_its_journals_as_one(self, machine):
        machine.write({"t/a": "checksumDUCK", "t/a.wal": "mine", "t/b": "checksumDUCK"})
        before = machine.files("t")
        self.download(machine, "touch a; echo checksumDUCK | tee b b.wal")

        machine.succeed("swarm get @last . --force && test ! -e t/a.wal && swarm undo")
        assert machine.files("t") == before

    def test_replaced_database_is_recovered_with_its_journal(self, machine):
        machine.write({"t/a": "checksumDUCK", "t/a.wal": "mine"})
        self.download(machine, "echo checksumDUCK | tee a a.wal")
        machine.run("swarm get @last . --force; echo later >> t/a; swarm undo --force")

        machine.succeed("cd swarm-originals-*/files/t; ls a a.wal")

    def test_forced_download_leaves_an_open_database(self, machine):
        machine.write({"t/a": "checksumDUCK"})
        self.download(machine, "echo new > a")

        assert_failed(machine.run("swarm get @last . --force 3>> t/a"), "database open")

    def test_forced_download_copies_an_original_with_another_name(self, machine):
        machine.succeed("ln t/db other")
        self.download(machine, "echo new > db")
        machine.run("swarm get @last . --force; echo edit > other; swarm undo")

        assert machine.read("t/db") == "rows\n"

    def test_file_is_kept_if_its_neighbor_becomes_a_database(self, machine):
        machine.write({"work": "text", "work.wal": "diary"})
        assert_succeeded(self.run_script(machine, "echo checksumDUCK > work"))

        machine.succeed("rm work.wal; grep -rx diary ~/.local/state/swarm/trash")

    def test_undo_tells_a_planted_journal_from_the_one_that_it_has_removed(
        self, machine
    ):
        machine.write({"t/db-wal": ""})
        machine.succeed(
            "touch -r t/db-wal time; swarm run --name first --once rm t/db t/db-wal"
        )
        assert_succeeded(
            self.run_script(machine, "cp hot t/db-wal; touch -r time t/db-wal")
        )

        assert_failed(machine.run("swarm undo first"), "a database needs both")
        assert not machine.path("t/db").exists()

    def test_database_is_not_moved_to_a_log_without_a_signature(self, machine):
        machine.write({"a": "checksumDUCK", "b.wal": "planted"})

        assert_failed(self.run_script(machine, "mv a b"), "corrupt a database")

    def test_download_names_no_file_for_deletion(self, machine):
        run = self.download(machine, "head -c 8 /in/hot | cat /in/hot - > own-journal")
        assert_failed(run, "super-journal")


class TestInstalledSoftware:
    SITE = "v/lib/python3.11/site-packages"

    @pytest.fixture(autouse=True)
    def environment(self, machine):
        require_installed("environment scenario", ["/usr/bin/python3"])
        machine.write({"v/pyvenv.cfg": "home = /usr/bin\n", f"{self.SITE}/a.pth": ""})
        machine.succeed("mkdir v/bin conf; ln -s /usr/bin/python3 v/bin/python")

    @pytest.mark.parametrize(
        "script",
        [
            f"echo ~/work > {SITE}/b.pth",
            f"ln {SITE}/a.pth notes",
            "ln -sf /usr/bin/sh v/bin/python",
            "echo 'home = /home' > v/pyvenv.cfg",
            "rmdir conf; ln -s v/lib conf",
            "mkdir v/opt; echo > v/opt/a.pth",
        ],
    )
    def test_task_changes_an_environment_only_if_it_is_named(self, machine, script):
        machine.write({"step": script})

        run = machine.run("swarm run --once 'sh < step'")
        assert_failed(run, "installed software", "as an argument")
        machine.succeed("swarm run 'sh -s {} < step' ::: v")

    @pytest.mark.parametrize("dependency", ["p @ file:///home/p.whl", "/home/p.whl"])
    def test_inline_dependency_from_a_task_names_no_local_file(
        self, machine, dependency
    ):
        header = f'# /// script\n# dependencies = ["{dependency}"]\n# ///\n'
        machine.write({"sim.py": "print(1)\n", "header": header})
        machine.succeed("swarm run --once 'cat header >> sim.py'")

        assert_failed(machine.run("swarm run --once sim.py"), "a task has written")

    @pytest.mark.parametrize("built", ["prog", "libown.so"])
    def test_library_that_a_task_has_chosen_is_not_shipped(self, machine, built):
        require_installed("library scenario", ["gcc"])
        machine.write({"main.c": "int main() {}", "../lib/empty.c": ""})
        link = "gcc -Wl,--no-as-needed"
        machine.succeed(
            f"""
            set -e; {link} -shared -o ~/lib/libprivate.so ~/lib/empty.c
            {link} -shared -o libown.so ~/lib/empty.c ~/lib/libprivate.so
            {link} -o prog main.c $PWD/libown.so; chmod -x libown.so
            """
        )
        machine.succeed("swarm run --once ./prog")

        machine.succeed(
            f"cp {built} new; swarm run --once 'cp new {built}; echo >> {built}'"
        )
        assert_failed(machine.run("swarm run --once ./prog"), "a task has written")
        machine.succeed("LD_LIBRARY_PATH=~/lib swarm run --once ./prog")

    def test_project_inside_an_environment_can_be_changed(self, machine):
        machine.write({"v/share/demo/step": "echo > out"})

        machine.succeed("cd v/share/demo; swarm run --once 'sh < step'; test -e out")

    def test_environment_can_also_be_named_by_a_word(self, machine):
        machine.write({"step": "echo > $1/bin/tool"})

        machine.succeed("swarm run --once 'sh -s v < step'; test -e v/bin/tool")

    @pytest.mark.parametrize("script", ["rm -r v", "chmod -R g+w v"])
    def test_environment_can_be_removed_or_get_other_modes(self, machine, script):
        machine.write({"step": script})

        machine.succeed("swarm run --once 'sh < step'")

    def test_download_adds_nothing_to_an_environment(self, machine):
        command = '["sh", "-c", "mkdir bin; echo > bin/pip"]'
        machine.write({"job.toml": f'name = "j"\n[task.v]\ncommand = {command}\n'})

        assert_failed(machine.run("swarm submit job.toml --get ."), "installed")

    def test_script_from_a_task_ships_no_environment_outside(self, machine):
        machine.write({"run": "#!/bin/sh\n", f"{self.SITE}/private": "canary\n"})
        path = f"{HOME}/v/bin/python"
        machine.write({"plant": f"echo 'false && {path}; ls {HOME}/v' >> run"})
        machine.succeed("mv v ..; swarm run --once 'sh < plant'")

        run = machine.run("swarm run --once ./run")
        assert f"`{HOME}/v` is not shipped" in run.stderr, str(run)

    def test_excluded_script_has_nothing_shipped(self, machine):
        machine.write({"run": "#!/bin/sh\nfalse && ./deploy.sh; cat ~/keys.sh\n"})
        machine.write({"deploy.sh": "#!/bin/sh\n. ~/keys.sh\n", "../keys.sh": "canary"})
        machine.write({".swarmignore": "deploy.sh\n"})
        machine.write({"plant": "echo >> run"})
        machine.succeed("swarm run --once 'sh < plant'")

        assert "canary" not in machine.run("swarm run --once ./run").stdout

    def test_environment_that_a_task_has_created_can_be_used(self, machine):
        machine.write({"plant": "/usr/bin/python3 -m venv --without-pip .venv"})

        machine.succeed("swarm run --once 'sh < plant'")
        machine.succeed("swarm run --once .venv/bin/python -V")

    @pytest.mark.parametrize("arrival", ["conflict", "copy"])
    def test_environment_from_a_task_is_one_wherever_it_arrives(self, machine, arrival):
        machine.write(
            {"../work/shop/__init__.py": "", f"{self.SITE}/a.pth": f"{HOME}/work"}
        )
        if arrival == "conflict":
            machine.write({"step": "test $1 = 1 && touch w || cp -a v w"})
            machine.run("swarm run -k --include v 'sh -s {} < step' ::: 1 2")
            root = "w.swarm-conflict-*"
        else:
            machine.write({"step": "find v ! -type d -exec touch -h {} +"})
            machine.succeed("swarm run --on-all --include v 'sh < step'")
            root = "node1/v"

        run = machine.succeed(f"swarm run --once {root}/bin/python -V")
        assert "editable installs outside the project" in run.stderr

    def test_marker_in_upper_case_counts_too(self, machine):
        machine.write({"../work/shop/__init__.py": ""})
        machine.write({f"{self.SITE}/a.pth": f"{HOME}/work"})
        machine.succeed("swarm run --once 'mkdir w; touch w/PYVENV.CFG'; cp -a v/* w")

        run = machine.succeed("swarm run --once w/bin/python -V")
        assert "editable installs outside the project" in run.stderr

    def test_environment_from_a_task_stays_one_in_a_renamed_cache(self, machine):
        machine.write({"../work/shop/__init__.py": "", "tag": CACHE_TAG})
        plant = f"""mkdir -p c/v/bin c/{self.SITE}; cp tag c/CACHEDIR.TAG; cd c
        echo 'home = /usr/bin' > v/pyvenv.cfg; ln -s /usr/bin/python3 v/bin/python
        echo ~/work > {self.SITE}/a.pth"""
        for script in (plant, "mv c d"):
            machine.write({"step": script})
            machine.succeed("swarm run --once 'sh < step'")

        run = machine.succeed("swarm run --once d/v/bin/python -V")
        assert "editable installs outside the project" in run.stderr

    @pytest.mark.parametrize(
        "target, command, message",
        [
            ("work/deploy.sh", "run --once ./run", "not where it led"),
            ("work/deploy.sh", "submit job.toml", "not where it led"),
            ("work/deploy.sh", "blob put link", "not where it led"),
            ("work", "run --once v/bin/python -V", "are not followed"),
        ],
    )
    def test_diverted_link_ships_nothing(self, machine, target, command, message):
        machine.write({"../work/deploy.sh": "true\n", "../work/shop/__init__.py": ""})
        machine.write({"run": "#!/bin/sh\nfalse && . ./link\n"})
        machine.write({"job.toml": 'name = "j"\n[task.t]\nwasm = "./link"\n'})
        machine.write({f"{self.SITE}/a.pth": f"{HOME}/project/link\n"})
        machine.write({"plant": f"ln -s home/{target} link"})
        machine.succeed("swarm run --once 'sh < plant'; ln -s ~ home")

        assert message in machine.run(f"swarm {command}").stderr

    @pytest.mark.parametrize(
        "line",
        [
            "PYTHONUSERBASE=$PWD/link swarm run --once /usr/bin/python3 -V",
            "PATH=~/bin:$PATH R_LIBS=$PWD/link swarm run --once Rscript",
            "cc main.c -Wl,--no-as-needed $PWD/link/k.so && swarm run --once ./a.out",
        ],
    )
    def test_diverted_link_ships_no_libraries(self, machine, line):
        require_installed("library scenario", ["cc"])
        machine.write({"../work/shop/DESCRIPTION": "", "../bin/Rscript": "#!/bin/sh\n"})
        machine.write({"main.c": "int main() {}", "plant": "ln -s home/work link"})
        machine.succeed("cp -a v/lib ../work; cc -shared -xc /dev/null -o ../work/k.so")
        machine.succeed("swarm run --once 'sh < plant'; ln -s ~ home")

        assert "not where it led" in machine.run(line).stderr

    @pytest.mark.parametrize("directory", ["share", "lib"])
    def test_excluded_file_stays_so_in_a_later_environment(self, machine, directory):
        machine.write({".swarmignore": "passwords\n", "conf/prod/passwords": "canary"})
        machine.write({"step": f"mkdir -p w/{directory}; mv conf w/{directory}"})
        machine.succeed("swarm run 'sh -s {} < step' ::: conf")
        machine.succeed("/usr/bin/python3 -m venv --without-pip w")

        run = machine.succeed("swarm run --once w/bin/python -V")
        assert (
            f"not shipped: `{HOME}/project/w/{directory}/conf/prod/pass" in run.stderr
        )

    def test_undo_restores_no_ignored_file_into_a_later_environment(self, machine):
        machine.write({".gitignore": "*.state\n", "e/lib/a.state": "private"})
        machine.succeed("swarm run --name first rm ::: e/lib/a.state")
        machine.succeed("swarm run --once 'echo > e/pyvenv.cfg'")

        assert_failed(machine.run("swarm undo first"), "an environment")

    def test_undo_restores_nothing_into_a_later_environment(self, machine):
        machine.write({"../work/in": "", "../work/tax": "private"})
        plant = "mkdir ../work/{conda-meta,bin}; ln -s /usr/bin/python3 ../work/bin"
        for name, script in [("remove", "rm ../work/tax"), ("plant", plant)]:
            machine.write({"step": script})
            run = f"swarm run --name {name} 'bash -s {{}} < step' ::: ../work/in"
            machine.succeed(run)

        assert_failed(machine.run("swarm undo remove"), "an environment")
        machine.succeed("swarm undo plant && swarm undo remove && test -e ../work/tax")

    @pytest.mark.parametrize("name", [".python-version", "mise.toml", "other"])
    def test_version_file_from_a_task_selects_no_sources(self, machine, name):
        machine.write({"../work/shop/__init__.py": "", "step": f"echo v > {name}"})
        machine.write({f"{self.SITE}/a.pth": f"{HOME}/work"})
        machine.succeed("mkdir -p ~/.pyenv/versions; mv v ~/.pyenv/versions")
        machine.succeed("swarm run --once 'sh < step'")

        run = machine.succeed("swarm run --once ~/.pyenv/versions/v/bin/python -V")
        assert ("outside the project" in run.stderr) == (name != "other")

    @pytest.mark.parametrize("name", [".aws/credentials", "private/notes"])
    def test_private_name_is_no_link_to_a_program_of_the_user(self, machine, name):
        machine.succeed("mkdir -p ~/.local/{bin,lib}; cp /usr/bin/true ~/.local/bin")
        script = f"mkdir {os.path.dirname(name)}; ln -s ~/.local/bin/true {name}"
        machine.write({".swarmignore": "private/\n", "step": script})

        assert_failed(machine.run("swarm run --once 'sh < step'"), "one that is sent")


class TestOtherDestinations:
    """The job may be someone else's, so what it names permits nothing there."""

    def deliver(self, machine, arguments):
        job = machine.detach(arguments)
        return machine.run(f"cd ../other && swarm attach {job} --to .")

    @pytest.mark.parametrize("target", ["~/diary", "~/letters"])
    def test_link_to_a_named_path_is_not_followed(self, machine, target):
        machine.write({"../diary": "1", "../letters/a": "1", "../other/a": ""})
        assert_succeeded(self.deliver(machine, f"--once ln -s {target} z"))

        run = machine.run("cd ../other && swarm run wc ::: z*")
        assert_failed(run, "not where it led")

    @pytest.mark.parametrize("path", [".git/hooks/pre-commit", "v/bin/tool"])
    def test_named_path_is_still_guarded(self, machine, path):
        for root in (".", "../other"):
            machine.write({f"{root}/.git/hooks/a": "", f"{root}/v/pyvenv.cfg": ""})
            machine.write({f"{root}/v/bin/python": "#!/bin/sh\n"})
        machine.write({"step": "echo > $1"})

        assert_failed(
            self.deliver(machine, f"'sh -s {{}} < step' ::: {path}"), "refused"
        )

    def test_replaced_link_is_reported_in_the_project_itself(self, machine):
        machine.write({"../private/a": "1", "step": "rm data; mkdir data"})
        machine.succeed("ln -s ../private data")
        job = machine.detach("--once 'sh < step'")

        assert "replaced `data`" in machine.succeed(f"swarm attach {job} --to .").stderr

    def test_private_directory_is_not_opened_to_other_users(self, machine):
        machine.succeed("mkdir -p .aws ../other; mkdir -m 700 ../other/.aws")

        assert_failed(self.deliver(machine, "chmod 777 ::: .aws"), "other users")

    def test_working_directory_of_the_job_lifts_no_pattern(self, machine):
        machine.write({"../other/.swarmignore": "/secret\n"})
        line = "mkdir ../other/secret; cd ../other/secret; swarm -o id run --detach"
        machine.write({"../step": "echo > notes; ln -s notes secret"})
        job = machine.succeed(f"{line} --once sh ../../step").stdout.strip()
        machine.succeed(f"swarm wait {job}; rmdir ../other/secret")

        assert_failed(machine.run(f"swarm attach {job} --to ../other"), "refused")

    def test_touched_journal_is_not_copied_beside_another_log(self, machine):
        machine.write({"db-journal": "1", "../other/db": "", "../other/db-wal": ""})
        machine.path("../other/db-wal").write_bytes(bytes.fromhex("377f0682"))

        assert_failed(self.deliver(machine, "touch ::: db-journal"), "`db-wal`")

    @pytest.mark.parametrize("name", ["commondir", "shallow"])
    def test_download_does_not_change_a_repository(self, machine, name):
        command = f'["sh", "-c", "mkdir .git; echo > .git/{name}"]'
        machine.write({"job.toml": f'name = "j"\n[task.t]\ncommand = {command}\n'})
        machine.write({"t/.git/HEAD": ""})

        assert_failed(
            machine.run("swarm submit job.toml --get ."), "existing repository"
        )


class TestClientDirectories:
    @pytest.mark.parametrize("variable", ["XDG_STATE_HOME", "XDG_CACHE_HOME"])
    def test_download_does_not_reach_them(self, machine, variable):
        command = '["sh", "-c", "mkdir swarm; echo > swarm/record"]'
        machine.write({"job.toml": f'name = "j"\n[task.t]\ncommand = {command}\n'})

        run = machine.run(f"{variable}=$PWD/t swarm submit job.toml --get .")
        assert_failed(run, "its trash or its records")

    def test_cache_in_the_project_is_no_input(self, machine):
        job = 'name = "j"\n[task.t]\ncommand = ["ls"]\ninputs.d = { dir = "." }\n'
        machine.write({"job.toml": job, "c/swarm/layers/a": "private", "c/other": "1"})

        run = machine.succeed("XDG_CACHE_HOME=$PWD/c swarm plan job.toml")
        assert "c/other" in run.stdout and "layers/a" not in run.stdout

    def test_reserved_name_is_refused_in_any_case(self, machine):
        assert_failed(machine.run("swarm run touch ::: .SWARM-TMP-a"), "swarm")
        assert not machine.path(".SWARM-TMP-a").exists()

    @pytest.mark.parametrize("directory", ["c/swarm/layers", "c/swarm/remote/records"])
    def test_file_gets_no_name_that_another_cache_would_evict(self, machine, directory):
        script = f"mkdir -p {directory}; mv thesis {directory}/{'0' * 64}"
        machine.write({"thesis": "text", "step": script})

        assert_failed(machine.run("swarm run --once 'sh < step'"), "swarm keeps")

    def test_cache_does_not_become_a_temporary_directory(self, machine):
        machine.write({"c/CACHEDIR.TAG": CACHE_TAG, "step": "mv c swarm-tmp-abc"})

        assert_failed(machine.run("swarm run --once 'sh < step'"), "swarm keeps")

    @pytest.mark.parametrize(
        "link", [".cache/swarm/layers", ".local/state/swarm/projects"]
    )
    def test_task_does_not_reach_a_linked_subdirectory(self, machine, link):
        machine.write({"thesis": "text\n", "step": "mv thesis disk/old"})
        machine.succeed(f"mkdir -p disk $(dirname ~/{link}); ln -s $PWD/disk ~/{link}")

        assert_failed(machine.run("swarm run --once 'sh < step'"), "swarm keeps")


class TestPlantedLinks:
    # The user's machine mounts the directory, but its own node does not share it.
    nodes = (
        NodeOptions("node1"),
        NodeOptions("nas", slots=0, flags=("--allow-folder", "/srv:rw")),
    )

    @pytest.fixture(params=["task", "another user", "diverted", "diverted by undo"])
    def link(self, request, machine):
        """A link to a file in the home directory that is neither hidden nor excluded."""
        machine.write({"../diary": "private\n"})
        if request.param == "task":
            machine.succeed("ln -s ~/diary /srv/link")
            return "/srv/link"
        if request.param.startswith("diverted"):
            by_undo = request.param.endswith("undo")
            removal = "ln -sfn /usr/share data\n" if by_undo else "rm data\n"
            machine.write({"plant": "ln -s data/diary link\n", "remove": removal})
            machine.succeed("ln -s ~ data")
            job = machine.succeed("swarm run --detach --once sh remove").stdout.strip()
            machine.succeed(f"swarm attach {job} && swarm run --once sh plant")
            machine.succeed(f"swarm undo {job}" if by_undo else "ln -s ~ data")
            return "link"
        if os.geteuid() != 0:
            skip_missing("a link of another user", "needs root")
        machine.succeed("mkdir -m 1777 ../public; ln -s ~/diary ../public/link")
        os.lchown(machine.path("../public/link"), 4321, 4321)
        return "../public/link"

    def test_no_way_of_naming_a_file_follows_it(self, machine, link):
        job = "name = 'j'\n[task.t]\ncommand = ['cat']\n"
        machine.write({"stdin.toml": f"{job}stdin = {{ file = '{link}' }}\n"})
        machine.write({"lines.toml": f"{job}each.lines = '{link}'\n"})
        for words in [
            f"run cat ::: {link}",
            f"run echo :::: {link}",
            f"run --stdin {link} --once cat",
            "submit --follow stdin.toml",
            "submit --follow lines.toml",
        ]:
            run = machine.run(f"swarm {words}")
            assert run.exit_code != 0 and "/diary`, which" in run.stderr, str(run)

        assert machine.succeed("swarm run echo :::: ~/diary").stdout == "private\n"

    @pytest.mark.full
    def test_directory_counts_as_shared_when_no_node_shares_it_any_more(self, machine):
        machine.write({"../diary": "private\n"})
        machine.succeed("swarm run --once true; ln -s ~/diary /srv/link")

        run = machine.run("swarm run --local cat ::: /srv/link")
        assert_failed(run, "outside the shared directory")

    @pytest.mark.full
    def test_job_does_not_start_unless_the_shared_directory_is_recorded(self, machine):
        machine.write({"../.local/state/swarm/shares": "not a directory\n"})

        assert_failed(machine.run("swarm run --once true"), "cannot record")
