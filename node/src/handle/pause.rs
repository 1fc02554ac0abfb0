//! Pauses and resumes this node or another one on behalf of a user.

use std::time::Duration;

use swarm_protocol::{Event, MemberView, NodeId, PauseReason, UserPause};
use tokio::time::{Instant, timeout};

use crate::handle::{NodeHandle, UserRequestError};

/// How long a node may take to show the requested state.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(15);
/// How often the request to another node is repeated, since messages can be lost.
const REQUEST_INTERVAL: Duration = Duration::from_secs(1);

impl NodeHandle {
    /// Pauses a node or, with `None`, resumes it, and waits until its record shows that. A resumed
    /// node stays paused while one of its rules says so.
    pub(crate) async fn set_pause(
        &self,
        node: NodeId,
        pause: Option<UserPause>,
    ) -> Result<(), UserRequestError> {
        if node == self.node() {
            let saved = self.availability.set_user_pause(pause).await;
            saved.map_err(UserRequestError::SaveSettings)?;
        }
        let is_confirmed = |member: &MemberView| {
            let user_pause = match member.record.pause {
                Some(PauseReason::User(pause)) => Some(pause),
                _ => None,
            };
            member.record.node == node && user_pause == pause
        };
        let mut members = self.members.clone();
        let deadline = Instant::now() + CONFIRMATION_TIMEOUT;
        while Instant::now() < deadline {
            if node != self.node() {
                self.commands
                    .send(Event::RequestPause { node, pause })
                    .await?;
            }
            let confirmation = members.wait_for(|all| all.iter().any(is_confirmed));
            if timeout(REQUEST_INTERVAL, confirmation).await.is_ok() {
                return Ok(());
            }
        }
        Err(UserRequestError::PauseNotConfirmed)
    }
}
