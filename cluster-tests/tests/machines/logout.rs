//! Checks what a real logind does to a user's semaphores when the user logs out.

use cluster_tests::lab::systemd::SystemdContainer;
use cluster_tests::support::wait_for;

use super::package::{USER, root, user};

/// Starts logind, before the package is installed, so that it has the distribution's settings.
pub(crate) fn start_logind(machine: &SystemdContainer) {
    root(machine, include_str!("../../programs/start_logind.sh"));
}

/// The semaphore survives with the package's setting. Without it, it does not, and `homing doctor` says so.
pub(crate) fn semaphores_survive(machine: &SystemdContainer) {
    let doctor = || root(machine, "homing doctor | grep logind");
    user(machine, "touch /dev/shm/sem.job");
    assert_eq!(semaphores_after_logout(machine), "/dev/shm/sem.job");
    assert!(doctor().contains("logind keeps"));

    root(machine, "mkdir /run/systemd/logind.conf.d; touch /run/systemd/logind.conf.d/homing.conf");
    root(machine, "systemctl kill --signal=HUP systemd-logind");
    wait_for("the warning", || doctor().contains("logind deletes"));
    assert_eq!(semaphores_after_logout(machine), "");
    root(machine, "rm -r /run/systemd/logind.conf.d");
}

/// logind handles the end of lingering like that of the user's last session.
fn semaphores_after_logout(machine: &SystemdContainer) -> String {
    root(machine, &format!("loginctl enable-linger {USER}; loginctl disable-linger {USER}"));
    wait_for("logind to forget the user", || root(machine, "loginctl list-users --no-legend").is_empty());
    root(machine, "find /dev/shm -name sem.job")
}
