//! The `--json` output of `homing move` and `homing bring`.

use machine::exit::Failure;
use protocol::api::client::unexpected_reply;
use protocol::api::{MigrationPlan, Response};
use protocol::control::MoveReport;
use serde::Serialize;

use super::print_versioned;

/// Printed by `homing move` and `homing bring`.
#[derive(Serialize)]
struct MoveJson<'a> {
    /// PID at home.
    pid: u32,
    /// `moved`, `planned`, `started` or `already-there`.
    result: &'static str,
    /// The source node.
    from: &'a str,
    /// The target node.
    to: &'a str,
    /// Statistics, if the result is `moved`.
    #[serde(skip_serializing_if = "Option::is_none")]
    report: Option<&'a MoveReport>,
    /// The outcome of the dry run, if the result is `planned`.
    #[serde(skip_serializing_if = "Option::is_none")]
    plan: Option<&'a MigrationPlan>,
}

/// Prints the reply to a request to migrate `pid`, as one line of JSON.
pub(super) fn print_move(pid: u32, response: &Response) -> Result<(), Failure> {
    print_versioned(&describe_move(pid, response)?)
}

fn describe_move(pid: u32, response: &Response) -> Result<MoveJson<'_>, Failure> {
    let (result, from, to, report, plan) = match response {
        Response::Moved { from, report } => ("moved", from, &report.at, Some(report), None),
        Response::AlreadyThere { at } => ("already-there", at, at, None, None),
        Response::Plan(plan) => ("planned", &plan.from, &plan.to, None, Some(plan)),
        Response::Started { from, to } => ("started", from, to, None, None),
        other => return Err(unexpected_reply(other)),
    };
    Ok(MoveJson { pid, result, from, to, report, plan })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_result_names_both_nodes() {
        let report = MoveReport { at: "bravo".into(), pause_us: 12, ..MoveReport::default() };
        let moved = json!(describe_move(71, &Response::Moved { from: "alpha".into(), report }).unwrap());
        assert!(moved["from"] == "alpha" && moved["to"] == "bravo" && moved["report"]["pause_us"] == 12);
        assert_eq!(
            json!(describe_move(71, &Response::AlreadyThere { at: "bravo".into() }).unwrap()),
            json!({ "pid": 71, "result": "already-there", "from": "bravo", "to": "bravo" })
        );
        assert!(describe_move(71, &Response::Ack).is_err());
    }
}
