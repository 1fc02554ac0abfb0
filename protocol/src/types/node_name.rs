//! The name of a node, which the node chooses itself.
//!
//! Always true of a [`NodeName`]: it is a single path component that is not hidden, a single shell word that is not an option, and it has
//! no character that controls a terminal. Names are not unique, and prove nothing: only a [`NodeId`] identifies a node.

use core::fmt;
use core::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::NodeId;

/// Bytes of a node's name: the limit of a host name on Linux. With an id appended, it still fits a file name.
pub const NODE_NAME_BYTES_MAX: usize = 64;
/// Digits of the id in the name of a node that has no other.
const ID_DIGITS: usize = 12;

/// A validated node name, such as `anna`, `pi-4.local` or `节点`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct NodeName(String);

/// A text that is not a [`NodeName`]. The message does not repeat the text, which may come from a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a node name has up to {NODE_NAME_BYTES_MAX} bytes of letters, digits, `-`, `_` and `.`, and begins with a letter or digit"
)]
pub struct InvalidNodeName;

impl NodeName {
    /// The name of a node that has no other: the first digits of its id.
    pub fn from_id(node: NodeId) -> Self {
        Self(node.to_hex().chars().take(ID_DIGITS).collect())
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for NodeName {
    type Error = InvalidNodeName;

    fn try_from(text: String) -> Result<Self, InvalidNodeName> {
        let is_allowed = |c: char| c.is_alphanumeric() || matches!(c, '-' | '_' | '.');
        let is_valid = text.len() <= NODE_NAME_BYTES_MAX
            && text.starts_with(char::is_alphanumeric)
            && text.chars().all(is_allowed);
        if is_valid { Ok(Self(text)) } else { Err(InvalidNodeName) }
    }
}

impl FromStr for NodeName {
    type Err = InvalidNodeName;

    fn from_str(text: &str) -> Result<Self, InvalidNodeName> {
        text.to_owned().try_into()
    }
}

impl fmt::Display for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    #[test]
    fn host_names_and_names_in_any_script_are_valid() {
        for text in ["anna", "pi-4.local", "3fa9c1d20b4e", "gpu_1", "节点", &"x".repeat(NODE_NAME_BYTES_MAX)] {
            let name: NodeName = text.parse().unwrap();
            assert_eq!(codec::encode(&name), codec::encode(&text));
        }
    }

    #[test]
    fn paths_options_and_escape_sequences_are_neither_parsed_nor_decoded() {
        let too_long = "x".repeat(NODE_NAME_BYTES_MAX + 1);
        let paths = ["../home/.config", "/anywhere", ".git", "a/b", "a\\b", "..", "", &too_long];
        let shell_words = ["-rf", "$(id)", "a;b", "a b", "~"];
        let terminal_controls = ["a\u{1b}[2J", "a\nb", "a\0", "a\u{9b}", "a\u{202e}b"];
        for text in [&paths[..], &shell_words, &terminal_controls].concat() {
            assert_eq!(text.parse::<NodeName>(), Err(InvalidNodeName), "{text:?}");
            let bytes = codec::encode(&text);
            assert!(codec::decode::<NodeName>(&bytes, bytes.len()).is_err(), "{text:?}");
        }
    }
}
