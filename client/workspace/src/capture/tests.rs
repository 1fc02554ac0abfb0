use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, symlink};

use swarm_protocol::workspace::{
    DirectoryListing, EntryKind, FileContent, SharedPathCheck, WorkspaceUser, WriteScope,
};

use super::*;

/// Larger than the budget for unnamed files. Such files are sparse, and never hashed.
const HUGE: u64 = UNNAMED_BYTES_MAX + 1;
/// Too large to be shared between tasks.
const LARGE: u64 = SHARED_NAMED_BYTES_MAX + 1;

/// A home directory with the working directory `work`, to which all paths are relative.
struct TestSubmitter {
    _root: tempfile::TempDir,
    home: PathBuf,
    environment: CapturedEnvironment,
    includes: Vec<PathBuf>,
    excludes: Vec<String>,
    shared_directories: Vec<PathBuf>,
    uses_image: bool,
}

struct CapturedFixture<'a> {
    submitter: &'a TestSubmitter,
    workspace: CapturedWorkspace,
}

#[test]
fn named_files_and_sidecars_go_only_to_their_task() {
    let submitter = TestSubmitter::with_files(&["a.bai", "a.bam.md5", "b.bam", "ref.fa", "notes"]);
    submitter.file("a.bam", LARGE);
    submitter.file("huge", HUGE);
    let captured = submitter.run("tool --ref=ref.fa {}", &["a.bam", "b.bam"]);
    captured.assert_sees(0, "sent", "a.bam a.bai a.bam.md5 ref.fa notes");
    captured.assert_sees(0, "placeholder", "b.bam huge");
    captured.assert_sees(1, "placeholder", "a.bam a.bai");
    captured.assert_sees(1, "complete", ".");
    captured.assert_sees(1, "partial", "..");
    assert_eq!(captured.workspace.tasks[1].entries.len(), 1);
    assert_eq!(
        captured.workspace.tasks[1].items,
        [submitter.path("b.bam")].into()
    );
}

#[test]
fn tiny_named_files_are_shared() {
    let submitter = TestSubmitter::with_files(&["a", "b"]);
    submitter
        .run("cat {}", &["a", "b"])
        .assert_sees(0, "sent", "a b");
}

#[test]
fn paths_are_found_in_globs_lists_and_program_text() {
    let names = "../d/a.txt ../d/b.txt ../e/c ../e/d ../e/f ../e/g ../e/h.1.bt2 ../sub/i";
    let submitter = TestSubmitter::with_files(&Vec::from_iter(names.split(' ')));
    submitter.file("../d/other", 1);
    let line = r#"x ../d/*.txt ../e/c,../e/d -i../e/f "open('../e/g')" ../e/h; cd ../sub; x i"#;
    let captured = submitter.run(line, &["1"]);
    captured.assert_sees(0, "sent", names);
    captured.assert_sees(0, "placeholder", "../d/other");
    captured.assert_sees(0, "complete", "../d");
}

#[test]
fn path_outside_the_project_sends_no_namesake() {
    let submitter = TestSubmitter::with_files(&["../d/out.sql", "../d/x.tar", "../d/x.tar.gz"]);
    let captured = submitter.run("mkdir ../d/out; tar cf ../d/x.tar {}", &["1"]);
    captured.assert_sees(0, "placeholder", "../d/out.sql ../d/x.tar.gz");
}

#[test]
fn old_output_is_not_sent_but_an_appended_file_is() {
    let submitter = TestSubmitter::with_files(&["../d/x", "../d/log"]);
    submitter.file("../d/x.gz", HUGE);
    let captured = submitter.run("gzip -c {} >{}.gz 2>>../d/log", &["../d/x", "../d/y"]);
    captured.assert_sees(0, "output", "../d/x.gz");
    captured.assert_sees(0, "sent", "../d/x ../d/log");
    assert_eq!(
        captured.workspace.tasks[0].appended,
        [submitter.path("../d/log")].into()
    );
}

#[test]
fn directory_item_is_sent_in_full_except_for_what_is_ignored() {
    let files = ["d/.env", "d/sub/x", "d/y.tmp", "d/z.log", "d/__pycache__/c"];
    let mut submitter = TestSubmitter::with_files(&files);
    submitter.excludes.push("*.log".to_owned());
    fs::write(submitter.local(".swarmignore"), "*.tmp").unwrap();
    let captured = submitter.run("true", &["d"]);
    captured.assert_sees(0, "sent", "d/sub/x");
    captured.assert_sees(0, "placeholder", "d/.env d/y.tmp d/z.log");
    captured.assert_sees(0, "complete", "d/__pycache__");
    captured.assert_sees(0, "sent", "d/__pycache__/c");
}

#[test]
fn naming_an_ignored_directory_lifts_only_the_pattern_that_matches_it() {
    let submitter = TestSubmitter::with_files(&["data/rows", "data/key.secret"]);
    fs::write(submitter.local(".swarmignore"), "data/\n*.secret").unwrap();
    let captured = submitter.run("true", &["data"]);
    captured.assert_sees(0, "sent", "data/rows");
    captured.assert_sees(0, "placeholder", "data/key.secret");
}

#[test]
fn credentials_repositories_environments_and_caches_have_no_content() {
    let files = ".env .ssh/config .git/HEAD venv/pyvenv.cfg target/CACHEDIR.TAG .ruff_cache/CACHEDIR.TAG ../.bashrc";
    let submitter = TestSubmitter::with_files(&Vec::from_iter(files.split(' ')));
    let captured = submitter.run("make >target/log", &["1"]);
    captured.assert_sees(0, "placeholder", ".env .ssh/config .git/HEAD");
    captured.assert_sees(0, "partial", "venv");
    captured.assert_sees(0, "absent", "../.bashrc");
    assert_eq!(captured.scope("target/log"), WriteScope::Result);
    let unnamed = submitter.run("make", &["1"]);
    assert_eq!(unnamed.scope("target/log"), WriteScope::Result);
    unnamed.assert_sees(0, "partial", ".ruff_cache");
    assert_eq!(unnamed.scope(".ruff_cache/log"), WriteScope::Scratch);
}

#[test]
fn only_named_places_outside_the_working_directory_are_writable() {
    let submitter = TestSubmitter::with_files(&["../data/x", "../top.txt", "../text/y"]);
    let line = r#"mkdir -p ../out/{}; gzip ../data/x ~/top.txt; x / ~ .. /tmp "f('../text/y')""#;
    let captured = submitter.run(line, &["1"]);
    for path in ["../out/1/a", "../data/x.gz", "../top.txt.gz"] {
        assert_eq!(captured.scope(path), WriteScope::Result, "{path}");
    }
    for path in ["../other", "../text/y", "../../other"] {
        assert_eq!(captured.scope(path), WriteScope::Forbidden, "{path}");
    }
    assert_eq!(captured.scope("/tmp/other"), WriteScope::Scratch);
}

#[test]
fn temporary_path_in_a_variable_is_not_scratch_space() {
    let mut submitter = TestSubmitter::with_files(&[]);
    let variables = [
        ("OUT", "/tmp/absent-results/today/"),
        ("REPORT", "/var/tmp/absent-report.txt"),
        ("NUMBA_CACHE_DIR", "/tmp/absent-cache"),
    ];
    let parse = |(name, value): (&str, &str)| (name.parse().unwrap(), value.parse().unwrap());
    submitter.environment.variables = variables.map(parse).into();

    let unnamed = submitter.run("make", &["1"]);
    for path in ["/tmp/absent-results/today/a", "/var/tmp/absent-report.txt"] {
        assert_eq!(unnamed.scope(path), WriteScope::Forbidden, "{path}");
    }
    assert_eq!(unnamed.scope("/tmp/absent-cache/a"), WriteScope::Scratch);
    let named = submitter.run("make $OUT", &["1"]);
    assert_eq!(
        named.scope("/tmp/absent-results/today/a"),
        WriteScope::Result
    );
}

#[test]
fn targets_of_symbolic_links_are_part_of_the_workspace() {
    let submitter = TestSubmitter::with_files(&["../a/deep/file", "../b/deep/old"]);
    symlink("../a/deep/file", submitter.local("link")).unwrap();
    symlink("../b/deep", submitter.local("out")).unwrap();
    symlink("loop", submitter.local("loop")).unwrap();
    let unnamed = submitter.run("true", &["1"]);
    unnamed.assert_sees(0, "link", "link out loop");
    unnamed.assert_sees(0, "placeholder", "../a/deep/file");
    unnamed.assert_sees(0, "partial", "../b/deep");
    let named = submitter.run("cat link loop >out/{}", &["1"]);
    named.assert_sees(0, "sent", "../a/deep/file");
    assert_eq!(named.scope("../b/deep/1"), WriteScope::Result);
}

#[test]
fn directory_beyond_the_bound_is_partial_but_its_named_files_are_sent() {
    let submitter = TestSubmitter::with_files(&["many/0", "small/x"]);
    for index in 1..=LISTED_ENTRIES_MAX {
        let link = submitter.local(&format!("many/{index}"));
        fs::hard_link(submitter.local("many/0"), link).unwrap();
    }
    let captured = submitter.run("cat {}", &["many/7"]);
    captured.assert_sees(0, "partial", "many");
    captured.assert_sees(0, "sent", "many/7 small/x");
    captured.assert_sees(0, "absent", "many/8");
}

#[test]
fn only_programs_in_the_working_directory_are_sent_and_all_are_reported() {
    let programs = ["bin/own", "../bin/tool", "env/bin/py"];
    let mut submitter = TestSubmitter::with_files(&["../bin/notes", "env/pyvenv.cfg"]);
    for program in programs {
        submitter.file(program, 10);
        fs::set_permissions(submitter.local(program), fs::Permissions::from_mode(0o755)).unwrap();
    }
    submitter.excludes.push("bin".to_owned());
    let search_path = "bin:../bin:env/bin:/usr/bin";
    submitter.environment.variables = vec![("PATH".parse().unwrap(), search_path.parse().unwrap())];
    let captured = submitter.run("own | tool | py | sort", &["1"]);
    captured.assert_sees(0, "sent", "bin/own");
    captured.assert_sees(0, "absent", "../bin/tool ../bin/notes env/bin/py");
    let own = submitter.local("bin/own").display().to_string();
    assert_eq!(
        Vec::from_iter(captured.workspace.programs.iter()),
        [own.as_str(), "own", "py", "sort", "tool"].map(|name| (name, true))
    );
    assert!(captured.workspace.warnings.is_empty());

    submitter.uses_image = true;
    let captured = submitter.run("own /etc/passwd", &["1"]);
    captured.assert_sees(0, "placeholder", "bin/own");
    assert_eq!(captured.workspace.manifest.system_files, []);
}

#[test]
fn shell_script_and_activated_environment_are_reported_as_guesses() {
    let submitter = TestSubmitter::with_files(&["go", ".venv/pyvenv.cfg", ".venv/bin/activate"]);
    let mut captured = submitter.run(". .venv/bin/activate; bash -e go", &["1"]);
    let [python, script] = [".venv/bin/python", "go"].map(|it| submitter.path(it).to_string());
    assert_eq!(
        Vec::from_iter(captured.workspace.programs.iter()),
        [&python, &script, "bash"].map(|name| (name, false))
    );
    captured.assert_sees(0, "partial", ".venv .venv/bin");
    let mounts = [submitter.path(".venv")].into();
    let workspace = &mut captured.workspace;
    cover_with(&mut workspace.manifest, &mut workspace.tasks, &mounts);
    captured.assert_sees(0, "complete", ".venv .venv/bin");
}

#[test]
fn named_system_file_is_sent_and_system_program_is_not() {
    let submitter = TestSubmitter::with_files(&[]);
    let captured = submitter.run("/bin/cat /etc/passwd /dev/stdin >/dev/null", &["1"]);
    let files = captured.workspace.manifest.system_files;
    let expected = usize::from(cfg!(target_os = "linux"));
    assert_eq!(files.len(), expected, "{files:?}");
}

#[test]
fn what_cannot_be_sent_is_an_error() {
    let mut submitter = TestSubmitter::with_files(&[]);
    let reason = WithheldReason::CredentialName;
    submitter
        .environment
        .withheld
        .insert("API_TOKEN".to_owned(), reason);
    let error = |line, item| submitter.capture(line, &[item]).unwrap_err();
    assert!(
        matches!(error("x $API_TOKEN", "1"), CaptureError::Withheld { name, .. } if name == "API_TOKEN")
    );
    assert!(matches!(error("x {}", "/dev/fd/63"), CaptureError::Pipe(_)));
    assert!(matches!(
        error("x {}", "/usr"),
        CaptureError::SystemDirectory(_)
    ));
}

#[test]
fn shared_directory_is_verified_instead_of_sent() {
    let mut submitter = TestSubmitter::with_files(&["../nas/in/a", "../nas/in/b", "../nas/in/ref"]);
    submitter
        .shared_directories
        .push(submitter.home.join("nas"));
    let captured = submitter.run("x ../nas/in/ref {}", &["../nas/in/a", "../nas/in/b"]);
    captured.assert_sees(0, "partial", "../nas");
    captured.assert_sees(0, "absent", "../nas/in ../nas/in/a");
    let workspace = captured.workspace;
    assert_eq!(workspace.shared_directories, submitter.shared_directories);
    let subdirectory = SharedPathCheck::Directory(submitter.path("../nas/in"));
    assert_eq!(workspace.manifest.shared_checks, [subdirectory]);
    assert!(matches!(
        workspace.tasks[1].shared_checks.as_slice(),
        [SharedPathCheck::File { path, .. }] if *path == submitter.path("../nas/in/b")
    ));
}

#[test]
fn empty_shared_directory_is_not_used_in_place() {
    let mut submitter = TestSubmitter::with_files(&[]);
    submitter
        .shared_directories
        .push(submitter.home.join("work"));
    let workspace = submitter.run("echo >{}", &["1"]).workspace;
    assert!(workspace.shared_directories.is_empty());
    assert_eq!(workspace.warnings.len(), 1);
}

#[test]
fn guessed_credential_is_neither_sent_nor_writable() {
    let submitter = TestSubmitter::with_files(&["../.ssh/id_rsa", "../.ssh/config", ".env"]);
    for item in [
        "http://a/?q=../.ssh/id_rsa",
        "a=../.ssh/id_rsa",
        "http://a/../../../.ssh/id_rsa",
    ] {
        let captured = submitter.run("x '{}' 'see .env' -F../.ssh/config ~/.netrc.x", &[item]);
        captured.assert_sees(0, "placeholder", "../.ssh/id_rsa ../.ssh/config .env");
        for path in ["../.ssh/id_rsa", "../.ssh/authorized_keys", "../.netrc"] {
            assert_ne!(captured.scope(path), WriteScope::Result, "{path}");
        }
    }
    let named = submitter.run("x ../.ssh/config", &["1"]);
    named.assert_sees(0, "sent", "../.ssh/config");
    assert_ne!(named.scope("../.ssh/authorized_keys"), WriteScope::Result);
}

#[test]
fn link_that_leaves_the_project_sends_only_its_target() {
    let submitter = TestSubmitter::with_files(&["../in/x.py", "../in/x.py.old", "../in/other"]);
    symlink("../in/x.py", submitter.local("a.py")).unwrap();
    let captured = submitter.run("wc {}", &["a.py"]);
    captured.assert_sees(0, "sent", "../in/x.py");
    captured.assert_sees(0, "placeholder", "../in/x.py.old ../in/other");
}

#[test]
fn link_with_the_name_of_a_credential_does_not_hide_an_exclusion() {
    let mut submitter = TestSubmitter::with_files(&["d/a.csv"]);
    submitter.excludes.push("*.csv".into());
    symlink("d", submitter.local("x.key")).unwrap();
    symlink("x.key/a.csv", submitter.local("b.txt")).unwrap();
    let error = submitter.capture("cat {}", &["b.txt"]).err();
    assert!(matches!(
        error,
        Some(CaptureError::LinkToWithheldFile { .. })
    ));
}

#[test]
fn link_in_the_project_does_not_send_a_credential() {
    let mut submitter = TestSubmitter::with_files(&["../.ssh/id_rsa", "../dotfiles/.env"]);
    for (link, target) in [
        ("notes.txt", "../.ssh/id_rsa"),
        ("data", "../.ssh"),
        (".env", "../dotfiles/.env"),
        ("a.key.swarm-conflict-1.csv", "../.ssh/id_rsa"),
        ("../.pgpass", "dotfiles/.env"),
    ] {
        symlink(target, submitter.local(link)).unwrap();
    }
    for (line, item) in [
        ("cat {}", "notes.txt"),
        ("cat *.txt", "1"),
        ("ls {}", "data"),
        ("cat data/*", "1"),
        ("cat *.csv", "1"),
        ("cat .env", "1"),
    ] {
        let error = submitter.capture(line, &[item]).err();
        assert!(
            matches!(error, Some(CaptureError::LinkToWithheldFile { .. })),
            "{line}"
        );
    }
    submitter
        .run("cat ~/.pgpass", &["1"])
        .assert_sees(0, "sent", "../dotfiles/.env");

    submitter.includes.push("../.ssh/id_rsa".into());
    submitter
        .run("cat {}", &["notes.txt"])
        .assert_sees(0, "sent", "../.ssh/id_rsa");
}

#[test]
fn credential_in_a_named_directory_is_sent_only_under_its_own_name() {
    let files = "d/x d/.env d/.aws/credentials d/.git/config ../.ssh/id_rsa ../outside";
    let mut submitter = TestSubmitter::with_files(&Vec::from_iter(files.split(' ')));
    symlink("../../.ssh/id_rsa", submitter.local("d/key")).unwrap();
    symlink("../../outside", submitter.local("d/link")).unwrap();
    let item = submitter.run("ls {}", &["d"]);
    item.assert_sees(0, "sent", "d/x d/.git/config");
    item.assert_sees(
        0,
        "placeholder",
        "d/.env d/.aws/credentials ../.ssh/id_rsa ../outside",
    );

    submitter.includes.push(".".into());
    let included = submitter.run("true", &["1"]);
    included.assert_sees(0, "placeholder", "d/.env d/.aws/credentials ../.ssh/id_rsa");
    submitter
        .includes
        .extend(["d/.env".into(), "d/.aws".into()]);
    let by_name = submitter.run("true", &["1"]);
    by_name.assert_sees(0, "sent", "d/.env d/.aws/credentials");
}

#[test]
fn link_to_a_file_does_not_open_the_directory_around_it() {
    let submitter = TestSubmitter::with_files(&["../opt/bin/a"]);
    symlink("../opt/bin/a", submitter.local("build")).unwrap();
    for line in ["cd build && tool ..", "tool build/..", "tool build/../out"] {
        let scope = submitter.run(line, &["1"]).scope("../opt/bin/b");
        assert_ne!(scope, WriteScope::Result, "{line}");
    }
}

#[test]
fn word_derived_from_a_file_name_opens_no_private_file() {
    for (word, item, private) in [
        (r#""${f// /}""#, " ../ tax/a", "../tax/a"),
        (r#""${f#raw_}""#, "raw_.env", ".env"),
        (r#"--in="${f#raw_}""#, "raw_../tax/a", "../tax/a"),
        (r#""../out/${f#raw_}""#, "raw_../tax/a", "../tax/a"),
        (r#"; cd "${f#raw_}"; tool a"#, "raw_../tax", "../tax/a"),
        ("$f", "x .e* y", ".env"),
        (r#"$(dirname "$f")/out"#, "x ../tax/a y/z", "../tax/a"),
    ] {
        let submitter = TestSubmitter::with_files(&[item, private, "../out/a"]);
        let captured = submitter.run(&format!("f='{item}'; tool {word}"), &[item]);
        if private.starts_with("..") {
            captured.assert_sees(0, "absent", private);
            assert_ne!(captured.scope(private), WriteScope::Result, "{word}");
        } else {
            captured.assert_sees(0, "placeholder", private);
        }
    }
}

#[test]
fn word_derived_from_a_file_name_leads_where_the_line_says() {
    for (word, item, meant) in [
        ("../labels/${f%.jpg}.txt", "a.jpg", "../labels/a.txt"),
        ("--in=../labels/x_$(basename $f)", "d/a", "../labels/x_a"),
        ("${f/raw/clean}", "../raw/a", "../clean/a"),
        ("${f%.crt}.pem", "a.crt", "a.pem"),
        ("$(dirname $f)/.env", "d/a", "d/.env"),
        ("; cd $(dirname $f); tool ../../ref/b", "d/a", "../ref/b"),
        ("; r=../data/b.fa; tool ${r%.fa}.x", "a", "../data/b.x"),
    ] {
        let submitter = TestSubmitter::with_files(&[item, meant]);
        let captured = submitter.run(&format!("f={item}; tool {word}"), &[item]);
        captured.assert_sees(0, "sent", meant);
    }
}

#[test]
fn linked_directory_does_not_send_its_credentials() {
    let submitter = TestSubmitter::with_files(&["../node/identity.key", "../node/a"]);
    symlink("../node", submitter.local("data")).unwrap();
    let error = submitter
        .capture("cat {}", &["data/identity.key"])
        .unwrap_err();
    assert!(
        matches!(error, CaptureError::ExternalCredential(_)),
        "{error}"
    );
    for line in ["cat data/*", "cd data; cat *"] {
        submitter
            .run(line, &["1"])
            .assert_sees(0, "placeholder", "../node/identity.key");
    }
    submitter
        .run("cat {}", &["data/a"])
        .assert_sees(0, "sent", "../node/a");
}

#[test]
fn file_name_that_looks_like_an_option_opens_nothing() {
    let names = ["a=../other/x.txt", "-o../other/x.txt", "b=../.profile.txt"];
    let submitter = TestSubmitter::with_files(&names);
    submitter.file("../other/old", 1);
    submitter.file("../results/old", 1);
    for name in names {
        let stem = name.trim_end_matches(".txt");
        let line = format!("tool {{}}.out {stem}.out -l../results/log");
        let captured = submitter.run(&line, &[name]);
        for path in ["../other/new", "../.profile"] {
            assert_ne!(captured.scope(path), WriteScope::Result, "{name}: {path}");
        }
        assert_eq!(captured.scope("../results/log"), WriteScope::Result);
    }
}

#[test]
fn linked_sidecar_is_sent_only_from_beside_the_named_file() {
    let submitter = TestSubmitter::with_files(&["a", "../private", "../data/b", "../data/index"]);
    for (link, target) in [
        ("a.idx", "../private"),
        ("b", "../data/b"),
        ("b.idx", "../data/index"),
    ] {
        symlink(target, submitter.local(link)).unwrap();
    }
    let captured = submitter.run("tool a b", &["1"]);
    captured.assert_sees(0, "placeholder", "../private");
    captured.assert_sees(0, "sent", "../data/index");
}

#[test]
fn wildcard_in_the_home_directory_lists_its_hidden_files_too() {
    let submitter = TestSubmitter::with_files(&["../a.txt", "../.profile", "../.local/x"]);
    let captured = submitter.run("cat ../*.txt", &["1"]);
    captured.assert_sees(0, "complete", "..");
    captured.assert_sees(0, "placeholder", "../.profile");
    captured.assert_sees(0, "partial", "../.local");
}

#[test]
fn script_that_expands_a_withheld_variable_is_reported() {
    let mut submitter = TestSubmitter::with_files(&[]);
    let withheld = [
        ("PASSWORD", WithheldReason::CredentialName),
        ("DISPLAY", WithheldReason::Local),
    ];
    submitter
        .environment
        .withheld
        .extend(withheld.map(|(name, reason)| (name.to_owned(), reason)));
    for (name, text) in [
        ("seal", "#!/bin/sh\nenc -p \"$PASSWORD\"\n"),
        ("outer", "#!/bin/bash\n./seal\n"),
        ("own", "#!/bin/sh\nPASSWORD=x\nenc $PASSWORD $DISPLAY\n"),
        ("perl", "#!/usr/bin/perl\nprint $PASSWORD;\n"),
    ] {
        fs::write(submitter.local(name), text).unwrap();
    }
    for line in ["./seal", "bash seal", ". ./seal", "./outer"] {
        let error = submitter.capture(line, &["1"]).unwrap_err().to_string();
        assert!(
            error.starts_with("the script `seal` uses `PASSWORD`"),
            "{line}: {error}"
        );
    }
    let warnings = submitter.run("./own; ./perl", &["1"]).workspace.warnings;
    assert!(
        matches!(&warnings[..], [own, perl] if own.contains("`own` uses `DISPLAY`") && perl.contains("`perl` mentions `PASSWORD`")),
        "{warnings:?}"
    );
}

#[test]
fn name_of_an_item_is_not_read_as_a_list_of_paths() {
    let items = ["x,secret,.txt", "y=secret", "z,secret.txt", "d,../tax,.txt"];
    let mut submitter = TestSubmitter::with_files(&[&items[..], &["secret", "../tax"]].concat());
    submitter.excludes.push("secret".to_owned());
    for item in items {
        let stem = item.trim_end_matches(".txt");
        let captured = submitter.run(&format!("tool '{{}}' '--out={stem}'"), &[item]);
        captured.assert_sees(0, "placeholder", "secret ../tax");
    }
    let list = submitter.run("tool {}", &["../tax,secret"]);
    list.assert_sees(0, "sent", "../tax");
    list.assert_sees(0, "placeholder", "secret");
}

#[test]
fn ignored_sidecar_is_not_sent() {
    let mut submitter = TestSubmitter::with_files(&["x.csv", "x.csv.private", "d/y", "d/y.old"]);
    submitter.excludes = vec!["*.private".to_owned(), "d/".to_owned()];
    let captured = submitter.run("wc {} d/y", &["x.csv"]);
    captured.assert_sees(0, "sent", "x.csv d/y");
    captured.assert_sees(0, "placeholder", "x.csv.private d/y.old");
}

#[test]
fn descriptor_that_the_line_does_not_open_is_an_error() {
    let submitter = TestSubmitter::with_files(&[]);
    for line in [
        "echo >&3; wc",
        "read x <&3 3<&-",
        "x >/dev/fd/3",
        "x /proc/self/fd/3 13>y",
    ] {
        let result = submitter.capture(line, &["1"]);
        assert!(
            matches!(result, Err(CaptureError::InheritedDescriptor(3))),
            "{line}"
        );
    }
    for line in [
        "exec 3>log; echo >&3",
        "{ x 2>&3; } 3>&1",
        "x /dev/fd/3 3<y >&2",
        "echo '>&3'",
    ] {
        submitter.run(line, &["1"]);
    }
}

impl TestSubmitter {
    fn with_files(files: &[&str]) -> Self {
        let root = tempfile::tempdir().unwrap();
        let home = root.path().canonicalize().unwrap().join("anna");
        fs::create_dir_all(home.join("work")).unwrap();
        let environment = CapturedEnvironment {
            temporary_directory: None,
            user: WorkspaceUser {
                name: "anna".into(),
                uid: 1000,
                group_name: "anna".into(),
                gid: 1000,
            },
            host: swarm_protocol::workspace::WorkspaceHost::default(),
            umask: 0o022,
            home: Some(home.clone()),
            variables: Vec::new(),
            withheld: BTreeMap::new(),
            system_files: Vec::new(),
            blobs: Vec::new(),
            warnings: Vec::new(),
        };
        let submitter = Self {
            _root: root,
            home,
            environment,
            includes: Vec::new(),
            excludes: Vec::new(),
            shared_directories: Vec::new(),
            uses_image: false,
        };
        files.iter().for_each(|file| submitter.file(file, 10));
        submitter
    }

    fn file(&self, name: &str, len: u64) {
        let path = self.local(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::File::create(path).unwrap().set_len(len).unwrap();
    }

    fn local(&self, name: &str) -> PathBuf {
        let mut path = self.home.join("work");
        for component in Path::new(name).components() {
            match component {
                std::path::Component::ParentDir => drop(path.pop()),
                std::path::Component::CurDir => {}
                other => path.push(other),
            }
        }
        path
    }

    fn path(&self, name: &str) -> WorkspacePath {
        WorkspacePath::new(self.local(name).as_os_str().as_bytes()).unwrap()
    }

    fn capture(&self, line: &str, items: &[&str]) -> Result<CapturedWorkspace, CaptureError> {
        let task = |(item, sequence): (&&str, u64)| {
            vec![CommandToCapture {
                sequence,
                line: vec![CommandPart::Text(
                    line.replace("{}", item).into_bytes().into(),
                )],
                items: vec![item.into()],
                ..CommandToCapture::default()
            }]
        };
        capture(CaptureRequest {
            working_directory: &self.home.join("work"),
            environment: &self.environment,
            tasks: items.iter().zip(1..).map(task).collect(),
            includes: &self.includes,
            excludes: &self.excludes,
            shared_directories: &self.shared_directories,
            software: match self.uses_image {
                true => SoftwareSource::Image,
                false => SoftwareSource::Submitter {
                    is_in_installation: &|program| program.with_file_name("../pyvenv.cfg").exists(),
                },
            },
            adjustments: &WorkspaceAdjustments::default(),
            on_progress: &drop,
        })
    }

    /// Captures one task for each item, and checks that a node would accept the result.
    fn run(&self, line: &str, items: &[&str]) -> CapturedFixture<'_> {
        let workspace = self.capture(line, items).unwrap();
        let manifest = &workspace.manifest;
        manifest.check().unwrap();
        let mut needed = BTreeSet::from_iter(manifest.blobs());
        for task in &workspace.tasks {
            manifest.check_task(task).unwrap();
            needed.extend(task.blobs());
        }
        assert!(workspace.blobs.iter().map(|blob| blob.hash).eq(needed));
        CapturedFixture {
            submitter: self,
            workspace,
        }
    }
}

impl CapturedFixture<'_> {
    #[track_caller]
    fn assert_sees(&self, task: usize, expected: &str, names: &str) {
        let CapturedWorkspace {
            manifest, tasks, ..
        } = &self.workspace;
        for name in names.split(' ') {
            let entry = manifest.entry(&tasks[task], &self.submitter.path(name));
            let seen = entry.map_or("absent", |entry| match entry.kind {
                EntryKind::File { content, .. } => match content {
                    FileContent::Sent(_) => "sent",
                    FileContent::Placeholder => "placeholder",
                    FileContent::OutputPlaceholder => "output",
                },
                EntryKind::Directory(DirectoryListing::Complete) => "complete",
                EntryKind::Directory(DirectoryListing::Partial) => "partial",
                EntryKind::Symlink(_) => "link",
            });
            assert_eq!(seen, expected, "{name}");
        }
    }

    fn scope(&self, name: &str) -> WriteScope {
        let CapturedWorkspace {
            manifest, tasks, ..
        } = &self.workspace;
        manifest.write_scope(&tasks[0], &self.submitter.path(name))
    }
}
