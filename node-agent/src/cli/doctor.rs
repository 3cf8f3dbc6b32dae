//! Prints the results of `homing doctor`.

use std::time::Duration;

use machine::config::{AGENT_PORT, WARDEN_PORTS};
use machine::exit::{ExitCode, Failure};
use protocol::api::client::Client;
use protocol::api::{ConnectivityReport, Request, Response};
use tokio::time::timeout;

use super::args::Common;
use super::table::{self, Align, Column};
use super::{block_on, node_file, print, print_json, print_status, use_colour};
use crate::doctor::{Check, Installation, State, connectivity_checks, run_checks};
use crate::self_test;

pub(super) fn doctor(common: &Common, json: bool) -> Result<(), Failure> {
    let mut installation = installation(common)?;
    let connectivity = if installation.agent_runs { fetch_connectivity(common)? } else { None };
    // No file records the agent's `--ports`.
    if let Some(ports) = connectivity.as_ref().and_then(|report| report.ports.parse().ok()) {
        installation.ports = ports;
    }
    let mut checks = run_checks(&installation);
    checks.extend(std::env::current_exe().map(|program| self_test::checks(&program)).unwrap_or_default());
    checks.extend(connectivity.iter().flat_map(connectivity_checks));
    if json {
        print_json(&serde_json::json!({ "v": 1, "checks": checks }))?;
    } else {
        let rows = checks.iter().flat_map(|check| {
            let result = vec![check.name.into(), check.state.label().into(), check.detail.clone()];
            let fix = check.fix.as_ref().map(|fix| vec![String::new(), String::new(), format!("fix: {fix}")]);
            std::iter::once(result).chain(fix)
        });
        print(&table::render(COLUMNS, rows, use_colour(common.color)))?;
        print_status(common, &summary(&checks));
    }
    let failing: Vec<String> =
        checks.iter().filter(|check| check.state == State::Fail).map(describe_failure).collect();
    if failing.is_empty() {
        return Ok(());
    }
    let what = "programs cannot migrate from or to this machine".into();
    Err(Failure { code: ExitCode::Failed, what, why: failing, next: None })
}

/// Asks the agent to probe the connectivity to the other nodes. Returns `None` if it does not reply, as with another
/// version.
fn fetch_connectivity(common: &Common) -> Result<Option<ConnectivityReport>, Failure> {
    let socket = common.agent_socket();
    block_on(async {
        let mut client = Client::connect(&socket).await.ok()?;
        let request = client.request(&Request::Connectivity, |_, _| {});
        match timeout(PROBE_TIMEOUT, request).await {
            Ok(Ok(Response::Connectivity(report))) => Some(report),
            _ => None,
        }
    })
}

/// Returns a summary such as `checks: 19 ok, 1 to note`.
pub(super) fn summary(checks: &[Check]) -> String {
    let count = |state: State| checks.iter().filter(|check| check.state == state).count();
    let parts = [(State::Ok, "ok"), (State::Note, "to note"), (State::Fail, "failing")];
    let parts = parts.into_iter().map(|(state, label)| (count(state), label)).filter(|(count, _)| *count > 0);
    let parts: Vec<String> = parts.map(|(count, label)| format!("{count} {label}")).collect();
    format!("checks: {}", parts.join(", "))
}

/// Returns the directories and addresses of this machine's node, or the defaults if it is not a node yet.
pub(super) fn installation(common: &Common) -> Result<Installation, Failure> {
    let node = match node_file(common) {
        // Only root can read the node file, and the checks report that.
        Err(_) if !rustix::process::geteuid().is_root() => None,
        node => node?,
    };
    let socket = common.agent_socket();
    let agent_runs = block_on(async { Client::connect(&socket).await.is_ok() })?;
    Ok(Installation {
        dirs: common.dirs(),
        ip: node.as_ref().map(|node| node.listen.ip()),
        agent_port: node.as_ref().map_or(AGENT_PORT, |node| node.listen.port()),
        ports: WARDEN_PORTS.parse().expect("the default UDP port range is valid"),
        agent_runs,
    })
}

fn describe_failure(check: &Check) -> String {
    let fix = check.fix.as_deref().unwrap_or("unknown");
    format!("{}: {}; fix: {fix}", check.name, check.detail)
}

/// Timeout for the connectivity probe. An agent that lacks this request never replies.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

const COLUMNS: &[Column] = &[("CHECK", Align::Left), ("STATE", Align::Left), ("SEEN", Align::Left)];
