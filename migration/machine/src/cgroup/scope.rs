//! Leaves the agent's unit on a machine with systemd, which alone may create groups beside its units.

use std::fs;
use std::io;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

/// Asks systemd to move this process into a new scope, which it removes after the last process in it. The
/// scope may use `controllers` for cgroups of its own.
///
/// # Errors
/// When systemd cannot be reached, refuses, or does not do it in time.
pub(super) fn enter_new_scope(controllers: &[&str]) -> io::Result<()> {
    // In another PID namespace, as on a node of `homing dev`, this PID would name another process to systemd.
    if fs::read_to_string("/proc/1/comm")?.trim_end() != "systemd" {
        return Ok(());
    }
    let pid = std::process::id();
    // The scope of an earlier process with this PID may still hold its descendants.
    let name = format!("{}-{pid}-{}.scope", super::SURVIVOR_CGROUP_NAME, crate::clock::unix_ms());
    let groups = || fs::read_to_string("/proc/self/cgroup");
    let mut request = Command::new("busctl");
    request
        .args([&format!("--timeout={}", SYSTEMD_TIMEOUT.as_secs()), "call", "--"])
        .args(["org.freedesktop.systemd1", "/org/freedesktop/systemd1", "org.freedesktop.systemd1.Manager"])
        .args(["StartTransientUnit", "ssa(sv)a(sa(sv))", &name, "fail", "6"])
        .args(["PIDs", "au", "1", &pid.to_string()])
        .args(["Slice", "s", parent_slice(&groups()?)])
        // Units stop in reverse order, so the agent can suspend jobs and evict guests before they get SIGTERM.
        .args(["Before", "as", "1", "homing.service"])
        .args(["CollectMode", "s", "inactive-or-failed"])
        .args(["TasksMax", "t", &u64::MAX.to_string()])
        // A delegated scope survives an OOM kill. systemd 252 does not support `OOMPolicy` for scopes.
        .args(["DelegateControllers", "as", &controllers.len().to_string()])
        .args(controllers)
        // No auxiliary units.
        .arg("0");
    output_of(&mut request)?;
    // The reply only queues a job. A child that started before the move would stay behind.
    let deadline = Instant::now() + SYSTEMD_TIMEOUT;
    while !groups()?.contains(&name) {
        if Instant::now() > deadline {
            return Err(io::ErrorKind::TimedOut.into());
        }
        thread::sleep(SCOPE_POLL_INTERVAL);
    }
    Ok(())
}

/// Returns a restriction of this process's unit that a process would escape in a new scope, as `NAME=value`.
///
/// # Errors
/// When systemd cannot be asked.
pub(super) fn restriction_of_own_unit() -> io::Result<Option<String>> {
    let groups = fs::read_to_string("/proc/self/cgroup")?;
    let Some(unit) = systemd_path(&groups).split('/').rfind(|part| part.ends_with(".service")) else {
        return Ok(None);
    };
    let shown =
        output_of(Command::new("systemctl").args(["show", "--property", CGROUP_RESTRICTIONS, "--", unit]))?;
    let is_set = |line: &&str| !["=", "=infinity", "=auto", "=~"].iter().any(|unset| line.ends_with(unset));
    Ok(String::from_utf8_lossy(&shown).lines().find(is_set).map(str::to_owned))
}

/// Runs a command and returns its standard output. If it fails, the error is what it has printed on standard error.
fn output_of(command: &mut Command) -> io::Result<Vec<u8>> {
    let output = command.stdin(Stdio::null()).output()?;
    let message = || String::from_utf8_lossy(&output.stderr).trim().to_owned();
    if output.status.success() { Ok(output.stdout) } else { Err(io::Error::other(message())) }
}

/// Returns the path of a process in systemd's hierarchy, given its `/proc/PID/cgroup`.
fn systemd_path(groups: &str) -> &str {
    let path = [":name=systemd:/", "0::/"]
        .into_iter()
        .find_map(|prefix| groups.lines().find_map(|line| Some(line.split_once(prefix)?.1)));
    path.unwrap_or_default()
}

/// Returns the systemd slice that contains a process's system-level unit, given its `/proc/PID/cgroup`.
fn parent_slice(groups: &str) -> &str {
    let parts = systemd_path(groups).split('/');
    parts.take_while(|part| part.rsplit('.').next() == Some("slice")).last().unwrap_or("-.slice")
}

/// The properties of a unit that restrict its processes through their cgroup; see systemd.resource-control(5).
const CGROUP_RESTRICTIONS: &str = "MemoryMax,MemoryHigh,MemorySwapMax,MemoryLimit,CPUQuotaPerSecUSec,AllowedCPUs,\
    AllowedMemoryNodes,TasksMax,IOReadBandwidthMax,IOWriteBandwidthMax,IOReadIOPSMax,IOWriteIOPSMax,DevicePolicy,\
    DeviceAllow,IPAddressDeny,IPIngressFilterPath,IPEgressFilterPath,BPFProgram,SocketBindDeny,RestrictNetworkInterfaces";

/// Timeout for systemd. A migration waits for the scope, so an unresponsive systemd must not use up its time.
const SYSTEMD_TIMEOUT: Duration = Duration::from_secs(2);
const SCOPE_POLL_INTERVAL: Duration = Duration::from_millis(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scope_stays_in_the_slice_of_the_agents_unit() {
        for (groups, expected) in [
            ("0::/system.slice/agent.service\n", "system.slice"),
            ("0::/user.slice/user-7.slice/user@7.service/app.slice/x.scope\n", "user-7.slice"),
            ("8:pids:/other.slice\n1:name=systemd:/a.slice/b.service\n0::/\n", "a.slice"),
            ("0::/agent.service\n", "-.slice"),
        ] {
            assert_eq!(parent_slice(groups), expected, "{groups}");
        }
    }
}
