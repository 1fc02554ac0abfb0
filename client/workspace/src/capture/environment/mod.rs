//! The submitter's identity, variables, time zone and locale.
//!
//! Always true:
//! - variables come from the request, never from the environment of this process;
//! - no error or warning contains the value of a variable that could be a credential.

mod credentials;
mod identity;
mod locale;
mod locale_archive;
mod time_zone;
mod variables;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use rustix::process::{Resource, getrlimit};
use swarm_protocol::workspace::{SystemFile, WorkspaceHost, WorkspacePath, WorkspaceUser};
use swarm_protocol::{BlobRef, EnvName, EnvValue, Hash, InvalidArgOrEnvTextError};

pub(crate) use self::credentials::has_credential_setting;
pub use self::credentials::is_credential_variable;
pub(crate) use self::identity::account_home;
use self::locale::LocaleSources;
pub use self::variables::WithheldReason;
use self::variables::{ENVIRONMENT_BYTES_MAX, TaskVariables, VARIABLE_BYTES_MAX};
use super::{CapturedBlob, CapturedBlobSource};

/// What [`CapturedEnvironment::capture`] starts from.
pub struct EnvironmentRequest<'a> {
    /// The exported variables, as from [`std::env::vars_os`].
    pub variables: Vec<(OsString, OsString)>,
    /// The values of `--env`: `NAME=VALUE`, or comma-separated names of variables and functions.
    pub explicit: &'a [String],
    /// The absolute path of the directory in which tasks start.
    pub working_directory: &'a Path,
    /// Whether tasks get this machine's name. With a network, they may use it to reach this machine.
    pub sends_host_name: bool,
}

/// Everything besides the user's files that makes a task behave like a local command.
#[derive(Clone, Debug)]
pub struct CapturedEnvironment {
    pub user: WorkspaceUser,
    pub host: WorkspaceHost,
    /// The file mode creation mask.
    pub umask: u32,
    /// The home directory: absolute, but with symbolic links unresolved.
    pub home: Option<PathBuf>,
    /// The tasks' variables, sorted by name.
    pub variables: Vec<(EnvName, EnvValue)>,
    /// The variables that tasks lack. Excludes those for which a task has its own value, such as
    /// `TMPDIR` and `SHLVL`. For functions, see [`Self::withheld_function`].
    pub withheld: BTreeMap<String, WithheldReason>,
    /// The exported `TMPDIR`, for which `variables` may have `/tmp`.
    pub temporary_directory: Option<EnvValue>,
    /// The time zone, the compiled locales and the names of this machine.
    pub system_files: Vec<SystemFile>,
    /// The distinct contents of `system_files`.
    pub blobs: Vec<CapturedBlob>,
    /// Messages for the user, without the `warning:` prefix.
    pub warnings: Vec<String>,
}

/// Why the environment cannot be captured.
#[derive(Debug, thiserror::Error)]
pub enum EnvironmentError {
    #[error("`--env` names `{name}`, which is not an exported variable or function")]
    Unset { name: String },
    #[error("`--env _` is not supported")]
    RecordedEnvironment,
    #[error("cannot pass on the variable `{name}`")]
    Invalid {
        name: String,
        source: InvalidArgOrEnvTextError,
    },
    #[error("cannot pass on the variable `{name}`, because it is not valid UTF-8")]
    NotUtf8 { name: String },
    #[error("the variable `{name}` exceeds the limit of {VARIABLE_BYTES_MAX} bytes")]
    VariableTooLarge { name: String },
    #[error("the exported variables exceed the limit of {ENVIRONMENT_BYTES_MAX} bytes in total")]
    EnvironmentTooLarge { largest: String },
    #[error("cannot read the time zone from `{}`", path.display())]
    ReadTimeZone { path: PathBuf, source: io::Error },
    #[error("cannot read the locale from `{}`", path.display())]
    ReadLocale { path: PathBuf, source: io::Error },
}

/// The content of the system files, by their paths in the sandbox.
type SystemFileContents = BTreeMap<WorkspacePath, Vec<u8>>;

/// Tasks do not inherit limits, since those of a login node would defeat the use of larger machines.
fn resource_limit_warnings() -> impl Iterator<Item = String> {
    let limits = [(Resource::Cpu, "-t", 1), (Resource::As, "-v", 1024)];
    limits.into_iter().filter_map(|(resource, option, unit)| {
        let value = getrlimit(resource).current? / unit;
        Some(format!("tasks do not inherit your `ulimit {option} {value}`; set it inside them if they need it"))
    })
}

impl CapturedEnvironment {
    /// Selects the variables for the tasks, and reads the user's identity, time zone and locales.
    ///
    /// Without `/proc`, this briefly changes the umask of the process, so no other thread should be
    /// creating files.
    ///
    /// # Errors
    ///
    /// If a variable in `explicit` cannot be passed on, the variables are too large in total, or an
    /// installed time zone or locale cannot be read.
    pub fn capture(request: EnvironmentRequest<'_>) -> Result<Self, EnvironmentError> {
        let mut warnings = Vec::new();
        let mut variables = TaskVariables::select(&request, &mut warnings)?;
        warnings.extend(resource_limit_warnings());
        let (user, home) = identity::current_user(&variables);

        let locale_sources = LocaleSources::of_this_machine(&variables);
        let mut contents = locale::capture(locale_sources.as_ref(), &mut variables, &mut warnings)?;
        let local_time = Path::new(time_zone::LOCAL_TIME_PATH);
        let zone = time_zone::capture(&variables, local_time, &mut warnings)?;
        let zone_path = WorkspacePath::new(time_zone::LOCAL_TIME_PATH).expect("it is normalized");
        contents.insert(zone_path, zone);
        let name_file = Path::new(time_zone::ZONE_NAME_PATH);
        if let Some(name) = time_zone::default_zone_name(name_file, local_time) {
            let path = WorkspacePath::new(time_zone::ZONE_NAME_PATH).expect("it is normalized");
            contents.insert(path, name);
        }

        let host = identity::current_host(request.sends_host_name, &mut warnings);
        if let Some(name) = &host.name
            && let Ok(hosts) = std::fs::read_to_string(identity::HOSTS_PATH)
            && let Some(hosts) = identity::loopback_hosts(&hosts, name)
        {
            let path = WorkspacePath::new(identity::HOSTS_PATH).expect("it is normalized");
            contents.insert(path, hosts.into_bytes());
        }

        let (system_files, blobs) = into_blobs(contents);
        let mut exported = request.variables.iter();
        let temporary_directory = exported.find(|(name, _)| name == "TMPDIR");
        Ok(Self {
            temporary_directory: temporary_directory
                .and_then(|(_, value)| value.to_str()?.to_owned().try_into().ok()),
            user,
            host,
            umask: identity::current_umask(),
            home,
            variables: variables.validated()?,
            withheld: variables.withheld,
            system_files,
            blobs,
            warnings,
        })
    }

    /// Why tasks lack the exported bash function `name`, if they do.
    pub fn withheld_function(&self, name: &str) -> Option<WithheldReason> {
        let mut withheld = self.withheld.iter();
        let found = withheld.find(|(variable, _)| variables::function_name(variable) == Some(name));
        found.map(|(_, reason)| *reason)
    }

    /// The withheld variables that are worth a warning if code that is not parsed mentions them:
    /// credentials, those with swarm's prefix, and those that locate files.
    pub(super) fn notable_withheld(&self) -> impl Iterator<Item = (&String, &WithheldReason)> {
        self.withheld.iter().filter(|(name, reason)| {
            name.starts_with("XDG_")
                || matches!(
                    reason,
                    WithheldReason::CredentialName
                        | WithheldReason::CredentialValue
                        | WithheldReason::Reserved
                )
        })
    }
}

impl EnvironmentError {
    /// What the user can do about the error.
    pub fn hint(&self) -> Option<String> {
        Some(match self {
            Self::Unset { name } => {
                format!("run `export {name}` or `export -f {name}`, or use `--env {name}=VALUE`")
            }
            Self::RecordedEnvironment => {
                "remove it: exported variables and functions are passed on by default".to_owned()
            }
            Self::Invalid { .. } => "use `--env NAME` or `--env NAME=VALUE`".to_owned(),
            Self::NotUtf8 { .. } | Self::VariableTooLarge { .. } => {
                "put the value in a file, and read that in the command".to_owned()
            }
            Self::EnvironmentTooLarge { largest } => {
                format!("unset those that the tasks do not need; the largest is `{largest}`")
            }
            Self::ReadTimeZone { .. } => "set `TZ` to another zone, such as `TZ=UTC`".to_owned(),
            Self::ReadLocale { .. } => {
                "reinstall the locale, or set `LANG` and the `LC_*` variables to `C.UTF-8`"
                    .to_owned()
            }
        })
    }
}

fn into_blobs(contents: SystemFileContents) -> (Vec<SystemFile>, Vec<CapturedBlob>) {
    let mut files = Vec::new();
    let mut blobs = Vec::<CapturedBlob>::new();
    for (path, bytes) in contents {
        let hash = Hash::of(&bytes);
        let len = bytes.len() as u64;
        let content = BlobRef { hash, len };
        files.push(SystemFile { path, content });
        if blobs.iter().all(|blob| blob.hash != hash) {
            let source = CapturedBlobSource::Memory(bytes);
            blobs.push(CapturedBlob { hash, len, source });
        }
    }
    (files, blobs)
}

/// Whether an error means that the file does not exist, as far as the C library is concerned.
fn is_absent(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidFilename, NotADirectory, NotFound, PermissionDenied};
    matches!(
        error.kind(),
        NotFound | NotADirectory | PermissionDenied | InvalidFilename
    )
}

/// Reads a regular file of at most `bytes_max` bytes. Returns `None` if there is none.
fn read_regular_file(path: &Path, bytes_max: u64) -> io::Result<Option<Vec<u8>>> {
    let content = std::fs::metadata(path).and_then(|metadata| {
        if !metadata.is_file() {
            return Ok(None);
        }
        check_len(metadata.len(), bytes_max)?;
        std::fs::read(path).map(Some)
    });
    match content {
        Err(error) if is_absent(&error) => Ok(None),
        other => other,
    }
}

fn check_len(len: u64, bytes_max: u64) -> io::Result<()> {
    if len > bytes_max {
        let message = format!("its data exceeds the limit of {bytes_max} bytes");
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use swarm_protocol::workspace::WorkspaceManifest;

    use super::*;

    #[test]
    fn captured_environment_makes_a_valid_manifest() {
        let variables = [("HOME", "/home/anna"), ("BASH_FUNC_f%%", "() { :; }")];
        let environment = CapturedEnvironment::capture(EnvironmentRequest {
            variables: variables.map(|(a, b)| (a.into(), b.into())).into(),
            explicit: &[],
            working_directory: Path::new("/work"),
            sends_host_name: false,
        })
        .unwrap();
        assert_eq!(environment.home, Some("/home/anna".into()));
        assert_eq!(environment.withheld_function("f"), None);

        let directory = WorkspacePath::new("/home/anna").unwrap();
        let manifest = WorkspaceManifest {
            system_files: environment.system_files,
            ..WorkspaceManifest::new(directory, environment.user)
        };
        manifest.check().unwrap();
        let captured = BTreeSet::from_iter(environment.blobs.iter().map(|it| it.hash));
        assert_eq!(BTreeSet::from_iter(manifest.blobs()), captured);
    }
}
