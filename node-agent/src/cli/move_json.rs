//! The `--json` output of `homing move` and `homing bring`.

use machine::exit::Failure;
use protocol::api::Response;
use protocol::api::client::unexpected_reply;
use serde_json::{Value, json};

use super::print_json;

/// Prints the reply to a request to migrate `pid`, as one line of JSON.
pub(super) fn print_move(pid: u32, response: &Response) -> Result<(), Failure> {
    print_json(&describe_move(pid, response)?)
}

fn describe_move(pid: u32, response: &Response) -> Result<Value, Failure> {
    let (result, from, to) = match response {
        Response::Moved { from, report } => ("moved", from, &report.at),
        Response::AlreadyThere { at } => ("already-there", at, at),
        Response::Plan(plan) => ("planned", &plan.from, &plan.to),
        Response::Started { from, to } => ("started", from, to),
        other => return Err(unexpected_reply(other)),
    };
    let mut object = json!({ "v": 1, "pid": pid, "result": result, "from": from, "to": to });
    match response {
        Response::Moved { report, .. } => object["report"] = json!(report),
        Response::Plan(plan) => object["plan"] = json!(plan),
        _ => {}
    }
    Ok(object)
}

#[cfg(test)]
mod tests {
    use protocol::control::MoveReport;

    use super::*;

    #[test]
    fn every_result_names_both_nodes() {
        let report = MoveReport { at: "bravo".into(), pause_us: 12, ..MoveReport::default() };
        let moved = describe_move(71, &Response::Moved { from: "alpha".into(), report }).unwrap();
        assert!(moved["from"] == "alpha" && moved["to"] == "bravo" && moved["report"]["pause_us"] == 12);
        assert_eq!(
            describe_move(71, &Response::AlreadyThere { at: "bravo".into() }).unwrap(),
            json!({ "v": 1, "pid": 71, "result": "already-there", "from": "bravo", "to": "bravo" })
        );
        assert!(describe_move(71, &Response::Ack).is_err());
    }
}
