//! `homing ca`: shows and rotates the cluster's certificate authority.

use std::time::Duration;

use machine::exit::Failure;
use protocol::api::{CaReport, Request, RotationReport};
use serde::Serialize;

use super::args::CommonArgs;
use super::table::format_time_until;
use super::{print, print_status, print_versioned, request_agent, request_and_print};

/// Printed by `homing ca show` and `homing ca rotate`.
#[derive(Serialize)]
struct CaJson {
    /// The certificate authority.
    ca: CaReport,
}

pub(super) async fn show_ca(common: &CommonArgs, json: bool) -> Result<(), Failure> {
    let report = fetch_ca_report(common).await?;
    if json { print_versioned(&CaJson { ca: report }) } else { print(&format_ca_report(&report)) }
}

pub(super) async fn rotate_ca(common: &CommonArgs, no_wait: bool, json: bool) -> Result<(), Failure> {
    let message =
        "CA rotation started; unused join tokens become invalid as soon as every node trusts the new CA";
    request_and_print(common, &Request::RotateCa, message).await?;
    if no_wait {
        return if json { show_ca(common, json).await } else { Ok(()) };
    }
    let mut last_progress = String::new();
    while let Some(rotation) = fetch_ca_report(common).await?.rotation {
        let progress = format_progress(&rotation);
        if progress != last_progress {
            print_status(common, &progress);
            last_progress = progress;
        }
        tokio::time::sleep(ROTATION_POLL_INTERVAL).await;
    }
    let message = "done: every node has a certificate from the new CA and no longer trusts the old one";
    print_status(common, message);
    if json { show_ca(common, json).await } else { Ok(()) }
}

async fn fetch_ca_report(common: &CommonArgs) -> Result<CaReport, Failure> {
    request_agent(common, &Request::CaStatus).await?.content()
}

fn format_ca_report(report: &CaReport) -> String {
    let mut text = String::new();
    for (pin, expires_unix_s) in &report.authorities {
        text.push_str(&format!("CA {pin}, valid for another {}\n", format_time_until(*expires_unix_s)));
    }
    text.push_str(match report.signs_here {
        true => "the CA key is here: this node creates join tokens and signs certificates\n",
        false => "the CA key is on another node\n",
    });
    if let Some(rotation) = &report.rotation {
        text.push_str(&format!("rotation in progress: {}\n", format_progress(rotation)));
    }
    text
}

fn format_progress(rotation: &RotationReport) -> String {
    let step = if rotation.is_issuing_certificates {
        "to present a certificate from the new CA"
    } else {
        "to trust the new CA"
    };
    let names = rotation.waits_for.join(", ");
    if names.is_empty() {
        return "committing the next step of the rotation".into();
    }
    format!("waiting for {names} {step}; if a node is permanently lost, run: homing node revoke NAME")
}

const ROTATION_POLL_INTERVAL: Duration = Duration::from_millis(250);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_lists_the_nodes_that_a_rotation_waits_for() {
        let authorities = vec![("5f3c".into(), 0), ("91aa".into(), u64::MAX)];
        let rotation = RotationReport {
            is_issuing_certificates: true,
            waits_for: vec!["bravo".into(), "charlie".into()],
        };
        let mut report = CaReport { authorities, signs_here: true, rotation: Some(rotation) };
        let output = format_ca_report(&report);
        assert!(output.starts_with("CA 5f3c, valid for another 0"), "{output}");
        assert!(
            output.contains("waiting for bravo, charlie to present a certificate from the new CA"),
            "{output}"
        );
        report.rotation = None;
        assert_eq!(format_ca_report(&report).lines().count(), 3);
    }
}
