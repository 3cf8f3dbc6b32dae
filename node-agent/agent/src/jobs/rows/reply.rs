//! Keeps a list of rows within one message.

use protocol::api::jobs::{JobResponse, JobRow};
use transport::wire::MESSAGE_BYTES_MAX;

/// Takes rows until a message is full.
pub(super) fn rows_that_fit(rows: impl Iterator<Item = JobRow>) -> Vec<JobRow> {
    let mut bytes = 0;
    let fits = |row: &JobRow| {
        bytes += row_bytes_max(row);
        bytes <= ROWS_BYTES_MAX
    };
    rows.take_while(fits).collect()
}

/// Returns the reply with `rows`, out of `count` that match the request.
pub(super) fn rows_reply(rows: Vec<JobRow>, count: usize) -> JobResponse {
    let more = u32::try_from(count.saturating_sub(rows.len())).unwrap_or(u32::MAX);
    JobResponse::Rows { rows, more }
}

/// Returns an upper bound for what a row counts against the size of a message, in either encoding.
fn row_bytes_max(row: &JobRow) -> usize {
    let required = [&row.id, &row.command, &row.user, &row.state, &row.note];
    let optional = [&row.name, &row.home, &row.at, &row.array, &row.end_cause];
    let recorded_nodes = row.usage.iter().flat_map(|usage| usage.cpu_ms_by_node.keys());
    let texts =
        required.into_iter().chain(optional.into_iter().flatten()).chain(&row.nodes).chain(recorded_nodes);
    let report_bytes = row.usage.as_ref().and_then(|usage| usage.report).map_or(0, |_| REPORT_BYTES_MAX);
    let reason_bytes: usize =
        row.reasons.iter().map(|reason| reason.text_bytes() + 2 * TEXT_OVERHEAD_BYTES).sum();
    ROW_OVERHEAD_BYTES
        + report_bytes
        + reason_bytes
        + texts.map(|text| text.len() + TEXT_OVERHEAD_BYTES).sum::<usize>()
}

/// Maximum size of the rows of a reply. The rest of the message is left for what encloses them.
const ROWS_BYTES_MAX: usize = MESSAGE_BYTES_MAX - 4096;

/// Bytes for the numbers of a row and the lengths of its lists, at up to nine each.
const ROW_OVERHEAD_BYTES: usize = 512;

/// Bytes for the numbers of a job's report, and the name of its obstacle.
const REPORT_BYTES_MAX: usize = 96;

/// Bytes for the length of a text, and for the number that a map pairs it with.
const TEXT_OVERHEAD_BYTES: usize = 32;

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use protocol::api::Response;
    use protocol::api::jobs::JOB_ROWS_MAX;
    use transport::wire::{self, extensible};

    use super::*;

    fn row_with_texts_of(length: usize) -> JobRow {
        let (text, large) = ("x".repeat(length), u64::MAX);
        let by_node: BTreeMap<String, u64> = (0..8).map(|node| (format!("{node}{text}"), large)).collect();
        let usage = serde_json::json!({
            "started_unix_ms": large, "ended_unix_ms": large, "wait_ms": large, "run_ms": large, "cpu_ms": large,
            "cpu_ms_by_node": by_node, "peak_memory_bytes": large, "migrations": 1,
        });
        let nodes = [&text; 8];
        let row = serde_json::json!({
            "id": text, "name": text, "command": text, "user": text, "state": text, "home": text, "at": text,
            "array": text, "note": text, "end_cause": text, "nodes": nodes, "usage": usage,
            "waiting": 1, "running": 1, "done": 1, "failed": 1, "priority": 1, "cpus": 1, "attempt": 1,
            "memory_bytes": large, "submitted_unix_ms": large,
        });
        serde_json::from_value(row).unwrap()
    }

    #[test]
    fn a_reply_omits_the_rows_that_would_exceed_a_message() {
        for (length, is_complete) in [(2, true), (60, false), (800, false)] {
            let rows = rows_that_fit(std::iter::repeat_n(row_with_texts_of(length), JOB_ROWS_MAX));
            assert!(!rows.is_empty());
            assert_eq!(rows.len() == JOB_ROWS_MAX, is_complete, "{length}");
            let reply = Response::Job(rows_reply(rows, JOB_ROWS_MAX));
            extensible::decode::<Response>(&extensible::encode(&reply).unwrap()).unwrap();
            wire::encode(&reply, &mut Vec::new()).unwrap();
        }
    }
}
