//! Renders the `{{ }}` templates in a job's strings with a task's variables.
//!
//! Even for a malicious template, rendering does no I/O, terminates quickly and uses a bounded amount of
//! memory. There are no loops, assignments or macros, so the work is bounded by the expression's
//! length. `*`, the only operator that could grow a string without bound, accepts only numbers.
//!
//! See also: `swarm_protocol::StageSpec`, which documents which strings are templates.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::{Arc, LazyLock};

use minijinja::value::{Object, ObjectRepr, Rest, ValueKind, ValueOrKwargs};
use minijinja::{Environment, Error, ErrorKind, State, UndefinedBehavior, Value, filters};
use swarm_protocol::{
    InputSource, InvalidRelativePathError, RelativePath, StageSpec, StdinSource, TaskArray,
    TaskArrayParameter, TaskParameterFiles, UpstreamOutputSelector,
};

use super::error::format_list;

/// Maximum size of a template and of its rendered text: half of Linux's limit for one argument.
pub const STRING_BYTES_MAX: usize = 64 * 1024;
/// Maximum total size of a task's arguments and environment: half the job spec limit, so that
/// several tasks fit.
pub const ARGS_ENV_BYTES_MAX: usize = 128 * 1024;
/// Maximum size of the expression between `{{` and `}}`, which bounds how much text it can build
/// from variables.
pub(super) const EXPRESSION_BYTES_MAX: usize = 1024;
/// Maximum number of digits in a `format` width or precision, which limits padding to 999
/// characters.
const FORMAT_DIGITS_MAX: usize = 3;
/// Maximum nesting depth of an expression, far above what real templates use.
const NESTING_MAX: usize = 64;
/// Maximum nesting depth of lists, maps and argument lists. Converting a collection to text escapes
/// its strings, so each level can double their size.
const COLLECTION_NESTING_MAX: usize = 3;

/// The variables available to one task's templates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TemplateVariables {
    entries: Vec<TemplateVariable>,
    params: JobParams,
}

/// A job's parameter values, shared between the template variables of all its tasks.
pub type JobParams = Arc<BTreeMap<String, String>>;

#[derive(Clone, Debug, PartialEq, Eq)]
struct TemplateVariable {
    name: Cow<'static, str>,
    /// The environment variable that exposes this value to the task.
    env_name: Cow<'static, str>,
    text: String,
    kind: TemplateVariableKind,
}

/// How a template variable's text is interpreted in expressions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TemplateVariableKind {
    Text,
    /// A number if the text is in canonical number format, or else a string: `007` and `1.50`
    /// remain strings.
    Scalar,
    /// A file path with the attributes `name`, `stem` and `dir`.
    File,
    /// A JSON value. Objects and arrays can be indexed.
    Json,
}

/// A file path that templates can access as `{{ item.name }}`, `{{ item.stem }}` and `{{ item.dir
/// }}`.
#[derive(Debug)]
struct FilePathTemplateVariable(String);

fn path_attribute(path: &str, part: &str) -> Option<String> {
    let path = Path::new(path);
    let part = match part {
        "name" => path.file_name(),
        "stem" => path.file_stem(),
        "dir" => path.parent().map(|dir| {
            if dir == Path::new("") {
                OsStr::new(".")
            } else {
                dir.as_os_str()
            }
        }),
        _ => None,
    };
    part.and_then(OsStr::to_str).map(str::to_owned)
}

/// Splits a path into its root and its extension (including the dot), like Python's
/// `os.path.splitext`.
fn splitext(path: Cow<'_, str>) -> Vec<String> {
    let trimmed = path.trim_end_matches('/');
    let extension = Path::new(trimmed)
        .extension()
        .and_then(|extension| extension.to_str());
    // `Path` ignores a trailing `/.`, so the text need not end with the extension.
    let root = extension
        .and_then(|extension| trimmed.strip_suffix(extension)?.strip_suffix('.'))
        .unwrap_or(trimmed);
    vec![root.to_owned(), path[root.len()..].to_owned()]
}

impl Object for FilePathTemplateVariable {
    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        path_attribute(&self.0, key.as_str()?).map(Value::from)
    }

    fn render(self: &Arc<Self>, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A boolean that is spelled as in JSON and TOML. MiniJinja's own become `True` and `False`.
#[derive(Debug)]
struct LowercaseBoolean(bool);

impl Object for LowercaseBoolean {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Plain
    }

    fn is_true(self: &Arc<Self>) -> bool {
        self.0
    }

    fn render(self: &Arc<Self>, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Replaces each boolean in a context with a [`LowercaseBoolean`].
fn with_lowercase_booleans(value: Value) -> Value {
    let children = || value.try_iter().into_iter().flatten();
    match value.kind() {
        ValueKind::Bool => Value::from_object(LowercaseBoolean(value.is_true())),
        ValueKind::Seq => children().map(with_lowercase_booleans).collect(),
        ValueKind::Map
            if value
                .downcast_object_ref::<FilePathTemplateVariable>()
                .is_none() =>
        {
            Value::from_pairs(children().map(|key| {
                let child = value.get_item(&key).unwrap_or_default();
                (key, with_lowercase_booleans(child))
            }))
        }
        _ => value,
    }
}

/// Returns a task's template variables: `index`, plus `item` for an array or list, or the axes of a
/// matrix. The `item` argument is ignored unless the stage has a list.
pub fn task_variables(
    stage: &StageSpec,
    index: u32,
    item: Option<&TaskArrayParameter>,
) -> TemplateVariables {
    let item_variable = |kind, text: String| TemplateVariable {
        name: "item".into(),
        env_name: "SWARM_ITEM".into(),
        text,
        kind,
    };
    let number = stage.options.first_index.saturating_add(index);
    let name = "index".into();
    let env_name = "SWARM_INDEX".into();
    let mut entries = vec![TemplateVariable {
        name,
        env_name,
        text: number.to_string(),
        kind: TemplateVariableKind::Scalar,
    }];
    match (&stage.elements, item) {
        (TaskArray::Json(_), Some(item)) => {
            entries.push(item_variable(TemplateVariableKind::Json, item.text.clone()))
        }
        (TaskArray::Numbers { start }, _) => {
            entries.push(item_variable(
                TemplateVariableKind::Scalar,
                start.saturating_add(i64::from(index)).to_string(),
            ));
        }
        (TaskArray::List(_), Some(item)) => {
            let is_file = matches!(
                item.source,
                TaskParameterFiles::File(_) | TaskParameterFiles::SharedFile(_)
            );
            entries.push(item_variable(
                if is_file {
                    TemplateVariableKind::File
                } else {
                    TemplateVariableKind::Text
                },
                item.text.clone(),
            ));
        }
        (TaskArray::Matrix(_) | TaskArray::Combinations { .. }, _) => {
            entries.extend(
                stage
                    .elements
                    .values(index)
                    .into_iter()
                    .map(|(name, text)| {
                        let env_name = format!("SWARM_MATRIX_{}", name.to_ascii_uppercase()).into();
                        TemplateVariable {
                            name: name.to_owned().into(),
                            env_name,
                            text: text.into(),
                            kind: TemplateVariableKind::Scalar,
                        }
                    }),
            );
        }
        (TaskArray::One | TaskArray::List(_) | TaskArray::Json(_), _) => {}
    }
    TemplateVariables {
        entries,
        params: JobParams::default(),
    }
}

impl TemplateVariable {
    /// Converts the variable to a template value. A file is an object only if the expression uses
    /// its attributes, because filters need a string.
    fn value(&self, uses_attributes: bool) -> Value {
        match self.kind {
            TemplateVariableKind::File if uses_attributes => {
                Value::from_object(FilePathTemplateVariable(self.text.clone()))
            }
            TemplateVariableKind::Scalar => parse_scalar(&self.text),
            TemplateVariableKind::Json => self.parse_json().map_or_else(
                || Value::from(self.text.as_str()),
                |json| json_to_value(&json, false),
            ),
            TemplateVariableKind::File | TemplateVariableKind::Text => {
                Value::from(self.text.as_str())
            }
        }
    }

    /// Converts the variable for a numbers-only expression, or returns `None` if it is not numeric.
    fn numeric_value(&self) -> Option<Value> {
        self.parse_json()
            .map(|json| json_to_value(&json, true))
            .or_else(|| parse_number(&self.text))
    }

    fn parse_json(&self) -> Option<serde_json::Value> {
        let has_fields =
            self.kind == TemplateVariableKind::Json && self.text.starts_with(['{', '[']);
        has_fields
            .then(|| serde_json::from_str(&self.text).ok())
            .flatten()
    }
}

fn parse_number(text: &str) -> Option<Value> {
    let float = || {
        text.parse::<f64>()
            .ok()
            .filter(|float| float.is_finite())
            .map(Value::from)
    };
    text.parse::<i64>().ok().map(Value::from).or_else(float)
}

/// Parses a float, but only if formatting it reproduces the text exactly.
fn parse_canonical_float(text: &str) -> Option<f64> {
    let looks_numeric = text.starts_with(|c: char| c.is_ascii_digit() || c == '-');
    let float = looks_numeric.then(|| text.parse::<f64>().ok()).flatten();
    float.filter(|float| float.is_finite() && Value::from(*float).to_string() == text)
}

/// Converts text to a number if it is in canonical number format, or else to a string.
fn parse_scalar(text: &str) -> Value {
    let integer = text
        .parse()
        .ok()
        .filter(|number: &i64| number.to_string() == text);
    integer
        .map(Value::from)
        .or_else(|| parse_canonical_float(text).map(Value::from))
        .unwrap_or_else(|| Value::from(text))
}

/// Converts JSON to a template value. If `numeric` is set, non-numeric leaves become undefined.
fn json_to_value(value: &serde_json::Value, numeric: bool) -> Value {
    use serde_json::Value as Json;
    match value {
        // A number with too many digits for arithmetic remains a string.
        Json::Number(number) if numeric => {
            parse_number(&number.to_string()).unwrap_or(Value::UNDEFINED)
        }
        Json::Number(number) => parse_scalar(&number.to_string()),
        Json::Array(items) => items
            .iter()
            .map(|item| json_to_value(item, numeric))
            .collect(),
        Json::Object(fields) => Value::from_pairs(
            fields
                .iter()
                .map(|(name, value)| (name.clone(), json_to_value(value, numeric))),
        ),
        _ if numeric => Value::UNDEFINED,
        Json::String(text) => Value::from(text.as_str()),
        Json::Bool(boolean) => Value::from(*boolean),
        Json::Null => Value::from(""),
    }
}

impl TemplateVariables {
    /// Creates variables that contain only the job parameters, for rendering before tasks exist.
    pub(super) fn from_params(params: &BTreeMap<String, String>) -> Self {
        Self {
            entries: Vec::new(),
            params: Arc::new(params.clone()),
        }
    }

    /// Adds the job's parameters to the variables.
    #[must_use]
    pub fn with_params(self, params: &JobParams) -> Self {
        Self {
            params: Arc::clone(params),
            ..self
        }
    }

    /// Returns the text of a variable, or of a parameter given as `params.NAME`.
    pub fn get(&self, name: &str) -> Option<&str> {
        let param = || {
            self.params
                .get(name.strip_prefix("params.")?)
                .map(String::as_str)
        };
        self.entry(name)
            .map(|entry| entry.text.as_str())
            .or_else(param)
    }

    /// Iterates over the variable names in definition order.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.entries.iter().map(|entry| &*entry.name)
    }

    /// Rejects an undefined variable, or a non-numeric one if `numeric` is set.
    fn check(&self, path: &str, numeric: bool) -> Result<(), String> {
        let segments = if path.starts_with("params.") { 2 } else { 1 };
        let name = path.split('.').take(segments).collect::<Vec<_>>().join(".");
        let Some(text) = self.get(&name) else {
            let params: Vec<String> = self
                .params
                .keys()
                .map(|name| format!("params.{name}"))
                .collect();
            let known = format_list(self.iter().chain(params.iter().map(String::as_str)));
            return Err(format!(
                "undefined variable `{name}`; this task defines {known}"
            ));
        };
        let number = self
            .entry(&name)
            .map_or_else(|| parse_number(text), TemplateVariable::numeric_value);
        if !numeric || number.is_some() {
            return Ok(());
        }
        Err(format!(
            "cannot multiply `{name}`: its value `{text}` is not a number"
        ))
    }

    /// Builds the evaluation context. If `numeric` is set (for expressions with `*`), it contains
    /// only numbers.
    fn context(&self, numeric: bool, uses_attributes: bool) -> Value {
        let value = |entry: &TemplateVariable| {
            if numeric {
                entry.numeric_value()
            } else {
                Some(entry.value(uses_attributes))
            }
        };
        let entries = self
            .entries
            .iter()
            .filter_map(|entry| Some((entry.name.clone(), value(entry)?)));
        let params = (!self.params.is_empty())
            .then(|| (Cow::Borrowed("params"), self.params_value(numeric)));
        Value::from_pairs(entries.chain(params))
    }

    fn params_value(&self, numeric: bool) -> Value {
        let value = |text: &String| match text.as_str() {
            "true" | "false" if !numeric => Some(Value::from(text == "true")),
            text if numeric => parse_number(text),
            text => Some(parse_scalar(text)),
        };
        Value::from_pairs(
            self.params
                .iter()
                .filter_map(|(name, text)| Some((name.clone(), value(text)?))),
        )
    }

    /// Returns the task's environment variables: `SWARM_INDEX`, `SWARM_ITEM`, and `SWARM_MATRIX_X`
    /// for each matrix axis.
    pub fn environment(&self) -> impl Iterator<Item = (&str, &str)> {
        self.entries
            .iter()
            .map(|entry| (&*entry.env_name, entry.text.as_str()))
    }

    fn entry(&self, name: &str) -> Option<&TemplateVariable> {
        self.entries.iter().find(|entry| entry.name == name)
    }
}

/// An error rendering a template.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RenderError {
    /// The template or its rendered text exceeds [`STRING_BYTES_MAX`].
    #[error("the template or its rendered text exceeds {STRING_BYTES_MAX} bytes")]
    TooLong,
    /// A task's arguments and environment together exceed [`ARGS_ENV_BYTES_MAX`].
    #[error("the arguments and environment exceed {ARGS_ENV_BYTES_MAX} bytes in total")]
    ArgsAndEnvTooLarge,
    /// The template has invalid syntax or an expression that failed to evaluate.
    #[error("{reason}")]
    Invalid {
        reason: String,
        /// The offending part of the template's source.
        fragment: String,
    },
}

impl RenderError {
    fn invalid(reason: impl Into<String>, fragment: impl Into<String>) -> Self {
        Self::Invalid {
            reason: reason.into(),
            fragment: fragment.into(),
        }
    }

    /// Returns the part of the template that caused the error, if known.
    pub(super) fn fragment(&self) -> Option<&str> {
        if let Self::Invalid { fragment, .. } = self {
            Some(fragment)
        } else {
            None
        }
    }
}

/// Renders a template with a task's variables.
pub fn render(template: &str, variables: &TemplateVariables) -> Result<String, RenderError> {
    if template.len() > STRING_BYTES_MAX {
        return Err(RenderError::TooLong);
    }
    if template.contains("{%") {
        return Err(RenderError::invalid(
            "`{% %}` blocks are not supported, only `{{ }}`",
            "{%",
        ));
    }
    let mut text = String::with_capacity(template.len());
    let mut rest = template;
    while let Some((literal, expression, after)) = next_expression(rest)? {
        text.push_str(literal);
        // Items are untrusted, and a panic in a filter would kill the slot's thread.
        let evaluated = catch_unwind(AssertUnwindSafe(|| evaluate(expression, variables)));
        text.push_str(&evaluated.unwrap_or_else(|_| {
            Err(RenderError::invalid(
                "failed to evaluate the template expression",
                in_braces(expression),
            ))
        })?);
        if text.len() > STRING_BYTES_MAX {
            return Err(RenderError::TooLong);
        }
        rest = after;
    }
    text.push_str(rest);
    if text.len() > STRING_BYTES_MAX {
        Err(RenderError::TooLong)
    } else {
        Ok(text)
    }
}

/// Returns whether a string contains `{{`, and may therefore differ between tasks.
pub(crate) fn is_template(text: &str) -> bool {
    text.contains("{{")
}

/// Returns the directory of a task's outputs within the job's results: `STAGE`, or `STAGE/INDEX`
/// for an array unless all output paths are templates and thus unique per task.
pub fn output_dir<'a>(
    stage: &str,
    is_array: bool,
    declared: impl Iterator<Item = &'a str>,
    task: u32,
) -> String {
    // A working directory leaves the other outputs where they would be without it.
    let (working, others): (Vec<_>, Vec<_>) =
        declared.partition(|it| *it == swarm_protocol::WORKING_DIRECTORY);
    let deciding = if others.is_empty() { working } else { others };
    if is_array && !deciding.into_iter().all(is_template) {
        format!("{stage}/{task}")
    } else {
        stage.to_owned()
    }
}

/// Renders an output path, stripping the leading `./` that `{{ item.dir }}` can produce.
pub fn render_output_path(
    path: &str,
    variables: &TemplateVariables,
) -> Result<String, RenderError> {
    if is_template(path) {
        Ok(render(path, variables)?.trim_start_matches("./").to_owned())
    } else {
        Ok(path.to_owned())
    }
}

/// Parses the rendered path of a checkpoint. `None` is the working directory itself.
///
/// # Errors
///
/// Fails if the path is not inside the working directory.
pub fn parse_checkpoint_path(
    rendered: &str,
) -> Result<Option<RelativePath>, InvalidRelativePathError> {
    if matches!(rendered, "." | "./") {
        return Ok(None);
    }
    rendered
        .trim_start_matches("./")
        .trim_end_matches('/')
        .parse()
        .map(Some)
}

/// Whether a stage exposes task indexes: a template refers to `index`, or text for the program
/// names `SWARM_INDEX`.
///
/// A template that does not parse counts as a reference. Input files are not searched, so a script
/// that reads the variable goes unnoticed.
pub fn mentions_index(stage: &StageSpec) -> bool {
    // An inline script reads the environment variable in its own language, so the only way to
    // detect that is to search the text for `SWARM_INDEX`.
    templates(stage).into_iter().any(|template| {
        template.contains("SWARM_INDEX")
            || referenced_variables(template).map_or(true, |names| names.contains("index"))
    })
}

/// Returns every template of a stage, including those in its inputs that are rendered with the
/// variables of an upstream task.
fn templates(stage: &StageSpec) -> Vec<&String> {
    let mut templates: Vec<&String> = stage.args.iter().collect();
    templates.extend(stage.env.iter().map(|(_, value)| value));
    templates.extend(stage.outputs.iter().map(|output| &output.path));
    if let StdinSource::Text(text) = &stage.stdin {
        templates.push(text);
    }
    for input in &stage.inputs {
        let InputSource::From { output, name, .. } = &input.source else {
            continue;
        };
        templates.extend(name);
        if let UpstreamOutputSelector::Files(path) = output {
            templates.push(path);
        }
    }
    templates
}

/// Returns the variables that a template refers to.
pub(super) fn referenced_variables(template: &str) -> Result<BTreeSet<String>, RenderError> {
    let mut used = BTreeSet::new();
    let mut rest = template;
    while let Some((_, expression, after)) = next_expression(rest)? {
        // The template may come from a peer, and walking the syntax tree recurses.
        if expression.trim().len() > EXPRESSION_BYTES_MAX {
            return Err(RenderError::invalid(
                format!("an expression exceeds {EXPRESSION_BYTES_MAX} bytes"),
                in_braces(expression),
            ));
        }
        let compiled = STRING_ENVIRONMENT.compile_expression_owned(expression.trim().to_owned());
        let compiled = compiled
            .map_err(|error| RenderError::invalid(error_message(&error), in_braces(expression)))?;
        used.extend(compiled.undeclared_variables(false));
        rest = after;
    }
    Ok(used)
}

/// Splits a template at its first expression into (text before, expression, text after). In `{{{`,
/// common in LaTeX, the outer brace is literal.
fn next_expression(template: &str) -> Result<Option<(&str, &str, &str)>, RenderError> {
    let Some(mut at) = template.find("{{") else {
        return Ok(None);
    };
    at += usize::from(template[at + 2..].starts_with('{'));
    let inside = &template[at + 2..];
    let end = find_expression_end(inside)
        .ok_or_else(|| RenderError::invalid("unclosed `{{` in template", "{{"))?;
    Ok(Some((&template[..at], &inside[..end], &inside[end + 2..])))
}

/// Returns the offset of the `}}` that closes an expression, skipping string literals and nested
/// braces.
fn find_expression_end(text: &str) -> Option<usize> {
    let mut depth = 0_usize;
    let mut quote = None;
    let mut escaped = false;
    for (at, byte) in text.bytes().enumerate() {
        match (byte, quote) {
            _ if escaped => escaped = false,
            (b'\\', Some(_)) => escaped = true,
            (byte, Some(open)) if byte == open => quote = None,
            (_, Some(_)) => {}
            (b'\'' | b'"', None) => quote = Some(byte),
            (b'}', None) if depth == 0 => return text[at..].starts_with("}}").then_some(at),
            (b'}', None) => depth -= 1,
            (b'{', None) => depth += 1,
            _ => {}
        }
    }
    None
}

fn evaluate(inside: &str, variables: &TemplateVariables) -> Result<String, RenderError> {
    let expression = inside.trim();
    // Fast path: almost every expression is a bare variable name.
    if let Some(text) = variables.get(expression) {
        return Ok(text.to_owned());
    }
    if expression.is_empty() {
        return Err(RenderError::invalid(
            "empty template expression `{{ }}`",
            "{{",
        ));
    }
    if inside.starts_with('-') || inside.ends_with('-') {
        return Err(RenderError::invalid(
            "whitespace control (`{{-`, `-}}`) is not supported",
            "-",
        ));
    }
    let fragment = in_braces(inside);
    if expression.len() > EXPRESSION_BYTES_MAX {
        return Err(RenderError::invalid(
            format!("template expression exceeds {EXPRESSION_BYTES_MAX} bytes"),
            fragment,
        ));
    }
    evaluate_with_jinja(expression, &fragment, variables)
        .map_err(|reason| RenderError::invalid(reason, fragment))
}

fn in_braces(inside: &str) -> String {
    format!("{{{{{inside}}}}}")
}

/// Evaluates an expression with MiniJinja. `fragment` is its source text, for error messages.
fn evaluate_with_jinja(
    expression: &str,
    fragment: &str,
    variables: &TemplateVariables,
) -> Result<String, String> {
    let failure = |reason: String| format!("failed to evaluate `{fragment}`: {reason}");
    let code = mask_string_literals(expression);
    if collection_depth(&code) > COLLECTION_NESTING_MAX {
        return Err(failure(format!(
            "lists are nested more than {COLLECTION_NESTING_MAX} levels deep"
        )));
    }
    let multiplies = code.contains('*');
    if let Some(c) = expression
        .chars()
        .find(|c| multiplies && "\"'[{,~".contains(*c))
    {
        return Err(failure(format!(
            "an expression with `*` may only contain numbers, but found `{c}`"
        )));
    }
    let environment = if multiplies {
        &*NUMERIC_ENVIRONMENT
    } else {
        &*STRING_ENVIRONMENT
    };
    let compiled = environment.compile_expression_owned(expression.to_owned());
    let compiled = compiled.map_err(|error| failure(error_message(&error)))?;
    let mut used: Vec<String> = compiled.undeclared_variables(true).into_iter().collect();
    used.sort();
    used.iter()
        .try_for_each(|path| variables.check(path, multiplies))?;
    let context = variables.context(
        multiplies,
        used.iter().any(|path| path.starts_with("item.")),
    );
    if let Some(text) = find_indexed_string(&code, &context) {
        let column = format!("to select a column, use `({text}|split)[1]` (zero-based)");
        return Err(failure(format!(
            "indexing the string `{text}` yields a single character; {column}"
        )));
    }
    let value = compiled
        .eval(context.clone())
        .map_err(|error| failure(error_message(&error)))?;
    match value.kind() {
        ValueKind::Bool => Ok(value.is_true().to_string()),
        ValueKind::Number => Ok(value.to_string()),
        ValueKind::String => {
            let text = value.to_string();
            if !text.contains("True") && !text.contains("False") {
                return Ok(text);
            }
            // `~` and filters may have spelled a boolean. The substitutes cannot be compared or
            // added, so their result counts only if it differs in nothing but case.
            let respelled = compiled.eval(with_lowercase_booleans(context));
            let respelled = respelled.ok().map(|it| it.to_string());
            Ok(respelled
                .filter(|it| it.eq_ignore_ascii_case(&text))
                .unwrap_or(text))
        }
        ValueKind::Undefined => Err(failure("no such attribute or index".to_owned())),
        kind => Err(failure(format!(
            "expected a string or a number, found {kind}"
        ))),
    }
}

fn error_message(error: &Error) -> String {
    error
        .detail()
        .map_or_else(|| error.kind().to_string(), str::to_owned)
}

/// Replaces every character of each string literal with `"`, so that only code is searched for
/// operators.
fn mask_string_literals(expression: &str) -> String {
    let mut quote = None;
    let mut escaped = false;
    let mask = |c: char| {
        match (c, quote) {
            _ if escaped => escaped = false,
            ('\\', Some(_)) => escaped = true,
            (c, Some(open)) if c == open => quote = None,
            ('\'' | '"', None) => quote = Some(c),
            (c, None) => return c,
            _ => {}
        }
        '"'
    };
    expression.chars().map(mask).collect()
}

/// The nesting depth of brackets, braces, and parentheses with a comma, in code without strings.
fn collection_depth(code: &str) -> usize {
    // For the innermost bracket, whether it may be a collection, and the depth inside it.
    let (mut is_collection, mut depth) = (false, 0);
    let mut enclosing = Vec::new();
    for character in code.chars() {
        match character {
            '(' | '[' | '{' => {
                enclosing.push((is_collection, depth));
                (is_collection, depth) = (character != '(', 0);
            }
            ',' => is_collection = true,
            ')' | ']' | '}' => {
                let closed_depth = depth + usize::from(is_collection);
                (is_collection, depth) = enclosing.pop().unwrap_or_default();
                depth = depth.max(closed_depth);
            }
            _ => {}
        }
    }
    depth
}

/// Finds a string variable that is indexed, as in `item.1` or `item[1]`. That yields one character,
/// but the author most likely meant a column.
fn find_indexed_string<'a>(code: &'a str, context: &Value) -> Option<&'a str> {
    let is_number = |text: &str| !text.is_empty() && text.chars().all(|c| c.is_ascii_digit());
    let is_index = |at: usize| match code[at..].split_at(1) {
        (".", rest) => rest.starts_with(|c: char| c.is_ascii_digit()),
        (_, rest) => rest
            .split_once(']')
            .is_some_and(|(inside, _)| is_number(inside.trim().trim_start_matches('-'))),
    };
    let path_before = |at: usize| {
        let before = code[..at].trim_end();
        before
            .rsplit(|c: char| !(c.is_alphanumeric() || "_.".contains(c)))
            .next()
            .unwrap_or_default()
    };
    let is_text = |path: &&str| {
        let value = path
            .split('.')
            .try_fold(context.clone(), |value, part| value.get_attr(part).ok());
        value.is_some_and(|value| value.kind() == ValueKind::String)
    };
    code.match_indices(['.', '['])
        .filter(|(at, _)| is_index(*at))
        .map(|(at, _)| path_before(at))
        .find(is_text)
}

/// The environment for expressions with `*`. None of its filters returns a string, which `*` could
/// repeat without bound.
static NUMERIC_ENVIRONMENT: LazyLock<Environment<'static>> = LazyLock::new(|| {
    let mut environment = Environment::empty();
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    environment.set_recursion_limit(NESTING_MAX);
    environment.add_filter("abs", filters::abs);
    environment.add_filter("float", filters::float);
    environment.add_filter("int", filters::int);
    environment.add_filter("round", filters::round);
    environment
});

/// The MiniJinja environment for expressions without `*`, which may use string filters. Those that
/// can multiply their text, or return a collection, are capped.
static STRING_ENVIRONMENT: LazyLock<Environment<'static>> = LazyLock::new(|| {
    let mut environment = NUMERIC_ENVIRONMENT.clone();
    environment.add_filter("first", filters::first);
    environment.add_filter("last", filters::last);
    environment.add_filter("length", filters::length);
    environment.add_filter("lower", filters::lower);
    environment.add_filter(
        "split",
        |text: &Value, separator: Option<Arc<str>>, count: Option<i64>| {
            check_size("split", text.to_string().len())?;
            filters::split(text, separator, count)
        },
    );
    environment.add_filter("trim", filters::trim);
    environment.add_filter("upper", filters::upper);
    environment.add_filter("basename", |path: Cow<'_, str>| {
        path_attribute(&path, "name")
    });
    environment.add_filter("dirname", |path: Cow<'_, str>| path_attribute(&path, "dir"));
    environment.add_filter("splitext", |path: Cow<'_, str>| {
        check_size("splitext", path.len()).map(|()| splitext(path))
    });
    environment.add_filter("format", format_bounded);
    environment.add_filter("replace", replace_bounded);
    environment
});

fn format_bounded(
    state: &mut State,
    pattern: &Value,
    values: Rest<ValueOrKwargs>,
) -> Result<Value, Error> {
    let text = pattern.as_str().unwrap_or_default();
    let wide = text
        .split(|c: char| !c.is_ascii_digit())
        .any(|digits| digits.len() > FORMAT_DIGITS_MAX);
    if wide || text.contains('*') {
        return Err(Error::new(
            ErrorKind::InvalidOperation,
            "format width must be a number of at most 3 digits",
        ));
    }
    // Unlike a position, a name can repeat its value.
    if text.replace("%%", "").contains("%(") {
        return Err(Error::new(
            ErrorKind::InvalidOperation,
            "`format` takes only positional values, such as `%s`",
        ));
    }
    let formatted = filters::format(state, pattern, values)?;
    check_size("format", formatted.as_str().map_or(0, str::len))?;
    Ok(formatted)
}

fn check_size(filter: &str, bytes: usize) -> Result<(), Error> {
    if bytes > STRING_BYTES_MAX {
        return Err(Error::new(
            ErrorKind::InvalidOperation,
            format!("the result of `{filter}` is too long: the limit is {STRING_BYTES_MAX} bytes"),
        ));
    }
    Ok(())
}

fn replace_bounded(
    text: Cow<'_, str>,
    from: Cow<'_, str>,
    to: Cow<'_, str>,
) -> Result<String, Error> {
    let added = text.matches(&*from).count().saturating_mul(to.len());
    check_size("replace", text.len().saturating_add(added))?;
    Ok(text.replace(&*from, &to))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expression_cannot_grow_exponentially() {
        let variables = TemplateVariables::from_params(&BTreeMap::new());
        for (step, reason) in [
            ("'%(a)s%(a)s'|format(a=X)", "positional"),
            ("'%s'|format([X])", "nested"),
            ("[X]~''", "nested"),
            ("(X,)|trim", "nested"),
            ("X|split|trim", "too long"),
            ("X|splitext|upper", "too long"),
        ] {
            let expression = (0..20).fold(r"'\\'".to_owned(), |inner, _| step.replace('X', &inner));
            let error = evaluate(&format!("({expression})|length"), &variables).unwrap_err();
            assert!(error.to_string().contains(reason), "{step}: {error}");
        }
    }

    #[test]
    fn splitext_does_not_panic_on_unusual_paths() {
        for (path, root, extension) in [
            ("a.é", "a", ".é"),
            ("a.é/.", "a.é/.", ""),
            ("é.x/./", "é.x/.", "/"),
            ("d.x/", "d", ".x/"),
        ] {
            assert_eq!(splitext(path.into()), [root, extension]);
        }
    }
}
