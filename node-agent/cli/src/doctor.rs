//! Prints the results of `homing doctor`.

use std::time::Duration;

use itertools::Itertools;
use machine::config::{AGENT_PORT, WARDEN_UDP_PORTS};
use machine::exit::{ExitCode, Failure};
use protocol::api::{Request, Response};
use serde::Serialize;
use tokio::time::timeout;

use super::args::CommonArgs;
use super::table::{Narrowing, Table};
use super::{block_on, connect, print, print_status, print_versioned, read_node_file, use_colour};
use agent::doctor::{
    Check, CheckStatus, NodeSetup, check_user_names, connectivity_checks, run_checks,
    without_privileged_checks,
};
use agent::self_test;

/// Printed by `homing doctor`.
#[derive(Serialize)]
struct DoctorJson<'a> {
    /// The result of each check.
    checks: &'a [Check],
}

pub(super) fn run_doctor(common: &CommonArgs, json: bool) -> Result<(), Failure> {
    let mut installation = find_installation(common)?;
    let connectivity = match ask_agent(common, &Request::Connectivity)? {
        Some(Response::Connectivity(report)) => Some(report),
        _ => None,
    };
    // No file records the agent's flags.
    if let Some(report) = &connectivity {
        installation.ports = report.ports.parse().unwrap_or(installation.ports);
        installation.is_file_cache_off = report.is_file_cache_off;
    }
    let mut checks = run_checks(&installation);
    if !rustix::process::geteuid().is_root() {
        checks = without_privileged_checks(checks);
    }
    checks.extend(std::env::current_exe().map(|exe| self_test::doctor_checks(&exe)).unwrap_or_default());
    checks.extend(connectivity.iter().flat_map(connectivity_checks));
    if installation.is_agent_running
        && let Ok(view) = block_on(super::fetch_view(common))?
    {
        checks.extend(agent::doctor::servers_check(&view.nodes));
    }
    if let Some(Response::UserMismatches(mismatches)) = ask_agent(common, &Request::UserMismatches)? {
        checks.push(check_user_names(&mismatches));
    }
    if json {
        print_versioned(&DoctorJson { checks: &checks })?;
    } else {
        let rows = checks.iter().flat_map(|check| {
            let result = (title(check.name), check.state.to_string(), check.detail.clone());
            std::iter::once(result)
                .chain(check.fix.as_ref().map(|fix| ("", String::new(), format!("fix: {fix}"))))
        });
        let rows = rows.collect_vec();
        let table = Table::new(&rows, use_colour(common.color))
            .left("CHECK", |(title, _, _)| title)
            .left("STATE", |(_, state, _)| state)
            .left("SEEN", |(_, _, detail)| detail);
        print(&table.with_narrowing(CHECK_NARROWING))?;
        print_status(common, &format_summary(&checks));
    }
    let failing =
        checks.iter().filter(|check| check.state == CheckStatus::Fail).map(describe_failure).collect_vec();
    if failing.is_empty() {
        return Ok(());
    }
    let what = "programs cannot migrate from or to this machine";
    Err(Failure::with_texts(ExitCode::Failed, what, failing))
}

/// Sends the agent a request. Returns `None` if it does not reply, as happens if its version lacks this request.
fn ask_agent(common: &CommonArgs, request: &Request) -> Result<Option<Response>, Failure> {
    block_on(async {
        let mut client = connect(common).await.ok()?;
        timeout(CONNECTIVITY_TIMEOUT, client.request(request, |_, _| {})).await.ok()?.ok()
    })
}

/// Warns if programs cannot migrate from or to this machine, which has just become a node.
pub(super) async fn warn_of_obstacles(common: &CommonArgs) {
    for obstacle in self_test::find_obstacles(&std::env::current_exe().unwrap_or_default()).await {
        let what = "this node can run jobs, but has failed the migration self-test".into();
        let warning = obstacle.into_failure(ExitCode::Done, what);
        super::output::warn(common, &warning);
    }
}

/// Counts the checks by their outcome, in a line such as `checks: 19 ok, 1 to note`.
pub(super) fn format_summary(checks: &[Check]) -> String {
    let count = |state: CheckStatus| checks.iter().filter(|check| check.state == state).count();
    let parts = [(CheckStatus::Ok, "ok"), (CheckStatus::Note, "to note"), (CheckStatus::Fail, "failing")];
    let parts = parts.into_iter().map(|(state, label)| (count(state), label)).filter(|(count, _)| *count > 0);
    format!("checks: {}", parts.map(|(count, label)| format!("{count} {label}")).join(", "))
}

/// Returns the directories and addresses of this machine's node, or the defaults if it is not a node yet.
pub(super) fn find_installation(common: &CommonArgs) -> Result<NodeSetup, Failure> {
    let node = match read_node_file(common) {
        // Only root can read the node file, and the checks report that.
        Err(_) if !rustix::process::geteuid().is_root() => None,
        node => node?,
    };
    let is_agent_running = block_on(connect(common))?.is_ok();
    Ok(NodeSetup {
        dirs: common.dirs(),
        ip: node.as_ref().map(|node| node.listen.ip()),
        agent_port: node.as_ref().map_or(AGENT_PORT, |node| node.listen.port()),
        ports: WARDEN_UDP_PORTS.parse().expect("the default UDP port range is valid"),
        is_agent_running,
        is_file_cache_off: false,
    })
}

fn describe_failure(check: &Check) -> String {
    let fix = check.fix.as_deref().unwrap_or("unknown");
    format!("{}: {}; fix: {fix}", title(check.name), check.detail)
}

/// Returns the name of a check for people. JSON has the names of earlier releases.
fn title(name: &str) -> &str {
    match name {
        "ways" => "routes",
        "leaving" => "sending",
        "coming" => "hosting",
        other => other,
    }
}

/// Timeout for the connectivity probe. An agent that lacks this request never replies.
const CONNECTIVITY_TIMEOUT: Duration = Duration::from_secs(10);

const CHECK_NARROWING: &[Narrowing] = &[Narrowing::Wrap("SEEN", 20)];
