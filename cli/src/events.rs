//! `swarm events`: prints a node's event log, optionally from a given sequence number.

use swarm_api::display::short_hex;
use swarm_api::view::{EVENTS_SCHEMA, ListResponse, StateChangeEventView};
use swarm_api::{ApiError, JsonLinesReader};
use swarm_client::SwarmClient;
use swarm_protocol::COMMAND_STAGE_NAME;

use super::args::{self, GlobalArgs};
use super::output::{CliOutputFormat, TableRow, json_line, print, print_list, sanitize};

/// Runs `swarm events`.
pub(super) async fn events(
    client: &SwarmClient,
    global: &GlobalArgs,
    args: &args::EventsArgs,
) -> Result<(), ApiError> {
    let mut events = client
        .events(args.since, args.job.as_deref(), args.follow)
        .await?;
    if args.follow {
        return follow(&mut events, global.output).await;
    }
    let mut items = Vec::new();
    while let Some(event) = events.next().await? {
        items.push(event);
    }
    print_list(global.output, &ListResponse::new(EVENTS_SCHEMA, items))
}

/// Prints new events until the node stops or the user presses Ctrl-C.
async fn follow(
    events: &mut JsonLinesReader<StateChangeEventView>,
    format: CliOutputFormat,
) -> Result<(), ApiError> {
    loop {
        let next = tokio::select! {
            next = events.next() => next?,
            _ = tokio::signal::ctrl_c() => None,
        };
        let Some(event) = next else { return Ok(()) };
        print(&match format {
            CliOutputFormat::Table => format!("{}\n", event.cells().join("  ")),
            CliOutputFormat::Json | CliOutputFormat::Jsonl => json_line(&event)?,
            CliOutputFormat::Id => format!("{}\n", event.seq),
        })?;
    }
}

impl TableRow for StateChangeEventView {
    const HEADER: &'static [&'static str] = &["SEQ", "AT", "KIND", "JOB", "DETAILS"];

    fn cells(&self) -> Vec<String> {
        let job = short_hex(self.job.as_deref().unwrap_or_default());
        vec![
            self.seq.to_string(),
            self.at.clone(),
            self.kind.clone(),
            job.into(),
            format_details(self),
        ]
    }

    fn id(&self) -> String {
        self.seq.to_string()
    }
}

/// Formats an event's task ranges, such as `tile[0..8, 9]`, followed by its name and cause.
fn format_details(event: &StateChangeEventView) -> String {
    let tasks = event.tasks.iter().map(|range| match range.count {
        1 => range.first.to_string(),
        count => format!("{}..{}", range.first, range.first.saturating_add(count)),
    });
    let tasks = tasks.collect::<Vec<_>>().join(", ");
    let stage = event
        .stage_name
        .as_deref()
        .map(sanitize)
        .or_else(|| Some(format!("stage {}", event.stage?)));
    let tasks = stage.map(|stage| match stage.as_str() {
        COMMAND_STAGE_NAME => format!("{stage} {tasks}"),
        _ => format!("{stage}[{tasks}]"),
    });
    let name = event.name.as_deref().map(sanitize);
    tasks
        .into_iter()
        .chain(name)
        .chain(event.cause.clone())
        .collect::<Vec<_>>()
        .join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use swarm_api::view::StageTaskRange;

    #[test]
    fn event_tasks_use_stage_index_notation() {
        let range = |first, count| StageTaskRange {
            first,
            count,
            change: None,
        };
        let tasks = vec![range(0, 8), range(9, 1)];
        let event = StateChangeEventView {
            stage: Some(1),
            tasks,
            ..StateChangeEventView::default()
        };
        assert_eq!(format_details(&event), "stage 1[0..8, 9]");
        assert_eq!(
            format_details(&StateChangeEventView {
                stage_name: Some("tile".into()),
                ..event
            }),
            "tile[0..8, 9]"
        );
    }
}
