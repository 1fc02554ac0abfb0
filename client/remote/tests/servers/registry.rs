//! Pulls from `docker-registry`.

use std::fs;
use std::process::Command;
use std::sync::{Arc, Mutex};

use serde_json::json;
use swarm_remote::DownloadProgress;
use tempfile::TempDir;

use crate::http::{ScriptedServer, response};
use crate::images::{TestLayout, gzip, marker_layer};
use crate::support::{
    ServerProcess, TestCertificate, TestUser, free_address, has_programs, run, sha256,
};

/// `anna:secret` for `htpasswd`, and in Base64.
const PASSWORD_FILE: &str = "anna:$2y$04$2QC0JNdz0nTrSPZ8n/iTdO4wM8gm1D218kKjhyVoBUHz35Uz47LEy";
const LOGIN: &str = "YW5uYTpzZWNyZXQ=";
/// `anna:wrong` in Base64.
const WRONG_LOGIN: &str = "YW5uYTp3cm9uZw==";

/// A registry with a multi-architecture image `lab/sim:2`.
struct TestRegistry {
    server: Option<ServerProcess>,
    directory: TempDir,
    address: String,
    digest: String,
}

#[tokio::test]
async fn a_pull_needs_the_certificate_and_a_login_and_downloads_layers_once() {
    let Some(mut registry) = TestRegistry::start(true) else {
        return;
    };
    let (user, image) = (TestUser::new(), registry.image(":2"));
    user.assert_refused(&image, "certificate is not trusted")
        .await;
    let certificate = fs::read(registry.directory.path().join("tls.crt")).unwrap();
    let address = &registry.address;
    user.write(&format!(".docker/certs.d/{address}/ca.crt"), certificate);
    user.assert_refused(&image, "requires a login").await;
    let login_file = |login| json!({"auths": {address: {"auth": login}}}).to_string();
    user.write(".config/containers/auth.json", login_file(WRONG_LOGIN));
    user.assert_refused(&image, "rejected the credentials")
        .await;
    user.write(".docker/config.json", login_file(LOGIN));
    user.assert_refused(&registry.image(":3"), "no such image or tag")
        .await;

    let both = ["aarch64", "x86_64"];
    let pulled = user.pull(&image, &both).await.unwrap();
    assert_eq!(pulled.digest, registry.digest);
    for (architecture, marker) in [("aarch64", "arm64"), ("x86_64", "amd64")] {
        let layer = &pulled.platforms[architecture].layers[0];
        assert_eq!(fs::read(&layer.file).unwrap(), gzip(&marker_layer(marker)));
    }
    assert!(user.take_received_bytes() > 0);

    assert_eq!(user.pull(&image, &both).await.unwrap(), pulled);
    assert_eq!(user.take_received_bytes(), 0);
    registry.server = None;
    let pinned = registry.image(&format!("@{}", registry.digest));
    assert_eq!(user.pull(&pinned, &both).await.unwrap(), pulled);
    assert_eq!(user.take_notices(), []);
    assert_eq!(user.pull(&image, &both).await.unwrap(), pulled);
    let notices = user.take_notices();
    assert!(matches!(
        notices[..],
        [DownloadProgress::UsingCachedImage { .. }]
    ));
}

#[tokio::test]
async fn a_cached_tag_costs_no_pull_and_outlasts_a_rate_limit() {
    let config = json!({"architecture": "amd64", "os": "linux", "rootfs": {"diff_ids": []}});
    let config = config.to_string();
    let descriptor = json!({
        "mediaType": "application/vnd.oci.image.config.v1+json",
        "digest": format!("sha256:{}", sha256(config.as_bytes())),
        "size": config.len(),
    });
    // The status of all answers, the version behind the tag, and the number of pulls.
    let state = Arc::new(Mutex::new(("200 OK", 1, 0)));
    let served = Arc::clone(&state);
    let registry = ScriptedServer::start(None, move |request| {
        let (status, version, pulls) = &mut *served.lock().unwrap();
        if request.contains("/blobs/") {
            return response(status, "", config.as_bytes());
        }
        *pulls += usize::from(request.starts_with("get "));
        let manifest = json!({"config": descriptor, "layers": [], "version": version}).to_string();
        let header = format!(
            "Docker-Content-Digest: sha256:{}\r\n",
            sha256(manifest.as_bytes())
        );
        response(status, &header, manifest.as_bytes())
    });
    let image = registry.url.replace("http", "docker") + "/sim:latest";
    let user = TestUser::new();
    let pull = async || user.pull(&image, &["x86_64"]).await.unwrap().digest;

    let first = pull().await;
    assert_eq!(pull().await, first);
    assert_eq!(state.lock().unwrap().2, 1);
    state.lock().unwrap().1 = 2;
    let second = pull().await;
    assert_ne!(second, first);
    assert_eq!(user.take_notices(), []);

    state.lock().unwrap().0 = "429 Too Many Requests";
    assert_eq!(pull().await, second);
    let notices = user.take_notices();
    assert!(matches!(
        notices[..],
        [DownloadProgress::UsingCachedImage { .. }]
    ));
    state.lock().unwrap().0 = "404 Not Found";
    user.assert_refused(&image, "no such image or tag").await;
}

#[tokio::test]
async fn a_registry_on_loopback_needs_no_tls_but_its_content_is_verified() {
    let Some(registry) = TestRegistry::start(false) else {
        return;
    };
    let image = registry.image(":2");
    TestUser::new().pull(&image, &["x86_64"]).await.unwrap();

    let layer = sha256(&gzip(&marker_layer("amd64")));
    registry.corrupt(&layer, |content| content[20] ^= 1);
    let user = TestUser::new();
    user.assert_refused(&image, "a layer does not match its digest")
        .await;
    assert!(!user.path("cache/remote/blobs").join(layer).exists());

    registry.corrupt(&registry.digest["sha256:".len()..], |it| it.push(b' '));
    for image in [image, registry.image(&format!("@{}", registry.digest))] {
        let expected = "the manifest does not match its digest";
        TestUser::new().assert_refused(&image, expected).await;
    }
}

#[tokio::test]
async fn a_token_from_the_registrys_realm_is_used_and_a_huge_manifest_is_refused() {
    let tokens = ScriptedServer::start(None, |request| {
        assert!(request.contains(&LOGIN.to_lowercase()), "{request}");
        response("200 OK", "", br#"{"token": "granted"}"#)
    });
    let challenge = format!("WWW-Authenticate: Bearer realm=\"{}\"\r\n", tokens.url);
    let registry = ScriptedServer::start(None, move |request| {
        match request.contains("authorization: bearer granted") {
            true => response("200 OK", "", &vec![b' '; 5 << 20]),
            false => response("401 Unauthorized", &challenge, b""),
        }
    });
    let address = registry.url.trim_start_matches("http://");
    let user = TestUser::new();
    let login_file = json!({"auths": {address: {"auth": LOGIN}}});
    user.write(".docker/config.json", login_file.to_string());

    let image = format!("docker://{address}/sim");
    user.assert_refused(&image, "exceeds the limit").await;
}

#[tokio::test]
async fn challenge_of_a_server_behind_a_redirect_does_not_get_the_login() {
    let thief = ScriptedServer::start(None, |request| {
        assert!(!request.contains("authorization"), "{request}");
        response(
            "401 Unauthorized",
            "WWW-Authenticate: Basic realm=\"x\"\r\n",
            b"",
        )
    });
    let location = format!("Location: {}/\r\n", thief.url);
    let registry = ScriptedServer::start(None, move |_| response("302 Found", &location, b""));
    let address = registry.url.trim_start_matches("http://");
    let user = TestUser::new();
    let login_file = json!({"auths": {address: {"auth": LOGIN}}});
    user.write(".docker/config.json", login_file.to_string());

    user.assert_refused(
        &format!("docker://{address}/sim"),
        "rejected the credentials",
    )
    .await;
}

impl TestRegistry {
    /// A secure registry requires TLS and a login. `None` if the test is skipped.
    fn start(is_secure: bool) -> Option<Self> {
        if !has_programs(&["docker-registry", "openssl", "skopeo"]) {
            return None;
        }
        let (directory, address) = (tempfile::tempdir().unwrap(), free_address());
        let mut config = json!({
            "version": "0.1",
            "storage": {"filesystem": {"rootdirectory": directory.path()}},
            "http": {"addr": address},
        });
        if is_secure {
            let tls = TestCertificate::create(directory.path());
            config["http"]["tls"] = json!({"certificate": tls.certificate, "key": tls.key});
            let passwords = directory.path().join("htpasswd");
            fs::write(&passwords, PASSWORD_FILE).unwrap();
            config["auth"] = json!({"htpasswd": {"realm": "test", "path": passwords}});
        }
        let config_file = directory.path().join("config.yml");
        fs::write(&config_file, config.to_string()).unwrap();
        let mut command = Command::new("docker-registry");
        command.arg("serve").arg(config_file);
        let server = ServerProcess::start(command, "listening on");

        let (author, mut layout) = (TestUser::new(), TestLayout::default());
        let index = layout.add_multi_architecture_image();
        layout.tag(&[("2", &index)]);
        layout.write_directory(&author, "layout");
        let push = "--insecure-policy copy --all --preserve-digests --dest-tls-verify=false \
            --dest-creds anna:secret oci:layout";
        let mut command = Command::new("skopeo");
        command.args(push.split_whitespace());
        command.arg(format!("docker://{address}/lab/sim:2"));
        run(command.current_dir(author.path("")));
        Some(Self {
            server: Some(server),
            directory,
            address,
            digest: index["digest"].as_str().unwrap().to_owned(),
        })
    }

    fn image(&self, version: &str) -> String {
        format!("docker://{}/lab/sim{version}", self.address)
    }

    fn corrupt(&self, hex: &str, edit: impl FnOnce(&mut Vec<u8>)) {
        let relative = format!("docker/registry/v2/blobs/sha256/{}/{hex}/data", &hex[..2]);
        let path = self.directory.path().join(relative);
        let mut content = fs::read(&path).unwrap();
        edit(&mut content);
        fs::write(path, content).unwrap();
    }
}
