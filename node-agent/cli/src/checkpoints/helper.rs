//! The entry point of the processes that save and restore trees with privileges.

use std::io;
use std::os::fd::AsFd;

use checkpoint::caller::{Caller, Mounts};
use checkpoint::link::Link;
use checkpoint::save::helper::{self, Whereabouts};
use checkpoint::{keeper, skeleton};
use machine::exit::{ExitCode, Failure, OrFail};
use machine::pid::LocalPid;
use machine::user_files::Credentials;
use protocol::api::{Request, Response};

use crate::args::{CommonArgs, HelperCaller, HelperTask};
use crate::{block_on, request_agent};

pub(crate) fn run_helper(common: &CommonArgs, task: HelperTask) -> Result<(), Failure> {
    carry_out(common, task).or_fail("the checkpoint helper has failed")
}

fn carry_out(common: &CommonArgs, task: HelperTask) -> io::Result<()> {
    rustix::process::setsid()?;
    let connect = |HelperCaller { token, pid, uid }| Caller::connect(token, LocalPid::new(pid), uid);
    let mut bring_home = |pids: &[LocalPid]| bring_home(common, pids);
    match task {
        HelperTask::Save(command) => {
            let caller = connect(command)?;
            match caller.join() {
                Ok(mounts) => helper::serve(&caller.link, &caller.user, &mounts, false, &mut bring_home),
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
        HelperTask::Suspend { uid, gid, groups } => {
            let link = Link::from(io::stdin().as_fd().try_clone_to_owned()?);
            helper::serve(
                &link,
                &Credentials { uid, gid, groups },
                &Mounts::current()?,
                true,
                &mut bring_home,
            )
        }
    }
}

fn bring_home(common: &CommonArgs, pids: &[LocalPid]) -> Result<Whereabouts, String> {
    let request = Request::HoldAtHome { pids: pids.iter().map(|pid| pid.get()).collect() };
    match block_on(request_agent(common, &request)).flatten() {
        Ok(Response::Ack) => Ok(Whereabouts::Home),
        Ok(_) => Ok(Whereabouts::Coming),
        Err(failure) if failure.code == ExitCode::UnderWay => Ok(Whereabouts::Coming),
        Err(failure) => Err(format!("{}: {}", failure.what, failure.why.join("; "))),
    }
}
