//! The machine's power source, and keeping the machine awake while tasks run.

use std::fs;
use std::path::Path;
use std::process::Stdio;

use tokio::process::{Child, Command};

/// A command that inhibits idle sleep until its standard input is closed, which also happens if the
/// node is killed.
#[cfg(target_os = "macos")]
const INHIBIT_COMMAND: [&str; 3] = ["caffeinate", "-i", "cat"];
#[cfg(not(target_os = "macos"))]
const INHIBIT_COMMAND: [&str; 5] = [
    "systemd-inhibit",
    "--what=idle",
    "--who=swarm",
    "--why=Running tasks",
    "cat",
];

/// Whether a system battery is discharging and no charger is online. `supplies` has the layout of
/// Linux's `/sys/class/power_supply`; a machine without it counts as on mains power. Blocks.
pub(super) fn is_on_battery(supplies: &Path) -> bool {
    let mut is_discharging = false;
    for supply in fs::read_dir(supplies).into_iter().flatten().flatten() {
        let has = |attribute: &str, value: &str| {
            fs::read_to_string(supply.path().join(attribute)).is_ok_and(|text| text.trim() == value)
        };
        // A wireless mouse has a battery too.
        if has("scope", "Device") {
            continue;
        }
        if has("type", "Battery") {
            is_discharging |= has("status", "Discharging");
        } else if has("online", "1") {
            return false;
        }
    }
    is_discharging
}

/// Keeps the machine from sleeping when it is idle. Closing the lid still suspends it.
#[derive(Default)]
pub(super) struct SleepInhibitor {
    /// Dropping the child closes its standard input.
    child: Option<Child>,
    /// Set once the command has failed, as it does on a server without logind.
    is_unsupported: bool,
}

impl SleepInhibitor {
    pub(super) fn set_active(&mut self, is_active: bool) {
        if let Some(Ok(Some(status))) = self.child.as_mut().map(Child::try_wait) {
            tracing::info!(%status, "cannot keep this machine awake: `{}` failed", INHIBIT_COMMAND[0]);
            self.is_unsupported = true;
        }
        if !is_active || self.is_unsupported {
            self.child = None;
        } else if self.child.is_none() {
            let mut command = Command::new(INHIBIT_COMMAND[0]);
            command
                .args(&INHIBIT_COMMAND[1..])
                .stdin(Stdio::piped())
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            self.child = command.spawn().ok();
            self.is_unsupported = self.child.is_none();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DISCHARGING: &str = "type=Battery status=Discharging";

    #[test]
    fn only_a_discharging_system_battery_without_a_charger_counts() {
        assert!(on_battery(&[DISCHARGING]));
        assert!(on_battery(&[DISCHARGING, "type=Mains online=0"]));
        assert!(on_battery(&[DISCHARGING, "type=USB online=1 scope=Device"]));

        assert!(!on_battery(&[]));
        assert!(!on_battery(&["type=Battery status=Full"]));
        assert!(!on_battery(&[DISCHARGING, "type=USB online=1"]));
        assert!(!on_battery(&[
            "type=Battery status=Discharging scope=Device"
        ]));
    }

    fn on_battery(supplies: &[&str]) -> bool {
        let root = tempfile::tempdir().unwrap();
        for (number, attributes) in supplies.iter().enumerate() {
            let supply = root.path().join(number.to_string());
            fs::create_dir(&supply).unwrap();
            for (name, value) in attributes.split(' ').filter_map(|it| it.split_once('=')) {
                fs::write(supply.join(name), format!("{value}\n")).unwrap();
            }
        }
        is_on_battery(root.path())
    }
}
