//! `homing run`: registers with the agent, then executes the program under the same PID. No parent process, library or
//! descriptor of homing remains, so the terminal, directory, environment, signals and exit code are the program's own.

use std::path::Path;

use cluster::queue::TaskId;
use machine::exit::{ExitCode, Failure};
use machine::mark::RunMark;
use machine::runs::FileId;
use protocol::api::client::{Client, unexpected_reply};
use protocol::api::jobs::JobRequest;
use protocol::api::{Request, Response};

use super::args::{CommonArgs, RunArgs};
use super::output::warn;

/// Registers this process with the agent, which then manages it and its descendants, and confines it if `--confine` is
/// given.
pub(super) async fn register_run(common: &CommonArgs, args: &RunArgs) -> Result<(), Failure> {
    let mut client = super::connect(common).await?;
    let fail_fast = (args.fail_fast || args.no_fail_fast).then_some(args.fail_fast);
    let request =
        Request::Register { alone: args.alone, fail_fast, stderr: FileId::of_link("/proc/self/fd/2") };
    let response = client.request(&request, |_, _| {}).await?;
    let Response::Registered { mark, unmanaged, fails_fast } = response else {
        return Err(unexpected_reply(&response));
    };
    if args.fail_fast && !fails_fast {
        let why =
            unmanaged.unwrap_or_else(|| "this node's agent is too old for it; upgrade the agent".into());
        let failure = Failure::new(ExitCode::NotStarted, "cannot start a run with --fail-fast", why);
        return Err(failure.with_advice("submit the program as a job, which always ends as a whole"));
    }
    if let Some(why) = unmanaged {
        let what = "the program starts, but its processes will not be load-balanced";
        let advice = "list the managed processes: homing ps";
        warn(common, &Failure::new(ExitCode::Done, what, why).with_advice(advice));
    }
    // Without the mark, descendants are still found through their parents.
    let _ = mark.map(RunMark::mark_this_process);
    let Some(profile) = args.confine else { return Ok(()) };
    match client.request(&Request::Confine(profile), |_, _| {}).await? {
        Response::Ack => Ok(()),
        other => Err(unexpected_reply(&other)),
    }
}

/// Notifies the agent at `socket`, if there is one, that a task's state has changed.
pub(super) async fn notify_task_changed(socket: &Path, task: TaskId) {
    let request = Request::Job(JobRequest::TaskChanged { task });
    let notification = async { Client::connect(socket).await?.request(&request, |_, _| {}).await };
    let _ = notification.await;
}
