//! Job parameters (`[params]`): values set at submission and substituted into the job file's
//! strings.
//!
//! Invariants:
//! - Every parameter has a value of its declared type and within its bounds.
//! - A template that uses only parameters is rendered before the rest of the file is parsed, so it
//!   is allowed wherever a string is.

use std::collections::BTreeMap;

use swarm_protocol::limits::PARAM_BYTES_MAX;
use toml::Spanned;
use toml::de::DeValue;

use super::error::{
    JobFileDiagnosticCode, JobFileErrorCollector, JobFileErrorWithSpan, format_list, suggestion,
};
use super::syntax::{Located, LocatedString};
use super::template::{self, TemplateVariables};
use crate::syntax::TableEntries;

/// The declaration of a job parameter.
#[derive(Clone, Default)]
pub(super) struct JobParamDeclaration {
    pub(super) kind: JobParamType,
    pub(super) default: Option<LocatedString>,
    pub(super) min: Option<f64>,
    pub(super) max: Option<f64>,
    pub(super) choices: Vec<LocatedString>,
    pub(super) help: String,
}

/// The type of a job parameter.
#[derive(Clone, Copy, Default)]
pub(super) enum JobParamType {
    Int,
    Float,
    Bool,
    #[default]
    String,
}

pub(super) const PARAM_TYPES: &[(&str, JobParamType)] = &[
    ("int", JobParamType::Int),
    ("float", JobParamType::Float),
    ("bool", JobParamType::Bool),
    ("string", JobParamType::String),
    ("file", JobParamType::String),
];

/// Resolves each parameter to its value in `overrides`, or else to its default. Returns `None`
/// after recording any error.
pub(super) fn resolve_values(
    params: &TableEntries<JobParamDeclaration>,
    overrides: &[(String, String)],
    diagnostics: &mut JobFileErrorCollector,
) -> Option<BTreeMap<String, String>> {
    let known = || params.keys().map(String::as_str);
    let unknown: Vec<_> = overrides
        .iter()
        .filter(|(name, _)| !params.contains_key(name))
        .collect();
    for (name, _) in &unknown {
        let span = params
            .values()
            .next()
            .map_or(0..0, |first| first.span.clone());
        let message = format!(
            "unknown parameter `{name}`; this file defines {}{}",
            format_list(known()),
            suggestion(name, known())
        );
        diagnostics.record(
            JobFileErrorWithSpan::new(&span, message).with_code(JobFileDiagnosticCode::Parameter),
        );
    }
    let value = |(name, param): (&String, &Located<JobParamDeclaration>)| {
        let override_value = overrides
            .iter()
            .rev()
            .find(|(key, _)| key == name)
            .map(|(_, text)| text);
        Some((
            name.clone(),
            diagnostics.ok_or_record(resolve_value(name, param, override_value))?,
        ))
    };
    let values: Vec<_> = params.iter().map(value).collect();
    values
        .into_iter()
        .collect::<Option<_>>()
        .filter(|_| unknown.is_empty())
}

fn resolve_value(
    name: &str,
    param: &Located<JobParamDeclaration>,
    override_value: Option<&String>,
) -> Result<String, JobFileErrorWithSpan> {
    let invalid = |at: &Located<()>, reason: String| {
        at.error(format!("parameter `{name}` {reason}"))
            .with_code(JobFileDiagnosticCode::Parameter)
    };
    let checked = |text: &String, at: &Located<()>| {
        param
            .value
            .validation_error(text)
            .map_or(Ok(text.clone()), |reason| Err(invalid(at, reason)))
    };
    let declaration = Located {
        value: (),
        span: param.span.clone(),
    };
    let default = param
        .value
        .default
        .as_ref()
        .map(|default| checked(&default.value, &default.with_value(())))
        .transpose()?;
    let missing = || {
        invalid(
            &declaration,
            format!("has no default; set it with `--set {name}=…`"),
        )
    };
    override_value
        .map(|text| checked(text, &declaration))
        .transpose()?
        .or(default)
        .ok_or_else(missing)
}

impl JobParamDeclaration {
    /// Returns why `text` is not a valid value for this parameter, or `None` if it is valid.
    fn validation_error(&self, text: &str) -> Option<String> {
        if text.len() > PARAM_BYTES_MAX || text.contains("{{") || text.contains('\0') {
            return Some(format!(
                "must be at most {PARAM_BYTES_MAX} bytes and must not contain `{{{{` or NUL"
            ));
        }
        let number = text.parse::<f64>().ok().filter(|number| number.is_finite());
        let (has_type, expected) = match self.kind {
            JobParamType::Int => (text.parse::<i64>().is_ok(), "an integer"),
            JobParamType::Float => (number.is_some(), "a number"),
            JobParamType::Bool => (matches!(text, "true" | "false"), "true or false"),
            JobParamType::String => (true, "a string"),
        };
        let is_text = matches!(self.kind, JobParamType::Bool | JobParamType::String);
        let is_below = number.zip(self.min).filter(|(number, min)| number < min);
        let is_above = number.zip(self.max).filter(|(number, max)| number > max);
        let choices = || self.choices.iter().map(|choice| choice.value.as_str());
        match (is_below, is_above) {
            _ if is_text && self.min.or(self.max).is_some() => {
                Some("has a `min` or `max`, but is not a number".to_owned())
            }
            _ if !has_type => Some(format!("must be {expected}, not `{text}`")),
            (Some((_, min)), _) => Some(format!("must be at least {min}, not {text}")),
            (_, Some((_, max))) => Some(format!("must be at most {max}, not {text}")),
            _ if self.choices.is_empty() || choices().any(|choice| choice == text) => None,
            _ => Some(format!(
                "must be one of {}, not `{text}`{}",
                format_list(choices()),
                suggestion(text, choices())
            )),
        }
    }
}

/// Renders every template that uses only parameters, except within `[params]` itself.
pub(super) fn substitute(
    file: &mut Spanned<DeValue<'_>>,
    params: &BTreeMap<String, String>,
    diagnostics: &mut JobFileErrorCollector,
) {
    let variables = TemplateVariables::from_params(params);
    let DeValue::Table(sections) = file.get_mut() else {
        return;
    };
    let sections = sections
        .iter_mut()
        .filter(|(name, _)| name.get_ref() != "params");
    sections.for_each(|(_, value)| substitute_in_value(value, &variables, diagnostics));
}

fn substitute_in_value(
    value: &mut Spanned<DeValue<'_>>,
    variables: &TemplateVariables,
    diagnostics: &mut JobFileErrorCollector,
) {
    let span = value.span();
    match value.get_mut() {
        DeValue::String(text) if text.contains("{{") => {
            if let Some(rendered) = diagnostics
                .ok_or_record(render_params_only(
                    &Located {
                        value: &**text,
                        span,
                    },
                    variables,
                ))
                .flatten()
            {
                *text = rendered.into();
            }
        }
        DeValue::Array(items) => items
            .iter_mut()
            .for_each(|item| substitute_in_value(item, variables, diagnostics)),
        DeValue::Table(table) => table
            .iter_mut()
            .for_each(|(_, value)| substitute_in_value(value, variables, diagnostics)),
        _ => {}
    }
}

/// Renders a template if it uses only parameters. If the result contains a literal `{{` (written as
/// `{{ "{{" }}`), rendering is deferred until the task runs, because the result would be parsed as
/// a template again.
fn render_params_only(
    text: &Located<&str>,
    variables: &TemplateVariables,
) -> Result<Option<String>, JobFileErrorWithSpan> {
    // An invalid template is reported later, when the key that uses it is checked.
    let Ok(used) = template::referenced_variables(text.value) else {
        return Ok(None);
    };
    if used.is_empty() || used.iter().any(|name| name != "params") {
        return Ok(None);
    }
    let rendered = template::render(text.value, variables).map_err(|error| {
        text.error(error.to_string())
            .narrow_to(error.fragment())
            .with_code(JobFileDiagnosticCode::Template)
    })?;
    Ok(Some(rendered).filter(|rendered| !rendered.contains("{{")))
}
