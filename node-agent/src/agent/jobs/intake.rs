//! Job submission: validates a job against the cluster before it is proposed to the queue.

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
    /// Validates a new job and completes it into a submission, resolving its dependencies and its home.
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
                    let why = "a job can depend only on whole jobs, not on one task of an array";
                    return Err(cannot_submit(ExitCode::Usage, why));
                }
                spec.after.push(After { job: job.id, any_end });
            }
        }
        spec.store_devices();
        spec.check().map_err(|why| cannot_submit(ExitCode::Usage, why))?;
        // The queue's own check mistakes `%%a` for an index. That check is replicated and must stay the same in all
        // versions, so check here.
        let files = [&spec.setting.stdout, &spec.setting.stderr];
        if spec.array.is_some() && !files.into_iter().flatten().all(|path| launch::differs_by_task(path)) {
            let why =
                "the tasks of the array would overwrite each other's output, because %% stands for a literal %";
            return Err(cannot_submit(ExitCode::Usage, why).next("put %a in the file name"));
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
                let why = format!("there is no node {name}; the nodes are {known}");
                return Err(cannot_submit(ExitCode::NotFound, why));
            }
        }
        let homes = rooms.iter().filter(|room| room.id != self.me.id && spec.may_have_as_home(&room.name));
        let mut homes = homes.filter(|room| memory_limit_bytes.is_some() && room.answers);
        if let Some(old) = homes.find(|room| !context.peers.affirms(room.id, MANAGES_TREES)) {
            let why = format!(
                "{} could become its home, but runs a version that does not enforce --mem-limit",
                old.name
            );
            let next = format!("upgrade {0}, or exclude it: --not-node {0}", old.name);
            return Err(cannot_submit(ExitCode::Version, why).next(next));
        }
        let obstacles = room::obstacles(&spec, &rooms);
        if !obstacles.is_empty() {
            let failure = Failure::new(ExitCode::Refused, "cannot submit: no node could ever run it", "");
            let next = "request fewer resources, or add a node that has them";
            return Err(Failure { why: obstacles, ..failure }.next(next));
        }
        Ok(Submission { owner, origin: self.me.id, spec, at_unix_ms: unix_ms() })
    }
}

/// Proposes a submission to the queue, and returns the job's ID.
pub(super) async fn submit(
    handle: &Handle,
    on_their_way: &OnTheirWay,
    once: Request,
    submission: Submission,
) -> Result<u64, Failure> {
    let what = "cannot submit";
    let agreed = handle.state().borrow().clone();
    // A retried submission may already be in the queue.
    let is_new = agreed.outcome(&once).is_none();
    let claim = on_their_way.claim(&agreed.queue, &submission);
    if is_new && claim.is_none() {
        return Err(refused(what, &ClusterRefused::Queue(Refused::Full).into()));
    }
    let command = ClusterCommand::Queue(Command::Submit(Box::new(submission)));
    match handle.propose_and_see(once, command).await {
        Ok(ClusterReply::Queue(Reply::Submitted { job })) => Ok(job),
        Ok(other) => Err(Failure::new(ExitCode::Failed, what, format!("unexpected reply from the cluster: {other:?}"))),
        Err(error) => Err(refused(what, &error)),
    }
}

/// Converts the error of a failed queue command into a user-facing failure with a hint.
pub(super) fn refused(what: &str, error: &ProposeError) -> Failure {
    let (code, next) = match error {
        ProposeError::Refused(ClusterRefused::Queue(refused)) => match refused {
            Refused::NoSuchJob { .. } | Refused::NoSuchTask { .. } => {
                (ExitCode::NotFound, "list the jobs: homing jobs --all")
            }
            Refused::NotYours { .. } => (ExitCode::NotAllowed, "ask its owner or root"),
            Refused::NameTaken { .. } => (ExitCode::Failed, "choose another name, or cancel that job first"),
            Refused::TooMany | Refused::Full => {
                (ExitCode::Failed, "wait until some jobs have finished, or use a job array")
            }
            Refused::TooLong { .. } => (ExitCode::Failed, "put long arguments into a file, or split the job"),
            Refused::NothingWaits { .. } => {
                (ExitCode::Refused, "pause running tasks with homing kill -s STOP, and resume them with -s CONT")
            }
            Refused::Senseless(_) => (ExitCode::Usage, "see homing submit --help"),
            _ => (ExitCode::Failed, "see homing jobs --all"),
        },
        ProposeError::Refused(ClusterRefused::NotAllowed) => (
            ExitCode::NotAllowed,
            "run this on the node where the job was submitted, or on a server: homing raft status",
        ),
        ProposeError::NoQuorum { .. } | ProposeError::Stopped(_) => (
            ExitCode::NoAgent,
            "the command may still take effect when the servers are back: check homing jobs before \
             retrying",
        ),
        _ => (ExitCode::Failed, "see the agent's log"),
    };
    Failure::new(code, what, chain(error)).next(next)
}

fn cannot_submit(code: ExitCode, why: impl std::fmt::Display) -> Failure {
    Failure::new(code, "cannot submit", why)
}
