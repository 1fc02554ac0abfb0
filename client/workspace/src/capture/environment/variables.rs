//! Which of the exported variables and bash functions a task gets.
//!
//! Every exported variable is passed on, is withheld for a recorded reason, or is one for which a
//! task has its own value.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::path::Path;

use swarm_protocol::{EnvName, EnvValue};

use super::credentials::{contains_credential, is_credential_name, may_be_secret};
use super::{EnvironmentError, EnvironmentRequest};

/// Maximum length of `NAME=VALUE`: Linux's `MAX_ARG_STRLEN` without the terminating NUL.
pub(super) const VARIABLE_BYTES_MAX: usize = (128 << 10) - 1;
/// Maximum total length of the variables: half of what Linux allows a new process by default.
pub(super) const ENVIRONMENT_BYTES_MAX: usize = 1 << 20;

// In these lists, a trailing `*` matches any suffix.

/// Variables that bash or the node sets for each task.
const TASK_VARIABLES: &str = "\
    _ HOSTNAME OLDPWD PARALLEL_JOBSLOT PARALLEL_SEQ SHLVL SWARM_ATTEMPT SWARM_INDEX SWARM_ITEM SWARM_JOB \
    SWARM_NODE_NAME SWARM_RESOURCE_* SWARM_SEED SWARM_SEED_HEX SWARM_SLOT SWARM_TASK SWARM_WORKER";
/// Variables that may configure swarm itself, and so have an invitation or a token.
const RESERVED_VARIABLES: &str = "SWARM_*";
/// Variables that describe this machine, login session or shell.
const LOCAL_VARIABLES: &str = "\
    BASH_ENV BASH_XTRACEFD DBUS_* DESKTOP_SESSION DISPLAY DYLD_* GNOME_KEYRING_* GNOME_TERMINAL_* \
    GPG_AGENT_INFO GPG_TTY ICEAUTHORITY INVOCATION_ID JOURNAL_STREAM KITTY_* KRB5CCNAME \
    LD_AUDIT LD_PRELOAD LISTEN_FDS LISTEN_PID NOTIFY_SOCKET PARALLEL PARALLEL_* PULSE_SERVER \
    SESSION_MANAGER SSH_* STY SWAYSOCK TERM_SESSION_ID TMUX* VSCODE_* WAYLAND_DISPLAY WINDOWID \
    WSL_INTEROP XAUTHORITY XDG_* XPC_* __CF*";
/// Exceptions to those. Without them, a program would not even look for the user's settings.
const USER_DIRECTORY_VARIABLES: &str = "XDG_CONFIG_HOME XDG_DATA_HOME";
/// Those of the local variables that load code into programs, and so may change what they compute.
const PRELOAD_VARIABLES: &str = "BASH_ENV LD_AUDIT LD_PRELOAD";
const GPU_VARIABLES: &str = "\
    CUDA_VISIBLE_DEVICES GPU_DEVICE_ORDINAL HIP_VISIBLE_DEVICES NVIDIA_VISIBLE_DEVICES \
    ONEAPI_DEVICE_SELECTOR ROCR_VISIBLE_DEVICES ZE_AFFINITY_MASK";
/// These are also common in lower case.
const PROXY_VARIABLES: &str = "ALL_PROXY FTP_PROXY HTTPS_PROXY HTTP_PROXY NO_PROXY RSYNC_PROXY";

/// Why tasks do not get an exported variable. Displays as a clause that can follow "because".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WithheldReason {
    Local,
    Reserved,
    GpuSelection,
    Proxy,
    CredentialName,
    CredentialValue,
    NotUtf8,
    TooLarge,
}

/// The submitter's variables, and those of the tasks.
#[derive(Default)]
pub(super) struct TaskVariables {
    exported: BTreeMap<OsString, OsString>,
    pub(super) passed: BTreeMap<String, String>,
    pub(super) withheld: BTreeMap<String, WithheldReason>,
}

impl TaskVariables {
    pub(super) fn select(
        request: &EnvironmentRequest<'_>,
        warnings: &mut Vec<String>,
    ) -> Result<Self, EnvironmentError> {
        let mut variables = Self {
            exported: request.variables.iter().cloned().collect(),
            ..Self::default()
        };
        for (name, value) in &request.variables {
            variables.add_exported(name, value, request.working_directory);
        }
        for argument in request.explicit {
            variables.add_explicit(argument)?;
        }
        let withheld = variables.withheld.iter();
        warnings.extend(withheld.filter_map(|(name, reason)| withheld_warning(name, *reason)));
        Ok(variables)
    }

    /// The value in the submitter's environment.
    pub(super) fn exported(&self, name: &str) -> Option<&OsStr> {
        self.exported.get(OsStr::new(name)).map(OsString::as_os_str)
    }

    /// The non-empty value that a local command would see, after `--env NAME=VALUE`.
    pub(super) fn local(&self, name: &str) -> Option<&OsStr> {
        let passed = self.passed.get(name).map(OsStr::new);
        passed.or(self.exported(name)).filter(|it| !it.is_empty())
    }

    pub(super) fn set(&mut self, name: &str, value: &str) {
        self.withheld.remove(name);
        self.passed.insert(name.to_owned(), value.to_owned());
    }

    /// The tasks' variables, if a process can be started with them.
    pub(super) fn validated(&self) -> Result<Vec<(EnvName, EnvValue)>, EnvironmentError> {
        let variables = self.passed.iter().map(|(a, b)| validate(a, b));
        let variables = variables.collect::<Result<_, _>>()?;
        let lengths = self.passed.iter().map(|(a, b)| (entry_len(a, b), a));
        let total: usize = lengths.clone().map(|(len, _)| len).sum();
        match lengths.max() {
            Some((_, name)) if total > ENVIRONMENT_BYTES_MAX => {
                let largest = name.clone();
                Err(EnvironmentError::EnvironmentTooLarge { largest })
            }
            _ => Ok(variables),
        }
    }

    fn add_exported(&mut self, name: &OsStr, value: &OsStr, working_directory: &Path) {
        let (Some(name), Some(value)) = (name.to_str(), value.to_str()) else {
            let name = name.to_string_lossy().into_owned();
            if !is_listed(TASK_VARIABLES, &name) {
                self.withheld.insert(name, WithheldReason::NotUtf8);
            }
            return;
        };
        if is_listed(TASK_VARIABLES, name) && !is_credential_name(name) {
            return;
        }
        if self.is_system_temporary_directory(name, Path::new(value), working_directory) {
            self.set(name, "/tmp");
        } else if let Some(reason) = withheld_reason(name, value) {
            self.withheld.insert(name.to_owned(), reason);
        } else if matches!(name, "MAKEFLAGS" | "MFLAGS" | "CARGO_MAKEFLAGS") {
            self.set(name, &without_jobserver(value));
        } else {
            self.set(name, value);
        }
    }

    /// Whether a variable names the place for all programs' temporary files. Scripts also use these
    /// names for directories of their own, whose files are results.
    fn is_system_temporary_directory(
        &self,
        name: &str,
        value: &Path,
        working_directory: &Path,
    ) -> bool {
        let location = value.canonicalize().unwrap_or_else(|_| value.to_owned());
        matches!(name, "TMPDIR" | "TMP" | "TEMP")
            && self.exported("TMPDIR") == Some(value.as_os_str())
            && value.is_absolute()
            && !location.starts_with(working_directory)
    }

    fn add_explicit(&mut self, argument: &str) -> Result<(), EnvironmentError> {
        if let Some((name, value)) = argument.split_once('=') {
            self.set(name, value);
            return Ok(());
        }
        argument.split(',').try_for_each(|it| self.add_named(it))
    }

    /// Passes on the variable and the function with this name. At least one must exist.
    fn add_named(&mut self, wanted: &str) -> Result<(), EnvironmentError> {
        if wanted == "_" {
            return Err(EnvironmentError::RecordedEnvironment);
        }
        let found: Vec<(String, OsString)> = self
            .exported
            .iter()
            .filter_map(|(name, value)| Some((name.to_str()?, value)))
            .filter(|(name, _)| *name == wanted || function_name(name) == Some(wanted))
            .map(|(name, value)| (name.to_owned(), value.clone()))
            .collect();
        if found.is_empty() {
            let name = wanted.to_owned();
            return Err(EnvironmentError::Unset { name });
        }
        for (name, value) in found {
            match value.to_str() {
                Some(value) => self.set(&name, value),
                None => return Err(EnvironmentError::NotUtf8 { name }),
            }
        }
        Ok(())
    }

    /// Exports and passes on exactly these variables.
    #[cfg(test)]
    pub(super) fn from_pairs(pairs: &[(&str, &str)]) -> Self {
        Self {
            exported: pairs.iter().map(|&(a, b)| (a.into(), b.into())).collect(),
            passed: pairs.iter().map(|&(a, b)| (a.into(), b.into())).collect(),
            withheld: BTreeMap::new(),
        }
    }
}

impl WithheldReason {
    /// Whether tasks get the variable if the user names it.
    pub const fn can_be_passed(self) -> bool {
        !matches!(self, Self::NotUtf8 | Self::TooLarge)
    }
}

impl fmt::Display for WithheldReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local => f.write_str("it is specific to this machine or shell"),
            Self::Reserved => f.write_str("names that start with `SWARM_` configure swarm"),
            Self::GpuSelection => f.write_str("it selects GPUs of this machine"),
            Self::Proxy => f.write_str("it configures this machine's network proxy"),
            Self::CredentialName => f.write_str("its name suggests a credential"),
            Self::CredentialValue => f.write_str("it appears to contain a credential"),
            Self::NotUtf8 => f.write_str("it is not valid UTF-8"),
            Self::TooLarge => write!(f, "it exceeds the limit of {VARIABLE_BYTES_MAX} bytes"),
        }
    }
}

/// The name of the bash function that a variable exports.
pub(super) fn function_name(variable: &str) -> Option<&str> {
    let rest = variable.strip_prefix("BASH_FUNC_")?;
    // Some distributions patched older versions of bash to use parentheses.
    rest.strip_suffix("%%").or_else(|| rest.strip_suffix("()"))
}

fn withheld_reason(name: &str, value: &str) -> Option<WithheldReason> {
    // `ENV` is either a shell's startup file or a word such as `production`.
    let is_startup_file = name == "ENV" && value.contains('/');
    let is_function = function_name(name).is_some();
    let is_local = is_listed(LOCAL_VARIABLES, name) && !is_listed(USER_DIRECTORY_VARIABLES, name);
    if is_local || is_startup_file || name.parse::<EnvName>().is_err() {
        Some(WithheldReason::Local)
    } else if is_listed(GPU_VARIABLES, name) {
        Some(WithheldReason::GpuSelection)
    } else if is_listed(PROXY_VARIABLES, &name.to_ascii_uppercase()) {
        Some(WithheldReason::Proxy)
    } else if !is_function && may_be_secret(value) && is_credential_name(name) {
        Some(WithheldReason::CredentialName)
    } else if entry_len(name, value) > VARIABLE_BYTES_MAX {
        Some(WithheldReason::TooLarge)
    } else if contains_credential(value) {
        Some(WithheldReason::CredentialValue)
    } else if is_listed(RESERVED_VARIABLES, name) {
        Some(WithheldReason::Reserved)
    } else {
        None
    }
}

/// A warning if the user would not expect that a variable is withheld.
fn withheld_warning(variable: &str, reason: WithheldReason) -> Option<String> {
    let function = function_name(variable);
    let is_surprising = match reason {
        WithheldReason::NotUtf8 | WithheldReason::TooLarge => true,
        WithheldReason::CredentialValue => function.is_some(),
        WithheldReason::Local => is_listed(PRELOAD_VARIABLES, variable),
        _ => false,
    };
    let name = function.unwrap_or(variable).escape_debug();
    is_surprising.then(|| format!("`{name}` is not passed on to the tasks, because {reason}"))
}

fn is_listed(list: &str, name: &str) -> bool {
    list.split(' ').any(|entry| match entry.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => name == entry,
    })
}

/// Removes the options that refer to the pipe of a `make` on this machine.
fn without_jobserver(flags: &str) -> String {
    let words = flags.split(' ');
    let kept: Vec<&str> = words.filter(|it| !it.starts_with("--jobserver-")).collect();
    kept.join(" ")
}

fn validate(name: &str, value: &str) -> Result<(EnvName, EnvValue), EnvironmentError> {
    if entry_len(name, value) > VARIABLE_BYTES_MAX {
        let name = name.to_owned();
        return Err(EnvironmentError::VariableTooLarge { name });
    }
    let invalid = |source| EnvironmentError::Invalid {
        name: name.to_owned(),
        source,
    };
    Ok((
        name.parse().map_err(invalid)?,
        value.parse().map_err(invalid)?,
    ))
}

/// The length of `NAME=VALUE`.
const fn entry_len(name: &str, value: &str) -> usize {
    name.len() + 1 + value.len()
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt;

    use super::*;

    const EXPORTED: [(&str, &str); 11] = [
        ("BASH_FUNC_get_token%%", "() { :; }"),
        ("DB", "postgres://anna:pw@db"),
        ("ENV", "production"),
        ("HF_TOKEN", "x"),
        ("HOME", "/home/anna"),
        ("MAKEFLAGS", "k --jobserver-auth=3,4 -- A=1"),
        ("PATH", "/home/anna/bin"),
        ("SHLVL", "2"),
        ("SSH_AUTH_SOCK", "/tmp/agent"),
        ("TMPDIR", "/scratch"),
        ("https_proxy", "http://proxy"),
    ];

    #[test]
    fn local_variables_and_credentials_are_withheld() {
        let variables = select(&[]).unwrap();
        let expected = TaskVariables::from_pairs(&[
            ("BASH_FUNC_get_token%%", "() { :; }"),
            ("ENV", "production"),
            ("HOME", "/home/anna"),
            ("MAKEFLAGS", "k -- A=1"),
            ("PATH", "/home/anna/bin"),
            ("TMPDIR", "/tmp"),
        ]);
        assert_eq!(variables.passed, expected.passed);
        let withheld = ["DB", "HF_TOKEN", "SSH_AUTH_SOCK", "https_proxy"];
        assert!(variables.withheld.keys().eq(withheld));
    }

    #[test]
    fn named_variables_are_passed_even_if_they_are_credentials() {
        let variables = select(&["HF_TOKEN,get_token", "A=b,c=d"]).unwrap();
        assert_eq!(variables.passed["A"], "b,c=d");
        assert_eq!(variables.passed["BASH_FUNC_get_token%%"], "() { :; }");
        assert_eq!(variables.passed["HF_TOKEN"], "x");
        assert!(!variables.withheld.contains_key("HF_TOKEN"));
    }

    #[test]
    fn switch_is_no_credential_whatever_its_name() {
        for (name, value) in [("TWO_PASS", "1"), ("USE_AUTH", "False"), ("HF_TOKEN", "")] {
            assert_eq!(withheld_reason(name, value), None, "{name}");
        }
        let reason = withheld_reason("DB_PASS", "1234");
        assert_eq!(reason, Some(WithheldReason::CredentialName));
    }

    #[test]
    fn withheld_variables_that_load_code_are_reported() {
        for name in ["BASH_ENV", "LD_PRELOAD"] {
            assert!(withheld_warning(name, WithheldReason::Local).is_some());
        }
        assert_eq!(withheld_warning("DISPLAY", WithheldReason::Local), None);
    }

    #[test]
    fn naming_an_unset_variable_is_an_error() {
        let selected = select(&["MISSING"]);
        assert!(matches!(selected, Err(EnvironmentError::Unset { .. })));
    }

    #[test]
    fn variables_that_cannot_be_sent_are_reported() {
        let mut request = EnvironmentRequest {
            variables: vec![
                ("BINARY".into(), OsString::from_vec(vec![0xff])),
                ("HUGE".into(), "x".repeat(VARIABLE_BYTES_MAX).into()),
            ],
            explicit: &[],
            working_directory: Path::new("/work"),
            sends_host_name: true,
        };
        let mut warnings = Vec::new();
        let variables = TaskVariables::select(&request, &mut warnings).unwrap();
        assert_eq!((variables.passed.len(), warnings.len()), (0, 2));

        let explicit = ["BINARY".to_owned()];
        request.explicit = &explicit;
        let selected = TaskVariables::select(&request, &mut warnings);
        assert!(matches!(selected, Err(EnvironmentError::NotUtf8 { .. })));
    }

    fn select(explicit: &[&str]) -> Result<TaskVariables, EnvironmentError> {
        let explicit: Vec<String> = explicit.iter().map(|&it| it.into()).collect();
        let request = EnvironmentRequest {
            variables: EXPORTED.map(|(a, b)| (a.into(), b.into())).into(),
            explicit: &explicit,
            working_directory: Path::new("/work"),
            sends_host_name: true,
        };
        TaskVariables::select(&request, &mut Vec::new())
    }
}
