//! The files that a job with volunteers may hand to its user.
//!
//! A volunteer can report any valid output path, and a trusted task can pass its files on, so the
//! rules apply to all outputs of such a job.

use crate::template::is_template;
use crate::walk::output_matcher;

/// The rules for the outputs of one stage.
pub struct VolunteerOutputRules {
    declared: Vec<DeclaredPath>,
}

enum DeclaredPath {
    Pattern(Box<dyn Fn(&str) -> bool + Send + Sync>),
    /// A path with templates. Only its task's node knows their values, so any text stands for them.
    Template(Option<glob::Pattern>),
}

impl VolunteerOutputRules {
    /// Compiles the paths that a stage declares in `outputs`.
    pub fn new(declared: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        let compile = |path: &str| match is_template(path) {
            true => DeclaredPath::Template(template_pattern(path)),
            false => DeclaredPath::Pattern(Box::new(output_matcher(path.to_owned()))),
        };
        Self {
            declared: declared
                .into_iter()
                .map(|path| compile(path.as_ref()))
                .collect(),
        }
    }

    /// Returns why a file must not be written, as words that can follow "it is".
    pub fn violation(&self, path: &str, is_executable: bool) -> Option<&'static str> {
        if path.split('/').any(|name| name.starts_with('.')) {
            Some("hidden")
        } else if is_executable {
            Some("executable")
        } else if !self.declared.iter().any(|declared| declared.matches(path)) {
            Some("not declared in `outputs`")
        } else {
            None
        }
    }
}

impl DeclaredPath {
    fn matches(&self, path: &str) -> bool {
        match self {
            Self::Pattern(matches) => matches(path),
            Self::Template(pattern) => {
                // The declared path may be a directory.
                let directories = path.match_indices('/').map(|(end, _)| &path[..end]);
                let mut candidates = directories.chain([path]);
                pattern
                    .as_ref()
                    .is_some_and(|it| candidates.any(|path| it.matches(path)))
            }
        }
    }
}

/// Replaces each `{{ … }}` with a wildcard. A leading one may be `.`, and so takes its slash along.
fn template_pattern(template: &str) -> Option<glob::Pattern> {
    let mut parts = template.split("{{");
    let mut pattern = parts.next()?.to_owned();
    for part in parts {
        let (_expression, literal) = part.split_once("}}")?;
        let literal = match pattern.is_empty() {
            true => literal.trim_start_matches('/'),
            false => literal,
        };
        pattern.push('*');
        pattern.push_str(literal);
    }
    // A single `*` matches across directories here.
    while pattern.contains("**") {
        pattern = pattern.replace("**/", "*").replace("**", "*");
    }
    glob::Pattern::new(&pattern).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_declared_files_are_accepted() {
        let rules = VolunteerOutputRules::new([
            "a.txt",
            "dir",
            "*.csv",
            "{{ item.dir }}/{{ item.stem }}.png",
        ]);
        for path in ["a.txt", "dir/x/y", "b.csv", "c.png", "in/c.png"] {
            assert_eq!(rules.violation(path, false), None, "{path}");
        }
        for path in [
            "conftest.py",
            "GNUmakefile",
            "other/a.txt",
            "c.png.py",
            "dir/.envrc",
            "dir/.git/config",
        ] {
            assert!(rules.violation(path, false).is_some(), "{path}");
        }
        assert_eq!(rules.violation("a.txt", true), Some("executable"));
    }
}
