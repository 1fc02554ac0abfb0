//! `swarm attach`: follows a job of any kind, prints its output and writes its files.

use std::path::PathBuf;

use swarm_api::ApiError;
use swarm_client::SwarmClient;
use swarm_client::delivery::{attach_to_commands, resolve_without};
use swarm_client::follow::WaitOptions;
use swarm_client::printing::LogOptions;
use swarm_client::receive::{OutputDestination, ReceiveOptions, receive_results};

use crate::args::AttachArgs;
use crate::interrupts::InterruptListener;
use crate::node::working_directory;
use crate::wait::{detach_on_interrupt, report_job_result};

/// Runs `swarm attach`.
pub(super) async fn attach(client: &SwarmClient, args: &AttachArgs) -> Result<(), ApiError> {
    let mut client = client.clone();
    client.redoes_undone_runs = args.redo;
    let client = &client;
    let job = client.job(&args.id).await?;
    if job.workspace().is_some() || job.item.part().is_some() {
        let mut listener = InterruptListener::start()?;
        let directory = args.to.as_deref();
        let without = resolve_without(&working_directory()?, &args.without)?;
        return attach_to_commands(client, &job, directory, &without, &mut listener.interrupts)
            .await;
    }
    // The paths in a workspace are relative to a working directory, unlike declared outputs.
    let default_directory = if job.has_workspace() {
        "."
    } else {
        &job.item.id
    };
    let options = ReceiveOptions {
        wait: WaitOptions::default(),
        logs: Some(LogOptions::PASSTHROUGH),
        streams_logs: true,
        destination: Some(OutputDestination {
            directory: args
                .to
                .clone()
                .unwrap_or_else(|| PathBuf::from(default_directory)),
            replace: false,
            working_directory_read_at: None,
        }),
    };
    let received = receive_results(client, &job.item.job, options);
    let received = detach_on_interrupt(&job.item.id, false, received).await?;
    report_job_result(client, &received.tree).await?;
    received.completeness
}
