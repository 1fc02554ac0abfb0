//! What a replacement string does to an item, such as removing its extension for `{.}`.

/// The spellings of the modifiers that work on paths. All but the first five need `--plus`.
const PATH_MODIFIERS: [(&str, ItemModifier); 13] = [
    ("", ItemModifier::Unchanged),
    (".", ItemModifier::WithoutExtensions(1)),
    ("/", ItemModifier::Basename(0)),
    ("/.", ItemModifier::Basename(1)),
    ("//", ItemModifier::Dirname),
    ("..", ItemModifier::WithoutExtensions(2)),
    ("...", ItemModifier::WithoutExtensions(3)),
    ("/..", ItemModifier::Basename(2)),
    ("/...", ItemModifier::Basename(3)),
    ("+/", ItemModifier::BeforeLastSlash),
    ("+.", ItemModifier::AfterLastDot),
    ("+..", ItemModifier::Extensions(2)),
    ("+...", ItemModifier::Extensions(3)),
];
const STANDARD_MODIFIERS: usize = 5;

/// A function from an item to the value that is inserted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ItemModifier {
    Unchanged,
    /// Removes this many extensions, or none if there are fewer.
    WithoutExtensions(usize),
    /// The part after the last slash, without this many extensions.
    Basename(usize),
    Dirname,
    BeforeLastSlash,
    AfterLastDot,
    /// This many extensions, or nothing if there are fewer.
    Extensions(usize),
    /// `{:-text}`: the text, if the item is empty or `0`, which are false in Perl.
    Default(Vec<u8>),
    WithoutPrefix(FixedPattern),
    WithoutSuffix(FixedPattern),
    /// `{/old/new}` and `{//old/new}`.
    Substitute {
        pattern: FixedPattern,
        replacement: Vec<u8>,
        count: usize,
    },
}

/// A non-empty regular expression whose only special character is `.`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FixedPattern(Vec<u8>);

/// The path modifiers that are available with or without `--plus`.
pub(crate) fn path_modifiers(plus: bool) -> impl Iterator<Item = (&'static str, ItemModifier)> {
    let count = if plus { usize::MAX } else { STANDARD_MODIFIERS };
    PATH_MODIFIERS.into_iter().take(count)
}

impl ItemModifier {
    /// Parses the text between the braces of a replacement string, after any position.
    pub(crate) fn parse(text: &[u8], plus: bool) -> Option<Self> {
        if let Some((_, modifier)) = path_modifiers(plus).find(|it| it.0.as_bytes() == text) {
            return Some(modifier);
        }
        match text {
            _ if !plus => None,
            [b':', b'-', default @ ..] if !default.is_empty() && is_plain(default) => {
                Some(Self::Default(default.to_vec()))
            }
            [b'#', b'#', prefix @ ..] | [b'#', prefix @ ..] => {
                FixedPattern::parse(prefix).map(Self::WithoutPrefix)
            }
            [b'%', b'%', suffix @ ..] | [b'%', suffix @ ..] => {
                FixedPattern::parse(suffix).map(Self::WithoutSuffix)
            }
            [b'/', b'/', rule @ ..] => Self::parse_substitution(rule, usize::MAX),
            [b'/', rule @ ..] => Self::parse_substitution(rule, 1),
            _ => None,
        }
    }

    fn parse_substitution(rule: &[u8], count: usize) -> Option<Self> {
        let slash = rule.iter().position(|it| *it == b'/')?;
        let replacement = Some(&rule[slash + 1..]).filter(|it| is_plain(it))?;
        Some(Self::Substitute {
            pattern: FixedPattern::parse(&rule[..slash])?,
            replacement: replacement.to_vec(),
            count,
        })
    }

    pub(crate) fn apply(&self, item: &[u8]) -> Vec<u8> {
        let value = match self {
            Self::Unchanged => item,
            Self::WithoutExtensions(count) => without_extensions(item, *count),
            Self::Basename(count) => {
                let name = remove_through_last(item, b'/').unwrap_or_else(|| item.to_vec());
                return without_extensions(&name, *count).to_vec();
            }
            Self::Dirname => dirname(item),
            Self::BeforeLastSlash => &item[..last(item, b'/').unwrap_or(0)],
            Self::AfterLastDot => return remove_through_last(item, b'.').unwrap_or_default(),
            Self::Extensions(count) => {
                let stem = without_extensions(item, *count);
                item.get(stem.len() + 1..).unwrap_or_default()
            }
            Self::Default(default) if matches!(item, b"" | b"0") => default,
            Self::Default(_) => item,
            Self::WithoutPrefix(prefix) => prefix.strip_from(item).unwrap_or(item),
            Self::WithoutSuffix(suffix) => {
                let (stem, end) = item.split_at(item.len().saturating_sub(suffix.0.len()));
                suffix.strip_from(end).map_or(item, |_| stem)
            }
            Self::Substitute {
                pattern,
                replacement,
                count,
            } => {
                return pattern.replace(item, replacement, *count);
            }
        };
        value.to_vec()
    }
}

impl FixedPattern {
    fn parse(text: &[u8]) -> Option<Self> {
        (!text.is_empty() && is_plain(text)).then(|| Self(text.to_vec()))
    }

    /// The rest of `text`, if it starts with a match.
    fn strip_from<'a>(&self, text: &'a [u8]) -> Option<&'a [u8]> {
        let (start, rest) = text.split_at_checked(self.0.len())?;
        let matches = |(expected, byte): (&u8, &u8)| match expected {
            b'.' => *byte != b'\n',
            _ => expected == byte,
        };
        self.0.iter().zip(start).all(matches).then_some(rest)
    }

    fn replace(&self, mut text: &[u8], replacement: &[u8], mut count: usize) -> Vec<u8> {
        let mut replaced = Vec::new();
        while let [first, after_first @ ..] = text {
            match self.strip_from(text).filter(|_| count > 0) {
                Some(after_match) => {
                    replaced.extend(replacement);
                    count -= 1;
                    text = after_match;
                }
                None => {
                    replaced.push(*first);
                    text = after_first;
                }
            }
        }
        replaced
    }
}

/// Whether `text` has no special meaning in a Perl expression, apart from `.`.
fn is_plain(text: &[u8]) -> bool {
    text.iter()
        .all(|it| it.is_ascii_alphanumeric() || b"_-.".contains(it))
}

fn last(text: &[u8], byte: u8) -> Option<usize> {
    text.iter().rposition(|it| *it == byte)
}

/// Removes everything up to and including the last `byte`, if there is one. Like GNU parallel, this
/// changes only the first line that contains `byte`.
fn remove_through_last(text: &[u8], byte: u8) -> Option<Vec<u8>> {
    let first = text.iter().position(|it| *it == byte)?;
    let line_start = last(&text[..first], b'\n').map_or(0, |newline| newline + 1);
    let (before, rest) = text.split_at(line_start);
    let line = rest.split(|it| *it == b'\n').next()?;
    Some([before, &rest[last(line, byte)? + 1..]].concat())
}

fn without_extensions(path: &[u8], count: usize) -> &[u8] {
    let name_start = last(path, b'/').map_or(0, |slash| slash + 1);
    let stem_len = (0..count).try_fold(path.len(), |end, _| {
        last(&path[..end], b'.').filter(|dot| *dot >= name_start)
    });
    &path[..stem_len.unwrap_or(path.len())]
}

/// The same result as `dirname`.
fn dirname(path: &[u8]) -> &[u8] {
    let without_trailing_slashes = |end: usize| {
        let last_other = path[..end].iter().rposition(|it| *it != b'/');
        &path[..last_other.map_or(0, |position| position + 1)]
    };
    let name_slash = last(without_trailing_slashes(path.len()), b'/');
    match without_trailing_slashes(name_slash.unwrap_or(0)) {
        [] if path.starts_with(b"/") => b"/",
        [] => b".",
        directory => directory,
    }
}
