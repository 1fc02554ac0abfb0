//! Inline script metadata (PEP 723): TOML in a comment between `# /// script` and `# ///`.

use serde::Deserialize;

const START_LINE: &str = "# /// script";
const END_LINE: &str = "# ///";

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct ScriptMetadata {
    pub(super) requires_python: Option<String>,
    #[serde(default)]
    pub(super) dependencies: Vec<String>,
    #[serde(default)]
    tool: toml::Table,
}

impl ScriptMetadata {
    /// `None` if the script has no metadata. An error is the reason, for the user.
    pub(super) fn parse(source: &str) -> Result<Option<Self>, String> {
        let source = source.trim_start_matches('\u{feff}');
        let lines: Vec<&str> = source.lines().map(str::trim_end).collect();
        let Some(start) = lines.iter().position(|line| *line == START_LINE) else {
            return Ok(None);
        };
        let rest = &lines[start + 1..];
        if rest.contains(&START_LINE) {
            return Err(format!("there is more than one `{START_LINE}` block"));
        }
        let is_comment = |line: &str| line == "#" || line.starts_with("# ");
        let comment = &rest[..rest.iter().take_while(|it| is_comment(it)).count()];
        // The PEP ignores an unclosed block, but the script would then fail without explanation.
        let end = comment.iter().rposition(|line| *line == END_LINE);
        let end = end.ok_or_else(|| format!("the block does not end with `{END_LINE}`"))?;
        let content = comment[..end].iter().map(|it| it.get(2..).unwrap_or(""));
        toml::from_str(&content.collect::<Vec<_>>().join("\n"))
            .map(Some)
            .map_err(|error| error.message().to_owned())
    }

    /// The table `[tool.uv]`.
    pub(super) fn uv_settings(&self) -> Option<&toml::Value> {
        self.tool.get("uv")
    }
}
