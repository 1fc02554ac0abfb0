//! Reads the values of a node's secrets (`--secret`).
//!
//! Invariant: a secret's value is never taken from the command line and never appears in an error.
//!
//! See also: the daemon's `runner::secrets`, which passes them to tasks.

use std::collections::BTreeMap;
use std::env::{self, VarError};
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use swarm_api::{ApiError, ErrorCode};
use swarm_jobfile::text::expand_tilde;
use swarm_protocol::{EnvValue, InvalidArgOrEnvTextError, InvalidSecretName, SecretName};

/// Size limit for a secret: enough for a certificate chain, and half of Linux's limit for one
/// environment variable.
const SECRET_BYTES_MAX: usize = 64 * 1024;

/// A `--secret` argument: `NAME` or `NAME=@FILE`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SecretSource {
    pub(super) name: SecretName,
    /// The file that holds the value. If `None`, the value comes from the environment variable of
    /// the same name.
    pub(super) file: Option<PathBuf>,
}

/// An error parsing a [`SecretSource`].
#[derive(Debug, thiserror::Error)]
pub(super) enum ParseSecretSourceError {
    #[error(transparent)]
    Name(#[from] InvalidSecretName),
    #[error(
        "command lines are visible to other users; use NAME to read an environment variable, or NAME=@FILE"
    )]
    InlineValue,
}

/// An error reading a secret's value.
#[derive(Debug, thiserror::Error)]
enum ReadSecretError {
    #[error("the environment variable is not set")]
    Unset,
    #[error("cannot read `{path}`")]
    File { path: PathBuf, source: io::Error },
    #[error("the value is not valid UTF-8")]
    NotUtf8,
    #[error("the value is empty")]
    Empty,
    #[error("the value exceeds {SECRET_BYTES_MAX} bytes")]
    TooLong,
    #[error(transparent)]
    Invalid(#[from] InvalidArgOrEnvTextError),
}

impl FromStr for SecretSource {
    type Err = ParseSecretSourceError;

    fn from_str(text: &str) -> Result<Self, ParseSecretSourceError> {
        let Some((name, source)) = text.split_once('=') else {
            return Ok(Self {
                name: text.parse()?,
                file: None,
            });
        };
        let file = source
            .strip_prefix('@')
            .ok_or(ParseSecretSourceError::InlineValue)?;
        Ok(Self {
            name: name.parse()?,
            file: Some(expand_tilde(file.into())),
        })
    }
}

impl SecretSource {
    /// Reads the secret's value from its file or environment variable.
    pub(super) fn read(&self) -> Result<EnvValue, ApiError> {
        let name = &self.name;
        self.read_value().map_err(|error| {
            ApiError::with_cause(
                ErrorCode::Usage,
                &format!("cannot load the secret `{name}`"),
                &error,
            )
            .hint(format!(
                "set it with `export {name}=…`, or read it from a file with `--secret {name}=@FILE`"
            ))
        })
    }

    fn read_value(&self) -> Result<EnvValue, ReadSecretError> {
        let text = match &self.file {
            Some(path) => read_file(path)?,
            None => env::var(self.name.as_str()).map_err(|error| match error {
                VarError::NotPresent => ReadSecretError::Unset,
                VarError::NotUnicode(_) => ReadSecretError::NotUtf8,
            })?,
        };
        match text.len() {
            0 => Err(ReadSecretError::Empty),
            1..=SECRET_BYTES_MAX => Ok(text.try_into()?),
            _ => Err(ReadSecretError::TooLong),
        }
    }
}

/// Reads the values of all secrets.
pub(super) fn read_all(
    sources: &[SecretSource],
) -> Result<BTreeMap<SecretName, EnvValue>, ApiError> {
    let mut values = BTreeMap::new();
    for source in sources {
        if values.insert(source.name.clone(), source.read()?).is_some() {
            return Err(ApiError::new(
                ErrorCode::Usage,
                format!("--secret {} is given twice", source.name),
            ));
        }
    }
    Ok(values)
}

/// Reads a secret file, stripping the trailing newline that editors and `echo` append.
fn read_file(path: &Path) -> Result<String, ReadSecretError> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| {
        file.take(SECRET_BYTES_MAX as u64 + 1)
            .read_to_end(&mut bytes)
    });
    read.map_err(|source| ReadSecretError::File {
        path: path.into(),
        source,
    })?;
    if bytes.len() > SECRET_BYTES_MAX {
        return Err(ReadSecretError::TooLong);
    }
    let text = String::from_utf8(bytes).map_err(|_| ReadSecretError::NotUtf8)?;
    let line = text
        .strip_suffix("\r\n")
        .or_else(|| text.strip_suffix('\n'));
    Ok(line.unwrap_or(&text).to_owned())
}
