//! The verbs with which the boot and the shutdown take the temporary files of suspended jobs through a reboot.

use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::Duration;
use std::{fs, thread};

use agent::service::is_machine_shutting_down;
use jobs::temporary_files::{create_at_boot, leave_last_save_to_agent, save_at_shutdown};
use machine::cgroup::is_systemd_booted;
use machine::exit::{ExitCode, Failure, OrFail};

use crate::args::CommonArgs;
use crate::{block_on, start_logging};

pub(crate) fn restore(common: &CommonArgs) -> Result<(), Failure> {
    open_records(common).map(|records| create_at_boot(&records))
}

pub(crate) fn save(common: &CommonArgs) -> Result<(), Failure> {
    let records = open_records(common)?;
    if is_systemd_booted() && !block_on(is_machine_shutting_down())? {
        tracing::info!("the machine is not shutting down, so the agent will save the temporary files");
        leave_last_save_to_agent(&records);
        return Ok(());
    }
    if UnixStream::connect(common.agent_socket()).is_ok() {
        leave_last_save_to_agent(&records);
        return Err(Failure::new(ExitCode::Refused, FAILURE, "the agent is still running")
            .with_advice("send it SIGPWR, and wait for its exit"));
    }
    let (done, finished) = mpsc::channel();
    thread::spawn(move || {
        save_at_shutdown(&records);
        done.send(())
    });
    finished.recv_timeout(SAVE_TIMEOUT).map_err(|_| {
        Failure::new(ExitCode::Failed, FAILURE, format!("that has taken more than {SAVE_TIMEOUT:?}"))
            .with_advice("after the boot, resume the jobs that are held")
    })
}

fn open_records(common: &CommonArgs) -> Result<PathBuf, Failure> {
    start_logging(common.verbose, common.quiet);
    let records = common.dirs().jobs_dir();
    fs::read_dir(&records).or_fail(format!("cannot read {}", records.display())).map(|_| records)
}

const FAILURE: &str = "cannot save the temporary files of all suspended jobs";

/// A user can stall the helper for their own files. This is below systemd's default for `TimeoutStopSec=`.
const SAVE_TIMEOUT: Duration = Duration::from_secs(60);
