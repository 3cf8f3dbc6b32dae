//! Warns root of a default memory with which jobs cannot start.

use cluster::queue::CapKind;
use protocol::api::jobs::{JobRequest, JobResponse};
use protocol::api::{Request, Response};

use crate::args::CommonArgs;
use crate::table::format_bytes;
use crate::{print_status, request_agent};

/// Checks the default memory after a change of the settings or caps. Ignores errors, because the change has been made.
pub(super) async fn warn_if_too_large(common: &CommonArgs) {
    let response = request_agent(common, &Request::Job(JobRequest::QueueStatus)).await;
    let Ok(Response::Job(JobResponse::Queue(report))) = response else { return };
    let bytes = report.settings.default_memory_bytes;
    let warn_above = |limit: Option<u64>, what: &str| {
        if let Some(limit) = limit.filter(|limit| bytes > *limit) {
            let (default, limit) = (format_bytes(bytes), format_bytes(limit));
            let problem = format!("default-mem is {default}, but {what} is {limit}");
            print_status(common, &format!("{problem}; jobs without --mem may never start"));
        }
    };
    warn_above(report.settings.default_caps.get(&CapKind::Memory).copied(), "the default cap on memory");
    if let Ok(Response::View(view)) = request_agent(common, &Request::View { all: false }).await {
        let largest = view.nodes.iter().filter_map(|node| node.mem_total_bytes).max();
        warn_above(largest, "the memory of the largest node");
    }
}
