//! Starts the agent as `homing.service` after `init` and `join`, and recognises that service in `homing agent`.

use std::ffi::OsString;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::{env, fs, io};

use clap::parser::ValueSource;
use clap::{Args, CommandFactory};
use machine::cgroup::is_systemd_booted;
use machine::config::{RUN_DIR, STATE_DIR};
use machine::exit::{ExitCode, Failure};
use thiserror::Error;

use super::args::{AgentArgs, CliArgs, CommonArgs};
use super::print_status;

/// Enables and starts the service if that is wanted and possible. Otherwise prints how to start the agent.
pub(super) fn start_agent(common: &CommonArgs, no_service: bool) -> Result<(), Failure> {
    if no_service || !is_for_the_service(common) || !has_property("LoadState", "loaded") {
        print_status(common, "start this node's agent:");
        print_status(common, "  homing agent");
        return Ok(());
    }
    // Unpacking the tarball does not make logind read its new configuration. `homing doctor` reports a failure.
    let _ = systemctl(&["kill", "--signal=HUP", "systemd-logind.service"]);
    // Restart, because the service may still be running as a node whose state has been deleted.
    systemctl(&["enable", UNIT]).and_then(|_| systemctl(&["restart", UNIT])).map_err(|error| {
        Failure::from_error(ExitCode::Failed, "this machine is a node, but its agent has not started", &error)
            .with_advice("see `journalctl -u homing`, fix the cause, then: systemctl enable --now homing")
    })?;
    print_status(common, &format!("the agent runs as {UNIT}, and starts at boot"));
    Ok(())
}

/// Returns whether this node's agent is running as the service, and this process is not part of that service.
pub(super) fn is_agent_running(common: &CommonArgs) -> bool {
    let is_inside = || fs::read_to_string("/proc/self/cgroup").is_ok_and(|groups| groups.contains(UNIT));
    is_for_the_service(common)
        && !is_inside()
        && UnixStream::connect(common.agent_socket()).is_ok()
        && has_property("ActiveState", "active")
}

/// Ends `homing agent` while the service is running. That is a success, so that `homing init && homing agent` works
/// with and without systemd, unless the command has flags that the running agent does not get.
pub(super) fn report_running_agent(common: &CommonArgs) -> Result<(), Failure> {
    let running = format!("the agent is already running as {UNIT}");
    if has_agent_flags(env::args_os()) {
        let next = "set them in /etc/homing/agent.toml and restart the service, or run the agent manually after: \
             systemctl disable --now homing";
        return Err(Failure::new(ExitCode::Failed, "cannot apply these flags", running).with_advice(next));
    }
    print_status(common, &format!("{running}; follow its log with: journalctl -fu homing"));
    Ok(())
}

fn has_agent_flags(args: impl IntoIterator<Item = OsString>) -> bool {
    let Ok(matches) = CliArgs::command().try_get_matches_from(args) else { return false };
    let Some(given) = matches.subcommand_matches("agent") else { return false };
    let agent = AgentArgs::augment_args(clap::Command::new("agent"));
    let mut flags = agent.get_arguments();
    flags.any(|flag| given.value_source(flag.get_id().as_str()) == Some(ValueSource::CommandLine))
}

/// Returns whether systemd is running, and the command concerns the node that the service would serve.
fn is_for_the_service(common: &CommonArgs) -> bool {
    has_default_paths(common) && is_systemd_booted()
}

pub(super) fn has_default_paths(common: &CommonArgs) -> bool {
    common.state_dir == Path::new(STATE_DIR)
        && common.run_dir == Path::new(RUN_DIR)
        && common.agent_socket() == common.dirs().agent_socket()
}

fn has_property(name: &str, value: &str) -> bool {
    systemctl(&["show", "--value", "--property", name, UNIT]).is_ok_and(|shown| shown.trim() == value)
}

/// Runs `systemctl` and returns its standard output.
fn systemctl(args: &[&str]) -> Result<String, SystemctlError> {
    let mut command = Command::new("systemctl");
    command.arg("--no-ask-password").args(args).stdin(Stdio::null());
    let output = command.output().map_err(SystemctlError::Run)?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or_default().to_owned();
        return Err(SystemctlError::Failed { args: args.join(" "), message });
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[derive(Debug, Error)]
enum SystemctlError {
    #[error("cannot run systemctl")]
    Run(#[source] io::Error),
    #[error("`systemctl {args}` failed: {message}")]
    Failed { args: String, message: String },
}

const UNIT: &str = "homing.service";

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[test]
    fn only_flags_of_the_agent_conflict_with_the_running_service() {
        let has_flags = |line: &str| has_agent_flags(line.split(' ').map(OsString::from));
        assert!(!has_flags("homing agent") && !has_flags("homing agent --quiet"));
        assert!(has_flags("homing agent --allow-root") && has_flags("homing agent --lease 120"));
    }

    #[test]
    fn the_service_serves_only_the_default_paths() {
        let is_default = |state: &str, run: &str, socket: &str| {
            let args = ["homing", "init", "--state-dir", state, "--run-dir", run, "--socket", socket];
            has_default_paths(&CliArgs::parse_from(args).common)
        };
        assert!(is_default("/var/lib/homing/", RUN_DIR, "/run/homing/agent.sock"));
        assert!(!is_default("/srv/homing", RUN_DIR, "/run/homing/agent.sock"));
        assert!(!is_default(STATE_DIR, "/run/other", "/run/other/agent.sock"));
        assert!(!is_default(STATE_DIR, RUN_DIR, "/run/other.sock"));
    }
}
