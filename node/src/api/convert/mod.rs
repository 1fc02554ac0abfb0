//! Converts the state of the core into the response types of [`swarm_api::view`].

mod explanation;
mod jobs;
mod modules;
mod nodes;
mod tasks;

pub(super) use explanation::explanation;
pub(super) use jobs::job_detail;
pub(super) use modules::{module_item, module_items};
pub(super) use nodes::{absent_node_item, node_item};
pub(super) use tasks::task_range_item;
