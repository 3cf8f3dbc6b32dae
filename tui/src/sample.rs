//! Fixtures for unit tests.

use protocol::view::{Process, ProcessState};

/// Returns a sample process entry with this PID, command, home and current node, and defaults for everything else.
pub(crate) fn sample_process(pid: u32, command: &str, home: &str, at: &str) -> Process {
    Process {
        pid,
        command: command.into(),
        user: "ana".into(),
        home: home.into(),
        at: at.into(),
        state: if home == at { ProcessState::Home } else { ProcessState::Away },
        cpu_percent: Some(100.0),
        threads: 1,
        rss_bytes: Some(1 << 20),
        ..Process::default()
    }
}
