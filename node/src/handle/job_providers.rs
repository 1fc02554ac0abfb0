//! Announces in the Kademlia DHT which nodes are the replicas of a job, and finds a job there.
//!
//! Replicas are computed from the member list, so after many nodes have joined, the nearest ones may not
//! have the job yet. A provider record has only the job's id, since a copy of the job in the DHT
//! would keep its variables readable after it has expired.

use std::collections::HashSet;
use std::time::Duration;

use swarm_protocol::{
    FULL_MESH_PEERS_MAX, Hash, JobId, JobStatus, JobSummary, Query, QueryResponse, SignedJob,
    UserRequestRejection,
};

use crate::core::commands::ProtocolCoreCommandError;
use crate::handle::NodeHandle;
use crate::supervisor::ServiceError;

/// A job is announced once two successive scans have found it unfinished, so short ones cost nothing.
const SCAN_INTERVAL: Duration = Duration::from_secs(3);
/// How many of the newest jobs a scan considers.
const SCANNED_JOBS_MAX: u32 = 256;

impl NodeHandle {
    /// Announces the jobs of which this node is a replica, until it stops.
    pub(crate) async fn announce_jobs(self) -> Result<(), ServiceError> {
        let (mut seen, mut announced) = (HashSet::new(), HashSet::new());
        loop {
            tokio::time::sleep(SCAN_INTERVAL).await;
            let unfinished = self.unfinished_jobs().await;
            announced.retain(|job| unfinished.contains(job));
            for &job in unfinished.intersection(&seen) {
                if !announced.contains(&job) && self.is_replica_of(job) {
                    self.network.provide(key_of(job)).await;
                    announced.insert(job);
                }
            }
            seen = unfinished;
        }
    }

    /// Asks a job's replicas and the linked nodes for it, and then its providers.
    pub(super) async fn find_job(
        &self,
        job: JobId,
    ) -> Result<(SignedJob, JobStatus), ProtocolCoreCommandError> {
        // In a full mesh, every node has been asked.
        let is_sparse = || self.members.borrow().len() > FULL_MESH_PEERS_MAX;
        match self.commands.job(job).await {
            Err(ProtocolCoreCommandError::Refused(UserRequestRejection::Unknown))
                if is_sparse() =>
            {
                self.job_from_providers(job).await
            }
            found => found,
        }
    }

    pub(crate) async fn job_from_providers(
        &self,
        job: JobId,
    ) -> Result<(SignedJob, JobStatus), ProtocolCoreCommandError> {
        let providers = self.network.providers(key_of(job)).await;
        self.commands.job_from(job, providers).await
    }

    async fn unfinished_jobs(&self) -> HashSet<JobId> {
        let query = Query::Jobs {
            after: None,
            limit: SCANNED_JOBS_MAX,
        };
        let Ok(QueryResponse::Jobs { jobs, .. }) = self.commands.query_locally(query).await else {
            return HashSet::new();
        };
        let is_unfinished = |it: &&JobSummary| !it.status.state().is_terminal();
        jobs.iter().filter(is_unfinished).map(|it| it.job).collect()
    }
}

fn key_of(job: JobId) -> Hash {
    Hash::from_bytes(*job.as_bytes())
}
