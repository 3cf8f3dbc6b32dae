//! Requests that an agent forwards to another node on behalf of a local user.

use machine::reason::ReasonCode;
use serde::{Deserialize, Serialize};

use super::Request;
use super::jobs::JobRequest;
use crate::view::ProcessRef;

/// A user's request, as one agent forwards it to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardedRequest {
    /// The caller's user ID, as the sender's kernel has reported it.
    pub uid: u32,
    /// The caller's user name at the sender, or the user ID as text if it has no name there.
    pub user: String,
    /// The request, which must be [forwardable](Request::is_forwardable).
    pub request: Request,
}

/// The details of a process that only its owner and root may read, and that status reports therefore omit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrivateDetails {
    /// The process that is described.
    pub process: ProcessRef,
    /// The command line, with its arguments.
    pub command: String,
    /// Why the process cannot migrate, if that is known.
    pub obstacle: Option<String>,
    /// The kind of that obstacle; `None` also from an older home.
    #[serde(default, with = "transport::wire::added")]
    pub obstacle_code: Option<ReasonCode>,
}

impl Request {
    /// Returns whether another node may send this request on behalf of a user.
    ///
    /// A request belongs here only if the user could achieve the same with a job at the receiver, and only if its
    /// handler needs nothing of the calling process but its user ID.
    #[must_use]
    pub fn is_forwardable(&self) -> bool {
        match self {
            Request::View { all, .. } => !all,
            Request::Move(_)
            | Request::MoveAlone(_)
            | Request::Why { .. }
            | Request::Outlook(_)
            | Request::Pin { .. }
            | Request::Signal { .. }
            | Request::PrivateDetails => true,
            Request::Job(request) => request.controlled_job().is_some(),
            _ => false,
        }
    }
}

impl JobRequest {
    /// Returns the job or task that this request controls or whose output it reads, as the user names it.
    #[must_use]
    pub fn controlled_job(&self) -> Option<&str> {
        match self {
            JobRequest::Output { job, .. }
            | JobRequest::Kill { job, .. }
            | JobRequest::KillPart { job, .. }
            | JobRequest::Update { job, .. }
            | JobRequest::Requeue { job }
            | JobRequest::Suspend { job, .. }
            | JobRequest::CancelWaiting { job }
            | JobRequest::Hold { job, .. }
            | JobRequest::Resume { job, .. }
            | JobRequest::Cancel { job, .. } => Some(job),
            _ => None,
        }
    }
}
