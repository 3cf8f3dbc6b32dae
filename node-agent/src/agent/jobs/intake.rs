//! A job is submitted: what is asked for is checked against the cluster before anything is written.

use cluster::queue::{After, Command, Home, Refused, Reply, Submission};
use cluster::{
    Command as ClusterCommand, Handle, ProposeError, Refused as ClusterRefused, Reply as ClusterReply,
    Request,
};
use machine::exit::{ExitCode, Failure, chain};

use super::{Context, Jobs};
use crate::agent::access::Caller;
use crate::agent::details::MANAGES_TREES;
use crate::api::jobs::NewJob;
use jobs::share::OnTheirWay;
use jobs::{launch, room};
use machine::proc::unix_ms;

impl Jobs {
    /// Completes a job with what this node knows.
    pub(super) fn complete(
        &self,
        context: &Context<'_>,
        caller: Caller,
        new: NewJob,
    ) -> Result<Submission, Failure> {
        let NewJob { owner, mut spec, usual_home, memory_limit_bytes, after, after_any } = new;
        if let Some(bytes) = memory_limit_bytes {
            spec.limit_memory(bytes);
        }
        for (list, any_end) in [(after, false), (after_any, true)] {
            for job in list {
                let (job, index) = self.find(caller, &job)?;
                if index.is_some() {
                    let why = "a job waits for whole jobs, not for one task of an array";
                    return Err(cannot_submit(ExitCode::Usage, why));
                }
                spec.after.push(After { job: job.id, any_end });
            }
        }
        spec.store_devices();
        spec.check().map_err(|why| cannot_submit(ExitCode::Usage, why))?;
        // The check of the queue takes `%%a` for an index. It is replicated, so all releases must keep it the same.
        let files = [&spec.setting.stdout, &spec.setting.stderr];
        if spec.array.is_some() && !files.into_iter().flatten().all(|path| launch::differs_by_task(path)) {
            let why =
                "the tasks of an array would overwrite each other's output, since %% stands for a plain %";
            return Err(cannot_submit(ExitCode::Usage, why).next("put %a into the file's name"));
        }
        let rooms = self.rooms(context, &self.agreed());
        if usual_home && let Some(here) = rooms.first() {
            spec.home = room::usual_home(&spec, here);
        }
        let home = match &spec.home {
            Home::Node(name) => Some(name),
            Home::Any => None,
        };
        for name in spec.nodes.iter().chain(&spec.not_nodes).chain(home) {
            if !rooms.iter().any(|room| room.name == *name) {
                let known = rooms.iter().map(|room| room.name.as_str()).collect::<Vec<_>>().join(", ");
                let why = format!("there is no node {name}; there are {known}");
                return Err(cannot_submit(ExitCode::NotFound, why));
            }
        }
        let homes = rooms.iter().filter(|room| room.id != self.me.id && spec.may_have_as_home(&room.name));
        let mut homes = homes.filter(|room| memory_limit_bytes.is_some() && room.answers);
        if let Some(old) = homes.find(|room| !context.peers.affirms(room.id, MANAGES_TREES)) {
            let why = format!(
                "{} could be its home, and runs a release that does not enforce --mem-limit",
                old.name
            );
            let next = format!("upgrade {0}, or leave it out: --not-node {0}", old.name);
            return Err(cannot_submit(ExitCode::Version, why).next(next));
        }
        let obstacles = room::obstacles(&spec, &rooms);
        if !obstacles.is_empty() {
            let failure = Failure::new(ExitCode::Refused, "cannot submit: no node could ever run it", "");
            let next = "ask for less, or add a node that has it";
            return Err(Failure { why: obstacles, ..failure }.next(next));
        }
        Ok(Submission { owner, origin: self.me.id, spec, at_unix_ms: unix_ms() })
    }
}

/// Brings a submission into the queue; its number.
pub(super) async fn submit(
    handle: &Handle,
    on_their_way: &OnTheirWay,
    once: Request,
    submission: Submission,
) -> Result<u64, Failure> {
    let what = "cannot submit";
    let agreed = handle.state().borrow().clone();
    // One that is asked for again may be in the queue already.
    let is_new = agreed.outcome(&once).is_none();
    let claim = on_their_way.claim(&agreed.queue, &submission);
    if is_new && claim.is_none() {
        return Err(refused(what, &ClusterRefused::Queue(Refused::Full).into()));
    }
    let command = ClusterCommand::Queue(Command::Submit(Box::new(submission)));
    match handle.propose_and_see(once, command).await {
        Ok(ClusterReply::Queue(Reply::Submitted { job })) => Ok(job),
        Ok(other) => Err(Failure::new(ExitCode::Failed, what, format!("the cluster answered {other:?}"))),
        Err(error) => Err(refused(what, &error)),
    }
}

/// Why a command of the queue was not done, for whoever typed it.
pub(super) fn refused(what: &str, error: &ProposeError) -> Failure {
    let (code, next) = match error {
        ProposeError::Refused(ClusterRefused::Queue(refused)) => match refused {
            Refused::NoSuchJob { .. } | Refused::NoSuchTask { .. } => {
                (ExitCode::NotFound, "see what there is: homing jobs --all")
            }
            Refused::NotYours { .. } => (ExitCode::NotAllowed, "ask its owner or root"),
            Refused::NameTaken { .. } => (ExitCode::Failed, "give another name, or cancel that job first"),
            Refused::TooMany | Refused::Full => {
                (ExitCode::Failed, "wait until some are over, or use an array")
            }
            Refused::TooLong { .. } => (ExitCode::Failed, "put long arguments into a file, or split the job"),
            Refused::NothingWaits { .. } => {
                (ExitCode::Refused, "stop what runs: homing kill -s STOP, and on with -s CONT")
            }
            Refused::Senseless(_) => (ExitCode::Usage, "see homing submit --help"),
            _ => (ExitCode::Failed, "see homing jobs --all"),
        },
        ProposeError::Refused(ClusterRefused::NotAllowed) => (
            ExitCode::NotAllowed,
            "do it at the node where the job was submitted, or at a server: homing raft status",
        ),
        ProposeError::NoQuorum { .. } | ProposeError::Stopped(_) => (
            ExitCode::NoAgent,
            "it may still be done when they answer: look at homing jobs before you ask again",
        ),
        _ => (ExitCode::Failed, "see the agent's messages"),
    };
    Failure::new(code, what, chain(error)).next(next)
}

fn cannot_submit(code: ExitCode, why: impl std::fmt::Display) -> Failure {
    Failure::new(code, "cannot submit", why)
}
