//! `homing ca`: shows and rotates the cluster's certificate authority.

use std::time::Duration;

use machine::exit::Failure;
use protocol::api::client::unexpected;
use protocol::api::{CaReport, Request, Response, RotationReport};

use super::args::{Common, RotateArgs};
use super::{print, print_json, print_status, request_ack, request_agent, table};
use machine::clock::unix_ms;

pub(super) async fn show(common: &Common, json: bool) -> Result<(), Failure> {
    let report = fetch_report(common).await?;
    if json {
        print_json(&serde_json::json!({ "v": 1, "ca": report }))
    } else {
        print(&format_report(&report))
    }
}

pub(super) async fn rotate(common: &Common, args: &RotateArgs) -> Result<(), Failure> {
    request_ack(common, &Request::RotateCa).await?;
    let message =
        "CA rotation started; unused join tokens become invalid as soon as every node trusts the new CA";
    print_status(common, message);
    if args.no_wait {
        return Ok(());
    }
    let mut last_progress = None;
    while let Some(rotation) = fetch_report(common).await?.rotation {
        let progress = format_progress(&rotation);
        if last_progress.as_ref() != Some(&progress) {
            print_status(common, &progress);
            last_progress = Some(progress);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let message = "done: every node has a certificate from the new CA and no longer trusts the old one";
    print_status(common, message);
    Ok(())
}

async fn fetch_report(common: &Common) -> Result<CaReport, Failure> {
    match request_agent(common, &Request::CaStatus).await? {
        Response::CaStatus(report) => Ok(report),
        other => Err(unexpected(&other)),
    }
}

fn format_report(report: &CaReport) -> String {
    let now = unix_ms() / 1000;
    let mut text = String::new();
    for (pin, expires_unix_s) in &report.authorities {
        let left = Duration::from_secs(expires_unix_s.saturating_sub(now));
        text.push_str(&format!("CA {pin}, valid for another {}\n", table::duration(left)));
    }
    text.push_str(match report.signs_here {
        true => "its key is here: this node creates join tokens and signs certificates\n",
        false => "its key is on another node\n",
    });
    if let Some(rotation) = &report.rotation {
        text.push_str(&format!("rotation in progress: {}\n", format_progress(rotation)));
    }
    text
}

fn format_progress(rotation: &RotationReport) -> String {
    let step =
        if rotation.shows { "to present a certificate from the new CA" } else { "to trust the new CA" };
    match rotation.waits_for.as_slice() {
        [] => "committing the next step of the rotation".into(),
        names => format!(
            "waiting for {} {step}; if a node is permanently lost, run: homing node revoke NAME",
            names.join(", ")
        ),
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_lists_the_nodes_that_a_rotation_waits_for() {
        let authorities = vec![("5f3c".into(), 0), ("91aa".into(), u64::MAX)];
        let rotation = RotationReport { shows: true, waits_for: vec!["bravo".into(), "charlie".into()] };
        let mut report = CaReport { authorities, signs_here: true, rotation: Some(rotation) };
        let output = format_report(&report);
        assert!(output.starts_with("CA 5f3c, valid for another 0"), "{output}");
        assert!(
            output.contains("waiting for bravo, charlie to present a certificate from the new CA"),
            "{output}"
        );
        report.rotation = None;
        assert_eq!(format_report(&report).lines().count(), 3);
    }
}
