//! Tests template rendering and its resource limits.

use swarm_protocol::{
    BlobRef, Hash, InputSource, InputSpec, InputStagingMode, OutputFileSpec, ParameterMatrixAxis,
    RetryPolicy, StageOptions, StageSpec, StdinSource, TaskArray, TaskArrayParameter,
    TaskOutputLimits, TaskParameterFiles, TaskResourceRequirements, UpstreamOutputSelector,
    WasmModuleProgram,
};

use super::super::{STRING_BYTES_MAX, TemplateVariables, mentions_index, render, task_variables};

fn stage(elements: TaskArray) -> StageSpec {
    StageSpec {
        name: "a".into(),
        program: WasmModuleProgram::new(Hash::of(b"")).into(),
        args: Vec::new(),
        env: Vec::new(),
        stdin: StdinSource::Empty,
        count: 100,
        shard_tasks: 64,
        elements,
        inputs: Vec::new(),
        outputs: Vec::new(),
        needs: Vec::new(),
        retry: RetryPolicy {
            max: 0,
            lost_max: 0,
            backoff_ms: 0,
            backoff_ms_max: 0,
            on: Vec::new(),
        },
        run_ms_max: 1,
        queue_ms_max: None,
        resources: TaskResourceRequirements::with_memory(1),
        limits: TaskOutputLimits {
            stdout_bytes_max: 1,
            outputs_bytes_max: 1,
        },
        options: StageOptions::default(),
    }
}

fn variables_for_item(text: &str) -> TemplateVariables {
    variables_for(TaskArray::List(Hash::of(b"")), text)
}

fn variables_for(elements: TaskArray, text: &str) -> TemplateVariables {
    task_variables(&stage(elements), 3, Some(&TaskArrayParameter::text(text)))
}

#[test]
fn expressions_evaluate_as_in_jinja() {
    let names = variables_for_item("in/photo 1.png");
    let rendered = |template: &str| render(template, &names).unwrap();
    assert_eq!(rendered("no braces { } }} here"), "no braces { } }} here");
    assert_eq!(rendered("{{index}}/{{ item }}"), "3/in/photo 1.png");
    assert_eq!(
        rendered("{{ item|split('/')|last|replace(' ', '_')|upper }}"),
        "PHOTO_1.PNG"
    );
    assert_eq!(
        rendered("{{ '%03d-%s'|format(index, item[:2]) }}"),
        "003-in"
    );
    assert_eq!(rendered("{{ ['a', 'b', 'c'][index % 3] }}"), "a");
    assert_eq!(rendered("{{ (index * 2.5)|round|int }}"), "8");
    assert_eq!(
        rendered("{{ '}}' ~ \"{{\" }}{{ {'k': 'v'}['k'] }}"),
        "}}{{v"
    );
    assert_eq!(rendered("{{ 'even' if index % 2 == 0 else 'odd' }}"), "odd");
    assert_eq!(rendered(r"\def\who{{{ index }}}"), r"\def\who{3}");
    assert_eq!(
        rendered("{{ item|dirname }}|{{ item|basename }}|{{ item|splitext|first }}"),
        "in|photo 1.png|in/photo 1"
    );
}

#[test]
fn file_item_has_name_stem_and_dir() {
    let variables_for_file = |path: &str| {
        let item = TaskArrayParameter {
            text: path.into(),
            source: TaskParameterFiles::File(BlobRef {
                hash: Hash::of(b""),
                len: 0,
            }),
        };
        task_variables(&stage(TaskArray::List(Hash::of(b""))), 0, Some(&item))
    };
    let rendered = |path: &str| {
        render(
            "{{ item.dir }}|{{ item.stem|upper }}|{{ item.name }}",
            &variables_for_file(path),
        )
        .unwrap()
    };
    assert_eq!(
        [rendered("in/a/cat.tar.gz"), rendered("cat")],
        ["in/a|CAT.TAR|cat.tar.gz", ".|CAT|cat"]
    );
    let both = "{{ item.stem ~ ' of ' ~ item }} {{ item|split('/')|last }}";
    assert_eq!(
        render(both, &variables_for_file("in/cat.png")).unwrap(),
        "cat of in/cat.png cat.png"
    );
    assert!(
        render("{{ item.size }}", &variables_for_file("in/cat.png"))
            .unwrap_err()
            .to_string()
            .contains("no such attribute or index")
    );
}

#[test]
fn only_numeric_strings_can_be_multiplied() {
    assert_eq!(
        render("{{ item * 10 }}", &variables_for_item("12")).unwrap(),
        "120"
    );
    let error = render("{{ item * 10 }}", &variables_for_item("ab"))
        .unwrap_err()
        .to_string();
    assert_eq!(
        error,
        "cannot multiply `item`: its value `ab` is not a number"
    );
}

#[test]
fn indexing_a_string_is_rejected_with_a_hint_to_split() {
    let names = variables_for_item("ada 1815 London");
    assert_eq!(
        render("{{ (item|split)[1] }}/{{ (item|split).2|upper }}", &names).unwrap(),
        "1815/LONDON"
    );
    assert_eq!(render("{{ item[:3] }}", &names).unwrap(), "ada");
    for mistaken in [
        "{{ item.1 }}",
        "{{ item[1] }}",
        "{{ item[ -1 ] }}",
        "{{ 'x' ~ item .0 }}",
    ] {
        let error = render(mistaken, &names).unwrap_err().to_string();
        assert!(
            error.contains("to select a column, use `(item|split)[1]`"),
            "{mistaken}: {error}"
        );
    }
    assert!(
        render("{{ (item|split)[9] }}", &names)
            .unwrap_err()
            .to_string()
            .contains("no such attribute or index")
    );
    let json = variables_for(
        TaskArray::Json(Hash::of(b"")),
        r#"{"list":[7,8],"name":"ada"}"#,
    );
    assert_eq!(
        render("{{ item.list.1 }}{{ item.list[0] }}", &json).unwrap(),
        "87"
    );
    assert!(render("{{ item.name[0] }}", &json).is_err());
}

#[test]
fn booleans_are_spelled_as_in_json() {
    let item = r#"{"on":true,"list":[false],"title":"True Grit"}"#;
    let json = variables_for(TaskArray::Json(Hash::of(b"")), item);
    for (expression, expected) in [
        ("item.on", "true"),
        ("index < 0", "false"),
        ("item.title ~ '=' ~ item.list[0]", "True Grit=false"),
        ("'--on=%s'|format(item.on)", "--on=true"),
        ("'True' if item.on == true else 'False'", "True"),
        ("item.on|int", "1"),
    ] {
        let rendered = render(&format!("{{{{ {expression} }}}}"), &json);
        assert_eq!(rendered.unwrap(), expected, "{expression}");
    }
}

#[test]
fn canonical_numbers_support_comparison_and_arithmetic() {
    let axis = |value: &str| ParameterMatrixAxis {
        name: "x".into(),
        values: vec![value.into()],
    };
    let rendered = |value: &str, template: &str| {
        render(
            template,
            &task_variables(&stage(TaskArray::Matrix(vec![axis(value)])), 0, None),
        )
        .unwrap()
    };
    assert_eq!(
        rendered(
            "0.5",
            "{{ 'low' if x < 0.7 else 'high' }} {{ x + x }} {{ x }}"
        ),
        "low 1.0 0.5"
    );
    assert_eq!(rendered("1.50", "{{ x ~ '' }}"), "1.50");
    let long = variables_for(
        TaskArray::Json(Hash::of(b"")),
        r#"{"id":12345678901234567890}"#,
    );
    assert_eq!(
        render("{{ item.id }}", &long).unwrap(),
        "12345678901234567890"
    );
}

#[test]
fn a_value_with_leading_zeros_stays_text() {
    let axis = ParameterMatrixAxis {
        name: "x".into(),
        values: vec!["007".into(), "7".into()],
    };
    let stage = stage(TaskArray::Matrix(vec![axis]));
    assert_eq!(
        render("{{ x ~ '' }}", &task_variables(&stage, 0, None)).unwrap(),
        "007"
    );
    assert_eq!(
        render("{{ x + 1 }}", &task_variables(&stage, 1, None)).unwrap(),
        "8"
    );
}

#[test]
fn undefined_variable_in_untaken_branch_is_rejected() {
    let error = render("{{ index if true else nobody }}", &variables_for_item("a")).unwrap_err();
    assert_eq!(
        error.to_string(),
        "undefined variable `nobody`; this task defines `index` and `item`"
    );
}

#[test]
fn oversized_templates_and_results_are_rejected() {
    let names = variables_for_item(&"long ".repeat(2000));
    let oversized = [
        "{{ 'a' * 100000000 }}".to_owned(),
        "{{ item * 100000000 }}".to_owned(),
        "{{ [[1] * 100000] * 100000 }}".to_owned(),
        "{{ (1, 2) * 100000000 }}".to_owned(),
        "{{ index|upper * 100000000 }}".to_owned(),
        "{{ item|replace('', item) }}".to_owned(),
        "{{ '%999999999d'|format(index) }}".to_owned(),
        "{{ '%*d'|format(99999999, index) }}".to_owned(),
        "{{ item ~ item ~ item ~ item ~ item ~ item ~ item }}".to_owned(),
        "{{ range(100000) }}".to_owned(),
        "{{ index".repeat(1000),
        format!("{{{{ {}index{} }}}}", "(".repeat(500), ")".repeat(500)),
        format!("{{{{ {}1{} }}}}", "[".repeat(400), "]".repeat(400)),
        format!("{{{{ index{} }}}}", "**9".repeat(300)),
        "{{ item }}".repeat(STRING_BYTES_MAX / 10),
        "x".repeat(STRING_BYTES_MAX + 1),
    ];
    for template in oversized {
        let rendered = render(&template, &names);
        assert!(rendered.is_err(), "{template:.60} gave {rendered:.100?}");
    }
}

#[test]
fn long_operator_chains_terminate() {
    for chain in [
        "-",
        "not ",
        "1+",
        "1 if 1 else ",
        "1 and ",
        "''~",
        "index|abs - ",
    ] {
        let template = format!("{{{{ {}1 }}}}", chain.repeat(1000 / chain.len()));
        let _ = render(&template, &variables_for_item("a"));
    }
}

#[test]
fn malformed_stage_from_peer_does_not_panic() {
    let axis = |values: &[&str]| ParameterMatrixAxis {
        name: "x".into(),
        values: values.iter().map(|&value| value.to_owned()).collect(),
    };
    let impossible = stage(TaskArray::Matrix(vec![axis(&["a"]), axis(&[])]));
    let rendered = task_variables(&impossible, u32::MAX, None);
    assert_eq!(rendered.iter().collect::<Vec<_>>(), ["index", "x", "x"]);
    assert_eq!(
        task_variables(&stage(TaskArray::Numbers { start: i64::MAX }), 9, None).get("item"),
        Some("9223372036854775807")
    );
}

#[test]
fn index_is_found_in_every_kind_of_template() {
    let placements: [fn(&mut StageSpec, String); 6] = [
        |stage, text| stage.args.push(text),
        |stage, text| stage.env.push(("NAME".into(), text)),
        |stage, text| stage.stdin = StdinSource::Text(text),
        |stage, text| stage.outputs.push(OutputFileSpec::required(text)),
        |stage, text| {
            stage
                .inputs
                .push(earlier_output(UpstreamOutputSelector::Files(text), None))
        },
        |stage, text| {
            stage
                .inputs
                .push(earlier_output(UpstreamOutputSelector::Stdout, Some(text)))
        },
    ];
    for (position, place) in placements.into_iter().enumerate() {
        let mut stage = stage(TaskArray::One);
        place(&mut stage, "part-{{ index + 1 }}".into());
        assert!(mentions_index(&stage), "placement {position}");
    }
}

#[test]
fn index_as_plain_text_or_as_a_field_is_no_reference() {
    let mentions = |arg: &str| {
        mentions_index(&StageSpec {
            args: vec![arg.into()],
            ..stage(TaskArray::One)
        })
    };
    for arg in [
        "samtools index {{ item }}",
        "index.html",
        "{{ item.index }}",
        "{{ 'index' }}",
        "{{ params.index }}",
    ] {
        assert!(!mentions(arg), "{arg}");
    }
    let too_long = format!("{{{{ 1{} }}}}", " + 1".repeat(10_000));
    for arg in [
        "echo $SWARM_INDEX",
        "{{ '%03d' | format(index) }}",
        "{{ unclosed",
        &too_long,
    ] {
        assert!(mentions(arg), "{arg}");
    }
}

fn earlier_output(output: UpstreamOutputSelector, name: Option<String>) -> InputSpec {
    InputSpec {
        path: "parts".into(),
        source: InputSource::From {
            stage: 0,
            output,
            name,
        },
        workdir: InputStagingMode::Absent,
    }
}
