//! Tests of the keys that select a command's software, and of inputs with a `url`.

use std::cell::RefCell;
use std::path::Path;

use swarm_protocol::{
    EnvironmentTarget, EnvironmentVariant, Hash, InputSource, PlacementConstraint, codec,
};

use super::{options, parse_job};
use crate::{
    BlobContentSource, JobFileError, JobFileLoadOptions, JobReadyToSign, LocalBlobToUpload,
    ResolvedEnvironment, StageEnvironmentRequest, SubmitterResolver, parse,
};

/// Records its calls. Every environment has one variant, and a URL's content is the URL.
#[derive(Default)]
pub(super) struct FakeSubmitter {
    calls: RefCell<Vec<String>>,
}

#[test]
fn shipped_command_needs_a_matching_node_instead_of_the_program() {
    let submitter = FakeSubmitter::default();
    let plan = submitter.read("with = ['tex']\neach.items = ['a b', 'c']\nargs = ['{{ item }}']");
    let plan = plan.unwrap();
    let stage = &plan.spec.stages[0];
    let constraint = stage.program.environment().unwrap().constraint().unwrap();
    assert_eq!(
        stage.options.placement.require,
        [PlacementConstraint::has_command("any"), constraint]
    );
    assert!(listed_blobs(&plan).contains(&Hash::of(b"manifest")));
    assert_eq!(
        submitter.calls.take(),
        [r#"{["sim", "a b"], ["sim", "c"]} None ["tex"] {}"#]
    );
}

#[test]
fn explicit_condition_on_the_program_stays() {
    let submitter = FakeSubmitter::default();
    let plan = submitter.read("where.require = ['command.sim exists']");
    let required = &plan.unwrap().spec.stages[0].options.placement.require;
    assert_eq!(required[0], PlacementConstraint::has_command("sim"));
    assert!(submitter.calls.take()[0].ends_with(r#"{"sim"}"#));
}

#[test]
fn image_of_a_task_replaces_the_inherited_one() {
    let submitter = FakeSubmitter::default();
    let lines = "image.aarch64 = 'b.tar'\n[defaults]\nimage = 'docker://a'";
    submitter.read(lines).unwrap();
    let call = submitter.calls.take().remove(0);
    assert!(
        call.contains(r#"ByArchitecture({"aarch64": "b.tar"})"#),
        "{call}"
    );
}

#[test]
fn prebuilt_environment_needs_no_submitter() {
    let [manifest, layer] = [b"m", b"l"].map(|bytes| Hash::of(bytes));
    let lines = format!(
        "environment.variants = [{{ installed = ['sim'], manifest = 'blake3:{}' }}]\n\
         environment.layers = ['blake3:{}']",
        manifest.to_hex(),
        layer.to_hex()
    );
    let plan = parse_job(&job(&lines), Path::new("."), "job.toml").unwrap();
    let target = EnvironmentTarget::Installed(["sim".parse().unwrap()].into());
    assert_eq!(
        plan.spec.stages[0].program.environment().unwrap().variants,
        [EnvironmentVariant { target, manifest }]
    );
    let listed = listed_blobs(&plan);
    assert!(listed.contains(&manifest) && listed.contains(&layer));
}

#[test]
fn prebuilt_workspace_lists_its_blobs_and_needs_a_persistent_worker() {
    let hashes = [b"m", b"t", b"a", b"b"].map(|bytes| Hash::of(bytes));
    let [manifest, tasks, inline, listed] = hashes.map(|it| format!("blake3:{}", it.to_hex()));
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("list"), listed).unwrap();
    let parse_with = |line: &str| {
        let lines = format!(
            "workspace.manifest = '{manifest}'\nworkspace.tasks = '{tasks}'\n\
             workspace.blobs = ['{inline}']\nworkspace.blob_list = 'list'\n{line}"
        );
        parse_job(&job(&lines), directory.path(), "job.toml")
    };
    let plan = parse_with("persistent = true").unwrap();
    let workspace = plan.spec.stages[0].program.workspace().unwrap();
    assert_eq!([workspace.manifest, workspace.tasks], hashes[..2]);
    assert!(hashes.iter().all(|hash| listed_blobs(&plan).contains(hash)));
    let error = parse_with("").unwrap_err().to_string();
    assert!(error.contains("requires `persistent = true`"), "{error}");
}

#[test]
fn workspace_cannot_be_given_to_volunteers() {
    let blob = format!("blake3:{}", Hash::of(b"").to_hex());
    let lines =
        format!("persistent = true\nworkspace.manifest = '{blob}'\nworkspace.tasks = '{blob}'");
    let text = format!("volunteers = true\n{}", job(&lines));
    let error = parse_job(&text, Path::new("."), "job.toml").unwrap_err();
    let error = error.to_string();
    assert!(
        error.contains("volunteers cannot run tasks in a workspace"),
        "{error}"
    );
}

#[test]
fn keys_of_the_submitter_are_errors_on_a_node() {
    for lines in [
        "image = 'docker://a'",
        "conda = 'environment.yml'",
        "with = ['/etc']",
        "ship = 'always'",
        "inputs.a.url = 'http://localhost/admin'",
    ] {
        let error = parse_job(&job(lines), Path::new("."), "job.toml").unwrap_err();
        assert!(error.to_string().contains("`swarm submit`"), "{error}");
    }
}

#[test]
fn url_is_downloaded_once_and_every_failure_is_reported() {
    let submitter = FakeSubmitter::default();
    let plan = submitter.read("inputs.a.url = 's3://b/k'\ninputs.b.url = 's3://b/k'");
    let inputs = &plan.unwrap().spec.stages[0].inputs;
    assert_eq!(inputs[1].source, InputSource::File(Hash::of(b"s3://b/k")));
    assert_eq!(submitter.calls.take().len(), 2);

    let failed = submitter.read("inputs.a.url = 's3://b/gone'\ninputs.b.url = 's3://c/gone'");
    assert_eq!(failed.unwrap_err().diagnostics().len(), 2);
    assert_eq!(submitter.calls.take(), ["s3://b/gone", "s3://c/gone"]);
}

#[test]
fn invalid_job_file_never_reaches_the_submitter() {
    for (lines, expected) in [
        ("image = 'a.tar'\nconda = 'e.yml'", "cannot be combined"),
        ("image = 'a.tar'\nwith = ['tex']", "cannot be combined"),
        ("image = 'a.tar'\nship = 'never'", "cannot be combined"),
        ("image = 'blake3:00'", "cannot be a stored blob"),
        ("image = {}", "must not be empty"),
        ("image.amd64 = 'a.tar'", "did you mean `x86_64`"),
        ("environment.variants = [{ arch = 'a' }]", "`manifest`"),
        ("inputs.a.url = 'ftp://a'", "must start with"),
        ("inputs.a = { url = 's3://a/b', sha256 = '0' }", "64 hex"),
        ("inputs.a.url = 's3://a/b'\nneeds = ['x']", "unknown task"),
    ] {
        let submitter = FakeSubmitter::default();
        let error = submitter.read(lines).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
        assert!(submitter.calls.take().is_empty());
    }
}

impl FakeSubmitter {
    pub(super) fn parse(&self, text: &str, base: &Path) -> Result<JobReadyToSign, JobFileError> {
        let options = JobFileLoadOptions {
            submitter: Some(self),
            ..options()
        };
        parse(text, base, "job.toml", &options)
    }

    fn read(&self, lines: &str) -> Result<JobReadyToSign, JobFileError> {
        self.parse(&job(lines), Path::new("."))
    }
}

impl SubmitterResolver for FakeSubmitter {
    fn environment(
        &self,
        request: &StageEnvironmentRequest<'_>,
    ) -> Result<ResolvedEnvironment, String> {
        self.calls.borrow_mut().push(format!(
            "{:?} {:?} {:?} {:?}",
            request.commands, request.image, request.with, request.installed_programs
        ));
        let mut resolved = ResolvedEnvironment::default();
        resolved.blobs.push(blob("manifest"));
        resolved.environment.variants.push(EnvironmentVariant {
            target: EnvironmentTarget::Arch("x86_64".into()),
            manifest: Hash::of(b"manifest"),
        });
        Ok(resolved)
    }

    fn download(&self, url: &str, _sha256: Option<&str>) -> Result<LocalBlobToUpload, String> {
        self.calls.borrow_mut().push(url.to_owned());
        match url.ends_with("gone") {
            true => Err(format!("`{url}` does not exist")),
            false => Ok(blob(url)),
        }
    }
}

fn job(lines: &str) -> String {
    format!("name = 'a'\n[task.a]\ncommand = ['sim']\n{lines}")
}

fn blob(content: &str) -> LocalBlobToUpload {
    LocalBlobToUpload {
        hash: Hash::of(content.as_bytes()),
        len: content.len() as u64,
        location: BlobContentSource::Memory(content.into()),
    }
}

fn listed_blobs(plan: &JobReadyToSign) -> Vec<Hash> {
    let list = plan.blobs.iter().find(|blob| blob.hash == plan.spec.blobs);
    let BlobContentSource::Memory(bytes) = &list.unwrap().location else {
        panic!("the list of blobs is generated");
    };
    codec::decode(bytes, bytes.len()).unwrap()
}
