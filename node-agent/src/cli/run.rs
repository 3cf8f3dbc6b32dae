//! `homing run`: registers, then becomes the program, in its own PID. Nothing stays of homing in the program: no parent, no
//! library, no descriptor, so terminal, directory, environment, signals and exit code are the program's own.

use std::path::Path;

use cluster::queue::TaskId;
use machine::exit::{ExitCode, Failure};

use super::args::{Common, RunArgs};
use super::output::warn;
use crate::api::client::{Client, unexpected};
use crate::api::jobs::JobRequest;
use crate::api::{Request, Response};

/// Starts a run with this process, and confines it if that is asked for.
///
/// # Errors
/// `NotStarted` with the reason if the agent cannot take it.
pub(super) async fn register(common: &Common, args: &RunArgs) -> Result<(), Failure> {
    let registered = async {
        let mut client = Client::connect(&common.agent_socket()).await?;
        let (mark, unmanaged) = match client.ask(&Request::Register { alone: args.alone }, |_, _| {}).await? {
            Response::Registered { mark, unmanaged } => (mark, unmanaged),
            other => return Err(unexpected(&other)),
        };
        if let Some(why) = unmanaged {
            let failure =
                Failure::new(ExitCode::Done, "the program starts, but its run does not migrate by load", why);
            warn(common, &failure.next("see what is managed: homing ps"));
        }
        // Without the mark, descendants are still found through their parents.
        let _ = mark.apply();
        let Some(profile) = args.confine else { return Ok(()) };
        match client.ask(&Request::Confine(profile), |_, _| {}).await? {
            Response::Agreed => Ok(()),
            other => Err(unexpected(&other)),
        }
    };
    registered.await.map_err(|failure| Failure { code: ExitCode::NotStarted, ..failure })
}

/// Has the agent at this socket look at a task, if there is an agent.
pub(super) async fn tell_of_task(socket: &Path, task: TaskId) {
    let news = Request::Job(JobRequest::News { task });
    let told = async { Client::connect(socket).await?.ask(&news, |_, _| {}).await };
    let _ = told.await;
}
