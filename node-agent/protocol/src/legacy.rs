//! The adapter for the releases 8a4a5a0 and 162d9ef, whose messages are encoded with bincode and cannot gain fields.
//!
//! Most messages need no conversion, because [added](transport::wire::added) fields take no bytes in bincode. This
//! module handles the data that those releases send in another form.

use std::collections::BTreeMap;

use machine::reason::released;
use transport::wire::stored::StorageFormat;
use transport::wire::{self, WireError};

use crate::api::jobs::JobRequest;
use crate::api::{Request, Response};
use crate::control::RecallCause;
use crate::peer::PeerRequest;
use crate::view::{Confinement, EventKind, LoggedEvent, ProcessRef};

/// The API version that the legacy releases send in their greeting.
pub(crate) const API_VERSION: u32 = 4;

pub(crate) fn decode_peer_request(bytes: &[u8]) -> Result<PeerRequest, WireError> {
    let mut request = wire::decode(bytes)?;
    if let PeerRequest::Report(report) = &mut request {
        report.events.iter_mut().for_each(|(_, event)| infer_event_kind(event));
    }
    Ok(request)
}

/// In the legacy encoding, a view is followed by a separate list of the confined processes.
pub(crate) fn encode_response(response: &Response) -> Result<Vec<u8>, WireError> {
    let Response::View(view) = response else { return wire::to_vec(response) };
    let confined =
        view.processes.iter().filter_map(|process| Some((process.id(), process.confinement.as_ref()?)));
    wire::to_vec(&(response, confined.collect::<Vec<_>>()))
}

pub(crate) fn decode_response(bytes: &[u8]) -> Result<Response, WireError> {
    let (mut response, confined): (Response, Vec<(ProcessRef, Confinement)>) = match bytes.first() {
        Some(&VIEW_VARIANT_INDEX) => wire::decode(bytes)?,
        _ => (wire::decode(bytes)?, Vec::new()),
    };
    match &mut response {
        Response::View(view) => {
            let mut confined: BTreeMap<_, _> = confined.into_iter().collect();
            for process in &mut view.processes {
                process.confinement = confined.remove(&process.id());
            }
            view.events.iter_mut().for_each(infer_event_kind);
        }
        Response::Events { events, .. } => events.iter_mut().for_each(infer_event_kind),
        _ => {}
    }
    Ok(response)
}

/// Converts the reply to `Confine` in either direction: the legacy releases reply `Registered` instead of `Ack`.
pub(crate) fn convert_confine_reply(response: Response) -> Response {
    match response {
        Response::Ack => Response::Registered { mark: None, unmanaged: None, fails_fast: false },
        Response::Registered { .. } => Response::Ack,
        other => other,
    }
}

/// Returns the oldest storage format whose agents understand all of `request`. An older agent would silently ignore the
/// fields that it does not know.
pub(crate) fn required_format(request: &Request) -> StorageFormat {
    match request {
        // An agent that ignores `alone` manages no descendants anyway, and the reply confirms `fail_fast`.
        Request::Register { .. } => StorageFormat::V1,
        // The cluster of an agent that ignores `may_become_server` wants no further servers.
        Request::TokenCreate { further_uses: 0, .. } => StorageFormat::V1,
        Request::Outlook(_) => StorageFormat::V4,
        Request::AtNode { request, .. } if matches!(**request, Request::Outlook(_)) => StorageFormat::V4,
        Request::SetRole { .. } | Request::Rates | Request::MoveAlone(_) => StorageFormat::V2,
        Request::Settings | Request::UserMismatches | Request::NodeWork { .. } => StorageFormat::V2,
        Request::AtNode { .. } | Request::Signal { .. } | Request::PrivateDetails => StorageFormat::V2,
        Request::Job(JobRequest::Select(_) | JobRequest::Describe { .. }) => StorageFormat::V2,
        Request::Job(JobRequest::QueueStatus) => StorageFormat::V2,
        Request::Job(JobRequest::ConfigureQueue { changes }) => {
            cluster::queue::SettingChange::required_format(changes)
        }
        Request::Job(
            JobRequest::Details(_)
            | JobRequest::Capacity
            | JobRequest::Update { .. }
            | JobRequest::Requeue { .. }
            | JobRequest::Suspend { .. }
            | JobRequest::ResumptionStatus { .. }
            | JobRequest::SettleSubmission { .. }
            | JobRequest::CancelWaiting { .. }
            | JobRequest::KillPart { .. },
        ) => StorageFormat::V3,
        Request::UsageReport(_) | Request::Metrics | Request::ViewPage(_) => StorageFormat::V2,
        Request::UsableCores | Request::RunReport { .. } | Request::DrainAndSuspend { .. } => {
            StorageFormat::V3
        }
        Request::StartCheckpointHelper { .. }
        | Request::HoldAtHome { .. }
        | Request::ExportState
        | Request::Restores
        | Request::TemporaryUse { .. }
        | Request::RegisterRestored { .. } => StorageFormat::V3,
        Request::Job(JobRequest::Submit { job, .. }) => {
            StorageFormat::for_fields_of(request).max(job.spec.required_format())
        }
        _ => StorageFormat::for_fields_of(request),
    }
}

/// Names what an agent of an earlier release does not support in a request that needs a later format.
pub(crate) fn unsupported_option(request: &Request) -> &'static str {
    match request {
        Request::Job(JobRequest::Submit { job, .. }) if job.memory_limit_bytes.is_some() => "--mem-limit",
        Request::Job(JobRequest::Submit { job, .. }) if job.spec.needs_devices() => "--gpus and --resource",
        Request::Job(JobRequest::QueueStatus | JobRequest::ConfigureQueue { .. }) => "homing queue",
        Request::AtNode { .. } | Request::Signal { .. } | Request::PrivateDetails => {
            "requests to other nodes"
        }
        Request::Job(JobRequest::Select(_)) => "selecting jobs or tasks",
        Request::Job(JobRequest::Describe { .. }) => "homing rerun",
        Request::MoveAlone(_) => "move --alone",
        Request::TokenCreate { .. } => "--uses",
        Request::SetRole { .. } => "promotion and demotion",
        Request::Settings => "homing config show",
        Request::NodeWork { .. } => "drain --wait",
        Request::UsageReport(_) | Request::Metrics => "reports and metrics",
        Request::UsableCores => "homing nproc and --cores all",
        Request::RunReport { .. } => "--report",
        Request::StartCheckpointHelper { .. } | Request::HoldAtHome { .. } | Request::Restores => {
            "checkpoints"
        }
        Request::ExportState => "backups",
        _ => "an option of this command",
    }
}

/// Sets the kind of an event from a legacy release, which sends only text, if it reports an automatic migration home.
/// No other kind is needed from those releases.
fn infer_event_kind(event: &mut LoggedEvent) {
    if let Some(reason) = released::cause_of_return(&event.text) {
        event.kind = EventKind::CameHome { cause: RecallCause::Need(reason.into()) };
    }
}

/// The variant index of [`Response::View`], which is the first byte of its encoding.
const VIEW_VARIANT_INDEX: u8 = 0;
