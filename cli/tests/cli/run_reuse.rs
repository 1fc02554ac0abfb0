//! Tests of `swarm run --reuse`.

use std::fs;

use crate::support::{CommandOutput, TestDir, TestNode, machine_has_sandbox};

/// Prints a number that identifies the run, and writes the item with a header to `out/`.
const CONVERT: &str = r#"
    cat /proc/sys/kernel/random/uuid
    mkdir -p out
    cat header "$1" > "out/${1#in/}"
"#;
const CONVERT_ALL: &str = "sh convert.sh ::: in/*";

#[test]
fn only_commands_with_changed_files_run_again() {
    let Some(project) = Project::start() else {
        return;
    };
    let first = project.run(CONVERT_ALL, "0 of 3 reused; 3 new");
    let second = project.run(CONVERT_ALL, "3 of 3 reused");
    assert_eq!(second.stdout, first.stdout);

    project.shell("echo changed > in/b; echo new > in/aa; touch header in/c; rm out/a");
    let third = project.run(
        CONVERT_ALL,
        "2 of 4 reused; 1 changed (in/b); 1 new (in/aa)",
    );
    let kept = third.stdout.lines().filter(|it| first.stdout.contains(it));
    assert_eq!(kept.count(), 2);
    assert_eq!(
        project.shell("cat out/*"),
        "h\na\nh\nnew\nh\nchanged\nh\nc\n"
    );
    project.run(CONVERT_ALL, "4 of 4 reused");

    project.shell("echo H > header");
    project.run(CONVERT_ALL, "0 of 4 reused; 4 changed (header)");
    assert_eq!(project.shell("cat out/c"), "H\nc\n");
}

#[test]
fn command_that_reads_another_item_or_an_earlier_result_depends_on_it() {
    let Some(project) = Project::start() else {
        return;
    };
    project
        .shell("echo 'cat $1 in/$(cat $1.next)' > next.sh; echo b > in/a.next; echo b > in/b.next");
    let chain = "sh next.sh ::: in/a in/b";
    project.run(chain, "0 of 2 reused");
    project.shell("echo B > in/b");
    assert_eq!(project.run(chain, "0 of 2 reused").stdout, "a\nB\nB\nB\n");

    for expected in ["xa\n", "xxa\n", "xxxa\n"] {
        project.run("sed -i s/^/x/ ::: in/a in/c", "0 of 2 reused");
        assert_eq!(project.shell("cat in/a"), expected);
    }
    for expected in ["1\n2\n", "1\n2\n1\n2\n"] {
        project.run("'echo {} >> log' ::: 1 2", "0 of 2 reused");
        assert_eq!(project.shell("cat log"), expected);
    }
}

#[test]
fn commands_depend_on_listings_and_on_files_that_they_may_have_examined() {
    let Some(project) = Project::start() else {
        return;
    };
    project.shell("echo 'test -e flag && echo set; ls in | wc -l' > look.sh");
    let look = "--exclude notes --joblog joblog sh look.sh ::: in/*";
    project.run(look, "0 of 3 reused");
    project.shell("echo more > notes");
    project.run(look, "3 of 3 reused");

    project.shell("touch in/d");
    let listed = project.run(look, "it lists the directory in which `in/d` was added");
    assert_eq!(listed.stdout, "4\n".repeat(4));
    project.shell("touch flag");
    assert_eq!(
        project.run(look, "4 changed (flag)").stdout,
        "set\n4\n".repeat(4)
    );
}

#[test]
fn commands_depend_on_variables_and_on_their_position_if_they_read_it() {
    let Some(project) = Project::start() else {
        return;
    };
    project.shell("echo 'echo $1 $PARALLEL_SEQ $SIZE' > show.sh");
    project.run("sh show.sh ::: b c", "0 of 2 reused");
    let shifted = project.run("sh show.sh ::: a b c", "its `PARALLEL_SEQ` has changed");
    assert_eq!(shifted.stdout, "a 1\nb 2\nc 3\n");
    let resized = project.run(
        "--env SIZE=9 sh show.sh ::: a b c",
        "variable `SIZE` differs",
    );
    assert_eq!(resized.stdout, "a 1 9\nb 2 9\nc 3 9\n");
}

#[test]
fn file_that_a_command_patches_without_reading_is_not_replaced() {
    let Some(project) = Project::start() else {
        return;
    };
    for (text, expected) in [("old", "Xld\n"), ("NEW", "XEW\n")] {
        project.shell(&format!("echo {text} > in/a"));
        project.run(
            "'printf X | dd of={} conv=notrunc status=none' ::: in/a",
            "0 of 1 reused",
        );
        assert_eq!(project.shell("cat in/a"), expected);
    }
}

#[test]
fn commands_depend_on_links_and_on_the_results_of_other_steps() {
    let Some(project) = Project::start() else {
        return;
    };
    project.shell("echo 'cat in/link' > follow.sh");
    for target in ["a", "b"] {
        project.shell(&format!("ln -sfn {target} in/link"));
        let output = project.run("sh follow.sh ::: in/*", "0 of 4 reused");
        assert_eq!(output.stdout, format!("{target}\n").repeat(4));
    }

    project.shell("mkdir out");
    for (items, expected) in [("in/a", "a\n"), ("in/a in/b", "a\nb\n")] {
        project.run(&format!("'cat {{}} > out/{{/}}' ::: {items}"), "reused");
        assert_eq!(project.run("'cat {}/*' ::: out", "reused").stdout, expected);
    }
}

#[test]
fn only_the_failed_commands_of_a_run_are_repeated() {
    let Some(project) = Project::start() else {
        return;
    };
    let line = "'grep -v b {} > {}.out' ::: in/a in/b in/c";
    let failed = project
        .dir
        .shell(&format!("cd work; swarm run --reuse {line}"));
    assert_eq!(failed.finish().code, 3);
    project.shell("echo fixed > in/b");
    project.run(line, "2 of 3 reused; 1 without a usable result (in/b)");
    assert_eq!(project.shell("cat in/*.out"), "a\nfixed\nc\n");
}

#[test]
fn reuse_is_refused_for_commands_with_network_access() {
    let Some(project) = Project::start() else {
        return;
    };
    let refused = project
        .dir
        .shell("cd work; swarm run --reuse --network echo ::: a")
        .finish();
    assert!(
        refused.code == 2 && refused.stderr.contains("cannot detect changes"),
        "{refused:?}"
    );
}

/// A node, and a directory with a script and three items.
struct Project {
    _node: TestNode,
    dir: TestDir,
}

impl Project {
    fn start() -> Option<Self> {
        if !machine_has_sandbox() {
            return None;
        }
        let dir = TestDir::closed();
        fs::create_dir_all(dir.path("work/in")).unwrap();
        dir.write("work/convert.sh", CONVERT);
        dir.write("work/header", "h\n");
        for name in ["a", "b", "c"] {
            dir.write(&format!("work/in/{name}"), &format!("{name}\n"));
        }
        Some(Self {
            _node: TestNode::start(&dir),
            dir,
        })
    }

    #[track_caller]
    fn run(&self, arguments: &str, explanation: &str) -> CommandOutput {
        let line = format!("cd work; swarm run --reuse -k {arguments}");
        let output = self.dir.shell(&line).finish();
        assert!(
            output.code == 0 && output.stderr.contains(explanation),
            "{output:?}"
        );
        output
    }

    #[track_caller]
    fn shell(&self, line: &str) -> String {
        let output = self.dir.shell(&format!("cd work; {line}")).finish();
        assert_eq!(output.code, 0, "{output:?}");
        output.stdout
    }
}
