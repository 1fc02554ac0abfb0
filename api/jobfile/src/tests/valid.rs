//! Tests the job specs produced from valid job files.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use swarm_protocol::{
    BlobRef, Hash, InputSource, InputSpec, InputStagingMode, InputTreeFile, JobFileText,
    OutputFileSpec, PerTaskDependencySpec, RetryPolicy, RetryableFailureKind,
    SOURCE_TEXT_BYTES_MAX, StageSpec, StdinSource, TaskArray, TaskArrayParameter,
    TaskParameterFiles, TaskResourceRequirements, UpstreamOutputSelector, WasmModuleProgram, codec,
};

use super::super::{
    BlobContentSource, JobFileLoadOptions, JobParams, JobReadyToSign, LIST_BYTES_MAX, parse,
    render, task_variables,
};
use super::{check_wasm_header, fixture_path, parse_job, read_fixtures, resolve_test_module};

fn load_fixture(name: &str) -> JobReadyToSign {
    let text = fs::read_to_string(fixture_path("good").join(format!("{name}.toml"))).unwrap();
    parse_job(&text, &fixture_path("good"), name).unwrap_or_else(|error| panic!("{error}"))
}

fn module_of(stage: &StageSpec) -> &WasmModuleProgram {
    stage.program.as_module().unwrap()
}

fn stage<'a>(plan: &'a JobReadyToSign, name: &str) -> &'a StageSpec {
    plan.spec
        .stages
        .iter()
        .find(|stage| stage.name == name)
        .unwrap()
}

fn blob_bytes(plan: &JobReadyToSign, hash: Hash) -> Vec<u8> {
    match &plan
        .blobs
        .iter()
        .find(|blob| blob.hash == hash)
        .unwrap()
        .location
    {
        BlobContentSource::Memory(bytes) => bytes.clone(),
        BlobContentSource::File(path) => fs::read(path).unwrap(),
    }
}

fn rendered_args(stage: &StageSpec, index: u32, item: Option<&TaskArrayParameter>) -> Vec<String> {
    let names = task_variables(stage, index, item);
    stage
        .args
        .iter()
        .map(|arg| render(arg, &names).unwrap())
        .collect()
}

#[test]
fn valid_fixtures_produce_valid_specs_with_all_blobs() {
    for (name, _) in read_fixtures(&fixture_path("good")) {
        let plan = load_fixture(&name);
        plan.spec.check().unwrap();
        let listed: Vec<Hash> =
            codec::decode(&blob_bytes(&plan, plan.spec.blobs), LIST_BYTES_MAX).unwrap();
        let mut listed: BTreeSet<Hash> = listed.into_iter().collect();
        assert!(
            plan.spec
                .stages
                .iter()
                .all(|stage| listed.contains(&module_of(stage).wasm)),
            "{name}: modules are listed"
        );
        assert!(
            listed.insert(plan.spec.blobs),
            "{name}: the blob list must not contain itself"
        );
        let sources: Vec<Hash> = plan.blobs.iter().map(|blob| blob.hash).collect();
        assert_eq!(
            sources.iter().collect::<BTreeSet<_>>().len(),
            sources.len(),
            "{name}: blobs must be unique"
        );
        for hash in sources {
            assert!(listed.remove(&hash), "{name}: {hash} is listed");
            assert_eq!(
                Hash::of(&blob_bytes(&plan, hash)),
                hash,
                "{name}: the hash must match the content"
            );
        }
        assert!(
            ["by-hash", "blob"].contains(&&*name) || listed.is_empty(),
            "{name}: every listed blob must have a source"
        );
    }
}

#[test]
fn minimal_job_file_has_documented_defaults() {
    let plan = load_fixture("smallest");
    let hello = stage(&plan, "hello");
    assert_eq!(
        (plan.spec.name.as_str(), plan.spec.failures_max, hello.count),
        ("hello", None, 1)
    );
    assert_eq!(
        (
            module_of(hello).entry.as_str(),
            &hello.stdin,
            &hello.elements
        ),
        ("_start", &StdinSource::Empty, &TaskArray::One)
    );
    assert_eq!(
        hello.retry,
        RetryPolicy {
            max: 3,
            lost_max: 2,
            backoff_ms: 1000,
            backoff_ms_max: 60_000,
            on: Vec::new()
        }
    );
    assert_eq!(hello.run_ms_max, 600_000);
    assert_eq!(
        hello.resources,
        TaskResourceRequirements::with_memory(256 << 20)
    );
    let written = fs::read_to_string(fixture_path("good/smallest.toml")).unwrap();
    assert_eq!(plan.spec.source, Some(JobFileText::Text(written)));
}

#[test]
fn large_job_file_is_stored_as_a_blob() {
    let text = format!(
        "{}# {}\n",
        fs::read_to_string(fixture_path("good/smallest.toml")).unwrap(),
        "x".repeat(SOURCE_TEXT_BYTES_MAX)
    );
    let plan = parse_job(&text, &fixture_path("good"), "long").unwrap();
    let source = plan
        .spec
        .source
        .as_ref()
        .and_then(JobFileText::blob)
        .unwrap();
    assert_eq!(blob_bytes(&plan, source), text.as_bytes());
    let listed: Vec<Hash> =
        codec::decode(&blob_bytes(&plan, plan.spec.blobs), LIST_BYTES_MAX).unwrap();
    assert!(listed.contains(&source));
}

#[test]
fn matrix_is_row_major_and_its_outputs_are_gathered() {
    let plan = load_fixture("full");
    let tile = stage(&plan, "tile");
    let stitch = stage(&plan, "stitch");
    assert_eq!((tile.count, plan.spec.failures_max), (256, Some(12)));
    assert_eq!(rendered_args(tile, 17, None)[..4], ["--x", "1", "--y", "1"]);
    assert_eq!(
        task_variables(tile, 16, None).environment().nth(1),
        Some(("SWARM_MATRIX_X", "1"))
    );
    assert_eq!(stitch.needs, [0]);
    let from = InputSource::From {
        stage: 0,
        output: UpstreamOutputSelector::Files("tile.ppm".into()),
        name: Some("{{ x }}-{{ y }}.ppm".into()),
    };
    assert_eq!(
        stitch.inputs,
        [InputSpec {
            path: "tiles".into(),
            source: from,
            workdir: InputStagingMode::Absent
        }]
    );
    assert_eq!((tile.run_ms_max, stitch.run_ms_max), (120_000, 600_000));
}

#[test]
fn gathered_outputs_require_unique_file_names() {
    let gather = |name: &str| {
        let text = format!(
            "name = \"a\"\n[task.a]\nwasm = \"hello.wasm\"\nmatrix = {{ x = \"0..100\", y = \"0..200\" }}\noutputs = [\"o\"]\n\
             [task.b]\nwasm = \"hello.wasm\"\ninputs.all = {{ from = \"a\", path = \"o\", as = \"{name}\" }}"
        );
        parse_job(&text, &fixture_path("good"), "job.toml")
    };
    assert_eq!(gather("{{ x }}-{{ y }}").unwrap().spec.tasks(), 20_001);
    gather("{{ x }}").unwrap_err();
}

#[test]
fn array_items_begin_at_range_start() {
    let plan = load_fixture("array");
    let count = stage(&plan, "count");
    assert_eq!(
        (count.count, &count.elements),
        (1005, &TaskArray::Numbers { start: -5 })
    );
    assert_eq!(rendered_args(count, 7, None), ["7", "2", "75", "0007"]);
    let environment: Vec<(String, String)> = task_variables(count, 7, None)
        .environment()
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect();
    assert_eq!(
        environment,
        [
            ("SWARM_INDEX".into(), "7".into()),
            ("SWARM_ITEM".into(), "2".into())
        ]
    );
}

#[test]
fn each_line_and_each_file_is_an_item() {
    let lines = load_fixture("each-line");
    let TaskArray::List(list) = stage(&lines, "greet").elements else {
        panic!("expected a list of items")
    };
    let items: Vec<TaskArrayParameter> =
        codec::decode(&blob_bytes(&lines, list), LIST_BYTES_MAX).unwrap();
    assert_eq!(
        items
            .iter()
            .map(|item| item.text.as_str())
            .collect::<Vec<_>>(),
        ["ada", "grace", "edsger"]
    );
    let StdinSource::Text(text) = &stage(&lines, "greet").stdin else {
        panic!("expected inline text")
    };
    assert_eq!(
        render(
            text,
            &task_variables(stage(&lines, "greet"), 0, items.first())
        )
        .unwrap(),
        "hello ADA\n"
    );

    let files = load_fixture("each-file");
    let TaskArray::List(list) = stage(&files, "read").elements else {
        panic!("expected a list of items")
    };
    let items: Vec<TaskArrayParameter> =
        codec::decode(&blob_bytes(&files, list), LIST_BYTES_MAX).unwrap();
    assert_eq!(items[1].text, "in/b.txt");
    assert_eq!(
        items[1].file(),
        Some(BlobRef {
            hash: Hash::of(b"text b\n"),
            len: 7
        })
    );
    assert_eq!(
        rendered_args(stage(&files, "read"), 1, items.get(1)),
        ["b.out"]
    );
}

#[test]
fn a_relative_path_to_the_job_file_finds_the_same_files() {
    let text = fs::read_to_string(fixture_path("good/each-file.toml")).unwrap();
    let whole = load_fixture("each-file");
    // Cargo runs tests in the crate's directory.
    for base in [
        "tests/jobfiles/good",
        "./tests/jobfiles/good",
        "tests/../tests/./jobfiles/good/",
    ] {
        let relative = parse_job(&text, Path::new(base), "job.toml")
            .unwrap_or_else(|error| panic!("{base}: {error}"));
        assert_eq!(relative.spec, whole.spec, "{base}");
    }
}

#[test]
fn item_paths_keep_the_prefix_of_the_glob() {
    let first_item = |pattern: &str| {
        let text = format!(
            "name = \"a\"\n[task.a]\nwasm = \"hello.wasm\"\neach = {{ files = '{pattern}' }}"
        );
        let plan = parse_job(&text, &fixture_path("good"), "job.toml")
            .unwrap_or_else(|error| panic!("{error}"));
        let TaskArray::List(list) = stage(&plan, "a").elements else {
            panic!("expected a list of items")
        };
        codec::decode::<Vec<TaskArrayParameter>>(&blob_bytes(&plan, list), LIST_BYTES_MAX)
            .unwrap()
            .swap_remove(0)
            .text
    };
    assert_eq!(first_item("in/*.txt"), "in/a.txt");
    assert_eq!(first_item("./in/*.txt"), "./in/a.txt");
    assert_eq!(first_item("../good/in/*.txt"), "../good/in/a.txt");
    assert_eq!(first_item("*/[ab].txt"), "in/a.txt");
    assert_eq!(first_item("in/a.txt"), "in/a.txt");
    let absolute = fixture_path("good/in").to_str().unwrap().to_owned();
    assert_eq!(
        first_item(&format!("{absolute}/*.txt")),
        format!("{absolute}/a.txt")
    );
}

#[test]
fn glob_skips_hidden_and_non_utf8_names() {
    let base = tempfile::tempdir().unwrap();
    let odd = OsStr::from_bytes(b"odd\xff.txt");
    for path in [
        "a.txt".as_ref(),
        ".b.txt".as_ref(),
        odd,
        "deep/c.txt".as_ref(),
        ".deep/d.txt".as_ref(),
    ] {
        let path = base.path().join("in").join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "text").unwrap();
    }
    let matched = |pattern: &str| -> Vec<String> {
        let text = format!(
            "name = \"a\"\n[task.a]\nwasm = \"blake3:{:064}\"\neach = {{ files = '{pattern}' }}",
            0
        );
        let plan =
            parse_job(&text, base.path(), "job.toml").unwrap_or_else(|error| panic!("{error}"));
        let TaskArray::List(list) = stage(&plan, "a").elements else {
            panic!("expected a list of items")
        };
        let items: Vec<TaskArrayParameter> =
            codec::decode(&blob_bytes(&plan, list), LIST_BYTES_MAX).unwrap();
        items.into_iter().map(|item| item.text).collect()
    };
    assert_eq!(matched("in/*"), ["in/a.txt"]);
    assert_eq!(matched("in/**/*.txt"), ["in/a.txt", "in/deep/c.txt"]);
    assert_eq!(matched("in/.*"), ["in/.b.txt"]);
    assert_eq!(matched("in/.deep/*"), ["in/.deep/d.txt"]);
}

#[test]
fn batch_with_one_remaining_file_is_still_a_group() {
    let base = tempfile::tempdir().unwrap();
    for name in ["a.txt", "b.txt", "c.txt"] {
        fs::write(base.path().join(name), name).unwrap();
    }
    for (pattern, expected_sizes) in [("*.txt", &[2, 1][..]), ("a*", &[1])] {
        let text = format!(
            "name = 'a'\n[task.a]\nwasm = 'blake3:{:064}'\neach = {{ files = '{pattern}', by = 2 }}",
            0
        );
        let plan = parse_job(&text, base.path(), "job.toml").unwrap();
        let TaskArray::List(list) = stage(&plan, "a").elements else {
            panic!("expected a list of items")
        };
        let items: Vec<TaskArrayParameter> =
            codec::decode(&blob_bytes(&plan, list), LIST_BYTES_MAX).unwrap();
        let group_size = |item: &TaskArrayParameter| match &item.source {
            TaskParameterFiles::Files(files) => files.len(),
            other => panic!("expected a group, not {other:?}"),
        };
        assert_eq!(
            items.iter().map(group_size).collect::<Vec<_>>(),
            expected_sizes
        );
    }
}

#[test]
fn glob_preserves_directories_after_first_wildcard() {
    let plan = load_fixture("inputs");
    let all = stage(&plan, "all");
    let tree = all
        .inputs
        .iter()
        .find(|input| input.path == "tree")
        .unwrap();
    let InputSource::Tree(list) = tree.source else {
        panic!("expected a directory input")
    };
    let files: Vec<InputTreeFile> =
        codec::decode(&blob_bytes(&plan, list), LIST_BYTES_MAX).unwrap();
    assert_eq!(
        files.iter().map(|file| &*file.path).collect::<Vec<_>>(),
        ["a.txt", "b.txt", "c.txt", "deep/d.txt"]
    );
    let one = Hash::of(b"text a\n");
    assert_eq!(plan.blobs.iter().filter(|blob| blob.hash == one).count(), 1);
}

#[test]
fn directory_of_a_model_keeps_its_name_with_dir_and_with_a_wildcard() {
    let base = tempfile::tempdir().unwrap();
    fs::create_dir_all(base.path().join("cache/model-a/refs")).unwrap();
    fs::write(base.path().join("cache/model-a/refs/main"), "text").unwrap();
    let guest_path = |input: &str| {
        let text = format!("name = 'a'\n[task.a]\nwasm = 'blake3:{:064}'\n{input}", 0);
        let plan =
            parse_job(&text, base.path(), "job.toml").unwrap_or_else(|error| panic!("{error}"));
        let input = &stage(&plan, "a").inputs[0];
        let InputSource::Tree(list) = input.source else {
            panic!("expected a directory input")
        };
        let files: Vec<InputTreeFile> =
            codec::decode(&blob_bytes(&plan, list), LIST_BYTES_MAX).unwrap();
        format!("{}/{}", input.path, &*files[0].path)
    };
    for input in [
        "inputs.'hub/model-a' = { dir = 'cache/model-a' }",
        "inputs.'hub/model-a' = { glob = 'cache/model-a/**' }",
        "inputs.hub = { glob = 'cache/model-*/**' }",
    ] {
        assert_eq!(guest_path(input), "hub/model-a/refs/main", "{input}");
    }
}

#[test]
fn output_tables_merge_with_defaults_and_lists_replace_them() {
    let plan = load_fixture("outputs");
    let declared = |name: &str| -> Vec<_> {
        let outputs = stage(&plan, name).outputs.iter();
        outputs
            .map(|output| (output.path.as_str(), output.required, output.bytes_max))
            .collect()
    };
    assert_eq!(
        declared("same"),
        [("log.txt", false, None), ("out.bin", true, None)]
    );
    assert_eq!(
        declared("table"),
        [
            ("log.txt", false, None),
            ("out.bin", true, Some(1 << 30)),
            ("more", true, None)
        ]
    );
    assert_eq!(declared("list"), [("only", true, None)]);
}

#[test]
fn upstream_stdout_can_be_used_as_input() {
    let plan = load_fixture("pipes");
    let from = |name: &str| -> Vec<_> {
        let inputs = stage(&plan, name)
            .inputs
            .iter()
            .map(|input| match &input.source {
                InputSource::From {
                    stage,
                    output,
                    name,
                } => (
                    &*input.path,
                    *stage,
                    output.clone(),
                    name.as_deref().unwrap(),
                ),
                other => panic!("{other:?}"),
            });
        inputs.collect()
    };
    let files = || UpstreamOutputSelector::Files("{{ item }}.txt".into());
    assert_eq!(
        stage(&plan, "sort").stdin,
        StdinSource::Input(".stdin".into())
    );
    assert_eq!(
        from("sort"),
        [
            ("all", 0, files(), "{{ item }}.txt"),
            (".stdin", 0, UpstreamOutputSelector::Stdout, "{{ index }}")
        ]
    );
    assert_eq!(
        from("count"),
        [
            ("sorted", 1, UpstreamOutputSelector::Stdout, "stdout"),
            (".stdin", 0, files(), "{{ index }}")
        ]
    );
    assert_eq!(stage(&plan, "count").needs, [0, 1]);
}

#[test]
fn stages_are_sorted_topologically() {
    let plan = load_fixture("order");
    let order: Vec<&str> = plan
        .spec
        .stages
        .iter()
        .map(|stage| stage.name.as_str())
        .collect();
    assert_eq!(order, ["first", "second", "last", "apart"]);
    assert_eq!(stage(&plan, "last").needs, [0, 1]);
    let InputSource::From { name, .. } = &stage(&plan, "second").inputs[0].source else {
        panic!("expected an upstream input")
    };
    assert_eq!(name.as_deref(), Some("{{ index }}-out.txt"));
}

#[test]
fn default_tables_are_merged_and_lists_replaced() {
    let plan = load_fixture("defaults");
    let same = stage(&plan, "as-they-are");
    let changed = stage(&plan, "changed");
    let on = [
        RetryableFailureKind::Trap,
        RetryableFailureKind::AnyExit,
        RetryableFailureKind::Exit(75),
        RetryableFailureKind::Timeout,
    ];
    assert_eq!(
        (
            same.retry.max,
            same.retry.backoff_ms,
            same.retry.on.as_slice()
        ),
        (7, 250, &on[..])
    );
    assert_eq!(
        (same.args.as_slice(), same.run_ms_max),
        (&["default".to_owned()][..], 5_400_000)
    );

    let env: Vec<(&str, &str)> = changed
        .env
        .iter()
        .map(|(name, value)| (&**name, &**value))
        .collect();
    assert_eq!(env, [("A", "default"), ("B", "own"), ("C", "own")]);
    assert_eq!(changed.args, ["own"]);
    assert_eq!((changed.retry.max, changed.retry.backoff_ms), (2, 250));
    assert_eq!(
        changed.retry.on,
        [
            RetryableFailureKind::Trap,
            RetryableFailureKind::AnyExit,
            RetryableFailureKind::Timeout
        ]
    );
    assert_eq!(
        (module_of(changed).fuel_max, changed.limits.stdout_bytes_max),
        (Some(5), 2 << 20)
    );
    assert_eq!(
        (
            same.options.ok_exits.as_slice(),
            changed.options.ok_exits.as_slice()
        ),
        (&[][..], &[10, 20][..])
    );
    assert_eq!(
        (
            module_of(same).canonical_nans,
            module_of(changed).canonical_nans
        ),
        (true, false)
    );
    assert_eq!(
        (same.allows_speculation(), changed.allows_speculation()),
        (false, true)
    );
    assert_eq!(
        (changed.run_ms_max, changed.resources.memory_bytes_max),
        (86_400_000, Some(1 << 30))
    );
    assert_eq!(
        changed
            .inputs
            .iter()
            .map(|input| &*input.path)
            .collect::<Vec<_>>(),
        ["more.txt", "scene.json"]
    );
}

#[test]
fn every_key_is_reflected_in_the_spec() {
    let plan = load_fixture("everything");
    let options = &plan.spec.options;
    assert_eq!(
        (
            options.namespace.as_deref(),
            options.priority,
            options.parallel_max
        ),
        (Some("org.example.demo"), -10, Some(64))
    );
    assert_eq!(
        (options.labels["team"].as_str(), options.retention_ms),
        ("art", 7 * 24 * 3600 * 1000)
    );
    let tile = stage(&plan, "tile");
    let check = stage(&plan, "check");
    let after = stage(&plan, "after");
    assert_eq!(
        tile.resources,
        TaskResourceRequirements {
            memory_bytes_max: Some(1 << 30),
            slots: 2
        }
    );
    assert_eq!(
        tile.options.alternatives,
        [TaskResourceRequirements::with_memory(256 << 20)]
    );
    assert_eq!(
        (tile.queue_ms_max, tile.options.total_ms_max),
        (Some(3_600_000), Some(21_600_000))
    );
    assert_eq!(
        tile.outputs[1],
        OutputFileSpec {
            path: "notes.txt".into(),
            required: false,
            bytes_max: None
        }
    );
    let conditions: Vec<String> = tile
        .options
        .placement
        .require
        .iter()
        .map(ToString::to_string)
        .collect();
    assert_eq!(
        conditions,
        [
            "label.zone in (a, b)",
            "label.os not in (windows)",
            "node != anna"
        ]
    );
    assert_eq!(
        check.options.placement.require[1].to_string(),
        "memory >= 4.0GiB"
    );
    assert_eq!(
        check.options.needs_per_task,
        [PerTaskDependencySpec {
            stage: 0,
            names: vec!["x".into()]
        }]
    );
    assert_eq!(after.options.needs_finished.len(), 1);
    assert_eq!(
        (
            after.resources.slots,
            after.options.alternatives.len(),
            after.run_ms_max
        ),
        (1, 0, 600_000)
    );
}

#[test]
fn parameters_are_substituted_and_usable_in_expressions() {
    let text = fs::read_to_string(fixture_path("good/everything.toml")).unwrap();
    let set = |pairs: &[(&str, &str)]| {
        let param_values = pairs
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect();
        let options = JobFileLoadOptions {
            name: None,
            param_values,
            user_files: Some(crate::tests::unrestricted),
            list_memory_bytes_max: None,
            validate: &check_wasm_header,
            resolve: &resolve_test_module,
            submitter: None,
        };
        parse(&text, &fixture_path("good"), "everything.toml", &options)
    };
    let args = |plan: &JobReadyToSign, index| {
        let tile = stage(plan, "tile");
        let names = task_variables(tile, index, None)
            .with_params(&JobParams::new(plan.spec.options.params.clone()));
        tile.args
            .iter()
            .map(|arg| render(arg, &names).unwrap())
            .collect::<Vec<_>>()
    };
    let with_defaults = set(&[]).unwrap();
    assert_eq!(
        args(&with_defaults, 2),
        ["--x", "1", "--size", "4096", "4096", "", "fast-1"]
    );
    let small = set(&[("size", "256"), ("rows", "3"), ("mode", "exact")]);
    // `check` depends on 16 columns of `tile`, which now has only three.
    assert!(
        small
            .unwrap_err()
            .to_string()
            .contains("`tile` has no element with `x` = 10"),
        "the error should name the first missing element"
    );
    for (name, value, expected) in [
        ("siez", "1", "did you mean `size`?"),
        ("size", "many", "must be an integer"),
        ("size", "1", "must be at least 256"),
        ("mode", "slow", "must be one of `fast` and `exact`"),
        ("debug", "yes", "must be true or false"),
    ] {
        let error = set(&[(name, value)]).unwrap_err().to_string();
        assert!(error.contains(expected), "{name}={value}: {error}");
    }
}

#[test]
fn matrix_include_and_exclude_match_github_actions() {
    let plan = load_fixture("everything");
    let tile = stage(&plan, "tile");
    // 48 combinations, minus the excluded 0-3 and 1-2, plus one added by `include`.
    assert_eq!(tile.count, 47);
    let values_at = |index| {
        let names = task_variables(tile, index, None);
        ["x", "y", "quality"]
            .map(|name| names.get(name).unwrap().to_owned())
            .join("/")
    };
    assert_eq!(
        [
            values_at(0),
            values_at(1),
            values_at(2),
            values_at(3),
            values_at(4)
        ],
        ["0/1/", "0/2/", "1/1/", "1/3/", "2/1/high"]
    );
    assert_eq!([values_at(45), values_at(46)], ["15/3/", "99/1/low"]);
}

#[test]
fn json_item_fields_are_available_in_templates() {
    let plan = load_fixture("everything");
    let each = stage(&plan, "each");
    let TaskArray::Json(list) = each.elements else {
        panic!("JSON")
    };
    let items: Vec<TaskArrayParameter> =
        codec::decode(&blob_bytes(&plan, list), LIST_BYTES_MAX).unwrap();
    assert_eq!(rendered_args(each, 0, items.first()), ["a", "2", "t"]);
    assert_eq!(rendered_args(each, 1, items.get(1)), ["b", "5.0", "u"]);
    assert_eq!(
        task_variables(each, 1, items.get(1)).get("item"),
        Some(r#"{"name":"b","tags":["u","v"],"x":2.5}"#)
    );
    let scalars = self::load_fixture("each-json-scalars");
    let TaskArray::Json(list) = stage(&scalars, "hello").elements else {
        panic!("JSON")
    };
    let items: Vec<TaskArrayParameter> =
        codec::decode(&blob_bytes(&scalars, list), LIST_BYTES_MAX).unwrap();
    assert_eq!(
        items
            .iter()
            .map(|item| item.text.as_str())
            .collect::<Vec<_>>(),
        ["word", "7", "1.5", "true"]
    );
}

#[test]
fn ten_million_tasks_make_a_small_spec() {
    let sweep = load_fixture("ten-million");
    let grid = load_fixture("ten-million-points");
    assert_eq!(
        (sweep.spec.tasks(), grid.spec.tasks()),
        (10_000_000, 10_000_001)
    );
    assert!(codec::encode(&sweep.spec).len() < 1024);
    assert_eq!(
        rendered_args(stage(&grid, "point"), 9_999_999, None),
        ["2499", "3999"]
    );
}

#[test]
fn alternatives_must_agree_on_generic_resources() {
    let parse = |alternatives: &str| {
        let text =
            format!("name = 'a'\n[task.a]\ncommand = ['true']\nresources = [{alternatives}]");
        parse_job(&text, &fixture_path("good"), "job.toml")
    };
    parse("{ gpu = 1, slots = 4 }, { gpu = 1, slots = 2 }").unwrap();
    for alternatives in [
        "{ gpu = 1 }, { slots = 1 }",
        "{ slots = 1 }, { licence = 1 }",
        "{ gpu = 2 }, { gpu = 1 }",
    ] {
        let error = parse(alternatives).unwrap_err().to_string();
        assert!(
            error.contains("must be the same in every alternative"),
            "{error}"
        );
    }
}
