//! Tests that `docs/limits.md` matches the limits in the code.

use std::fs;
use std::ops::RangeInclusive;

use swarm_protocol::limits::UPLOAD_BYTES_MAX;
use swarm_protocol::modules::{MODULE_DESCRIPTION_BYTES_MAX, MODULE_NAME_CHARS_MAX};
use swarm_protocol::output_packs::OUTPUT_FILES_MAX;
use swarm_protocol::{
    CONSTRAINTS_MAX, Hash, JOB_SPEC_BYTES_MAX, LABEL_NAME_CHARS_MAX, LABEL_VALUE_CHARS_MAX,
    LABELS_MAX, OUTPUTS_MAX, STAGE_TASKS_MAX, STAGES_MAX, StageSpec, WasmModuleProgram, limits,
};

use super::super::fan_out::MATRIX_OVERRIDES_MAX;
use super::super::inputs::STDIN_BYTES_MAX;
use super::super::keys::{
    MEMORY_BYTES_RANGE, OUTPUTS_BYTES_RANGE, RETRIES_RANGE, SLOTS_RANGE, STDOUT_BYTES_RANGE,
};
use super::super::{
    GLOB_FILES_MAX, JOB_FILE_BYTES_MAX, LIST_BYTES_MAX, MODULE_BYTES_MAX, STRING_BYTES_MAX,
    UPSTREAM_FILES_MAX, template, walk,
};
use super::fixture_path;

/// Formats a number with thousands separators, such as `16,384`.
fn format_number(number: impl TryInto<u64>) -> String {
    let digits = number.try_into().ok().unwrap().to_string();
    let groups = digits
        .as_bytes()
        .rchunks(3)
        .rev()
        .map(|group| str::from_utf8(group).unwrap());
    groups.collect::<Vec<_>>().join(",")
}

/// Formats a size in binary units, such as `64 KiB`.
fn format_size(bytes: impl TryInto<u64>) -> String {
    let bytes = bytes.try_into().ok().unwrap();
    let units = [
        (1 << 40, "TiB"),
        (1 << 30, "GiB"),
        (1 << 20, "MiB"),
        (1 << 10, "KiB"),
    ];
    let fitting = units
        .into_iter()
        .find(|(unit, _)| bytes.is_multiple_of(*unit));
    fitting.map_or_else(
        || "1 byte".to_owned(),
        |(unit, name)| format!("{} {name}", bytes / unit),
    )
}

fn format_default_and_range(default: u64, range: &RangeInclusive<u64>) -> String {
    format!(
        "{}; {} to {}",
        format_size(default),
        format_size(*range.start()),
        format_size(*range.end())
    )
}

#[test]
fn documented_limits_match_the_code() {
    let root = fixture_path("good").ancestors().nth(5).unwrap().to_owned();
    let documented = fs::read_to_string(root.join("docs/limits.md")).unwrap();
    let default = StageSpec::new("usual", WasmModuleProgram::new(Hash::of(b"wasm")).into());
    let characters = |max: usize| format!("{max} characters");
    let attempts = |default: u16| {
        format!(
            "{default}; {} to {}",
            RETRIES_RANGE.start(),
            RETRIES_RANGE.end()
        )
    };
    for (what, limit) in [
        ("Job file size", format_size(JOB_FILE_BYTES_MAX)),
        (
            "Job spec size, excluding lists and files",
            format_size(JOB_SPEC_BYTES_MAX),
        ),
        ("Stages per job", format_number(STAGES_MAX)),
        ("Tasks per stage", format_number(STAGE_TASKS_MAX)),
        ("Job or task name", characters(limits::NAME_BYTES_MAX)),
        (
            "Description",
            format!("{} bytes", format_number(limits::DESCRIPTION_BYTES_MAX)),
        ),
        ("Labels", format_number(LABELS_MAX)),
        (
            "Label name, on a job or node",
            characters(LABEL_NAME_CHARS_MAX),
        ),
        ("Label value", characters(LABEL_VALUE_CHARS_MAX)),
        ("Parameters", format_number(limits::PARAMS_MAX)),
        (
            "Parameter value",
            format!("{} bytes", format_number(limits::PARAM_BYTES_MAX)),
        ),
        (
            "Values per matrix axis",
            format_number(limits::AXIS_VALUES_MAX),
        ),
        ("Axes per matrix", format_number(limits::AXES_MAX)),
        (
            "Combinations of a matrix with `exclude` or `include`",
            format_number(limits::COMBINATIONS_MAX),
        ),
        (
            "Entries in `exclude`, and in `include`",
            format_number(MATRIX_OVERRIDES_MAX),
        ),
        ("Conditions in `where`", format_number(CONSTRAINTS_MAX)),
        (
            "Alternatives in `resources`",
            format_number(limits::ALTERNATIVES_MAX),
        ),
        ("Size of an `each` file", format_size(LIST_BYTES_MAX)),
        (
            "Line, value or rendered string",
            format_size(STRING_BYTES_MAX),
        ),
        (
            "Template expression (`{{ }}`)",
            format!("{} bytes", format_number(template::EXPRESSION_BYTES_MAX)),
        ),
        (
            "Arguments and environment variables per task",
            format_size(template::ARGS_ENV_BYTES_MAX),
        ),
        (
            "Files per `dir`, `glob` or `files`",
            format_number(GLOB_FILES_MAX),
        ),
        ("Directory depth", format_number(walk::DEPTH_MAX)),
        ("Entries in `inputs`", format_number(limits::INPUTS_MAX)),
        (
            "Input or output path",
            format!("{} bytes", limits::FILE_PATH_BYTES_MAX),
        ),
        (
            "Path component",
            format!("{} bytes", limits::PATH_COMPONENT_BYTES_MAX),
        ),
        (
            "Source tasks per `from` input",
            format_number(UPSTREAM_FILES_MAX),
        ),
        (
            "Standard input from a file or an earlier task",
            format_size(STDIN_BYTES_MAX),
        ),
        (
            "Memory",
            format_default_and_range(
                default.resources.memory_bytes_max.unwrap(),
                &(*MEMORY_BYTES_RANGE.start()..=limits::MEMORY_BYTES_MAX),
            ),
        ),
        (
            "Memory of a command",
            format_default_and_range(0, &MEMORY_BYTES_RANGE).replacen(
                "0 TiB",
                "what the node offers",
                1,
            ),
        ),
        (
            "Slots",
            format!(
                "1; {} to {}",
                SLOTS_RANGE.start(),
                format_number(*SLOTS_RANGE.end())
            ),
        ),
        (
            "Standard output, and standard error",
            format_default_and_range(default.limits.stdout_bytes_max, &STDOUT_BYTES_RANGE),
        ),
        (
            "Total output size",
            format_default_and_range(default.limits.outputs_bytes_max, &OUTPUTS_BYTES_RANGE),
        ),
        ("Entries in `outputs`", format_number(OUTPUTS_MAX)),
        ("Output files", format_number(OUTPUT_FILES_MAX)),
        ("Size of an uploaded file", format_size(UPLOAD_BYTES_MAX)),
        (
            "Retries of failures in `retry.on`",
            attempts(default.retry.max),
        ),
        ("Retries after lost nodes", attempts(default.retry.lost_max)),
        ("Module size", format_size(MODULE_BYTES_MAX)),
        (
            "Name of a published module",
            characters(MODULE_NAME_CHARS_MAX),
        ),
        (
            "Description of a published module",
            format!("{} bytes", format_number(MODULE_DESCRIPTION_BYTES_MAX)),
        ),
    ] {
        assert!(
            documented.contains(&format!("\n| {what} | {limit} |")),
            "{what}: {limit}"
        );
    }
}
