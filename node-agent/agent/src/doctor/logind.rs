//! Checks that logging out does not delete the semaphores and shared memory of a user's jobs.

use std::process::Command;

use super::Check;

/// Asks the running logind, because it may not have read its configuration files since they changed.
pub(super) fn check_logout() -> Check {
    let reply = Command::new("busctl")
        .args(["--auto-start=no", "--timeout=5", "call", "org.freedesktop.login1", "/org/freedesktop/login1"])
        .args(["org.freedesktop.DBus.Properties", "Get", "ss", "org.freedesktop.login1.Manager", "RemoveIPC"])
        .output();
    match reply.as_ref().map(|reply| reply.stdout.trim_ascii()) {
        Ok(b"v b true") => Check::note(
            "logout",
            "logind deletes the semaphores and shared memory of a user's jobs when the user logs out",
            "set RemoveIPC=no under [Login] in /etc/systemd/logind.conf.d/homing.conf, then: \
             systemctl kill --signal=HUP systemd-logind",
        ),
        Ok(b"v b false") => Check::ok("logout", "logind keeps the semaphores and shared memory of jobs"),
        _ => Check::ok("logout", "no running logind was found"),
    }
}
