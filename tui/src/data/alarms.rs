//! Alarms about the cluster and the viewer's jobs.

use protocol::api::jobs::JobRow;
use protocol::view::{NodeState, ProcessState};

use super::Data;
use super::jobs::has_failures;
use crate::format::{counted, format_elapsed};
use crate::theme::Tone;

/// Returns the current alarms, the most serious first.
pub(crate) fn alarms(data: &Data) -> Vec<(String, Tone)> {
    let view = &data.view;
    let mut alarms: Vec<_> = view.removal_warning().map(|warning| (warning, Tone::Bad)).into_iter().collect();
    let servers = view.servers();
    let responding = format!("{} of {} Raft servers respond", servers.up, servers.total);
    if view.queue.as_ref().is_some_and(|queue| !queue.is_available) {
        alarms.push((format!("no job can start: {responding}"), Tone::Bad));
    } else if servers.up < servers.total {
        alarms.push((responding, Tone::Warning));
    }
    alarms.extend(view.silent_guests().into_iter().map(|wait| (wait, Tone::Bad)));
    for node in view.nodes.iter().filter(|node| node.state != NodeState::Ok) {
        let silence =
            node.last_seen_unix_ms.map(|seen| format!(" for {}", format_elapsed(data.ms_since(seen))));
        let tone = if node.state == NodeState::Lost { Tone::Bad } else { Tone::Warning };
        alarms.push((format!("{} {}{}", node.name, node.state.label(), silence.unwrap_or_default()), tone));
    }
    let frozen = view.processes.iter().filter(|process| process.state == ProcessState::Frozen).count();
    if frozen > 0 {
        alarms.push((format!("{} frozen", counted(frozen as u64, "program")), Tone::Bad));
    }
    let failed: Vec<&JobRow> = new_failures(data).collect();
    let failures = match failed[..] {
        [] => None,
        [job] if job.array.is_some() => {
            Some(format!("your job {}: {} failed", job.id, counted(job.failed, "task")))
        }
        [job] => Some(format!("your job {} failed", job.id)),
        _ => Some(format!("{} of your jobs have failures", failed.len())),
    };
    alarms.extend(failures.map(|text| (format!("{text} (a dismisses)"), Tone::Bad)));
    alarms.sort_by_key(|(_, tone)| *tone != Tone::Bad);
    alarms
}

/// Returns the viewer's jobs with failures that have not been dismissed.
pub(crate) fn new_failures(data: &Data) -> impl Iterator<Item = &JobRow> {
    own_failures(data)
        .filter(|job| data.dismissed_failures.get(&job.id).is_none_or(|&seen| job.failed > seen))
}

/// Ends the alarm about failed jobs, until another task fails.
pub(crate) fn dismiss_failures(data: &mut Data) {
    let dismissed = own_failures(data).map(|job| (job.id.clone(), job.failed)).collect();
    data.dismissed_failures = dismissed;
}

fn own_failures(data: &Data) -> impl Iterator<Item = &JobRow> {
    data.jobs.list.rows.iter().filter(|job| has_failures(job) && data.is_viewer(&job.user))
}
