//! Finds the S3 endpoint, region and credentials in the places where the AWS CLI looks for them.
//!
//! Invariant: credentials that are configured but unusable are an error, never a reason to continue
//! anonymously or with other credentials.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::{fs, io};

use object_store::aws::AmazonS3Builder;

use crate::error::TransferFailure;
use crate::settings::RemoteSettings;

/// In the order of the AWS CLI; boto3 prefers the second.
const PROFILE_VARIABLES: [&str; 2] = ["AWS_PROFILE", "AWS_DEFAULT_PROFILE"];
const ENDPOINT_VARIABLES: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
/// Variables with which a container platform offers temporary credentials.
const PLATFORM_VARIABLES: [&str; 3] = [
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
];
/// Keys of a profile whose credentials only the AWS CLI can obtain.
const UNSUPPORTED_KEYS: [&str; 5] = [
    "role_arn",
    "sso_session",
    "sso_start_url",
    "login_session",
    "credential_process",
];

pub(super) struct AwsConfig {
    /// `None` for AWS itself.
    pub(super) endpoint: Option<String>,
    pub(super) region: Option<String>,
    pub(super) ca_bundle: Option<PathBuf>,
    pub(super) credentials: CredentialSource,
}

pub(super) enum CredentialSource {
    Keys {
        id: String,
        secret: String,
        token: Option<String>,
        origin: String,
    },
    /// One of the [`PLATFORM_VARIABLES`].
    Platform(&'static str),
    /// The instance metadata service of EC2.
    Instance,
    Anonymous,
}

type ProfileKeys = BTreeMap<String, String>;

impl AwsConfig {
    pub(super) fn read(settings: &RemoteSettings) -> Result<Self, TransferFailure> {
        let named_profile = PROFILE_VARIABLES
            .into_iter()
            .find_map(|variable| Some((variable, settings.variable(variable)?)));
        let name = named_profile.map_or("default", |(_, name)| name);
        let profile = match (read_section(settings, "profile", name)?, named_profile) {
            (None, Some((variable, _))) => {
                return Err(TransferFailure::AwsConfiguration(format!(
                    "the profile `{name}` from `{variable}` is not in `~/.aws/credentials` or \
                     `~/.aws/config`"
                )));
            }
            (profile, _) => profile.unwrap_or_default(),
        };
        let lookup = |variables: &[&str], key: &str| {
            let variable = variables.iter().find_map(|name| settings.variable(name));
            variable.map(str::to_owned).or(profile.get(key).cloned())
        };
        let ignores_endpoints = lookup(
            &["AWS_IGNORE_CONFIGURED_ENDPOINT_URLS"],
            "ignore_configured_endpoint_urls",
        );
        let endpoint = match ignores_endpoints.is_some_and(|it| it.eq_ignore_ascii_case("true")) {
            true => None,
            false => configured_endpoint(settings, &profile)?,
        };
        let endpoint = endpoint.as_deref().map(parse_endpoint).transpose()?;
        let region = lookup(&["AWS_REGION", "AWS_DEFAULT_REGION"], "region");
        if let Some(region) = region.as_deref().filter(|it| !is_region(it)) {
            let reason = format!("`{region}` is not an AWS region");
            return Err(TransferFailure::AwsConfiguration(reason));
        }
        let is_instance_disabled = settings
            .variable("AWS_EC2_METADATA_DISABLED")
            .is_some_and(|value| value.eq_ignore_ascii_case("true"));
        let credentials = match configured_credentials(settings, name, &profile)? {
            Some(credentials) => credentials,
            None if endpoint.is_some() || is_instance_disabled => CredentialSource::Anonymous,
            None => CredentialSource::Instance,
        };
        Ok(Self {
            endpoint,
            region,
            ca_bundle: lookup(&["AWS_CA_BUNDLE"], "ca_bundle").map(PathBuf::from),
            credentials,
        })
    }

    /// A builder with this configuration, and the other `AWS_*` variables that it understands.
    pub(super) fn builder(&self, settings: &RemoteSettings) -> AmazonS3Builder {
        let mut builder = AmazonS3Builder::new();
        for (name, value) in &settings.variables {
            if name.starts_with("AWS_")
                && !value.is_empty()
                && !ENDPOINT_VARIABLES.contains(&name.as_str())
                && let Ok(key) = name.to_ascii_lowercase().parse()
            {
                builder = builder.with_config(key, value);
            }
        }
        if let Some(endpoint) = &self.endpoint {
            builder = builder.with_endpoint(endpoint);
        }
        if let Some(region) = &self.region {
            builder = builder.with_region(region);
        }
        match &self.credentials {
            CredentialSource::Keys {
                id, secret, token, ..
            } => {
                let builder = builder.with_access_key_id(id);
                let builder = builder.with_secret_access_key(secret);
                token.iter().fold(builder, AmazonS3Builder::with_token)
            }
            CredentialSource::Anonymous => builder.with_skip_signature(true),
            CredentialSource::Platform(_) | CredentialSource::Instance => builder,
        }
    }
}

impl CredentialSource {
    /// Where the credentials come from, for messages.
    pub(super) fn origin(&self) -> Option<String> {
        match self {
            Self::Keys { origin, .. } => Some(origin.clone()),
            Self::Platform(variable) => Some(format!("`{variable}`")),
            Self::Instance => Some("the instance metadata service".to_owned()),
            Self::Anonymous => None,
        }
    }
}

pub(super) fn is_region(text: &str) -> bool {
    text.bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

/// Source: <https://docs.aws.amazon.com/sdkref/latest/guide/feature-ss-endpoints.html>.
fn configured_endpoint(
    settings: &RemoteSettings,
    profile: &ProfileKeys,
) -> Result<Option<String>, TransferFailure> {
    if let Some(endpoint) = ENDPOINT_VARIABLES
        .iter()
        .find_map(|it| settings.variable(it))
    {
        return Ok(Some(endpoint.to_owned()));
    }
    let services = match profile.get("services") {
        Some(name) => read_section(settings, "services", name)?.ok_or_else(|| {
            TransferFailure::AwsConfiguration(format!(
                "the AWS profile refers to `[services {name}]`, which is not in `~/.aws/config`"
            ))
        })?,
        None => ProfileKeys::new(),
    };
    Ok(services
        .get("endpoint_url")
        .or(profile.get("endpoint_url"))
        .cloned())
}

fn parse_endpoint(text: &str) -> Result<String, TransferFailure> {
    let url = reqwest::Url::parse(text).ok();
    let is_valid = url.is_some_and(|url| matches!(url.scheme(), "http" | "https"))
        && text.bytes().all(|byte| byte.is_ascii_graphic());
    if !is_valid {
        let reason = "the S3 endpoint (`AWS_ENDPOINT_URL`) is not an `https://` or `http://` URL";
        return Err(TransferFailure::AwsConfiguration(reason.to_owned()));
    }
    Ok(text.to_owned())
}

fn configured_credentials(
    settings: &RemoteSettings,
    profile_name: &str,
    profile: &ProfileKeys,
) -> Result<Option<CredentialSource>, TransferFailure> {
    let variable = |key: &str| settings.variable(&key.to_ascii_uppercase());
    if let Some(keys) = access_keys(variable, "the `AWS_*` variables".to_owned())? {
        return Ok(Some(keys));
    }
    if let Some(key) = UNSUPPORTED_KEYS
        .iter()
        .find(|it| profile.contains_key(**it))
    {
        return Err(TransferFailure::UnsupportedProfile {
            profile: profile_name.to_owned(),
            key: (*key).to_owned(),
        });
    }
    let profile_value = |key: &str| profile.get(key).map(String::as_str);
    let keys = access_keys(profile_value, format!("the AWS profile `{profile_name}`"))?;
    let mut platform_variables = PLATFORM_VARIABLES.into_iter();
    let platform = platform_variables.find(|name| settings.variable(name).is_some());
    Ok(keys.or(platform.map(CredentialSource::Platform)))
}

fn access_keys<'a>(
    lookup: impl Fn(&str) -> Option<&'a str>,
    origin: String,
) -> Result<Option<CredentialSource>, TransferFailure> {
    let token = lookup("aws_session_token");
    // object_store panics on a value that cannot be part of a header.
    let is_printable = |text: &str| text.bytes().all(|byte| (b' '..=b'~').contains(&byte));
    let problem = match (lookup("aws_access_key_id"), lookup("aws_secret_access_key")) {
        (None, None) => return Ok(None),
        (Some(id), Some(secret)) if is_printable(id) && token.is_none_or(is_printable) => {
            return Ok(Some(CredentialSource::Keys {
                id: id.to_owned(),
                secret: secret.to_owned(),
                token: token.map(str::to_owned),
                origin,
            }));
        }
        (Some(_), Some(_)) => "contain a line break or another invalid character",
        (Some(_), None) => "lack the secret access key",
        (None, Some(_)) => "lack the access key id",
    };
    let reason = format!("the credentials from {origin} {problem}");
    Err(TransferFailure::AwsConfiguration(reason))
}

/// Merges the sections `[KIND NAME]` of both files. `None` if neither has one.
fn read_section(
    settings: &RemoteSettings,
    kind: &str,
    name: &str,
) -> Result<Option<ProfileKeys>, TransferFailure> {
    let mut profile: Option<ProfileKeys> = None;
    for (variable, default) in [
        ("AWS_CONFIG_FILE", ".aws/config"),
        ("AWS_SHARED_CREDENTIALS_FILE", ".aws/credentials"),
    ] {
        let Some(path) = settings.path(variable).or(settings.in_home(default)) else {
            continue;
        };
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(source) => return Err(TransferFailure::Read { path, source }),
        };
        if let Some(keys) = parse_section(&text, kind, name) {
            profile.get_or_insert_default().extend(keys);
        }
    }
    Ok(profile)
}

/// Reads the section `[KIND NAME]`, or `[NAME]` for a profile. The keys of its subsection `s3` count
/// as its own, and those of other services are ignored.
fn parse_section(text: &str, kind: &str, name: &str) -> Option<ProfileKeys> {
    let mut section: Option<ProfileKeys> = None;
    let mut is_in_section = false;
    let mut is_in_other_service = false;
    for line in text.trim_start_matches('\u{feff}').lines() {
        let content = line.trim();
        if let Some((title, _)) = content.strip_prefix('[').and_then(|it| it.split_once(']')) {
            let title = title.trim();
            let own_name = title.strip_prefix(kind).and_then(|it| it.strip_prefix(' '));
            is_in_section = match own_name {
                Some(own_name) => own_name.trim() == name,
                None => kind == "profile" && title == name,
            };
            is_in_other_service = false;
            if is_in_section {
                section.get_or_insert_default();
            }
        } else if is_in_section
            && !content.starts_with(['#', ';'])
            && let Some((key, value)) = content.split_once('=')
        {
            let (key, value) = (key.trim().to_ascii_lowercase(), value.trim());
            if !line.starts_with([' ', '\t']) {
                is_in_other_service = value.is_empty() && key != "s3";
            }
            if !is_in_other_service && !value.is_empty() {
                section.get_or_insert_default().insert(key, value.into());
            }
        }
    }
    section
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = "\
[default]
region = eu-west-1
[profile lab]
# region = nowhere
s3 =
  endpoint_url = https://s3.lab.example
sts =
  endpoint_url = https://sts.lab.example
[profile company]
sso_session = company
[profile campus]
services = campus
endpoint_url = https://campus.example
[services campus]
s3 =
  endpoint_url = https://s3.campus.example
sqs =
  endpoint_url = https://sqs.campus.example
[profile dangling]
services = lab
";
    const CREDENTIALS: &str = "[lab]\naws_access_key_id=LAB\naws_secret_access_key = a=b\n";

    #[test]
    fn a_profile_combines_both_files_and_variables_override_it() {
        let lab = read(&[("AWS_PROFILE", "lab")]).unwrap();
        assert_eq!(lab.endpoint.as_deref(), Some("https://s3.lab.example"));
        assert_eq!(lab.region, None);
        assert!(
            matches!(lab.credentials, CredentialSource::Keys { secret, .. } if secret == "a=b")
        );

        let overridden = read(&[
            ("AWS_PROFILE", "lab"),
            ("AWS_ACCESS_KEY_ID", "OWN"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
        ]);
        let credentials = overridden.unwrap().credentials;
        assert!(matches!(credentials, CredentialSource::Keys { id, .. } if id == "OWN"));
    }

    #[test]
    fn the_endpoint_is_the_one_that_the_aws_cli_uses() {
        let endpoint = |variable| {
            let config = read(&[("AWS_DEFAULT_PROFILE", "campus"), variable]);
            config.unwrap().endpoint
        };
        for (variable, expected) in [
            (("AWS_PROFILE", ""), Some("https://s3.campus.example")),
            (("AWS_PROFILE", "lab"), Some("https://s3.lab.example")),
            (("AWS_ENDPOINT_URL", "http://own"), Some("http://own")),
            (("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "true"), None),
        ] {
            assert_eq!(endpoint(variable).as_deref(), expected, "{variable:?}");
        }
    }

    #[test]
    fn unusable_credentials_are_not_replaced_by_anonymous_access() {
        for (variable, message) in [
            (("AWS_PROFILE", "typo"), "is not in"),
            (("AWS_DEFAULT_PROFILE", "typo"), "`AWS_DEFAULT_PROFILE`"),
            (("AWS_PROFILE", "dangling"), "`[services lab]`"),
            (("AWS_PROFILE", "company"), "uses `sso_session`"),
            (("AWS_ACCESS_KEY_ID", "OWN"), "lack the secret"),
            (("AWS_ENDPOINT_URL", "minio:9000"), "is not an `https://`"),
        ] {
            let error = read(&[variable]).err().unwrap().to_string();
            assert!(error.contains(message), "{error}");
        }
    }

    fn read(variables: &[(&str, &str)]) -> Result<AwsConfig, TransferFailure> {
        let home = tempfile::tempdir().unwrap();
        fs::create_dir(home.path().join(".aws")).unwrap();
        fs::write(home.path().join(".aws/config"), CONFIG).unwrap();
        fs::write(home.path().join(".aws/credentials"), CREDENTIALS).unwrap();
        let home_variable = [("HOME", home.path().to_str().unwrap())];
        let variables = variables.iter().chain(&home_variable);
        AwsConfig::read(&RemoteSettings {
            variables: variables.map(|&(k, v)| (k.into(), v.into())).collect(),
            cache_bytes_max: 0,
            retry_wait_max: std::time::Duration::ZERO,
        })
    }
}
