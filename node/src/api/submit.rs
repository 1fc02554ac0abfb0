//! `POST /v1/jobs`: turns a job file, optionally uploaded with the files it references, into a job
//! as `swarm submit` would.
//!
//! Invariants:
//! - A job file sent to the API can reference uploaded files, blobs and published modules, but no
//!   file on this machine.
//! - Two submissions with the same idempotency key within a day create one job. If they differ, the
//!   second is an error.
//!
//! See also: `jobfile`, which parses job files.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, symlink};
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use axum::Json;
use axum::body::to_bytes;
use axum::extract::multipart::Field;
use axum::extract::{DefaultBodyLimit, FromRequest, Multipart, Query, Request, State};
use axum::http::{HeaderMap, HeaderValue, header};
use futures::{StreamExt as _, stream};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use swarm_api::display::short_id;
use swarm_api::view::{JobDryRunResponse, SubmitResponse, parse_hash};
use swarm_api::{ApiError, ErrorCode, format_error_chain};
use swarm_jobfile as jobfile;
use swarm_jobfile::{
    GLOB_FILES_MAX, JOB_FILE_BYTES_MAX, JobFileError, JobFileLoadOptions, JobReadyToSign, text,
};
use swarm_protocol::{JOB_SPEC_BYTES_MAX, JobSpec, codec};
use tempfile::TempDir;

use super::blobs::receive_blob;
use super::caller::{ClientIdentity, is_owner};
use super::errors::to_api_error;
use super::nodes::{member_items, with_unseen_nodes};
use super::routes::ApiRoutes;
use super::state::{ApiResult, ApiState};
use crate::blocking::blocking;
use crate::handle::{IdempotencyKey, NodeHandle, SCRATCH_DIR, SubmissionOptions};

/// Name of the multipart field that contains the job file.
const JOB_FIELD: &str = "job";
/// Name of the multipart fields that set a parameter, as `NAME=VALUE`.
const PARAMETER_FIELD: &str = "set";
/// Length limit of an `Idempotency-Key` header.
const KEY_BYTES_MAX: usize = 255;
/// An uploaded file up to this size becomes a blob only if the job needs it as one.
const SMALL_UPLOAD_BYTES_MAX: usize = 16 << 10;
/// Media types accepted for a job submission.
const JOB_MEDIA_TYPES: &[&str] = &[
    "text/toml",
    "application/json",
    "multipart/form-data",
    "application/cbor",
];

pub(super) fn routes() -> ApiRoutes {
    ApiRoutes::default()
        .post(
            "/v1/jobs",
            "Submit a job file, optionally with the files it references; supports `Idempotency-Key`",
            submit,
        )
        .media_types(JOB_MEDIA_TYPES, &[])
        // No overall body limit: files are streamed to disk, and each part that is buffered in
        // memory has its own limit.
        .map_router(|router| router.layer(DefaultBodyLimit::disable()))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct SubmitJobQueryParams {
    /// Dry run: return the job's tasks and where they would run, without submitting it.
    #[serde(default)]
    plan: bool,
    /// The client follows the job and stores its results, so respond without waiting for the inputs
    /// to be replicated.
    #[serde(default)]
    attached: bool,
    /// Wait only this many milliseconds for the inputs to be replicated. Replication continues, and
    /// `POST /v1/jobs/{id}/detach` waits for it.
    wait_ms: Option<u64>,
}

/// The submitted job, or the plan of a dry run.
#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
enum SubmitOrPlanResponse {
    Submitted(SubmitResponse),
    Planned(Box<JobDryRunResponse>),
}

async fn submit(
    State(api): State<ApiState>,
    Query(query): Query<SubmitJobQueryParams>,
    ClientIdentity(client): ClientIdentity,
    request: Request,
) -> ApiResult<Json<SubmitOrPlanResponse>> {
    let key = idempotency_key(request.headers())?;
    let (mut spec, _blob_guard) = match JobSubmissionBody::receive(&api.handle, request).await? {
        JobSubmissionBody::Spec(_) if query.plan => {
            return Err(ApiError::new(
                ErrorCode::Usage,
                "only job files can be planned",
            ));
        }
        JobSubmissionBody::Spec(spec) => (*spec, None),
        JobSubmissionBody::File(file) => {
            let plan = file.to_plan(&api.handle).await?;
            if query.plan {
                return Ok(Json(SubmitOrPlanResponse::Planned(Box::new(
                    plan_response(&api.handle, &plan),
                ))));
            }
            let stored = api.handle.store_blobs(plan.blobs).await;
            (plan.spec, Some(stored.map_err(to_api_error)?))
        }
    };
    let options = SubmissionOptions {
        key: key.map(|text| IdempotencyKey::new(text.as_bytes(), &spec)),
        is_attached: query.attached,
        wait_max: query.wait_ms.map(Duration::from_millis),
        is_from_owner: is_owner(&client),
    };
    spec.options.client = Some(client);
    let name = spec.name.clone();
    let submitted = api
        .handle
        .submit_spec(spec, options)
        .await
        .map_err(to_api_error)?;
    Ok(Json(SubmitOrPlanResponse::Submitted(SubmitResponse {
        id: short_id(&name, submitted.job),
        job: submitted.job.to_hex(),
        reused_tasks: submitted.reuse.iter().map(|it| u64::from(it.reused)).sum(),
        reuse: submitted.reuse,
        outdated: Vec::new(),
        acknowledged: submitted.is_acknowledged,
    })))
}

fn plan_response(handle: &NodeHandle, plan: &JobReadyToSign) -> JobDryRunResponse {
    swarm_jobfile::preview(
        plan,
        Some(&with_unseen_nodes(handle, member_items(handle, |_| true))),
    )
}

pub(super) fn idempotency_key(headers: &HeaderMap) -> ApiResult<Option<HeaderValue>> {
    let Some(key) = headers.get("idempotency-key") else {
        return Ok(None);
    };
    if key.len() > KEY_BYTES_MAX {
        return Err(ApiError::new(
            ErrorCode::Usage,
            format!("Idempotency-Key exceeds {KEY_BYTES_MAX} bytes"),
        ));
    }
    Ok(Some(key.clone()))
}

/// The decoded body of a job submission.
enum JobSubmissionBody {
    /// A job spec that `swarm submit` has already compiled from a job file.
    Spec(Box<JobSpec>),
    File(UploadedJobFile),
}

/// The syntax of a job in a request, chosen by its media type.
#[derive(Clone, Copy)]
enum JobFileFormat {
    Toml,
    Json,
}

impl JobFileFormat {
    /// Anything but JSON counts as TOML, including the `application/x-www-form-urlencoded` of
    /// `curl --data-binary`.
    fn from_content_type(content_type: &str) -> Self {
        if media_type(content_type) == "application/json" {
            Self::Json
        } else {
            Self::Toml
        }
    }
}

/// A `Content-Type` in lower case, without its parameters.
fn media_type(content_type: &str) -> String {
    content_type
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_lowercase()
}

/// An uploaded job file with its input files and parameters.
struct UploadedJobFile {
    text: String,
    syntax: JobFileFormat,
    /// Temporary directory with the files that the job file references.
    dir: TempDir,
    /// Parameter names and values.
    parameters: Vec<(String, String)>,
}

/// A file that was uploaded with a job file.
enum UploadedFile {
    /// The content, which is often only a list of items.
    Small(Vec<u8>),
    /// The path of its blob.
    Stored(PathBuf),
}

impl JobSubmissionBody {
    async fn receive(handle: &NodeHandle, request: Request) -> ApiResult<Self> {
        let kind = request
            .headers()
            .get(header::CONTENT_TYPE)
            .and_then(|kind| kind.to_str().ok())
            .unwrap_or_default();
        let media_type = media_type(kind);
        if media_type == "multipart/form-data" {
            return UploadedJobFile::from_multipart(handle, request)
                .await
                .map(Self::File);
        }
        let body = to_bytes(request.into_body(), JOB_FILE_BYTES_MAX)
            .await
            .map_err(|error| {
                let message =
                    format!("failed to read the job (size limit: {JOB_FILE_BYTES_MAX} bytes)");
                ApiError::with_cause(ErrorCode::Invalid, &message, &error)
            })?;
        if media_type == "application/cbor" {
            let spec = codec::decode(&body, JOB_SPEC_BYTES_MAX);
            let unreadable = |error| {
                ApiError::with_cause(ErrorCode::Invalid, "failed to decode the job", &error)
            };
            return spec
                .map_err(unreadable)
                .map(|spec| Self::Spec(Box::new(spec)));
        }
        let text = decode_text(body.into())?;
        Ok(Self::File(UploadedJobFile {
            text,
            syntax: JobFileFormat::from_content_type(&media_type),
            dir: create_upload_dir(handle).await?,
            parameters: Vec::new(),
        }))
    }
}

fn decode_text(bytes: Vec<u8>) -> ApiResult<String> {
    text::decode(bytes).map_err(|error| {
        ApiError::new(
            ErrorCode::Invalid,
            format!("the job file is not text: {error}"),
        )
    })
}

async fn create_upload_dir(handle: &NodeHandle) -> ApiResult<TempDir> {
    let scratch = handle.data_dir.join(SCRATCH_DIR);
    let created = blocking(move || {
        tempfile::Builder::new()
            .prefix("upload-")
            .tempdir_in(scratch)
    })
    .await;
    created.map_err(|error| {
        ApiError::with_cause(
            ErrorCode::Failed,
            "failed to create a directory for the uploaded files",
            &error,
        )
    })
}

impl UploadedJobFile {
    /// Reads a multipart form, and places each file at the path where the job file expects it.
    async fn from_multipart(handle: &NodeHandle, request: Request) -> ApiResult<Self> {
        let mut form = Multipart::from_request(request, &())
            .await
            .map_err(|error| multipart_error(&error))?;
        let dir = create_upload_dir(handle).await?;
        let mut job = None;
        let mut parameters = Vec::new();
        let mut files = 0;
        let mut syntax = JobFileFormat::Toml;
        while let Some(part) = form
            .next_field()
            .await
            .map_err(|error| multipart_error(&error))?
        {
            let name = part.name().unwrap_or_default().to_owned();
            match name.as_str() {
                JOB_FIELD => {
                    syntax =
                        JobFileFormat::from_content_type(part.content_type().unwrap_or_default());
                    job = Some(decode_text(read_field(part).await?)?);
                }
                PARAMETER_FIELD if part.file_name().is_none() => {
                    parameters.push(parse_parameter(&decode_text(read_field(part).await?)?)?)
                }
                _ if files == GLOB_FILES_MAX => {
                    let message =
                        format!("too many files uploaded with the job (limit {GLOB_FILES_MAX})");
                    return Err(ApiError::new(ErrorCode::Invalid, message));
                }
                _ => {
                    files += 1;
                    let upload = UploadedFile::receive(handle, part).await?;
                    let dir = dir.path().to_owned();
                    blocking(move || upload.place(&dir, &name)).await?;
                }
            }
        }
        let missing_job = || {
            ApiError::new(ErrorCode::Usage, "the multipart form has no `job` field")
                .hint("send the job file as in `curl -F job=@job.toml …`")
        };
        Ok(Self {
            text: job.ok_or_else(missing_job)?,
            syntax,
            dir,
            parameters,
        })
    }

    /// Parses the job file into the same plan that `swarm submit` would produce. The plan refers to
    /// the uploaded files, which last as long as this value.
    async fn to_plan(&self, handle: &NodeHandle) -> ApiResult<JobReadyToSign> {
        let (text, syntax, dir) = (self.text.clone(), self.syntax, self.dir.path().to_owned());
        let read = move |options: &JobFileLoadOptions<'_>| match syntax {
            JobFileFormat::Toml => jobfile::parse(&text, &dir, "job.toml", options),
            JobFileFormat::Json => jobfile::parse_json(&text, &dir, "job.json", options),
        };
        handle
            .load_job_file(self.parameters.clone(), read)
            .await
            .map_err(|error| job_file_api_error(&error))
    }
}

fn job_file_api_error(error: &JobFileError) -> ApiError {
    let failure = ApiError::new(ErrorCode::Invalid, format_error_chain(error))
        .hint("run `swarm schema job` to list all job file keys");
    ApiError {
        diagnostics: error.diagnostics(),
        ..failure
    }
}

async fn read_field(mut part: Field<'_>) -> ApiResult<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some(chunk) = part
        .chunk()
        .await
        .map_err(|error| multipart_error(&error))?
    {
        bytes.extend_from_slice(&chunk);
        if bytes.len() > JOB_FILE_BYTES_MAX {
            return Err(ApiError::new(
                ErrorCode::Invalid,
                format!("the job file exceeds {JOB_FILE_BYTES_MAX} bytes"),
            ));
        }
    }
    Ok(bytes)
}

fn parse_parameter(text: &str) -> ApiResult<(String, String)> {
    let malformed = || {
        ApiError::new(
            ErrorCode::Usage,
            "a parameter must have the form NAME=VALUE, such as size=8192",
        )
    };
    text.split_once('=')
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .ok_or_else(malformed)
}

fn multipart_error(error: &(impl std::error::Error + 'static)) -> ApiError {
    ApiError::with_cause(ErrorCode::Usage, "invalid multipart form", error)
}

impl UploadedFile {
    async fn receive(handle: &NodeHandle, mut part: Field<'_>) -> ApiResult<Self> {
        let mut head = Vec::new();
        while head.len() <= SMALL_UPLOAD_BYTES_MAX {
            match part
                .chunk()
                .await
                .map_err(|error| multipart_error(&error))?
            {
                Some(chunk) => head.extend_from_slice(&chunk),
                None => return Ok(Self::Small(head)),
            }
        }
        let content = stream::iter([Ok(head.into())]).chain(part);
        let stored = receive_blob(handle, content).await?;
        Ok(Self::Stored(handle.blobs.path(parse_hash(&stored.hash)?)))
    }

    /// Creates the file `dir/name`, rejecting names that would escape `dir`.
    fn place(&self, dir: &Path, name: &str) -> ApiResult<()> {
        let escaped = name.escape_debug();
        let is_inside_dir = !name.is_empty()
            && Path::new(name)
                .components()
                .all(|part| matches!(part, Component::Normal(_)));
        if !is_inside_dir {
            let message = format!(
                "invalid field name `{escaped}`: expected the file's relative path as written in the job file"
            );
            return Err(ApiError::new(ErrorCode::Usage, message)
            .hint("name each part by its relative path, as in `curl -F job=@job.toml -F data/x.csv=@data/x.csv …`"));
        }
        let path = dir.join(name);
        let created = path
            .parent()
            .map_or(Ok(()), fs::create_dir_all)
            .and_then(|()| self.create(&path));
        created.map_err(|error| {
            ApiError::with_cause(
                ErrorCode::Usage,
                &format!("failed to store uploaded file `{escaped}`"),
                &error,
            )
        })
    }

    fn create(&self, path: &Path) -> io::Result<()> {
        match self {
            // A form has no permissions. Like a blob, the file may be a program.
            Self::Small(content) => File::options()
                .write(true)
                .create_new(true)
                .mode(0o755)
                .open(path)?
                .write_all(content),
            Self::Stored(blob) => symlink(blob, path),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uploaded_file_cannot_escape_upload_directory() {
        let blob = tempfile::NamedTempFile::new().unwrap();
        let small = UploadedFile::Small(b"a,b".to_vec());
        for upload in [small, UploadedFile::Stored(blob.path().to_owned())] {
            let dir = tempfile::tempdir().unwrap();
            upload.place(dir.path(), "data/x.csv").unwrap();
            assert!(dir.path().join("data/x.csv").is_file());
            for name in ["", "/etc/x", "../x", "a/../../x", ".", "data/x.csv"] {
                let error = upload.place(dir.path(), name).unwrap_err();
                assert_eq!(error.code, ErrorCode::Usage, "{name}");
            }
        }
    }
}
