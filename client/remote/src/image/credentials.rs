//! Finds the login and the certificate authorities that Docker or Podman would use for a registry.

use std::fs::File;
use std::io::{self, BufReader};
use std::path::PathBuf;

use docker_credential::{CredentialRetrievalError, DockerCredential};
use rustls::pki_types::CertificateDer;

use super::error::ImageFailure;
use crate::error::excerpt;
use crate::http;
use crate::settings::RemoteSettings;

/// The name under which `docker login` stores the credentials for Docker Hub.
const DOCKER_HUB_SERVER: &str = "https://index.docker.io/v1/";
/// The user name with which Azure's registry, the main issuer of identity tokens, accepts one as a
/// password.
const IDENTITY_TOKEN_USER: &str = "00000000-0000-0000-0000-000000000000";

pub(super) struct RegistryLogin {
    pub(super) user: String,
    pub(super) password: String,
    /// The file that holds the login or names its helper.
    pub(super) origin: PathBuf,
}

/// Returns the first login for a registry. Blocks, because it may run a credential helper.
pub(super) fn find_login(
    settings: &RemoteSettings,
    registry: &str,
) -> Result<Option<RegistryLogin>, ImageFailure> {
    let servers = match registry {
        "docker.io" => vec![DOCKER_HUB_SERVER, registry],
        _ => vec![registry],
    };
    for file in login_files(settings) {
        for server in &servers {
            if let Some(login) = read_login(file.clone(), server)? {
                return Ok(Some(login));
            }
        }
    }
    Ok(None)
}

/// The certificate authorities from the user's variables and the `certs.d` directories.
pub(super) fn registry_roots(
    settings: &RemoteSettings,
    registry: &str,
) -> Vec<CertificateDer<'static>> {
    let directories = [
        Some(PathBuf::from("/etc/docker")),
        Some(PathBuf::from("/etc/containers")),
        docker_directory(settings),
        user_configuration(settings, "docker"),
        user_configuration(settings, "containers"),
    ];
    let files = directories
        .into_iter()
        .flatten()
        .flat_map(|directory| http::files_in(&directory.join("certs.d").join(registry)))
        .filter(|file| file.extension().is_some_and(|it| it == "crt"));
    [http::read_roots(files), http::configured_roots(settings)].concat()
}

fn login_files(settings: &RemoteSettings) -> impl Iterator<Item = PathBuf> {
    let runtime_directory = settings.path("XDG_RUNTIME_DIR");
    let files = [
        settings.path("REGISTRY_AUTH_FILE"),
        docker_directory(settings).map(|it| it.join("config.json")),
        runtime_directory.map(|it| it.join("containers/auth.json")),
        user_configuration(settings, "containers/auth.json"),
    ];
    files.into_iter().flatten()
}

fn read_login(origin: PathBuf, server: &str) -> Result<Option<RegistryLogin>, ImageFailure> {
    let failure = |reason: &str| ImageFailure::Credentials {
        origin: origin.display().to_string(),
        reason: excerpt(reason.trim()),
    };
    let file = match File::open(&origin) {
        Ok(file) => BufReader::new(file),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failure(&error.to_string())),
    };
    let (user, password) = match docker_credential::get_credential_from_reader(file, server) {
        Ok(DockerCredential::UsernamePassword(user, password)) => (user, password),
        Ok(DockerCredential::IdentityToken(token)) => (IDENTITY_TOKEN_USER.to_owned(), token),
        Err(CredentialRetrievalError::NoCredentialConfigured) => return Ok(None),
        Err(CredentialRetrievalError::HelperFailure {
            helper,
            stdout,
            stderr,
        }) => {
            // This is how the helper protocol says that there is no login.
            if stdout.contains("credentials not found") {
                return Ok(None);
            }
            return Err(failure(&format!("`{helper}` failed: {stdout} {stderr}")));
        }
        Err(CredentialRetrievalError::HelperCommunicationError) => {
            return Err(failure("its credential helper cannot be run"));
        }
        Err(error) => return Err(failure(&error.to_string().to_lowercase())),
    };
    // Some helpers answer with empty fields instead.
    Ok((!password.is_empty()).then_some(RegistryLogin {
        user,
        password,
        origin,
    }))
}

fn docker_directory(settings: &RemoteSettings) -> Option<PathBuf> {
    settings
        .path("DOCKER_CONFIG")
        .or(settings.in_home(".docker"))
}

fn user_configuration(settings: &RemoteSettings, relative: &str) -> Option<PathBuf> {
    let directory = settings
        .path("XDG_CONFIG_HOME")
        .or(settings.in_home(".config"))?;
    Some(directory.join(relative))
}
