//! Describes the requests that change jobs or the queue, for the event log.

use cluster::queue::{JobChange, QueueOrder, SettingChange, UNLIMITED};
use itertools::Itertools;
use machine::accounts::user_name;
use machine::units::format_mib;
use protocol::api::jobs::JobRequest;

use super::Jobs;
use super::rows::job_or_task_label;
use super::waiting::describe_cap;
use crate::access::Caller;

impl Jobs {
    /// Returns what a request does, as a phrase that follows the caller's name. A user's own cancellation has none, because
    /// the job's end names it.
    pub(super) fn describe_action(&self, caller: Caller, request: &JobRequest) -> Option<String> {
        let label =
            |text: &str| self.find_job(caller, text).ok().map(|(job, index)| job_or_task_label(&job, index));
        Some(match request {
            JobRequest::Hold { job } => format!("has held job {}", label(job)?),
            JobRequest::Resume { job } => format!("has released job {}", label(job)?),
            JobRequest::Suspend { job, is_repeated: false } => format!("has suspended job {}", label(job)?),
            JobRequest::Requeue { job } => format!("has requeued job {}", label(job)?),
            JobRequest::Update { job, changes } => {
                format!(
                    "has changed job {}: {}",
                    label(job)?,
                    changes.iter().take(LISTED_MAX).map(describe_change).join(", ")
                )
            }
            JobRequest::ConfigureQueue { changes } => {
                format!("has set {}", changes.iter().take(LISTED_MAX).map(describe_setting).join(", "))
            }
            _ => return None,
        })
    }
}

fn describe_change(change: &JobChange) -> String {
    match *change {
        JobChange::TimeLimit(limit_ms) => format!("time limit {}", format_limit(limit_ms)),
        JobChange::Priority(priority) => format!("priority {priority}"),
        JobChange::Begin(_) => "earliest start".to_owned(),
        JobChange::HoldAsRoot => "held".to_owned(),
        JobChange::Requeue(_) => "requeued".to_owned(),
        JobChange::Suspend => "suspended".to_owned(),
        JobChange::Cpus(cpus) => format!("cores {cpus}"),
        JobChange::Memory(bytes) => format!("memory {}", format_mib(bytes)),
    }
}

fn describe_setting(change: &SettingChange) -> String {
    match change {
        SettingChange::Order(order) => {
            format!(
                "the queue's order to {}",
                if *order == QueueOrder::Priority { "priority" } else { "fair share" }
            )
        }
        SettingChange::HalfLife(ms) => format!("the half-life of usage to {}", format_limit(Some(*ms))),
        SettingChange::Reservation(ms) => {
            format!("the queue's reservation time to {}", format_limit(Some(*ms)))
        }
        SettingChange::MemoryIsLimit(is_limit) => format!("--mem-is-limit to {is_limit}"),
        SettingChange::DefaultMemory(bytes) => format!("the default memory to {}", format_mib(*bytes)),
        SettingChange::DefaultTimeLimit(ms) => format!("the default time limit to {}", format_limit(*ms)),
        SettingChange::LongestTimeLimit(ms) => format!("the longest time limit to {}", format_limit(*ms)),
        SettingChange::Label(label, nodes) => {
            format!("the nodes of label {label} to [{}]", nodes.iter().join(", "))
        }
        SettingChange::Cap { uid, kind, value } => {
            let whose = uid.map_or_else(|| "each user".to_owned(), user_name);
            let amount = match *value {
                None => "the default".to_owned(),
                Some(UNLIMITED) => "none".to_owned(),
                Some(amount) => describe_cap(*kind, amount),
            };
            format!("a cap of {whose} to {amount}")
        }
    }
}

fn format_limit(ms: Option<u64>) -> String {
    ms.map_or_else(|| "none".to_owned(), |ms| format!("{} s", ms.div_ceil(1000)))
}

const LISTED_MAX: usize = 8;
