//! The verbs with which the boot and the shutdown take the temporary files of suspended jobs through a reboot.

use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::Duration;
use std::{fs, thread};

use agent::service::is_machine_shutting_down;
use jobs::shutdown::ShutdownMark;
use jobs::temporary_files::{
    create_at_boot, leave_last_save_to_agent, save_at_shutdown, terminate_running_tasks,
};
use machine::cgroup::is_systemd_booted;
use machine::exit::{ExitCode, Failure, OrFail};

use crate::args::CommonArgs;
use crate::{block_on, start_logging};

pub(crate) fn restore(common: &CommonArgs) -> Result<(), Failure> {
    open_records(common).map(|records| create_at_boot(&records))
}

pub(crate) fn save(common: &CommonArgs) -> Result<(), Failure> {
    let records = open_records(common)?;
    if !ShutdownMark::beside(&common.dirs().wardens_dir()).exists() && !block_on(is_machine_shutting_down())?
    {
        leave_last_save_to_agent(&records);
        // systemd also runs this verb when only the unit is stopped.
        return if is_systemd_booted() { Ok(()) } else { Err(refusal("the machine is not shutting down")) };
    }
    if UnixStream::connect(common.agent_socket()).is_ok() {
        leave_last_save_to_agent(&records);
        return Err(refusal("the agent is still running"));
    }
    block_on(terminate_running_tasks(&records))?;
    let (done, finished) = mpsc::channel();
    thread::spawn(move || done.send(save_at_shutdown(&records)));
    let why = match finished.recv_timeout(SAVE_TIMEOUT) {
        Ok(true) => return Ok(()),
        Ok(false) => "see the warnings above".to_owned(),
        Err(_) => format!("that has taken more than {SAVE_TIMEOUT:?}"),
    };
    Err(Failure::new(ExitCode::Failed, FAILURE, why)
        .with_advice("remove the cause and try again, or resume the jobs that are held after the boot"))
}

fn refusal(why: &str) -> Failure {
    Failure::new(ExitCode::Refused, FAILURE, why)
        .with_advice("run this at a shutdown, after the agent has got SIGPWR and has exited")
}

fn open_records(common: &CommonArgs) -> Result<PathBuf, Failure> {
    start_logging(common.verbose, common.quiet);
    let records = common.dirs().jobs_dir();
    fs::read_dir(&records).or_fail(format!("cannot read {}", records.display())).map(|_| records)
}

const FAILURE: &str = "cannot make the final save of all suspended jobs' temporary files";

/// A user can stall the helper for their own files. With the wait for tasks, this is below the unit's `TimeoutStopSec=`.
const SAVE_TIMEOUT: Duration = Duration::from_secs(60);
