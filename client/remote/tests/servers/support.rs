//! A user with their own cache and variables, and servers that live as long as a test.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{env, fs, io, iter, thread};

use sha2::{Digest as _, Sha256};
use swarm_remote::{
    DownloadProgress, ImageError, ImageSource, PulledImage, RemoteClient, RemoteSettings,
};
use swarm_test_support::skip_missing_prerequisite;
use tempfile::TempDir;

pub(crate) struct TestUser {
    home: TempDir,
    variables: BTreeMap<String, String>,
    received_bytes: Arc<AtomicU64>,
    notices: Arc<Mutex<Vec<DownloadProgress>>>,
    /// By default, enough for three attempts.
    pub(crate) retry_wait_max: Duration,
}

/// Killed when dropped.
pub(crate) struct ServerProcess(Child);

/// A self-signed certificate for `127.0.0.1`.
pub(crate) struct TestCertificate {
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
}

impl TestUser {
    pub(crate) fn new() -> Self {
        let home = tempfile::tempdir().unwrap();
        let variables = BTreeMap::from([("HOME".into(), home.path().display().to_string())]);
        Self {
            home,
            variables,
            received_bytes: Arc::default(),
            notices: Arc::default(),
            retry_wait_max: Duration::from_millis(1200),
        }
    }

    pub(crate) fn set(&mut self, name: &str, value: impl AsRef<Path>) {
        let value = value.as_ref().display().to_string();
        self.variables.insert(name.to_owned(), value);
    }

    pub(crate) fn path(&self, relative: &str) -> PathBuf {
        self.home.path().join(relative)
    }

    pub(crate) fn write(&self, relative: &str, content: impl AsRef<[u8]>) -> PathBuf {
        let path = self.path(relative);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content).unwrap();
        path
    }

    /// A new client, as in a new process.
    pub(crate) fn client(&self) -> RemoteClient {
        let settings = RemoteSettings {
            variables: self.variables.clone(),
            cache_bytes_max: u64::MAX,
            retry_wait_max: self.retry_wait_max,
        };
        let received_bytes = Arc::clone(&self.received_bytes);
        let notices = Arc::clone(&self.notices);
        let on_progress = Arc::new(move |progress| match progress {
            DownloadProgress::Started { .. } => {}
            DownloadProgress::Received { bytes } => {
                received_bytes.fetch_add(bytes, Ordering::Relaxed);
            }
            notice => notices.lock().unwrap().push(notice),
        });
        RemoteClient::with_settings(&self.path("cache"), settings, on_progress)
    }

    /// The bytes that were downloaded since the last call.
    pub(crate) fn take_received_bytes(&self) -> u64 {
        self.received_bytes.swap(0, Ordering::Relaxed)
    }

    /// The events other than those for a progress bar, since the last call.
    pub(crate) fn take_notices(&self) -> Vec<DownloadProgress> {
        std::mem::take(&mut self.notices.lock().unwrap())
    }

    pub(crate) async fn pull(
        &self,
        image: &str,
        architectures: &[&str],
    ) -> Result<PulledImage, ImageError> {
        let source = ImageSource::parse(image, self.home.path())?;
        let architectures = BTreeSet::from_iter(architectures.iter().map(|it| it.to_string()));
        self.client().pull_image(&source, &architectures).await
    }

    /// Asserts that pulling fails with a message that contains `expected`.
    pub(crate) async fn assert_refused(&self, image: &str, expected: &str) {
        assert_error(self.pull(image, &["x86_64"]).await, expected);
    }
}

impl ServerProcess {
    /// Starts a server, and waits until it prints a line with `ready`.
    pub(crate) fn start(mut command: Command, ready: &str) -> Self {
        let (output, writer) = io::pipe().unwrap();
        command.stdin(Stdio::null());
        command.stdout(writer.try_clone().unwrap()).stderr(writer);
        let server = Self(command.spawn().unwrap());
        // This closes the pipe here, so that it ends if the server exits.
        drop(command);
        let mut lines = BufReader::new(output).lines().map_while(Result::ok);
        let mut log = String::new();
        let is_ready = lines.any(|line| {
            log += &line;
            line.contains(ready)
        });
        assert!(is_ready, "the server exited: {log}");
        thread::spawn(move || lines.count());
        server
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl TestCertificate {
    /// Needs `openssl`.
    pub(crate) fn create(directory: &Path) -> Self {
        let (certificate, key) = (directory.join("tls.crt"), directory.join("tls.key"));
        let options = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test \
            -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE";
        let mut command = Command::new("openssl");
        command.args(options.split_whitespace());
        run(command
            .arg("-out")
            .arg(&certificate)
            .arg("-keyout")
            .arg(&key));
        Self { certificate, key }
    }
}

/// Whether the programs are on `PATH`. Otherwise the test is reported as skipped.
#[track_caller]
pub(crate) fn has_programs(programs: &[&str]) -> bool {
    let path = env::var_os("PATH").unwrap_or_default();
    let is_installed = |name| env::split_paths(&path).any(|it| it.join(name).is_file());
    let missing = programs.iter().find(|name| !is_installed(**name));
    if let Some(name) = missing {
        skip_missing_prerequisite(format!("`{name}` is not installed"));
    }
    missing.is_none()
}

pub(crate) fn run(command: &mut Command) {
    let output = command.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {stderr}");
}

pub(crate) fn free_address() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap().to_string()
}

pub(crate) fn sha256(content: &[u8]) -> String {
    hex::encode(Sha256::digest(content))
}

/// Asserts that the error with its causes is one short line that contains `expected`, and returns
/// it.
#[track_caller]
pub(crate) fn assert_error<T, E: Error + 'static>(result: Result<T, E>, expected: &str) -> String {
    let Err(error) = result else {
        panic!("expected an error with `{expected}`");
    };
    let causes = iter::successors(Some(&error as &dyn Error), |&cause| cause.source());
    let message = Vec::from_iter(causes.map(ToString::to_string)).join(": ");
    assert!(message.contains(expected), "{message}");
    let is_short_text = message.len() < 400 && !message.contains(['\n', '<']);
    assert!(is_short_text, "{message}");
    message
}
