//! `homing ca`: shows and rotates the cluster's certificate authority.

use std::time::Duration;

use machine::exit::Failure;

use super::args::{Common, RotateArgs};
use super::{connect, print, print_json, table, talk};
use crate::api::client::unexpected;
use crate::api::{AuthorityReport, Request, Response, RotationReport};
use machine::proc::unix_ms;

pub(super) async fn show(common: &Common, json: bool) -> Result<(), Failure> {
    let report = ask(common).await?;
    if json { print_json(&serde_json::json!({ "v": 1, "ca": report })) } else { print(&text(&report)) }
}

pub(super) async fn rotate(common: &Common, args: &RotateArgs) -> Result<(), Failure> {
    match connect(common).await?.ask(&Request::Rotate, |_, _| {}).await? {
        Response::Agreed => talk(
            common,
            "CA rotation started; unused join tokens become invalid as soon as every node trusts the \
             new CA",
        ),
        other => return Err(unexpected(&other)),
    }
    if args.no_wait {
        return Ok(());
    }
    let mut told = None;
    while let Some(rotation) = ask(common).await?.rotation {
        let progress = progress(&rotation);
        if told.as_ref() != Some(&progress) {
            talk(common, &progress);
            told = Some(progress);
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
    talk(common, "done: every node has a certificate from the new CA and no longer trusts the old one");
    Ok(())
}

async fn ask(common: &Common) -> Result<AuthorityReport, Failure> {
    match connect(common).await?.ask(&Request::Authority, |_, _| {}).await? {
        Response::Authority(report) => Ok(report),
        other => Err(unexpected(&other)),
    }
}

fn text(report: &AuthorityReport) -> String {
    let now = unix_ms() / 1000;
    let mut text = String::new();
    for (pin, ends_unix_s) in &report.authorities {
        let left = Duration::from_secs(ends_unix_s.saturating_sub(now));
        text.push_str(&format!("CA {pin}, valid for another {}\n", table::duration(left)));
    }
    text.push_str(match report.signs_here {
        true => "its key is here: this node creates join tokens and signs certificates\n",
        false => "its key is on another node\n",
    });
    if let Some(rotation) = &report.rotation {
        text.push_str(&format!("rotation in progress: {}\n", progress(rotation)));
    }
    text
}

fn progress(rotation: &RotationReport) -> String {
    let step = if rotation.shows { "to present a certificate from the new CA" } else { "to trust the new CA" };
    match rotation.waits_for.as_slice() {
        [] => "committing the next step of the rotation".into(),
        names => format!(
            "waiting for {} {step}; if a node is permanently lost, run: homing node revoke NAME",
            names.join(", ")
        ),
    }
}

const LOOK_EVERY: Duration = Duration::from_millis(250);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_tells_whom_a_new_authority_waits_for() {
        let authorities = vec![("5f3c".into(), 0), ("91aa".into(), u64::MAX)];
        let rotation = RotationReport { shows: true, waits_for: vec!["bravo".into(), "charlie".into()] };
        let mut report = AuthorityReport { authorities, signs_here: true, rotation: Some(rotation) };
        let told = text(&report);
        assert!(told.starts_with("CA 5f3c, valid for another 0"), "{told}");
        assert!(told.contains("waiting for bravo, charlie to present a certificate from the new CA"), "{told}");
        report.rotation = None;
        assert_eq!(text(&report).lines().count(), 3);
    }
}
