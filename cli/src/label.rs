//! `swarm label`: shows and changes the labels of the local node.

use swarm_api::display::sanitize;
use swarm_api::view::{ChangeLabelsRequest, NODE_SCHEMA};
use swarm_api::{ApiError, ErrorCode};
use swarm_client::SwarmClient;
use swarm_protocol::{NodeLabelChanges, check_unreserved_label};

use crate::args::{GlobalArgs, LabelArgs};
use crate::output;

/// Runs `swarm label`, which prints the user's labels after any change.
pub(super) async fn label(
    client: &SwarmClient,
    global: &GlobalArgs,
    args: &LabelArgs,
) -> Result<(), ApiError> {
    let labels = requested_changes(args)?;
    let node = client
        .change_labels(&ChangeLabelsRequest { labels })
        .await?;
    output::print_object(global.output, NODE_SCHEMA, &node, &node.id, || {
        let labels = node.labels.iter().filter(|label| is_set_by_user(label));
        labels.map(|label| sanitize(label) + "\n").collect()
    })
}

fn requested_changes(args: &LabelArgs) -> Result<NodeLabelChanges, ApiError> {
    let set = args.set.iter().map(|(key, value)| (key, Some(value)));
    let removed = args.remove.iter().map(|key| (key, None));
    let mut changes = NodeLabelChanges::new();
    for (key, value) in set.chain(removed) {
        if key.contains('=') {
            let message = format!(
                "`--remove` takes only the key of a label, not `{}`",
                sanitize(key)
            );
            return Err(ApiError::new(ErrorCode::Usage, message));
        }
        if changes.insert(key.clone(), value.cloned()).is_some() {
            let message = format!("the label `{}` is given more than once", sanitize(key));
            return Err(ApiError::new(ErrorCode::Usage, message));
        }
    }
    Ok(changes)
}

fn is_set_by_user(label: &str) -> bool {
    let key = label.split_once('=').map_or(label, |(key, _)| key);
    check_unreserved_label(key).is_ok()
}
