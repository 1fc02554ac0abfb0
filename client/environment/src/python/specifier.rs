//! Version specifiers (PEP 440), as far as they apply to versions of Python.
//!
//! An interpreter's version is its three release numbers. As in pip, a pre-release of Python counts
//! as the release.

use std::cmp::Ordering;

/// Longer operators come before their prefixes.
const OPERATORS: [(&str, VersionOperator); 8] = [
    ("===", VersionOperator::Equal),
    ("==", VersionOperator::Equal),
    ("!=", VersionOperator::NotEqual),
    ("~=", VersionOperator::Compatible),
    ("<=", VersionOperator::LessOrEqual),
    (">=", VersionOperator::GreaterOrEqual),
    ("<", VersionOperator::Less),
    (">", VersionOperator::Greater),
];

/// A requirement such as `>=3.10, !=3.11.*`.
pub(super) struct VersionSpecifiers(Vec<VersionClause>);

struct VersionClause {
    operator: VersionOperator,
    release: Vec<u32>,
    suffix: VersionSuffix,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum VersionOperator {
    Equal,
    NotEqual,
    Compatible,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum VersionSuffix {
    None,
    Wildcard,
    PreRelease,
}

impl VersionSpecifiers {
    /// An error is the reason, for the user.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let clauses = text.split(',').map(str::trim).filter(|it| !it.is_empty());
        let parse = |clause| {
            VersionClause::parse(clause)
                .ok_or_else(|| format!("`{clause}` is not a version specifier such as `>=3.11`"))
        };
        clauses.map(parse).collect::<Result<_, _>>().map(Self)
    }

    pub(super) fn matches(&self, version: [u32; 3]) -> bool {
        self.0.iter().all(|clause| clause.matches(version))
    }
}

impl VersionClause {
    fn parse(text: &str) -> Option<Self> {
        let (version, operator) = OPERATORS
            .iter()
            .find_map(|(symbol, operator)| Some((text.strip_prefix(symbol)?.trim(), *operator)))?;
        let suffix = version.trim_start_matches(|it: char| it.is_ascii_digit() || it == '.');
        let numbers = version.strip_suffix(suffix)?.trim_end_matches('.');
        let release = numbers.split('.').map(|it| it.parse().ok());
        let release: Vec<u32> = release.collect::<Option<_>>()?;
        let suffix = match suffix.trim_end_matches(|it: char| it.is_ascii_digit()) {
            "" => VersionSuffix::None,
            "*" if matches!(operator, VersionOperator::Equal | VersionOperator::NotEqual) => {
                VersionSuffix::Wildcard
            }
            "a" | "b" | "rc" | "dev" => VersionSuffix::PreRelease,
            _ => return None,
        };
        (operator != VersionOperator::Compatible || release.len() > 1).then_some(Self {
            operator,
            release,
            suffix,
        })
    }

    fn matches(&self, version: [u32; 3]) -> bool {
        let all_numbers = self.release.len().max(version.len());
        let ordering = match self.suffix {
            VersionSuffix::None => self.compare(version, all_numbers),
            VersionSuffix::Wildcard => self.compare(version, self.release.len()),
            VersionSuffix::PreRelease => self.compare(version, all_numbers).then(Ordering::Greater),
        };
        match self.operator {
            VersionOperator::Equal => ordering.is_eq(),
            VersionOperator::NotEqual => ordering.is_ne(),
            VersionOperator::Less => ordering.is_lt(),
            VersionOperator::LessOrEqual => ordering.is_le(),
            VersionOperator::Greater => ordering.is_gt(),
            VersionOperator::GreaterOrEqual => ordering.is_ge(),
            VersionOperator::Compatible => {
                ordering.is_ge() && self.compare(version, self.release.len() - 1).is_eq()
            }
        }
    }

    /// Compares the first `count` numbers of `version` with the clause's. Missing ones are zero.
    fn compare(&self, version: [u32; 3], count: usize) -> Ordering {
        let number = |numbers: &[u32], index: usize| numbers.get(index).copied().unwrap_or(0);
        let actual = (0..count).map(|index| number(&version, index));
        actual.cmp((0..count).map(|index| number(&self.release, index)))
    }
}
