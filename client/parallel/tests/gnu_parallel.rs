//! Compares expansion with GNU parallel, which is run as a black box.

#![cfg(test)]

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use clap::Parser;
use swarm_parallel::{ExpandContext, ExpandedCommand, ParallelArgs, expand};
use swarm_protocol::workspace::CommandPart;
use swarm_test_support::skip_missing_prerequisite;

/// The files that the lines may name as `$D/NAME`.
const FILES: [(&str, &str); 9] = [
    ("empty", ""),
    ("letters", "x\ny\nz\n"),
    ("table", "a\tb\n1\t2\n3\t 4\n"),
    ("crlf", "a,b\r\n1,2\r\n"),
    ("blanks", "a \nb\nc\n\n d\ne"),
    ("nul", "a b\0c\nd\0"),
    ("fasta", ">a\nxx>\n>b\nyy\n>c\nzz\n"),
    ("paragraphs", "a\nb\n\nc\n\n\nd\n\ne\n"),
    (
        "long",
        "aaaaaaaaaaaaaaaaaaaaaaaaa\nb\nc\nd\ne\nf\ng\nh\ni\nj\nk\nl\nm\nn\n\
         o\np\nq\nr\ns\nt\nu\nv\nw",
    ),
];

#[derive(Parser)]
struct TestCommandLine {
    #[command(flatten)]
    args: ParallelArgs,
    #[arg(trailing_var_arg = true)]
    words: Vec<OsString>,
}

#[test]
fn commands_are_the_same() {
    compare(
        include_str!("commands.txt"),
        &["--dry-run"],
        &[],
        |command| {
            let mut line = Vec::new();
            for part in &command.line {
                match part {
                    CommandPart::Text(text) => line.extend(text.iter()),
                    CommandPart::SlotNumber => line.push(b'1'),
                }
            }
            let tag = command
                .tag
                .iter()
                .flat_map(|tag| [tag, &b"\t"[..]].concat());
            tag.chain(line).chain([b'\n']).collect()
        },
    );
}

#[test]
fn blocks_are_the_same() {
    compare(
        include_str!("blocks.txt"),
        &[],
        &["cat; echo END"],
        |command| {
            let block = fs::read(command.stdin.as_ref().unwrap()).unwrap();
            [&block[..], b"END\n"].concat()
        },
    );
}

/// Runs each line of `table`, which is shell syntax with an optional ` < FILE` at its end, between
/// the arguments `before` and `after`. `print` gives what GNU parallel prints for a command.
fn compare(table: &str, before: &[&str], after: &[&str], print: fn(&ExpandedCommand) -> Vec<u8>) {
    let version = Command::new("parallel")
        .arg("--version")
        .stdin(Stdio::null())
        .output();
    if !version.is_ok_and(|it| it.stdout.starts_with(b"GNU parallel")) {
        return skip_missing_prerequisite("GNU parallel is not installed");
    }
    let fixture = tempfile::tempdir().unwrap();
    let directory = fixture.path();
    write_files(directory);

    let mut differences = Vec::new();
    for line in table
        .lines()
        .filter(|it| !it.is_empty() && !it.starts_with('#'))
    {
        let (arguments, input) = line.rsplit_once(" < ").unwrap_or((line, "empty"));
        let mut words: Vec<_> = before.iter().map(OsString::from).collect();
        words.extend(shell_words(arguments, directory));
        words.extend(after.iter().map(OsString::from));
        let input = directory.join(input);

        let expected = run_gnu_parallel(&words, &input, directory);
        assert!(expected.status.success(), "{line}: {expected:?}");
        let spool = tempfile::tempdir().unwrap();
        let commands = expand_words(&words, &input, spool.path());
        let actual: Vec<u8> = commands.iter().flat_map(print).collect();
        if actual != expected.stdout {
            let [expected, actual] = [&expected.stdout, &actual].map(|it| it.escape_ascii());
            differences.push(format!(
                "{line}\n  expected: {expected:.600}\n    actual: {actual:.600}"
            ));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

fn write_files(directory: &Path) {
    for (name, content) in FILES {
        fs::write(directory.join(name), content).unwrap();
    }
    for (name, count) in [("twenty", 20), ("many", 40_000)] {
        let numbers: String = (1..=count).map(|number| format!("{number}\n")).collect();
        fs::write(directory.join(name), numbers).unwrap();
    }
}

fn shell_words(arguments: &str, directory: &Path) -> Vec<OsString> {
    let script = format!("printf '%s\\0' {arguments}");
    let output = Command::new("bash")
        .args(["-f", "+B", "-c", &script])
        .env("D", directory)
        .output();
    let output = output.unwrap().stdout;
    let words = output.strip_suffix(b"\0").unwrap().split(|byte| *byte == 0);
    words
        .map(|word| OsStr::from_bytes(word).to_owned())
        .collect()
}

fn run_gnu_parallel(words: &[OsString], input: &Path, home: &Path) -> Output {
    Command::new("parallel")
        .args(["--plain", "--will-cite", "-k"])
        .args(words)
        .env("HOME", home)
        .env("PARALLEL_SHELL", "/bin/bash")
        .stdin(File::open(input).unwrap())
        .output()
        .unwrap()
}

fn expand_words(words: &[OsString], input: &Path, spool_directory: &Path) -> Vec<ExpandedCommand> {
    let arguments = [&[OsString::from("run")], words].concat();
    let parsed = TestCommandLine::try_parse_from(arguments).unwrap();
    let context = ExpandContext {
        stdin: &mut File::open(input).unwrap(),
        is_stdin_terminal: false,
        total_slots: 1,
        local_cpus: 1,
        once: false,
        spool_directory,
        replace_item: &mut |_| Ok(None),
    };
    expand(&parsed.args, &parsed.words, context)
        .unwrap_or_else(|error| panic!("{words:?}: {error}"))
}
