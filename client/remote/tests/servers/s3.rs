//! Transfers to and from MinIO, which is `$MINIO` or `minio` on `PATH`.

use std::net::TcpListener;
use std::process::Command;
use std::{env, fs, io};

use futures::stream;
use swarm_protocol::{BlobRef, Hash};
use swarm_remote::{ExistingObject, RemoteClient};
use tempfile::TempDir;
use tokio::io::AsyncReadExt as _;
use tokio_util::io::StreamReader;

use crate::http::{ScriptedServer, response};
use crate::support::{ServerProcess, TestUser, assert_error, free_address, has_programs};

const ACCESS_KEY: &str = "anna";
const SECRET_KEY: &str = "secret-key";

/// A server with an empty bucket `films`.
struct TestMinio {
    _server: ServerProcess,
    _directory: TempDir,
    endpoint: String,
}

/// MinIO is slow to start, so these stories share one server.
#[tokio::test]
async fn minio() {
    let Some(minio) = TestMinio::start() else {
        return;
    };
    patterns_match_keys_with_odd_characters(&minio.user()).await;
    an_object_is_downloaded_again_only_if_it_changed(&minio.user()).await;
    a_large_upload_is_complete_or_absent(&minio.user()).await;
    each_mistake_gets_one_short_error(&minio).await;
}

async fn patterns_match_keys_with_odd_characters(user: &TestUser) {
    let client = user.client();
    let url = |key: &str| format!("s3://films/odd/{key}");
    let names = ["a b+c%20.mov", "empty.mov", "take[1].mov", "ü&#?=.mov"];
    let content = |name: &'static str| if name == "empty.mov" { "" } else { name };
    for name in names.into_iter().chain(["notes.txt", "2024/old.mov"]) {
        put(&client, &url(name), content(name).as_bytes()).await;
    }

    let expand = async |pattern| client.expand(&url(pattern)).await.unwrap();
    assert_eq!(expand("*.mov").await, names.map(url));
    assert_eq!(expand("**/o*.mov").await, [url("2024/old.mov")]);
    for name in names {
        assert_eq!(expand(name).await, [url(name)]);
        let file = client.download(&url(name), None).await.unwrap();
        assert_eq!(fs::read_to_string(file.file).unwrap(), content(name));
    }
    assert_error(client.expand(&url("*.avi")).await, "no object matches");
}

async fn an_object_is_downloaded_again_only_if_it_changed(user: &TestUser) {
    let url = "s3://films/changing";
    for (content, received_bytes) in [(b"one", 3), (b"one", 0), (b"two", 3)] {
        put(&user.client(), url, content).await;
        let file = user.client().download(url, None).await.unwrap();
        assert_eq!(file.blob, blob(content));
        assert_eq!(user.take_received_bytes(), received_bytes);
    }
}

async fn a_large_upload_is_complete_or_absent(user: &TestUser) {
    let (client, url) = (user.client(), "s3://films/large/a");
    let content = b"0123456789a".repeat(1_600_000);
    let large = blob(&content);
    client.check_upload("s3://films/large").await.unwrap();
    let failure = stream::iter([Err::<&[u8], _>(io::Error::other("the disk is gone"))]);
    let failing = content.as_slice().chain(StreamReader::new(failure));
    assert_error(client.upload(failing, large, url).await, "the disk is gone");
    let listed = client.expand("s3://films/large/*").await;
    assert_error(listed, "no object matches");
    let existing = async |blob| client.compare(blob, url).await.unwrap();
    assert_eq!(existing(large).await, ExistingObject::None);

    client.upload(content.as_slice(), large, url).await.unwrap();

    assert_eq!(client.download(url, None).await.unwrap().blob, large);
    assert_eq!(existing(large).await, ExistingObject::Identical);
    assert_eq!(existing(blob(b"other")).await, ExistingObject::Other);
}

async fn each_mistake_gets_one_short_error(minio: &TestMinio) {
    let missing = minio.user().client().download("s3://films/x", None).await;
    assert_error(missing, "the object does not exist");
    let mut wrong_secret = minio.user();
    wrong_secret.set("AWS_ACCESS_KEY_ID", ACCESS_KEY);
    wrong_secret.set("AWS_SECRET_ACCESS_KEY", "wrong");
    let mut anonymous = TestUser::new();
    anonymous.set("AWS_ENDPOINT_URL", &minio.endpoint);
    let mut offline = minio.user();
    offline.set("AWS_ENDPOINT_URL", format!("http://{}", free_address()));
    for (user, bucket, expected) in [
        (minio.user(), "flims", "the bucket does not exist"),
        (wrong_secret, "films", "rejected the credentials from the"),
        (anonymous, "films", "no AWS credentials were found"),
        (offline, "films", "the connection failed"),
    ] {
        let client = user.client();
        let url = format!("s3://{bucket}/changing");
        let download = client.download(&url, None).await;
        assert!(download.as_ref().unwrap_err().hint().is_some());
        assert_error(download, expected);
        assert_error(client.expand(&format!("{url}*")).await, expected);
        assert_error(client.check_upload(&url).await, expected);
    }
}

#[tokio::test]
async fn a_public_object_is_read_without_credentials_or_the_metadata_service() {
    let server = ScriptedServer::start(None, |request| {
        assert!(!request.contains("authorization"), "{request}");
        let headers = "ETag: \"1\"\r\nLast-Modified: Mon, 01 Jan 2024 00:00:00 GMT\r\n";
        response("200 OK", headers, b"public")
    });
    let metadata_service = TcpListener::bind("127.0.0.1:0").unwrap();
    metadata_service.set_nonblocking(true).unwrap();
    let mut user = TestUser::new();
    user.set("AWS_ENDPOINT_URL", &server.url);
    let address = metadata_service.local_addr().unwrap();
    user.set("AWS_METADATA_ENDPOINT", format!("http://{address}"));

    let file = user.client().download("s3://films/a", None).await.unwrap();

    assert_eq!(file.blob, blob(b"public"));
    assert!(metadata_service.accept().is_err());
}

#[tokio::test]
async fn a_pattern_is_not_disturbed_by_keys_that_are_no_paths() {
    let server = ScriptedServer::start(None, |request| {
        let (keys, next): (&[&str], _) = match request.contains("continuation-token=more") {
            false => (
                &["logs//x", "a.mov", "/b.mov", "../c", "folder.mov/"],
                "<NextContinuationToken>more</NextContinuationToken>",
            ),
            true => (&["line&#10;break", "d &amp; e.mov"], ""),
        };
        let objects = keys
            .iter()
            .map(|key| format!("<Contents><Key>{key}</Key></Contents>"));
        let objects = String::from_iter(objects);
        let prefix = "<CommonPrefixes><Prefix>x//</Prefix></CommonPrefixes>";
        let page = format!("<ListBucketResult>{objects}{prefix}{next}</ListBucketResult>");
        response("200 OK", "", page.as_bytes())
    });
    let mut user = TestUser::new();
    user.set("AWS_ENDPOINT_URL", &server.url);

    let urls = user.client().expand("s3://films/*.mov").await.unwrap();

    assert_eq!(urls, ["s3://films/a.mov", "s3://films/d & e.mov"]);
}

#[tokio::test]
async fn a_busy_server_is_asked_again_unless_it_needs_too_long() {
    let headers = "ETag: \"1\"\r\nLast-Modified: Mon, 01 Jan 2024 00:00:00 GMT\r\n";
    let mut answers = [
        response("503 Slow Down", "Retry-After: 1\r\n", b""),
        response("200 OK", headers, b"film"),
        response("503 Slow Down", "Retry-After: 3600\r\n", b""),
    ]
    .into_iter();
    let server = ScriptedServer::start(None, move |_| answers.next().unwrap());
    let mut user = TestUser::new();
    user.set("AWS_ENDPOINT_URL", &server.url);

    let file = user.client().download("s3://films/a", None).await.unwrap();
    assert_eq!(file.blob, blob(b"film"));
    assert_eq!(user.take_notices().len(), 1);
    let hopeless = user.client().download("s3://films/a", None).await;
    assert_error(hopeless, "asks to wait 3600 s");
}

impl TestMinio {
    /// `None` if the test is skipped.
    fn start() -> Option<Self> {
        let program = env::var("MINIO").unwrap_or_else(|_| "minio".to_owned());
        if !has_programs(&[&program]) {
            return None;
        }
        let (directory, address) = (tempfile::tempdir().unwrap(), free_address());
        // MinIO treats each directory as a bucket.
        fs::create_dir_all(directory.path().join("data/films")).unwrap();
        let mut command = Command::new(program);
        command.args(["server", "--address", &address, "data"]);
        command.current_dir(directory.path());
        command.env("HOME", directory.path()).envs([
            ("MINIO_ROOT_USER", ACCESS_KEY),
            ("MINIO_ROOT_PASSWORD", SECRET_KEY),
            ("MINIO_BROWSER", "off"),
            ("MINIO_UPDATE", "off"),
        ]);
        Some(Self {
            _server: ServerProcess::start(command, "API: "),
            _directory: directory,
            endpoint: format!("http://{address}"),
        })
    }

    fn user(&self) -> TestUser {
        let mut user = TestUser::new();
        user.set("AWS_ENDPOINT_URL", &self.endpoint);
        let keys = format!("aws_access_key_id={ACCESS_KEY}\naws_secret_access_key={SECRET_KEY}");
        user.write(".aws/credentials", format!("[default]\n{keys}\n"));
        user
    }
}

async fn put(client: &RemoteClient, url: &str, content: &[u8]) {
    client.upload(content, blob(content), url).await.unwrap();
}

fn blob(content: &[u8]) -> BlobRef {
    BlobRef {
        hash: Hash::of(content),
        len: content.len() as u64,
    }
}
