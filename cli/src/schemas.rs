//! `swarm schema`: JSON Schemas for job files and for every document that `-o json` prints.
//!
//! Invariants:
//! - Every document names the schema that describes it. Each line of `-o jsonl` is one item of such
//!   a list.
//! - Fields may be added but are never removed, so readers must ignore unknown fields.
//!
//! See also: `swarm-jobfile` for job files, and `swarm_api::view` and the command modules for the
//! documents.

use clap::Args;
use clap::builder::PossibleValuesParser;
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema};
use serde_json::{Value, json};
use swarm_api::view::{
    self, ApiTokenListEntry, BlobAvailability, BlobInfo, BlobListEntry, CreatedApiToken,
    DrainResponse, GcReport, InviteResponse, JobDiskUsageEntry, JobDryRunResponse, JobListEntry,
    JobRemovalReport, JobStatusExplanation, ListResponse, MakeSwarmInviteOnlyResponse,
    NodeDiskUsageEntry, NodeListEntry, NodeRemovalResponse, NodeStatus, PublishedModuleInfo,
    RevokeInvitesResponse, StateChangeEventView, SubmitResponse,
};
use swarm_api::{ApiError, ErrorCode};
use swarm_jobfile as jobfile;

use self as schemas;
use super::doctor::{CHECKS_SCHEMA, DoctorCheckResult};
use super::get::{DOWNLOAD_SCHEMA, DownloadReport};
use super::hosts::{ADDED_SCHEMA, AddHostsReport};
use super::logs::{LOGS_SCHEMA, TaskStdoutAndStderr};
use super::modules::{INSPECTION_SCHEMA, MODULE_SCHEMA, ModuleInspectionReport};
use super::output::{JobWithTasks, SchemaTaggedJson, print};
use super::submit::{JobFileValidationResult, SUBMITTED_SCHEMA, VALIDATION_SCHEMA};
use super::{VERSION_SCHEMA, VersionInfo};
use crate::verify;

/// The schema name for job files.
pub(super) const JOB_FILE_SCHEMA: &str = "job";

/// Builds a document's JSON Schema, given its schema name.
type SchemaBuilder = fn(&str) -> Schema;

/// The name and schema builder of every JSON document that commands print.
const DOCUMENTS: [(&str, SchemaBuilder); 34] = [
    (ADDED_SCHEMA, object_schema::<AddHostsReport>),
    (view::BLOB_SCHEMA, list_schema::<BlobAvailability>),
    (view::BLOBS_SCHEMA, list_schema::<BlobListEntry>),
    (CHECKS_SCHEMA, list_schema::<DoctorCheckResult>),
    (
        view::CLOSED_SCHEMA,
        object_schema::<MakeSwarmInviteOnlyResponse>,
    ),
    (view::COLLECTED_SCHEMA, object_schema::<GcReport>),
    (view::DRAINED_SCHEMA, object_schema::<DrainResponse>),
    (
        verify::VERIFICATION_SCHEMA,
        object_schema::<verify::VerificationReport>,
    ),
    (view::EVENTS_SCHEMA, list_schema::<StateChangeEventView>),
    (
        view::EXPLANATION_SCHEMA,
        object_schema::<JobStatusExplanation>,
    ),
    (DOWNLOAD_SCHEMA, object_schema::<DownloadReport<'static>>),
    (view::INVITATION_SCHEMA, object_schema::<InviteResponse>),
    (view::JOB_SCHEMA, object_schema::<JobWithTasks<'static>>),
    (
        view::JOB_DISK_USAGE_SCHEMA,
        list_schema::<JobDiskUsageEntry>,
    ),
    (view::JOB_REMOVAL_SCHEMA, object_schema::<JobRemovalReport>),
    (view::JOBS_SCHEMA, list_schema::<JobListEntry>),
    (LOGS_SCHEMA, list_schema::<TaskStdoutAndStderr>),
    (MODULE_SCHEMA, object_schema::<PublishedModuleInfo>),
    (INSPECTION_SCHEMA, object_schema::<ModuleInspectionReport>),
    (view::MODULES_SCHEMA, list_schema::<PublishedModuleInfo>),
    (view::NODE_SCHEMA, object_schema::<NodeListEntry>),
    (
        view::NODE_DISK_USAGE_SCHEMA,
        list_schema::<NodeDiskUsageEntry>,
    ),
    (view::NODES_SCHEMA, list_schema::<NodeListEntry>),
    (view::PLAN_SCHEMA, object_schema::<JobDryRunResponse>),
    (view::REMOVED_SCHEMA, object_schema::<NodeRemovalResponse>),
    (view::REVOKED_SCHEMA, object_schema::<RevokeInvitesResponse>),
    (view::STATUS_SCHEMA, object_schema::<NodeStatus>),
    (view::STORED_SCHEMA, list_schema::<BlobInfo>),
    (SUBMITTED_SCHEMA, object_schema::<SubmitResponse>),
    (view::TOKEN_SCHEMA, object_schema::<CreatedApiToken>),
    (view::TOKENS_SCHEMA, list_schema::<ApiTokenListEntry>),
    (VALIDATION_SCHEMA, list_schema::<JobFileValidationResult>),
    (view::VERIFIED_SCHEMA, list_schema::<BlobInfo>),
    (VERSION_SCHEMA, object_schema::<VersionInfo>),
];

/// Returns the names of all schemas.
pub(super) fn names() -> Vec<&'static str> {
    std::iter::once(JOB_FILE_SCHEMA)
        .chain(DOCUMENTS.iter().map(|(name, _)| *name))
        .collect()
}

/// Runs `swarm schema`.
pub(super) fn schema(args: &PrintJsonSchemaArgs) -> Result<(), ApiError> {
    let document = DOCUMENTS.iter().find(|(name, _)| *name == args.of);
    let schema = document.map_or_else(jobfile::json_schema, |(name, build)| build(name));
    let text = serde_json::to_string_pretty(&schema);
    print(
        &(text.map_err(|error| {
            ApiError::with_cause(ErrorCode::Bug, "cannot serialize JSON", &error)
        })? + "\n"),
    )
}

fn list_schema<T: JsonSchema>(name: &str) -> Schema {
    document_schema::<ListResponse<T>>(name)
}

fn object_schema<T: JsonSchema + 'static>(name: &str) -> Schema {
    document_schema::<SchemaTaggedJson<'static, T>>(name)
}

/// Generates the JSON Schema of a serialized document, with its `schema` field fixed to `name`.
fn document_schema<T: JsonSchema>(name: &str) -> Schema {
    let mut schema = SchemaSettings::draft2020_12()
        .for_serialize()
        .into_generator()
        .into_root_schema_for::<T>();
    schema.insert(
        "$id".into(),
        format!("https://swarm.invalid/schema/{name}.json").into(),
    );
    schema.insert("title".into(), name.into());
    if let Some(Value::Object(properties)) = schema.get_mut("properties") {
        properties.insert("schema".into(), json!({ "const": name }));
    }
    schema
}

#[derive(Clone, Debug, Args)]
pub(super) struct PrintJsonSchemaArgs {
    /// `job` for job files, or the `schema` field of a command's JSON output
    #[arg(value_name = "NAME", default_value = JOB_FILE_SCHEMA, hide_default_value = true,
        value_parser = PossibleValuesParser::new(schemas::names()))]
    pub(super) of: String,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_schema_is_valid_and_requires_its_name() {
        let names: BTreeSet<_> = names().into_iter().collect();
        assert_eq!(names.len(), DOCUMENTS.len() + 1);
        for (name, build) in DOCUMENTS {
            let schema = build(name).to_value();
            assert!(jsonschema::meta::is_valid(&schema), "{name}");
            assert_eq!(schema["properties"]["schema"]["const"], name);
            assert!(
                schema["required"]
                    .as_array()
                    .unwrap()
                    .contains(&"schema".into()),
                "{name}"
            );
        }
    }
}
