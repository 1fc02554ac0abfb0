//! Tests job files against realistic directories: symlinks, unusual names, byte order marks, blank
//! lines and multiple errors.

use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixListener;
use std::path::Path;

use swarm_protocol::{InputSource, InputTreeFile, TaskArray, TaskArrayParameter, codec};
use tempfile::TempDir;

use super::super::{
    BlobContentSource, JobFileError, JobFileLoadOptions, JobReadyToSign, LIST_BYTES_MAX,
    LocalBlobToUpload, parse, render, task_variables,
};
use super::{parse_job, resolve_test_module};

/// Creates a temporary directory with these files, each containing its own path.
fn temp_dir_with(files: &[&str]) -> TempDir {
    let base = tempfile::tempdir().unwrap();
    for file in files {
        let path = base.path().join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, file).unwrap();
    }
    base
}

/// Parses a job with one task whose table contains these lines.
fn parse_task(base: &Path, lines: &str) -> Result<JobReadyToSign, JobFileError> {
    parse_job(
        &format!(
            "name = \"a\"\n[task.a]\nwasm = \"blake3:{:064}\"\n{lines}\n",
            0
        ),
        base,
        "job.toml",
    )
}

fn parse_valid_task(base: &TempDir, lines: &str) -> JobReadyToSign {
    parse_task(base.path(), lines).unwrap_or_else(|error| panic!("{error}"))
}

fn decode_list<T: serde::de::DeserializeOwned>(
    plan: &JobReadyToSign,
    hash: swarm_protocol::Hash,
) -> Vec<T> {
    let has_hash = |blob: &&LocalBlobToUpload| blob.hash == hash;
    let Some(BlobContentSource::Memory(bytes)) =
        plan.blobs.iter().find(has_hash).map(|blob| &blob.location)
    else {
        panic!("expected an in-memory list blob")
    };
    codec::decode(bytes, LIST_BYTES_MAX).unwrap()
}

/// Returns the file paths in the job's first input.
fn input_files(plan: &JobReadyToSign) -> Vec<String> {
    let InputSource::Tree(hash) = plan.spec.stages[0].inputs[0].source else {
        panic!("expected a directory input")
    };
    decode_list::<InputTreeFile>(plan, hash)
        .into_iter()
        .map(|file| file.path)
        .collect()
}

fn items(plan: &JobReadyToSign) -> Vec<String> {
    let (TaskArray::List(hash) | TaskArray::Json(hash)) = plan.spec.stages[0].elements else {
        panic!("expected a list of items")
    };
    decode_list::<TaskArrayParameter>(plan, hash)
        .into_iter()
        .map(|item| item.text)
        .collect()
}

#[test]
fn symlinks_are_followed_unless_they_are_broken() {
    let base = temp_dir_with(&["in/run-7/a.txt"]);
    let inside = base.path().join("in");
    symlink("run-7", inside.join("latest")).unwrap();
    symlink("run-7/a.txt", inside.join("one.txt")).unwrap();
    let plan = parse_valid_task(&base, "inputs.d = { dir = \"in\" }");
    assert_eq!(
        input_files(&plan),
        ["latest/a.txt", "one.txt", "run-7/a.txt"]
    );

    symlink("gone", inside.join(".#a.txt")).unwrap();
    symlink("knot", inside.join("knot")).unwrap();
    let _server = UnixListener::bind(inside.join("socket")).unwrap();
    let plan = parse_valid_task(&base, "inputs.d = { dir = \"in\" }");
    assert_eq!(input_files(&plan).len(), 3);
    let skipped = [
        "`in/.#a.txt` is a broken symlink",
        "`in/knot` is a broken symlink",
        "`in/socket` is a socket",
    ];
    assert_eq!(plan.files.skipped, skipped);
}

#[test]
fn each_task_gets_its_own_stored_blobs() {
    let base = temp_dir_with(&[]);
    let stored = swarm_protocol::Hash::of(b"stored");
    let reference = format!("blake3:{}", stored.to_hex());
    let list = serde_json::json!([
        { "table": { "blob": reference, "size": 6 }, "note": { "text": "first" } },
        { "note": { "text": "second" } },
    ]);
    fs::write(base.path().join("tasks.json"), list.to_string()).unwrap();

    let plan = parse_valid_task(&base, "each = { blobs = \"tasks.json\" }");

    let TaskArray::List(list) = plan.spec.stages[0].elements else {
        panic!("expected a list of items")
    };
    let items = decode_list::<TaskArrayParameter>(&plan, list);
    let files: Vec<Vec<_>> = items
        .iter()
        .map(|item| item.files().iter().map(|it| (&*it.path, it.len)).collect())
        .collect();
    assert_eq!(files, [vec![("note", 5), ("table", 6)], vec![("note", 6)]]);
    assert!(decode_list::<swarm_protocol::Hash>(&plan, plan.spec.blobs).contains(&stored));
    assert!(plan.blobs.iter().all(|blob| blob.hash != stored));
}

#[test]
fn invalid_list_of_blobs_is_rejected_with_the_cause() {
    let base = temp_dir_with(&[]);
    for (list, cause) in [
        (r#"[{}]"#, "element 0: it has no files"),
        (r#"[{"../a": {"text": ""}}]"#, "invalid element 0"),
        (r#"[{"a": {"blob": "0", "size": 1}}]"#, "64 hexadecimal"),
        (r#"[{"a": {"file": "a"}}]"#, "a file must be"),
    ] {
        fs::write(base.path().join("tasks.json"), list).unwrap();
        let error = parse_task(base.path(), "each = { blobs = \"tasks.json\" }").unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
    }
}

#[test]
fn symlink_loops_terminate() {
    let base = temp_dir_with(&["in/a.txt", "in/deep/b.txt"]);
    for (target, link) in [(".", "self"), ("..", "deep/up"), ("../..", "deep/far-up")] {
        symlink(target, base.path().join("in").join(link)).unwrap();
    }
    let plan = parse_valid_task(&base, "inputs.d = { dir = \"in\" }");
    let found = input_files(&plan);
    assert!(
        found.contains(&"a.txt".into()) && found.contains(&"deep/b.txt".into()),
        "{found:?}"
    );
    assert!(
        plan.files
            .skipped
            .contains(&"`in/self` is a symlink loop".into()),
        "{:?}",
        plan.files.skipped
    );
    let found = items(&parse_valid_task(
        &base,
        "each = { files = \"in/**/*.txt\" }",
    ));
    assert!(
        found.contains(&"in/a.txt".into()) && found.contains(&"in/deep/b.txt".into()),
        "{found:?}"
    );
}

#[test]
fn excluded_paths_are_not_traversed() {
    let base = temp_dir_with(&[
        "in/a.txt",
        "in/b.tmp",
        "in/.git/x",
        "in/old/c.txt",
        "in/new/old/d.txt",
        "in/new/.e.tmp",
    ]);
    let remaining = |exclude: &str| {
        input_files(&parse_valid_task(
            &base,
            &format!("inputs.d = {{ dir = \"in\", exclude = {exclude} }}"),
        ))
    };
    assert_eq!(
        remaining("[\"*.tmp\", \".git\"]"),
        ["a.txt", "new/old/d.txt", "old/c.txt"]
    );
    assert_eq!(remaining("[\"*.tmp\", \".git/\", \"old/\"]"), ["a.txt"]);
    // A pattern with a slash matches a path, relative either to the input directory or to the job
    // file.
    for old in ["/old", "in/old", "./in/old/*", "old/**"] {
        assert_eq!(
            remaining(&format!("[\"*.tmp\", \".git\", \"{old}\"]")),
            ["a.txt", "new/old/d.txt"],
            "{old}"
        );
    }
    let plan = parse_valid_task(
        &base,
        "each = { files = \"in/**\", exclude = [\"c*\", \"*.tmp\"] }",
    );
    assert_eq!(items(&plan), ["in/a.txt", "in/new/old/d.txt"]);
    for (invalid, expected) in [
        (
            "inputs.d = { file = \"in/a.txt\", exclude = [\"x\"] }",
            "`exclude` requires one of `dir` and `glob`",
        ),
        (
            "inputs.d = { dir = \"in\", exclude = [\"[\"] }",
            "invalid glob `[`",
        ),
        (
            "inputs.d = { dir = \"in\", exclude = \"*.tmp\" }",
            "`inputs.d.exclude` must be a list of globs",
        ),
        (
            "inputs.d = { dir = \"in\", exclude = [\"*\"] }",
            "`in` (task a) contains no files",
        ),
        (
            "each = { lines = \"in/a.txt\", exclude = [\"x\"] }",
            "`exclude` requires `files`",
        ),
    ] {
        let error = parse_task(base.path(), invalid).unwrap_err().to_string();
        assert!(error.contains(expected), "{invalid}: {error}");
    }
}

#[test]
fn unusual_file_names_are_supported() {
    let odd = [
        "12:30.txt",
        "-x.txt",
        "a b.txt",
        "it's \"it\".txt",
        "Gru\u{308}\u{df}e.txt",
    ];
    let base = temp_dir_with(&odd);
    let mut sorted: Vec<String> = odd.iter().map(ToString::to_string).collect();
    sorted.sort();
    assert_eq!(
        items(&parse_valid_task(&base, "each = { files = \"*.txt\" }")),
        sorted
    );
    for file in odd {
        let written = serde_json::to_string(file).unwrap();
        parse_valid_task(
            &base,
            &format!(
                "stdin = {{ file = {written} }}\ninputs.{written} = {{ file = {written} }}\noutputs = [{written}]"
            ),
        );
        assert_eq!(
            items(&parse_valid_task(
                &base,
                &format!("each = {{ files = {written} }}")
            )),
            [file]
        );
    }
    // Keyboards produce composed Unicode (NFC), while the name on disk is decomposed (NFD).
    let typed = "Gr\u{fc}\u{df}e";
    parse_valid_task(&base, &format!("stdin = {{ file = \"{typed}.txt\" }}"));
    for pattern in [
        format!("{typed}.txt"),
        format!("{typed}*"),
        "Gr?\u{df}e.txt".into(),
    ] {
        assert_eq!(
            items(&parse_valid_task(
                &base,
                &format!("each = {{ files = \"{pattern}\" }}")
            )),
            [odd[4]],
            "{pattern}"
        );
    }
}

#[test]
fn byte_order_marks_and_blank_lines_are_ignored() {
    let base = temp_dir_with(&[]);
    fs::write(
        base.path().join("lines.txt"),
        "\u{feff}one\r\n\r\n  \t\r\n two \r\n\u{feff}three\r\n\r\n",
    )
    .unwrap();
    fs::write(
        base.path().join("list.json"),
        "\u{feff}[\"one\",\r\n\"\"]\r\n",
    )
    .unwrap();
    assert_eq!(
        items(&parse_valid_task(&base, "each = { lines = \"lines.txt\" }")),
        ["one", " two ", "three"]
    );
    assert_eq!(
        items(&parse_valid_task(&base, "each = { json = \"list.json\" }")),
        ["one", ""]
    );
    let text = "\u{feff}name = \"a\"\r\n[task.a]\r\nwasm = \"sh.example.loudify@1\"\r\nargs = [\"\"\"\r\na\r\nb\"\"\"]\r\n";
    let plan = parse_job(text, base.path(), "job.toml").unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(plan.spec.stages[0].args, ["a\nb"]);
    fs::write(base.path().join("lines.txt"), " \n\n").unwrap();
    let error = parse_task(base.path(), "each = { lines = \"lines.txt\" }")
        .unwrap_err()
        .to_string();
    assert!(error.contains("there is nothing to run"), "{error}");
}

#[test]
fn escaped_braces_survive_parameter_substitution() {
    let base = temp_dir_with(&[]);
    let text = "name = \"a\"\n[params]\nn = { type = \"int\", default = 5 }\n[task.a]\nwasm = \"sh.example.loudify@1\"\n\
                args = ['{{ params.n }} {{ \"{{\" }} index }}']\n";
    let plan = parse_job(text, base.path(), "job.toml").unwrap_or_else(|error| panic!("{error}"));
    let stage = &plan.spec.stages[0];
    let names =
        task_variables(stage, 0, None).with_params(&plan.spec.options.params.clone().into());
    assert_eq!(render(&stage.args[0], &names).unwrap(), "5 {{ index }}");
}

#[test]
fn all_errors_are_reported_at_once() {
    let base = temp_dir_with(&["lines.txt"]);
    let text = "name = \"A\"\npriorty = 3\n[defaults]\nstdin = { file = \"gone.txt\" }\n\
                [task.a]\nwasm = \"nowhere.wasm\"\nargs = [\"{{ nmae }}\", \"{{ index\"]\ntimeout = \"soon\"\n\
                [task.b]\nwasm = \"sh.example.loudify@1\"\nneeds = [\"c\"]\ninputs.x = { file = \"x\" }\noutputs = [\"../y\"]\n\
                [task.d]\nwasm = \"sh.example.loudify@1\"\narray = \"0..x\"\nargs = [\"{{ item }}\"]\n\
                inputs.y = { from = \"b\", path = \"y\" }\n";
    let report = parse_job(text, base.path(), "job.toml").unwrap_err();
    let lines: Vec<usize> = report
        .diagnostics()
        .iter()
        .filter_map(|diagnostic| diagnostic.line)
        .collect();
    // No follow-up errors are reported: `d` is assumed to have an item, and `b` to have the output
    // `y`.
    assert_eq!(lines, [1, 2, 4, 6, 7, 7, 8, 11, 12, 13, 16], "{report}");
    assert!(report.to_string().ends_with("and 1 more"), "{report}");
}

#[test]
fn missing_column_in_a_middle_line_is_reported() {
    let base = temp_dir_with(&[]);
    fs::write(base.path().join("table.txt"), "a 1\nb\nc 3\n").unwrap();
    let error = parse_task(
        base.path(),
        "each = { lines = \"table.txt\" }\nargs = [\"{{ (item|split)[1] }}\"]",
    )
    .unwrap_err();
    assert!(
        error.to_string().contains("no such attribute or index"),
        "{error}"
    );
}

#[test]
fn module_is_checked_against_entry_point_and_memory_limit() {
    let base = temp_dir_with(&["m.wasm"]);
    let validate = |_: &[u8], entry: &str| {
        if entry == "work" {
            Ok(300 << 20)
        } else {
            Err(format!("no `{entry}`"))
        }
    };
    let check = |lines: &str| {
        let options = JobFileLoadOptions {
            name: None,
            param_values: Vec::new(),
            user_files: Some(crate::tests::unrestricted),
            list_memory_bytes_max: None,
            validate: &validate,
            resolve: &resolve_test_module,
            submitter: None,
        };
        let text = format!("name = \"a\"\n[task.a]\nwasm = \"m.wasm\"\n{lines}\n");
        parse(&text, base.path(), "job.toml", &options).map_err(|error| error.to_string())
    };
    assert!(
        check("")
            .unwrap_err()
            .contains("is not a valid module: no `_start`")
    );
    let error = check("entry = \"work\"").unwrap_err();
    assert!(
        error.contains(
            "starts with 300.0 MiB of memory, but the task has 256.0 MiB: set `resources.memory` (`--memory`) to 300MiB"
        ),
        "{error}"
    );
    check("entry = \"work\"\nresources.memory = \"300MiB\"").unwrap();
}

#[test]
fn confined_job_file_cannot_read_outside_its_directory() {
    let base = temp_dir_with(&["m.wasm", "data.txt"]);
    let parse_input = |input: &str| {
        let options = JobFileLoadOptions {
            name: None,
            param_values: Vec::new(),
            user_files: None,
            list_memory_bytes_max: None,
            validate: &|_, _| Ok(0),
            resolve: &resolve_test_module,
            submitter: None,
        };
        let text = format!("name = \"a\"\n[task.a]\nwasm = \"m.wasm\"\ninputs.x = {input}\n");
        parse(&text, base.path(), "job.toml", &options)
            .map(drop)
            .map_err(|error| error.to_string())
    };
    parse_input("{ file = \"data.txt\" }").unwrap();
    parse_input("{ glob = \"*.txt\" }").unwrap();
    for out in [
        "{ file = \"/etc/passwd\" }",
        "{ file = \"a/../../x\" }",
        "{ glob = \"/etc/*\" }",
        "{ dir = \"..\" }",
    ] {
        let error = parse_input(out).unwrap_err();
        assert!(
            error.contains("is outside the files uploaded with the job file"),
            "{out}: {error}"
        );
    }
}

#[test]
fn files_in_shared_directories_are_not_uploaded() {
    let base = temp_dir_with(&["nas/a.mov", "nas/b.mov"]);
    let nas = base.path().join("nas").display().to_string();
    let table = |folders: &str| {
        let text = format!(
            "name = \"a\"\n[task.a]\ncommand = [\"cat\", \"{{{{ item }}}}\"]\n{folders}\neach = {{ files = \"{nas}/*\" }}\n"
        );
        parse_job(&text, base.path(), "job.toml").unwrap_or_else(|error| panic!("{error}"))
    };
    let uploaded = |plan: &JobReadyToSign| {
        plan.blobs
            .iter()
            .filter(|blob| matches!(blob.location, BlobContentSource::File(_)))
            .count()
    };
    let plan = table(&format!("folders = [\"{nas}\"]"));
    assert_eq!((uploaded(&plan), uploaded(&table(""))), (0, 2));
    assert_eq!(
        items(&plan),
        [format!("{nas}/a.mov"), format!("{nas}/b.mov")]
    );
}

#[test]
fn job_file_cannot_leave_its_sandbox() {
    let job = "name = 'a'\n[task.a]\ncommand = ['true']\nin_place = '/home/a/.swarm-in-place-1'\n";
    let error = parse_job(job, Path::new("."), "job.toml").unwrap_err();
    assert!(error.to_string().contains("cannot run in place"), "{error}");
}
