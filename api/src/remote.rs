//! An API client for a node in another process, using HTTP/1.1 over the Unix socket in the node's
//! data directory.
//!
//! Invariants:
//! - A blob is verified against its hash before the caller sees the end of its data.
//! - Every request fails eventually if the node hangs, even a long poll.

use std::collections::HashSet;
use std::path::Path;
use std::time::Duration;

use axum_core::body::Body;
use http::Method;
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_bytes::ByteBuf;
use swarm_protocol::output_packs::PackPosition;
use swarm_protocol::workspace::ContinuationRequest;
use swarm_protocol::{BlobRef, Hash, JobSpec, codec};

use crate::client::{LocalApiClient, percent_encode};
use crate::view::{
    ApiTokenListEntry, BlobAvailability, BlobHashes, BlobInfo, BlobListEntry, ChangeLabelsRequest,
    ConnectNodeRequest, CreateApiTokenRequest, CreatedApiToken, DependentNodes, DrainResponse,
    GcReport, InviteRequest, InviteResponse, JobDataStatus, JobDetail, JobDiskUsageEntry,
    JobListEntry, JobRemovalReport, JobRetryScope, JobStatusExplanation, ListResponse,
    LiveAccessesResponse, LogChunkResponse, MakeSwarmInviteOnlyResponse, NodeDiskUsageEntry,
    NodeListEntry, NodeRemovalResponse, NodeStatus, PruneJobsRequest, PublishModuleRequest,
    PublishedModuleInfo, RepeatTasksRequest, RevokeInvitesResponse, RunParts, RunningTask,
    StageReuse, StateChangeEventView, SubmitResponse, TaskRangeListEntry, parse_hash,
};
#[cfg(doc)]
use crate::view::{BATCH_BLOBS_MAX, BATCH_CONTENT_BYTES_MAX};
use crate::{ApiError, BlobReader, ErrorCode, JsonLinesReader};

/// The media type of job specs and blob batches.
const CBOR: &str = "application/cbor";

/// An API client for a node that runs in another process.
#[derive(Debug)]
pub struct RemoteNodeClient(LocalApiClient);

/// Generates one API client method per entry of the macro invocation. An entry gives the arguments,
/// the response type, the HTTP method and a path template that interpolates the arguments.
macro_rules! requests {
    ($($name:ident($($argument:ident: $type:ty),*) -> $response:ty = $method:ident $path:tt;)*) => {$(
        #[doc = concat!("`", stringify!($method), " ", $path, "`.")]
        pub async fn $name(&self, $($argument: $type),*) -> Result<$response, ApiError> {
            $(let $argument = percent_encode(&$argument.to_string());)*
            self.0.request_json(Method::$method, &format!($path), "", ()).await
        }
    )*};
}

impl RemoteNodeClient {
    /// Creates a client for the node with this data directory. Connects lazily on the first
    /// request.
    pub fn new(data: &Path) -> Self {
        Self(LocalApiClient::new(data))
    }

    /// Like [`Self::new`], but consecutive requests share one connection. The first request after a
    /// restart of the node may fail with [`ErrorCode::Unreachable`].
    pub fn keep_alive(data: &Path) -> Self {
        Self(LocalApiClient::keep_alive(data))
    }

    /// The data directory of the node.
    pub fn data_dir(&self) -> &Path {
        self.0.data_dir()
    }

    /// The error that requests return if the node accepts connections but does not respond.
    pub fn silent(&self) -> ApiError {
        self.0.unresponsive_error()
    }

    requests! {
        status() -> NodeStatus = GET "/v1/status";
        nodes() -> ListResponse<NodeListEntry> = GET "/v1/nodes";
        remove(node: &str, with_invited: bool) -> NodeRemovalResponse = POST "/v1/nodes/{node}/remove?with_invited={with_invited}";
        readmit(node: &str) -> NodeRemovalResponse = POST "/v1/nodes/{node}/readmit";
        dependent_nodes() -> DependentNodes = GET "/v1/dependent-nodes";
        close() -> MakeSwarmInviteOnlyResponse = POST "/v1/close";
        jobs() -> ListResponse<JobListEntry> = GET "/v1/jobs";
        filtered_jobs(limit: usize, state: &str, label: &str, sizes: bool) -> ListResponse<JobListEntry> = GET "/v1/jobs?limit={limit}&state={state}&label={label}&sizes={sizes}";
        job(id: &str) -> JobDetail = GET "/v1/jobs/{id}";
        wait_for_job(id: &str, wait_ms: u128) -> JobDetail = GET "/v1/jobs/{id}?wait_ms={wait_ms}";
        wait_attached(id: &str, wait_ms: u128) -> JobDetail = GET "/v1/jobs/{id}?wait_ms={wait_ms}&attached=true";
        job_with_size(id: &str) -> JobDetail = GET "/v1/jobs/{id}?sizes=true";
        job_data(id: &str) -> JobDataStatus = GET "/v1/jobs/{id}/data";
        detach(id: &str) -> () = POST "/v1/jobs/{id}/detach";
        report_delivered(id: &str) -> () = POST "/v1/jobs/{id}/delivered";
        remove_job(id: &str, force: bool) -> JobRemovalReport = DELETE "/v1/jobs/{id}?force={force}";
        node_disk_usage() -> ListResponse<NodeDiskUsageEntry> = GET "/v1/disk-usage/nodes";
        job_disk_usage() -> ListResponse<JobDiskUsageEntry> = GET "/v1/disk-usage/jobs";
        cancel(id: &str) -> JobDetail = POST "/v1/jobs/{id}/cancel";
        cancel_part(id: &str) -> JobDetail = POST "/v1/jobs/{id}/cancel?part=true";
        run_parts(id: &str, newer: bool) -> RunParts = GET "/v1/jobs/{id}/parts?newer={newer}";
        end_run(id: &str, cut: bool) -> () = POST "/v1/jobs/{id}/end?cut={cut}";
        cancel_submission(key: u128) -> Option<JobDetail> = POST "/v1/submissions/{key}/cancel";
        running(id: &str, stage: u16, from: u32) -> ListResponse<RunningTask> = GET "/v1/jobs/{id}/running?stage={stage}&from={from}";
        log_chunk(id: &str, stage: u16, task: u32, stdout: u64, stderr: u64) -> LogChunkResponse = GET "/v1/jobs/{id}/live-output?stage={stage}&task={task}&stdout={stdout}&stderr={stderr}";
        live_accesses(id: &str, stage: u16, task: u32) -> LiveAccessesResponse = GET "/v1/jobs/{id}/live-accesses?stage={stage}&task={task}";
        modules(name: &str) -> ListResponse<PublishedModuleInfo> = GET "/v1/modules?name={name}";
        module(reference: &str) -> PublishedModuleInfo = GET "/v1/modules/{reference}";
        yank(version: &str) -> ListResponse<PublishedModuleInfo> = POST "/v1/modules/{version}/yank";
        list_blobs() -> ListResponse<BlobListEntry> = GET "/v1/retained-blobs";
        pin(blob: Hash) -> () = POST "/v1/retained-blobs/{blob}";
        unpin(blob: Hash) -> () = DELETE "/v1/retained-blobs/{blob}";
        stat_blob(blob: Hash) -> BlobAvailability = GET "/v1/blobs/{blob}/stat";
        verify_blob(blob: Hash) -> BlobInfo = POST "/v1/blobs/{blob}/verify";
        tokens() -> ListResponse<ApiTokenListEntry> = GET "/v1/tokens";
        revoke_token(id: &str) -> () = DELETE "/v1/tokens/{id}";
    }

    /// `POST /v1/invitations`.
    pub async fn invite(&self, request: &InviteRequest) -> Result<InviteResponse, ApiError> {
        self.post_json("/v1/invitations", request).await
    }

    /// `POST /v1/nodes/{node}/connect`. `node` is a full id.
    pub async fn connect_node(
        &self,
        node: &str,
        request: &ConnectNodeRequest,
    ) -> Result<(), ApiError> {
        let path = format!("/v1/nodes/{}/connect", percent_encode(node));
        self.post_json(&path, request).await
    }

    /// `POST /v1/invitations/revoke`.
    pub async fn revoke_invitations(&self) -> Result<RevokeInvitesResponse, ApiError> {
        self.0
            .request_json(Method::POST, "/v1/invitations/revoke", "", ())
            .await
    }

    /// `POST /v1/modules`.
    pub async fn publish_module(
        &self,
        module: &PublishModuleRequest,
    ) -> Result<PublishedModuleInfo, ApiError> {
        self.post_json("/v1/modules", module).await
    }

    /// `POST /v1/tokens`.
    pub async fn new_token(
        &self,
        request: &CreateApiTokenRequest,
    ) -> Result<CreatedApiToken, ApiError> {
        self.post_json("/v1/tokens", request).await
    }

    /// `POST /v1/prune`.
    pub async fn prune(&self, request: &PruneJobsRequest) -> Result<JobRemovalReport, ApiError> {
        self.post_json("/v1/prune", request).await
    }

    /// `POST /v1/jobs`: submits a job, and waits until it is acknowledged.
    pub async fn submit(&self, spec: &JobSpec) -> Result<SubmitResponse, ApiError> {
        self.0
            .request_json(Method::POST, "/v1/jobs", CBOR, codec::encode(spec))
            .await
    }

    /// `POST /v1/jobs`: submits a job that this client will follow, without waiting for its inputs
    /// to be replicated. Here and below, `key` names the request for [`Self::cancel_submission`].
    pub async fn submit_attached(
        &self,
        spec: &JobSpec,
        key: u128,
    ) -> Result<SubmitResponse, ApiError> {
        let path = "/v1/jobs?attached=true";
        self.0
            .post_with_key(path, key, CBOR, codec::encode(spec))
            .await
    }

    /// `POST /v1/jobs`: submits a job. If its inputs are not replicated after `wait`, the response
    /// is not [`acknowledged`](SubmitResponse::acknowledged), and [`Self::detach`] waits for that.
    pub async fn submit_within(
        &self,
        spec: &JobSpec,
        wait: Duration,
        key: u128,
    ) -> Result<SubmitResponse, ApiError> {
        let path = format!("/v1/jobs?wait_ms={}", wait.as_millis());
        self.0
            .post_with_key(&path, key, CBOR, codec::encode(spec))
            .await
    }

    /// `POST /v1/jobs` with a job definition and its files. `media_type` is `multipart/form-data`
    /// with the boundary.
    pub async fn submit_multipart(
        &self,
        media_type: &str,
        body: Vec<u8>,
    ) -> Result<SubmitResponse, ApiError> {
        self.0
            .request_json(Method::POST, "/v1/jobs", media_type, body)
            .await
    }

    /// `POST /v1/jobs/{id}/retry`: retries a job, with a new `spec` if one is given.
    pub async fn retry(
        &self,
        id: &str,
        spec: Option<&JobSpec>,
        scope: &JobRetryScope,
        key: u128,
    ) -> Result<SubmitResponse, ApiError> {
        let scope = match scope {
            JobRetryScope::All => String::new(),
            JobRetryScope::FailedOrChanged => "?failed=true".into(),
            JobRetryScope::Missing => "?missing=true".into(),
            JobRetryScope::Stage(name) => format!("?task={}", percent_encode(name)),
            JobRetryScope::ProducedBy(node) => format!("?produced_by={}", node.to_hex()),
        };
        let path = format!("/v1/jobs/{}/retry{scope}", percent_encode(id));
        self.0
            .post_with_key(
                &path,
                key,
                CBOR,
                spec.map(codec::encode).unwrap_or_default(),
            )
            .await
    }

    /// `POST /v1/jobs/{id}/continue`: runs some tasks of a finished job again, with more files.
    pub async fn continue_job(
        &self,
        id: &str,
        request: &ContinuationRequest,
        key: u128,
    ) -> Result<SubmitResponse, ApiError> {
        let path = format!("/v1/jobs/{}/continue", percent_encode(id));
        self.0
            .post_with_key(&path, key, CBOR, codec::encode(request))
            .await
    }

    /// `GET /v1/jobs/{id}/explain`: explains why the job, or some tasks of a stage, are not done.
    pub async fn explain(
        &self,
        id: &str,
        tasks: Option<(u16, std::ops::Range<u32>)>,
    ) -> Result<JobStatusExplanation, ApiError> {
        let query = tasks.map(|(stage, tasks)| {
            format!("?stage={stage}&first={}&count={}", tasks.start, tasks.len())
        });
        let path = format!(
            "/v1/jobs/{}/explain{}",
            percent_encode(id),
            query.unwrap_or_default()
        );
        self.0.request_json(Method::GET, &path, "", ()).await
    }

    /// `GET /v1/jobs/{id}/spec`.
    pub async fn source(&self, id: &str) -> Result<Vec<u8>, ApiError> {
        self.0
            .request_bytes(
                Method::GET,
                &format!("/v1/jobs/{}/spec", percent_encode(id)),
                "",
                (),
            )
            .await
    }

    /// `GET /v1/jobs/{id}/tasks`: streams the known task states of a stage, starting at task
    /// `from`.
    pub async fn tasks(
        &self,
        id: &str,
        stage: Option<u16>,
        from: u32,
    ) -> Result<JsonLinesReader<TaskRangeListEntry>, ApiError> {
        let stage = stage
            .map(|stage| format!("&stage={stage}"))
            .unwrap_or_default();
        self.0
            .stream_items(&format!(
                "/v1/jobs/{}/tasks?from={from}{stage}",
                percent_encode(id)
            ))
            .await
    }

    /// `GET /v1/jobs/{id}/tasks`: all tasks, once the job has finished or `wait` has elapsed.
    pub async fn tasks_within(
        &self,
        id: &str,
        wait: Duration,
    ) -> Result<JsonLinesReader<TaskRangeListEntry>, ApiError> {
        self.0
            .stream_items(&format!(
                "/v1/jobs/{}/tasks?wait_ms={}",
                percent_encode(id),
                wait.as_millis()
            ))
            .await
    }

    /// `GET /v1/jobs/{id}/tasks`: streams each task once, when it finishes, until the job ends.
    /// `attached` says that this client submitted the job as attached, and writes its results.
    pub async fn follow_tasks(
        &self,
        id: &str,
        stage: Option<u16>,
        attached: bool,
    ) -> Result<JsonLinesReader<TaskRangeListEntry>, ApiError> {
        let stage = stage
            .map(|stage| format!("&stage={stage}"))
            .unwrap_or_default();
        let path = format!(
            "/v1/jobs/{}/tasks?follow=true&attached={attached}{stage}",
            percent_encode(id)
        );
        self.0.stream_items(&path).await
    }

    /// `GET /v1/events`: streams the events after sequence number `since`, optionally of one job.
    /// With `follow`, the stream never ends.
    pub async fn events(
        &self,
        since: Option<u64>,
        job: Option<&str>,
        follow: bool,
    ) -> Result<JsonLinesReader<StateChangeEventView>, ApiError> {
        let since = since
            .map(|since| format!("&since={since}"))
            .unwrap_or_default();
        let job = job
            .map(|job| format!("&job={}", percent_encode(job)))
            .unwrap_or_default();
        self.0
            .stream_items(&format!("/v1/events?follow={follow}{since}{job}"))
            .await
    }

    /// `POST /v1/gc`.
    pub async fn collect(&self, grace: Option<Duration>) -> Result<GcReport, ApiError> {
        let grace = grace
            .map(|grace| format!("?grace_ms={}", grace.as_millis()))
            .unwrap_or_default();
        self.0
            .request_json(Method::POST, &format!("/v1/gc{grace}"), "", ())
            .await
    }

    /// `POST /v1/drain`, or for another node `POST /v1/nodes/{id}/drain`.
    pub async fn drain(
        &self,
        node: Option<&str>,
        timeout: Option<Duration>,
    ) -> Result<DrainResponse, ApiError> {
        let path = node.map_or_else(
            || "/v1/drain".to_owned(),
            |node| format!("/v1/nodes/{}/drain", percent_encode(node)),
        );
        let query = timeout
            .map(|timeout| format!("?timeout_ms={}", timeout.as_millis()))
            .unwrap_or_default();
        self.0
            .request_json(Method::POST, &format!("{path}{query}"), "", ())
            .await
    }

    /// `POST /v1/jobs/{id}/repeat`.
    pub async fn repeat_tasks(
        &self,
        id: &str,
        request: &RepeatTasksRequest,
    ) -> Result<SubmitResponse, ApiError> {
        self.post_json(&format!("/v1/jobs/{}/repeat", percent_encode(id)), request)
            .await
    }

    /// `POST /v1/reuse`: says which tasks of a job would be reused, without submitting it.
    pub async fn plan_reuse(&self, spec: &JobSpec) -> Result<ListResponse<StageReuse>, ApiError> {
        self.0
            .request_json(Method::POST, "/v1/reuse", CBOR, codec::encode(spec))
            .await
    }

    /// `POST /v1/nodes/{id}/pause`. Without a duration, the pause lasts until the node is resumed.
    pub async fn pause(
        &self,
        node: &str,
        duration: Option<Duration>,
    ) -> Result<NodeListEntry, ApiError> {
        let query = duration
            .map(|it| format!("?duration_ms={}", it.as_millis()))
            .unwrap_or_default();
        let path = format!("/v1/nodes/{}/pause{query}", percent_encode(node));
        self.0.request_json(Method::POST, &path, "", ()).await
    }

    /// `POST /v1/labels`.
    pub async fn change_labels(
        &self,
        request: &ChangeLabelsRequest,
    ) -> Result<NodeListEntry, ApiError> {
        self.post_json("/v1/labels", request).await
    }

    /// `POST /v1/nodes/{id}/resume`.
    pub async fn resume(&self, node: &str) -> Result<NodeListEntry, ApiError> {
        let path = format!("/v1/nodes/{}/resume", percent_encode(node));
        self.0.request_json(Method::POST, &path, "", ()).await
    }

    /// `POST /v1/blobs/missing`: returns the blobs that the node is missing. Accepts at most
    /// [`BATCH_BLOBS_MAX`] hashes.
    pub async fn missing_blobs(&self, blobs: &[Hash]) -> Result<HashSet<Hash>, ApiError> {
        let request = BlobHashes {
            blobs: blobs.iter().map(Hash::to_hex).collect(),
        };
        let response: BlobHashes = self.post_json("/v1/blobs/missing", &request).await?;
        response.blobs.iter().map(|hex| parse_hash(hex)).collect()
    }

    /// `POST /v1/blobs/batch`: uploads at most [`BATCH_BLOBS_MAX`] blobs with a total size of at
    /// most [`BATCH_CONTENT_BYTES_MAX`], and returns their hashes in order.
    pub async fn put_batch(&self, blobs: &[ByteBuf]) -> Result<Vec<Hash>, ApiError> {
        let body = codec::encode(&blobs);
        let stored: ListResponse<BlobInfo> = self
            .0
            .request_json(Method::POST, "/v1/blobs/batch", CBOR, body)
            .await?;
        stored
            .items
            .iter()
            .map(|stored| parse_hash(&stored.hash))
            .collect()
    }

    /// `POST /v1/blobs`: uploads a blob and checks that it was stored under the expected hash.
    pub async fn put_blob(&self, blob: Hash, bytes: Body) -> Result<(), ApiError> {
        let stored = parse_hash(&self.put_unhashed(bytes).await?.hash)?;
        if stored == blob {
            Ok(())
        } else {
            Err(hash_mismatch_error(blob, stored))
        }
    }

    /// `POST /v1/blobs`: uploads a blob whose hash is not known in advance.
    pub async fn put_unhashed(&self, bytes: Body) -> Result<BlobInfo, ApiError> {
        self.0
            .request_json(Method::POST, "/v1/blobs", "", bytes)
            .await
    }

    /// `POST /v1/blobs/{blob}`: makes the node fetch a blob. `holders` are nodes that may have it.
    pub async fn fetch_blob(&self, blob: Hash, holders: &[String]) -> Result<(), ApiError> {
        let path = format!(
            "/v1/blobs/{}?from={}",
            blob.to_hex(),
            percent_encode(&holders.join(","))
        );
        self.0
            .request_json::<IgnoredAny>(Method::POST, &path, "", ())
            .await
            .map(drop)
    }

    /// `GET /v1/blobs/{blob}`: opens a blob for download. `holders` are the hex ids of nodes that
    /// may have it.
    pub async fn blob(&self, blob: Hash, holders: &[String]) -> Result<BlobReader, ApiError> {
        self.blob_from(blob, holders, blake3::Hasher::new(), 0)
            .await
    }

    /// Downloads a whole blob into memory.
    pub async fn read_blob(&self, blob: Hash, holders: &[String]) -> Result<Vec<u8>, ApiError> {
        let mut all = Vec::new();
        self.blob(blob, holders).await?.write_to(&mut all).await?;
        Ok(all)
    }

    /// Resumes the download of a blob at byte `offset`. `hasher` must have read the preceding
    /// bytes.
    pub async fn blob_from(
        &self,
        blob: Hash,
        holders: &[String],
        hasher: blake3::Hasher,
        offset: u64,
    ) -> Result<BlobReader, ApiError> {
        self.0
            .read_blob_from(blob, None, holders, hasher, offset)
            .await
    }

    /// Downloads the rest of an output file, whose first bytes `hasher` has read. `position` is set
    /// if the file is in a pack.
    pub async fn output_file(
        &self,
        content: BlobRef,
        position: Option<PackPosition>,
        holders: &[String],
        hasher: blake3::Hasher,
    ) -> Result<BlobReader, ApiError> {
        let (packed, offset) = (position.map(|it| (it, content.len)), hasher.count());
        self.0
            .read_blob_from(content.hash, packed, holders, hasher, offset)
            .await
    }

    async fn post_json<T: DeserializeOwned>(
        &self,
        path: &str,
        request: &impl Serialize,
    ) -> Result<T, ApiError> {
        let body = serde_json::to_vec(request).expect("API types always serialize to JSON");
        self.0
            .request_json(Method::POST, path, "application/json", body)
            .await
    }
}

/// Builds the error for an upload that was stored under an unexpected hash.
pub fn hash_mismatch_error(expected: Hash, stored: Hash) -> ApiError {
    ApiError::new(
        ErrorCode::Integrity,
        format!("hash mismatch: expected {expected}, but the node stored {stored}"),
    )
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::extract::Path as UrlPath;
    use axum::routing::get;
    use tokio::net::UnixListener;

    use super::*;
    use crate::client::{LIVENESS_CHECK_INTERVAL, SOCKET_NAME};

    /// Serves `router` on the Unix socket in the directory `data`.
    fn serve(data: &Path, router: Router) {
        let listener = UnixListener::bind(data.join(SOCKET_NAME)).unwrap();
        tokio::spawn(async { axum::serve(listener, router).await });
    }

    #[tokio::test]
    async fn missing_node_error_explains_how_to_start_one() {
        let data = tempfile::tempdir().unwrap();
        let failure = RemoteNodeClient::new(data.path())
            .status()
            .await
            .unwrap_err();
        assert_eq!(failure.code, ErrorCode::Unreachable);
        let dir = data.path().display();
        assert_eq!(
            failure.message,
            format!(
                "no node is running at {dir}; start one with `swarm start`, or select a data directory with `--node DIR`"
            )
        );
    }

    #[tokio::test]
    async fn request_to_hung_node_times_out() {
        let data = tempfile::tempdir().unwrap();
        // The kernel accepts connections, but nothing reads from them.
        let _hung = UnixListener::bind(data.path().join(SOCKET_NAME)).unwrap();
        let client = RemoteNodeClient::new(data.path());
        let failure = client.status().await.unwrap_err();
        assert_eq!(
            (failure.code, &failure),
            (ErrorCode::Unreachable, &client.silent())
        );
    }

    /// A response may take arbitrarily long as long as the node passes liveness checks, as with
    /// `swarm events --follow` in an idle swarm, or `swarm wait` on a long job.
    #[tokio::test]
    async fn slow_response_from_healthy_node_does_not_time_out() {
        let data = tempfile::tempdir().unwrap();
        let late = LIVENESS_CHECK_INTERVAL * 2;
        let handler = move || async move {
            tokio::time::sleep(late).await;
            ApiError::new(ErrorCode::NotFound, "late")
        };
        serve(data.path(), Router::new().route("/v1/status", get(handler)));
        assert_eq!(
            RemoteNodeClient::new(data.path())
                .status()
                .await
                .unwrap_err()
                .message,
            "late"
        );
    }

    #[tokio::test]
    async fn api_error_round_trips_unchanged() {
        let data = tempfile::tempdir().unwrap();
        let refuse = |UrlPath(id): UrlPath<String>| async move {
            ApiError::new(ErrorCode::NotFound, id).hint("swarm ls")
        };
        serve(
            data.path(),
            Router::new().route("/v1/jobs/{id}", get(refuse)),
        );
        let failure = RemoteNodeClient::new(data.path())
            .job("a/b c%é")
            .await
            .unwrap_err();
        assert_eq!(
            failure,
            ApiError::new(ErrorCode::NotFound, "a/b c%é").hint("swarm ls")
        );
    }

    #[tokio::test]
    async fn keep_alive_client_sends_consecutive_requests_over_one_connection() {
        let data = tempfile::tempdir().unwrap();
        serve(
            data.path(),
            Router::new().route("/v1/blobs/{hex}", get(|| async { "content" })),
        );
        let blob = Hash::of(b"content");
        let client = RemoteNodeClient::keep_alive(data.path());
        client.read_blob(blob, &[]).await.unwrap();

        std::fs::remove_file(data.path().join(SOCKET_NAME)).unwrap();
        assert_eq!(client.read_blob(blob, &[]).await.unwrap(), b"content");
        assert_eq!(
            RemoteNodeClient::new(data.path())
                .read_blob(blob, &[])
                .await
                .unwrap_err()
                .code,
            ErrorCode::Unreachable
        );
    }

    #[tokio::test]
    async fn downloaded_blob_with_wrong_hash_is_rejected() {
        let data = tempfile::tempdir().unwrap();
        serve(
            data.path(),
            Router::new().route("/v1/blobs/{hex}", get(|| async { "forged" })),
        );
        let client = RemoteNodeClient::new(data.path());
        let mut sink = Vec::new();
        client
            .blob(Hash::of(b"forged"), &[])
            .await
            .unwrap()
            .write_to(&mut sink)
            .await
            .unwrap();
        assert_eq!(sink, b"forged");
        let reader = client.blob(Hash::of(b"genuine"), &[]).await.unwrap();
        assert_eq!(
            reader.write_to(&mut sink).await.unwrap_err().code,
            ErrorCode::Integrity
        );
    }
}
