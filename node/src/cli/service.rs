//! `swarm service`: runs the node under systemd, for its user or, with sudo, for the machine.
//!
//! Elsewhere: the Debian package brings the same units.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use clap::Parser as _;
use rustix::process::geteuid;

use super::args::{self, Cli};
use super::stdio::print;
use crate::api::{Code, Failure};

/// The units; the packages have them, too.
const OF_MACHINE: &str = include_str!("../../../packaging/swarm.service");
const OF_USER: &str = include_str!("../../../packaging/swarm.user.service");
/// The command in them.
const COMMAND: &str = "/usr/bin/swarm start";
const NAME: &str = "swarm.service";

/// `swarm service`.
pub(super) fn service(command: &args::Service) -> Result<(), Failure> {
    let for_machine = geteuid().is_root();
    match command {
        args::Service::Install { print: true, start } => print(&unit(for_machine, start)?),
        args::Service::Install { start, .. } => install(for_machine, start),
        args::Service::Status => systemctl(for_machine, &["status", "--no-pager", NAME]),
        args::Service::Remove => {
            systemctl(for_machine, &["disable", "--now", NAME])?;
            match fs::remove_file(path(for_machine)?) {
                // Not found: the unit belongs to a package, and stays with it.
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    Err(Failure::caused(Code::Failed, "remove the unit", &error))
                }
                _ => systemctl(for_machine, &["daemon-reload"]),
            }
        }
    }
}

fn install(for_machine: bool, start: &[String]) -> Result<(), Failure> {
    let (unit, path) = (unit(for_machine, start)?, path(for_machine)?);
    let has_user = || Command::new("id").arg("swarm").output().is_ok_and(|known| known.status.success());
    if for_machine && !has_user() {
        run("useradd", &["--system", "--user-group", "--home-dir", "/var/lib/swarm", "swarm"])?;
    }
    let written = fs::create_dir_all(path.parent().unwrap_or(&path)).and_then(|()| fs::write(&path, unit));
    written.map_err(|error| Failure::caused(Code::Failed, &format!("write `{}`", path.display()), &error))?;
    systemctl(for_machine, &["daemon-reload"])?;
    systemctl(for_machine, &["enable", NAME])?;
    systemctl(for_machine, &["restart", NAME])?;
    if !for_machine {
        run("loginctl", &["enable-linger"])?; // or it would end when its user logs out
    }
    let log = if for_machine { "journalctl -u swarm" } else { "journalctl --user -u swarm" };
    print(&format!("the node runs, now and after each boot; its log: {log}\n"))
}

/// The unit, with this program and these flags.
fn unit(for_machine: bool, start: &[String]) -> Result<String, Failure> {
    let flags = start.iter().map(String::as_str);
    Cli::try_parse_from(["swarm", "start"].into_iter().chain(flags.clone()))
        .map_err(|error| Failure::new(Code::Usage, error.to_string().trim().trim_start_matches("error: ")))?;
    let program = env::current_exe().map_err(|error| Failure::caused(Code::Failed, "find this program", &error))?;
    let program = program.to_string_lossy();
    let command: Vec<_> = [&*program, "start"].into_iter().chain(flags).map(quoted).collect();
    Ok(if for_machine { OF_MACHINE } else { OF_USER }.replace(COMMAND, &command.join(" ")))
}

/// A word of a command, as systemd reads it.
fn quoted(word: &str) -> String {
    let escaped = word.replace('\\', r"\\").replace('"', "\\\"").replace('%', "%%").replace('$', "$$");
    if escaped == word && !word.is_empty() && !word.contains(char::is_whitespace) {
        escaped
    } else {
        format!("\"{escaped}\"")
    }
}

fn path(for_machine: bool) -> Result<PathBuf, Failure> {
    let of_user = || {
        let config =
            env::var_os("XDG_CONFIG_HOME").map(PathBuf::from).or_else(|| Some(env::home_dir()?.join(".config")));
        let config =
            config.ok_or_else(|| Failure::new(Code::Usage, "there is no directory for your settings: set HOME"))?;
        Ok(config.join("systemd/user").join(NAME))
    };
    if for_machine { Ok(Path::new("/etc/systemd/system").join(NAME)) } else { of_user() }
}

fn systemctl(for_machine: bool, words: &[&str]) -> Result<(), Failure> {
    let user = (!for_machine).then_some("--user");
    run("systemctl", &user.iter().chain(words).copied().collect::<Vec<_>>())
}

/// Runs a program of the system, which shows what it prints.
fn run(program: &str, words: &[&str]) -> Result<(), Failure> {
    let what = format!("{program} {}", words.join(" "));
    match Command::new(program).args(words).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(_) => {
            Err(Failure::new(Code::Failed, format!("`{what}` has failed")).hint("swarm start   # without systemd"))
        }
        Err(error) => Err(Failure::caused(Code::Failed, &format!("`{what}` cannot be run"), &error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_units_start_this_program_with_flags_as_they_were_typed() {
        let flags = ["--label", "a=50% of $HOME", "--name", "anna"].map(str::to_owned);
        for for_machine in [false, true] {
            let unit = unit(for_machine, &flags).unwrap();
            let command = unit.lines().find_map(|line| line.strip_prefix("ExecStart=")).unwrap();
            assert!(command.ends_with(r#" start --label "a=50%% of $$HOME" --name anna"#), "{command}");
        }
        assert!(unit(false, &["--nmae".into()]).unwrap_err().to_string().contains("--nmae"));
    }
}
