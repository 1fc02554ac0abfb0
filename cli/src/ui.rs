//! `swarm ui`: opens the dashboard in the user's browser.

use std::process::Stdio;
use std::time::Duration;

use rustix::process::getuid;
use swarm_api::view::CreateApiTokenRequest;
use swarm_api::{ApiError, ErrorCode};
use swarm_client::SwarmClient;
use tokio::process::Command;

use super::args;
use super::output::print;

/// The command that opens a URL in the default browser.
const OPEN_COMMAND: &str = if cfg!(target_os = "macos") {
    "open"
} else {
    "xdg-open"
};
/// How long a dashboard session stays valid.
const SESSION_LIFETIME: Duration = Duration::from_hours(7 * 24);

/// Runs `swarm ui`.
pub(super) async fn ui(client: &SwarmClient, args: &args::UiArgs) -> Result<(), ApiError> {
    let http_disabled = || {
        ApiError::new(ErrorCode::NotFound, "the node's HTTP server is disabled")
            .hint("restart the node without `--http off`")
    };
    let address = client.status().await?.dashboard.ok_or_else(http_disabled)?;
    let ttl_ms = u64::try_from(SESSION_LIFETIME.as_millis()).ok();
    // Use a single-use token bound to this user, because the URL is visible in the process list and
    // stays in the browser history.
    let request = CreateApiTokenRequest {
        name: "swarm ui".into(),
        ttl_ms,
        once: true,
        user: Some(browser_uid()),
        // A printed URL is in no process list, and may be meant for another machine.
        local_only: !args.print,
        read_only: false,
    };
    let token = client.new_token(&request).await?.token;
    let url = format!("{address}#token={token}");
    if args.print {
        return print(&format!("{url}\n"));
    }
    let mut opener = Command::new(OPEN_COMMAND);
    let opened = opener
        .arg(url)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    let hint = "run `swarm ui --print` and open the URL manually";
    opened.map_err(|error| {
        ApiError::with_cause(
            ErrorCode::Failed,
            &format!("cannot run `{OPEN_COMMAND}`"),
            &error,
        )
        .hint(hint)
    })?;
    stderr_line!(
        "opening {address} in your browser\nhint: if it does not open, run `swarm ui --print`"
    );
    Ok(())
}

/// Returns the uid that the browser runs as. Under `sudo`, that is the invoking user.
fn browser_uid() -> u32 {
    let sudo_uid = std::env::var("SUDO_UID")
        .ok()
        .and_then(|user| user.parse().ok());
    sudo_uid.unwrap_or_else(|| getuid().as_raw())
}
