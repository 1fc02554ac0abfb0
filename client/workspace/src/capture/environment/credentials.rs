//! Heuristics that recognize credentials in variables and settings.
//!
//! A false positive costs the user an `--env`, whereas a false negative replicates a secret.

/// Text that marks a credential anywhere in a name.
const NAME_FRAGMENTS: [&str; 7] = [
    "APIKEY",
    "API_KEY",
    "CREDENTIAL",
    "PASSPHRASE",
    "PASSWD",
    "PASSWORD",
    "SECRET",
];
/// Endings that mark a credential's name.
const NAME_SUFFIXES: [&str; 6] = ["_AUTH", "_COOKIE", "_JWT", "_PASS", "_PAT", "_PWD"];
/// Words that, before `KEY`, show that it is not a secret key.
const HARMLESS_KEY_KINDS: [&str; 8] = [
    "CACHE",
    "FOREIGN",
    "GROUP",
    "JOIN",
    "PARTITION",
    "PRIMARY",
    "PUBLIC",
    "SORT",
];
/// The values of a switch, such as `TWO_PASS` or `USE_AUTH`.
const SWITCH_VALUES: [&str; 10] = [
    "", "0", "1", "false", "no", "none", "off", "on", "true", "yes",
];
/// How the tokens of well-known services begin.
const TOKEN_PREFIXES: [&str; 20] = [
    "AGE-SECRET-KEY-",
    "AIza",
    "AKIA",
    "ASIA",
    "eyJ",
    "gho_",
    "ghp_",
    "ghr_",
    "ghs_",
    "ghu_",
    "github_pat_",
    "glpat-",
    "hf_",
    "hvs.",
    "npm_",
    "pypi-",
    "sk-",
    "sk_live_",
    "xoxb-",
    "xoxp-",
];
/// The length of the shortest well-known token, an AWS access key id.
const TOKEN_BYTES_MIN: usize = 20;
/// A token is random, so it has at least this many consecutive letters and digits. Names such as
/// `hf_models_2024_backup` do not.
const TOKEN_RUN_BYTES_MIN: usize = 12;

/// Whether a variable's name or value suggests a credential.
pub fn is_credential_variable(name: &str, value: &str) -> bool {
    is_credential_name(name) || contains_credential(value)
}

/// Whether a text in any format has a credential, or gives a value to a name that suggests one.
pub(crate) fn has_credential_setting(text: &str) -> bool {
    const QUOTES_AND_SPACES: [char; 4] = ['"', '\'', ' ', '\t'];

    let is_secret = |before: &str, after: &str| {
        let mut words = before
            .trim_end_matches(QUOTES_AND_SPACES)
            .rsplit(|it: char| !it.is_ascii_alphanumeric() && !"-_".contains(it));
        let name = words.next().unwrap_or_default().replace('-', "_");
        let mut values = after
            .trim_start_matches(QUOTES_AND_SPACES)
            .split(['"', '\'', '<', ',']);
        is_credential_name(&name) && may_be_secret(values.next().unwrap_or_default().trim_end())
    };
    let has_secret = |line: &str| {
        let parts = Vec::from_iter(line.split(['=', ':', '>']));
        let words = Vec::from_iter(line.split_whitespace());
        parts.windows(2).any(|it| is_secret(it[0], it[1]))
            || matches!(words[..], [name, value] if parts.len() == 1 && is_secret(name, value))
    };
    contains_credential(text) || text.lines().any(has_secret)
}

/// Whether a value is more than a switch.
pub(super) fn may_be_secret(value: &str) -> bool {
    !SWITCH_VALUES
        .iter()
        .any(|it| value.eq_ignore_ascii_case(it))
}

pub(super) fn is_credential_name(name: &str) -> bool {
    let name = name.to_ascii_uppercase();
    let words: Vec<&str> = name.split('_').collect();
    let is_secret_key = |pair: &[&str]| pair[1] == "KEY" && !HARMLESS_KEY_KINDS.contains(&pair[0]);
    let is_aws = name.starts_with("AWS_") && !name.ends_with("_REGION");
    is_aws
        || NAME_FRAGMENTS.iter().any(|it| name.contains(it))
        || NAME_SUFFIXES.iter().any(|it| name.ends_with(it))
        || words.iter().any(|word| word.ends_with("TOKEN"))
        || words.windows(2).any(is_secret_key)
}

pub(super) fn contains_credential(value: &str) -> bool {
    let has_private_key = value.contains("-----BEGIN ") && value.contains("PRIVATE KEY");
    let mut words = value.split(|it: char| !it.is_ascii_alphanumeric() && !"-_.".contains(it));
    has_private_key || has_url_with_password(value) || words.any(is_known_token)
}

fn has_url_with_password(value: &str) -> bool {
    value.split("://").skip(1).any(|rest| {
        let ends_authority = |it: char| it.is_whitespace() || "/?#".contains(it);
        let authority = rest.split(ends_authority).next().unwrap_or_default();
        let user_info = authority.rsplit_once('@').map(|(user_info, _)| user_info);
        let user_and_password = user_info.and_then(|it| it.split_once(':'));
        // A function may refer to a password without containing it.
        user_and_password.is_some_and(|(_, it)| !it.is_empty() && !it.starts_with('$'))
    })
}

fn is_known_token(word: &str) -> bool {
    let mut runs = word.split(['-', '_', '.']);
    word.len() >= TOKEN_BYTES_MIN
        && TOKEN_PREFIXES.iter().any(|it| word.starts_with(it))
        && runs.any(|run| run.len() >= TOKEN_RUN_BYTES_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credential_names_are_told_from_similar_ones() {
        let secret = "HF_TOKEN PGPASSWORD OPENAI_API_KEY MYSQL_PWD AWS_PROFILE npm_authToken";
        for name in secret.split(' ') {
            assert!(is_credential_name(name), "{name}");
        }
        let harmless = "TOKENIZERS_PARALLELISM MAX_TOKENS KEYBOARD KEY SORT_KEY PWD AWS_REGION";
        for name in harmless.split(' ') {
            assert!(!is_credential_name(name), "{name}");
        }
    }

    #[test]
    fn credential_values_are_told_from_similar_ones() {
        let header = format!("Authorization: Bearer ghp_{}", "a1".repeat(18));
        let pem = "-----BEGIN OPENSSH PRIVATE KEY-----";
        for value in ["postgres://anna:pw@db/x", pem, &header] {
            assert!(contains_credential(value), "{value}");
        }
        for value in [
            "ssh://git@host:22/x",
            "http://host:80/a@b",
            "/data/hf_models_2024_backup",
            "sk-learn",
        ] {
            assert!(!contains_credential(value), "{value}");
        }
    }
}
