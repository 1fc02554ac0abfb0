//! Parses the placement conditions in `where`, such as `label.zone in (a, b)`.
//!
//! Each condition tests a single node attribute. Sizes are converted to bytes.
//!
//! See also: `swarm_protocol::PlacementConstraint`, which evaluates conditions.

use bytesize::ByteSize;
use swarm_protocol::{
    AttributePredicate, COMMAND_LABEL_PREFIX, CONSTRAINTS_MAX, ComparisonOperator, NodeAttribute,
    PlacementConstraint, PlacementRules,
};

use super::error::{JobFileDiagnosticCode, JobFileErrorWithSpan, suggestion};
use super::syntax::{Located, TomlValue};

/// Built-in node attributes, as opposed to labels.
const ATTRIBUTES: [(&str, NodeAttribute); 5] = [
    ("arch", NodeAttribute::Arch),
    ("memory", NodeAttribute::Memory),
    ("slots", NodeAttribute::Slots),
    ("node", NodeAttribute::Node),
    ("version", NodeAttribute::Version),
];
/// Comparison operators, longest first, because `<` is a prefix of `<=`.
const COMPARISONS: [(&str, ComparisonOperator); 7] = [
    ("==", ComparisonOperator::Equal),
    ("!=", ComparisonOperator::NotEqual),
    ("<=", ComparisonOperator::AtMost),
    (">=", ComparisonOperator::AtLeast),
    ("=", ComparisonOperator::Equal),
    ("<", ComparisonOperator::Less),
    (">", ComparisonOperator::Greater),
];

/// Rejects a `where` table with too many or contradictory conditions.
pub(super) fn check_placement(
    placement: &Located<PlacementRules>,
) -> Result<(), JobFileErrorWithSpan> {
    if placement.value.constraints().count() > CONSTRAINTS_MAX {
        let message = format!("`where` has more than {CONSTRAINTS_MAX} conditions");
        return Err(placement
            .error(message)
            .with_code(JobFileDiagnosticCode::Limit));
    }
    match placement.value.contradiction() {
        None => Ok(()),
        Some((one, other)) => {
            Err(placement.error(format!("no node can satisfy both `{one}` and `{other}`")))
        }
    }
}

pub(super) fn parse_condition(
    value: &TomlValue<'_>,
) -> Result<PlacementConstraint, JobFileErrorWithSpan> {
    let text = value.text();
    let text = text.trim();
    let end = text
        .find(|c: char| c.is_whitespace() || "=!<>(".contains(c))
        .unwrap_or(text.len());
    let (name, rest) = text.split_at(end);
    let attribute = parse_attribute(value, name)?;
    let predicate = parse_predicate(value, &attribute, rest.trim())?;
    Ok(PlacementConstraint {
        attribute,
        predicate,
    })
}

fn parse_attribute(
    value: &TomlValue<'_>,
    name: &str,
) -> Result<NodeAttribute, JobFileErrorWithSpan> {
    if let Some((_, attribute)) = ATTRIBUTES.into_iter().find(|(known, _)| *known == name) {
        return Ok(attribute);
    }
    // Nodes advertise the versions of their commands as labels.
    let is_command = name
        .strip_prefix(COMMAND_LABEL_PREFIX)
        .is_some_and(|command| !command.is_empty());
    match name.strip_prefix("label.") {
        Some(label) if !label.is_empty() => Ok(NodeAttribute::Label(label.to_owned())),
        _ if is_command => Ok(NodeAttribute::Label(name.to_owned())),
        _ => {
            let hint = suggestion(name, ATTRIBUTES.each_ref().map(|(known, _)| *known));
            let known = "expected `arch`, `memory`, `slots`, `node`, `version`, `label.NAME` or `command.NAME`";
            Err(value
                .error(format!("unknown node attribute `{name}`; {known}{hint}"))
                .narrow_to(Some(name)))
        }
    }
}

fn parse_predicate(
    value: &TomlValue<'_>,
    attribute: &NodeAttribute,
    rest: &str,
) -> Result<AttributePredicate, JobFileErrorWithSpan> {
    let strip_keyword = |strip_keyword: &str| {
        let after = rest.strip_prefix(strip_keyword)?;
        (after.is_empty() || after.starts_with(|c: char| c.is_whitespace() || c == '('))
            .then(|| after.trim())
    };
    if strip_keyword("exists") == Some("") {
        return Ok(AttributePredicate::Exists);
    }
    if let Some(after) = strip_keyword("in") {
        return Ok(AttributePredicate::In(parse_list(value, attribute, after)?));
    }
    if let Some(after) = strip_keyword("not").and_then(|after| after.strip_prefix("in")) {
        return Ok(AttributePredicate::NotIn(parse_list(
            value,
            attribute,
            after.trim(),
        )?));
    }
    let found = COMPARISONS
        .iter()
        .find_map(|(operator, comparison)| Some((*comparison, rest.strip_prefix(operator)?)));
    let Some((comparison, operand)) = found else {
        let operators = "`=`, `!=`, `<`, `<=`, `>`, `>=`, `in (…)`, `not in (…)` or `exists`";
        return Err(value.error(format!("expected one of {operators} after `{attribute}`")));
    };
    Ok(AttributePredicate::Compares(
        comparison,
        parse_operand(value, attribute, operand.trim())?,
    ))
}

/// Parses a parenthesized list such as `(a, b)`.
fn parse_list(
    value: &TomlValue<'_>,
    attribute: &NodeAttribute,
    text: &str,
) -> Result<Vec<String>, JobFileErrorWithSpan> {
    let inside = text
        .strip_prefix('(')
        .and_then(|text| text.strip_suffix(')'));
    let malformed = || {
        value.error(format!(
            "expected a parenthesized list after `in`, such as `{attribute} in (a, b)`"
        ))
    };
    let items = inside.ok_or_else(malformed)?.split(',').map(str::trim);
    items
        .map(|item| parse_operand(value, attribute, item))
        .collect()
}

fn parse_operand(
    value: &TomlValue<'_>,
    attribute: &NodeAttribute,
    text: &str,
) -> Result<String, JobFileErrorWithSpan> {
    let unquoted = text
        .strip_prefix(['"', '\''])
        .and_then(|text| text.strip_suffix(['"', '\'']))
        .unwrap_or(text);
    if unquoted.is_empty() {
        return Err(value.error(format!("expected a value after `{attribute}`")));
    }
    if unquoted.contains(|c: char| c.is_whitespace() || "()=<>!,".contains(c))
        && unquoted == text
        && *attribute != NodeAttribute::Memory
    {
        return Err(value
            .error(format!(
                "invalid value `{unquoted}`; quote values that contain spaces or operators"
            ))
            .narrow_to(Some(unquoted)));
    }
    let size = || {
        unquoted
            .parse::<ByteSize>()
            .map(|size| size.as_u64().to_string())
    };
    match attribute {
        NodeAttribute::Memory => size().map_err(|_| {
            value
                .error(format!(
                    "invalid size `{unquoted}`; expected a size such as `4GiB`"
                ))
                .narrow_to(Some(unquoted))
        }),
        NodeAttribute::Slots if unquoted.parse::<u32>().is_err() => Err(value
            .error(format!(
                "invalid slot count `{unquoted}`; expected an integer"
            ))
            .narrow_to(Some(unquoted))),
        _ => Ok(unquoted.to_owned()),
    }
}
