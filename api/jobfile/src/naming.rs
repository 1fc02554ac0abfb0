//! Validates the names and paths in a job file.

use swarm_protocol::limits::{
    DESCRIPTION_BYTES_MAX, FILE_PATH_BYTES_MAX, LONG_NAME_BYTES_MAX, NAME_BYTES_MAX,
    NAMESPACE_BYTES_MAX, PATH_COMPONENT_BYTES_MAX,
};
use swarm_protocol::{DIRECTORY_LABEL_PREFIX, RESOURCE_LABEL_PREFIX, check_label};

/// Template keywords and built-in variables, which cannot be used as matrix axis names.
const RESERVED_NAMES: &[&str] = &[
    "index", "item", "params", "true", "false", "none", "True", "False", "None", "and", "or",
    "not", "in", "is", "if", "else", "self", "loop",
];

fn ensure(condition: bool, message: impl FnOnce() -> String) -> Result<(), String> {
    if condition { Ok(()) } else { Err(message()) }
}

fn is_slug(name: &str) -> bool {
    !name.is_empty()
        && name
            .chars()
            .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-')
}

pub(super) fn check_job_name(name: &str) -> Result<(), String> {
    let rule = || {
        format!("invalid job name `{name}`: expected 1 to 63 lowercase letters, digits or hyphens")
    };
    ensure(is_slug(name) && name.len() <= NAME_BYTES_MAX, rule)
}

pub(super) fn check_namespace(text: &str) -> Result<(), String> {
    let rule = "expected dot-separated segments of lowercase letters, digits or hyphens, up to 127 characters";
    let valid = text.len() <= NAMESPACE_BYTES_MAX && text.split('.').all(is_slug);
    ensure(valid, || format!("invalid namespace `{text}`: {rule}"))
}

pub(super) fn check_description(text: &str) -> Result<(), String> {
    ensure(text.len() <= DESCRIPTION_BYTES_MAX, || {
        format!("`description` exceeds {DESCRIPTION_BYTES_MAX} bytes")
    })
}

/// Validates the name of an exported WebAssembly function.
pub(super) fn check_function_name(name: &str) -> Result<(), String> {
    let is_valid = !name.is_empty()
        && name.len() <= LONG_NAME_BYTES_MAX
        && !name.chars().any(char::is_control);
    ensure(is_valid, || {
        "`entry` must be the name of an exported function".to_owned()
    })
}

pub(super) fn check_task_name(name: &str) -> Result<(), String> {
    let has_valid_chars = name
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '_');
    let rule = || {
        format!(
            "invalid task name `{name}`: expected 1 to 63 letters, digits, hyphens or underscores"
        )
    };
    ensure(
        has_valid_chars && (1..=NAME_BYTES_MAX).contains(&name.len()),
        rule,
    )
}

pub(super) fn check_label_name(name: &str) -> Result<(), String> {
    check_label(name, "").map_err(|error| error.to_string())
}

/// Validates the name of a generic resource, such as `gpu`.
pub(super) fn check_resource_name(name: &str) -> Result<(), String> {
    check_label_name(&format!("{RESOURCE_LABEL_PREFIX}{name}"))
}

pub(super) fn check_label_value(text: &str) -> Result<(), String> {
    check_label("label", text).map_err(|error| error.to_string())
}

/// Validates that a name can be used as an identifier in templates.
pub(super) fn check_identifier(name: &str) -> Result<(), String> {
    let has_valid_chars = name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    let has_valid_start_and_len = !name.starts_with(|c: char| c.is_ascii_digit())
        && (1..=NAME_BYTES_MAX).contains(&name.len());
    ensure(has_valid_chars && has_valid_start_and_len, || {
        format!(
            "invalid template variable name `{name}`: expected letters, digits or underscores, not starting with a digit"
        )
    })
}

pub(super) fn check_axis_name(name: &str) -> Result<(), String> {
    check_identifier(name)?;
    let message = || format!("`{name}` is reserved in templates; choose another name for the axis");
    ensure(!RESERVED_NAMES.contains(&name), message)
}

pub(super) fn check_env_name(name: &str) -> Result<(), String> {
    let is_malformed = name.is_empty() || name.len() > LONG_NAME_BYTES_MAX || name.contains('=');
    let rule = || {
        format!(
            "invalid environment variable name `{name}`: expected up to 252 characters without `=`"
        )
    };
    ensure(!is_malformed && !name.chars().any(char::is_control), rule)?;
    let reserved = || format!("cannot set `{name}`: the `SWARM_` prefix is reserved");
    ensure(!name.starts_with("SWARM_"), reserved)
}

/// Validates the path of a shared directory. Nodes advertise it as a label, which limits its
/// length.
pub fn check_shared_dir(path: &str) -> Result<(), String> {
    let is_normalized = path.strip_prefix('/').is_some_and(|relative| {
        relative
            .split('/')
            .all(|part| !matches!(part, "" | "." | ".."))
    });
    ensure(is_normalized, || {
        format!("`{path}` must be a normalized absolute path, such as /mnt/nas")
    })?;
    check_label_name(&format!("{DIRECTORY_LABEL_PREFIX}{path}"))
        .map_err(|_| format!("the path `{path}` is too long to advertise to other nodes"))
}

/// Validates an input path under `/in`. `.` refers to `/in` itself.
pub(super) fn check_input_path(path: &str) -> Result<(), String> {
    if path == "." {
        return Ok(());
    }
    let require =
        |condition: bool, reason: &str| ensure(condition, || format!("the path `{path}` {reason}"));
    ensure(!path.is_empty(), || {
        "input path must not be empty".to_owned()
    })?;
    require(!path.starts_with('/'), "must be relative to `/in`")?;
    require(
        !path.contains("{{"),
        "cannot be a template; end it with `/` to keep each item's file name",
    )?;
    let has_valid_chars = !path.contains('\\') && !path.chars().any(char::is_control);
    require(
        has_valid_chars,
        "must not contain backslashes or control characters",
    )?;
    // A trailing slash denotes a directory in which an item keeps its file name.
    let parts = || path.strip_suffix('/').unwrap_or(path).split('/');
    require(
        !parts().any(|part| matches!(part, "" | "." | "..")),
        "must not contain `..`, `.` or empty components",
    )?;
    let short = path.len() <= FILE_PATH_BYTES_MAX
        && parts().all(|part| part.len() <= PATH_COMPONENT_BYTES_MAX);
    let rule = format!(
        "exceeds {FILE_PATH_BYTES_MAX} bytes in total or {PATH_COMPONENT_BYTES_MAX} bytes per component"
    );
    require(short, &rule)
}
