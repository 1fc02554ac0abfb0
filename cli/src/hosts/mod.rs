//! `swarm add` and `swarm remove --uninstall`: managing nodes on other machines through ssh.
//!
//! Short shell scripts copy the executable. It then does everything else on the host, as `swarm host`.
//!
//! Invariants:
//! - A host that fails does not affect the others, and loses only what this command has created.
//! - An invitation appears on no command line.
//!
//! | Module | Runs on | Responsibility |
//! |---|---|---|
//! | `add`, `uninstall` | This machine | The commands |
//! | `executables` | This machine | Choosing the files to copy |
//! | `session` | This machine | One login, and the scripts |
//! | `test_task` | This machine | The task that shows that a new node works |
//! | `messages` | Both | The requests to `swarm host`, and its replies |
//! | `agent` | The host | Installing, starting and removing the node |

mod add;
mod agent;
mod executables;
mod messages;
mod session;
mod test_task;
mod uninstall;

pub(crate) use self::add::{ADDED_SCHEMA, AddHostsReport, add};
pub(crate) use self::agent::serve;
pub(crate) use self::uninstall::uninstall;
