//! The entry point of the processes that save and restore trees with privileges.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use checkpoint::caller::{Caller, Mounts};
use checkpoint::file::CheckpointFile;
use checkpoint::link::Link;
use checkpoint::save::helper::{self, Agent, Whereabouts};
use checkpoint::{keeper, skeleton};
use machine::exit::{ExitCode, Failure, OrFail};
use machine::pid::LocalPid;
use machine::runs::TemporaryUse;
use machine::user_files::Credentials;
use protocol::api::client::Client;
use protocol::api::{Request, Response};

use crate::args::{CommonArgs, HelperCaller, HelperTask, HelperUser, SuspendedTask};
use crate::block_on;

pub(crate) fn run_helper(common: &CommonArgs, task: HelperTask) -> Result<(), Failure> {
    carry_out(common, task).or_fail("the checkpoint helper has failed")
}

fn carry_out(common: &CommonArgs, task: HelperTask) -> io::Result<()> {
    rustix::process::setsid()?;
    let connect = |HelperCaller { token, pid, uid }| Caller::connect(token, LocalPid::new(pid), uid);
    let agent = LocalAgent(common);
    match task {
        HelperTask::Save(command) => {
            let caller = connect(command)?;
            match caller.join() {
                Ok(mounts) => helper::serve(&caller.link, &caller.user, &mounts, false, &agent),
                Err(error) => helper::refuse(&caller.link, &error),
            }
        }
        HelperTask::Restore(command) => {
            let caller = connect(command)?;
            caller.join().map_or_else(
                |error| skeleton::refuse(&caller.link, &error),
                |mounts| keeper::keep(&caller, &mounts),
            )
        }
        HelperTask::Suspend(HelperUser { uid, gid, groups }) => {
            let link = Link::from(io::stdin().as_fd().try_clone_to_owned()?);
            helper::serve(&link, &Credentials { uid, gid, groups }, &Mounts::current()?, true, &agent)
        }
        HelperTask::Update { search_ms, task } => {
            let deadline = Instant::now() + Duration::from_millis(search_ms);
            let writers = work_for_suspended(task, |checkpoint, output, existed, user| {
                helper::write_update(checkpoint, output, existed, user, deadline)
            })?;
            Ok(serde_json::to_writer(io::stderr(), &writers)?)
        }
        HelperTask::Keep(task) => {
            Ok(serde_json::to_writer(io::stderr(), &work_for_suspended(task, helper::keep_temporary_files)?)?)
        }
    }
}

fn work_for_suspended<T>(
    SuspendedTask { existed, user: HelperUser { uid, gid, groups } }: SuspendedTask,
    work: impl FnOnce(File, &File, Option<&File>, &Credentials) -> io::Result<T>,
) -> io::Result<T> {
    let list = CheckpointFile::open_list(&existed);
    work(file(io::stdin())?, &file(io::stdout())?, list.as_ref(), &Credentials { uid, gid, groups })
}

fn file(stream: impl AsFd) -> io::Result<File> {
    stream.as_fd().try_clone_to_owned().map(File::from)
}

struct LocalAgent<'a>(&'a CommonArgs);

impl LocalAgent<'_> {
    fn request(&self, request: &Request) -> Result<Response, Failure> {
        let socket = self.0.agent_socket();
        block_on(async {
            Client::connect_within(&socket, TURN_TIMEOUT, GREETING_TIMEOUT)
                .await?
                .request(request, |_, _| {})
                .await
        })?
    }
}

impl Agent for LocalAgent<'_> {
    fn bring_home(&self, pids: &[LocalPid]) -> Result<Whereabouts, String> {
        let request = Request::HoldAtHome { pids: pids.iter().map(|pid| pid.get()).collect() };
        match self.request(&request) {
            Ok(Response::Ack) => Ok(Whereabouts::Home),
            Ok(_) => Ok(Whereabouts::Coming),
            Err(failure) if failure.code == ExitCode::UnderWay => Ok(Whereabouts::Coming),
            Err(failure) => Err(format!("{}: {}", failure.what, failure.why.join("; "))),
        }
    }

    fn temporary_use(&self, program: LocalPid, started_unix_ms: u64) -> TemporaryUse {
        let request = Request::TemporaryUse { pid: program.get(), started_unix_ms };
        match self.request(&request) {
            Ok(Response::TemporaryUse(recorded)) => recorded,
            _ => TemporaryUse::default(),
        }
    }
}

/// How long a helper waits for a connection. A shutdown starts one for each task at once, and loses those that give up.
const TURN_TIMEOUT: Duration = Duration::from_secs(600);

/// Those helpers can also starve the agent. This is as long as a shutdown can take.
const GREETING_TIMEOUT: Duration = Duration::from_secs(80);
