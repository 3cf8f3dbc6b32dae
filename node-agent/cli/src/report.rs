//! The verbs `report` and `metrics`.

use cluster::queue::{ReservedTime, Totals, hour_start};
use itertools::Itertools;
use machine::exit::{ExitCode, Failure};
use protocol::api::client::unexpected_reply;
use protocol::api::usage::{UsageQuery, UsageRow};
use protocol::api::{Request, Response};
use serde::Serialize;
use transport::escape;

use super::args::{CommonArgs, ReportArgs, ReportKey};
use super::table::{Narrowing, Table, cell, format_bytes, format_ms};
use super::values::PointInTime;
use super::{print, print_status, print_versioned, request_agent, use_colour};

pub(super) async fn print_usage_report(common: &CommonArgs, args: ReportArgs) -> Result<(), Failure> {
    PointInTime::warn_of_zone(common, [args.since, args.until]);
    let [since, until] = [args.since, args.until].map(|point| point.map(|point| hour_start(point.unix_ms)));
    if since.zip(until).is_some_and(|(since, until)| since >= until) {
        let why = "--until must be in a later hour than --since, because both are rounded down to the hour";
        return Err(Failure::new(ExitCode::Usage, "the period is empty", why));
    }
    let query = UsageQuery {
        since_unix_ms: since.unwrap_or(0),
        until_unix_ms: until.unwrap_or(u64::MAX),
        uid: args.user,
        node: args.node.clone(),
        by_user: args.by.contains(&ReportKey::User),
        by_node: args.by.contains(&ReportKey::Node),
    };
    let rows: Vec<UsageRow> = request_agent(common, &Request::UsageReport(query)).await?.content()?;
    if rows.is_empty()
        && let Some(name) = &args.node
    {
        mention_unknown_node(common, name).await;
    }
    let mut total = Totals::default();
    rows.iter().for_each(|row| total.merge(&row.totals));
    let mut rows: Vec<_> = rows.iter().map(UsageRowJson::new).collect();
    let total = TotalsJson::from(&total);
    if args.json {
        return print_versioned(&ReportJson { since_unix_ms: since, until_unix_ms: until, rows, total });
    }
    if args.csv {
        return print(&to_csv(&rows));
    }
    if rows.len() > 1 {
        rows.push(UsageRowJson { user: Some("(total)"), uid: None, node: None, totals: total });
    }
    let unless_zero = |amount: u64, format: fn(u64) -> String| cell((amount > 0).then(|| format(amount)));
    let table = Table::new(&rows, use_colour(common.color))
        .left("USER", |row| cell(row.user))
        .left("NODE", |row| cell(row.node))
        .right("ATTEMPTS", |row| row.totals.used.attempts)
        .right("FAILED", |row| row.totals.used.failed)
        .right("WAIT", |row| unless_zero(row.totals.used.wait_ms, format_ms))
        .right("RUN", |row| unless_zero(row.totals.used.run_ms, format_ms))
        .right("CPU", |row| unless_zero(row.totals.used.cpu_ms, format_ms))
        .right("PEAK", |row| unless_zero(row.totals.used.peak_memory_bytes, format_bytes))
        .right("MOVES", |row| row.totals.used.migrations)
        .right("RESERVED", |row| unless_zero(row.totals.reserved_core_ms, format_ms))
        .right("GPU", |row| unless_zero(row.totals.gpu_ms, format_ms));
    print(&table.with_narrowing(NARROWING))
}

/// Explains an empty report if `name` is not a member. That is no error, because it may have been one.
async fn mention_unknown_node(common: &CommonArgs, name: &str) {
    if let Ok(Response::View(view)) = request_agent(common, &Request::View { all: false }).await
        && view.nodes.iter().all(|node| node.name != name)
    {
        let problem = format!("{name} is not a node of the cluster, and no recorded usage matches");
        print_status(common, &format!("{problem}; see homing report --by node"));
    }
}

pub(super) async fn print_metrics(common: &CommonArgs) -> Result<(), Failure> {
    let response = request_agent(common, &Request::Metrics).await?;
    let Response::Metrics(lines) = response else { return Err(unexpected_reply(&response)) };
    print(&(lines.join("\n") + "\n"))
}

/// Printed by `homing report`.
#[derive(Serialize)]
struct ReportJson<'a> {
    /// Start of the period, if one was given.
    since_unix_ms: Option<u64>,
    /// End of the period, if one was given.
    until_unix_ms: Option<u64>,
    /// The rows, with the columns of `--csv`.
    rows: Vec<UsageRowJson<'a>>,
    /// The sum of all rows.
    total: TotalsJson,
}

/// A row of the report, as `--json` prints it.
#[derive(Serialize)]
struct UsageRowJson<'a> {
    /// User name, if the report is by user.
    user: Option<&'a str>,
    /// User ID, if the report is by user.
    uid: Option<u32>,
    /// Node name, if the report is by node.
    node: Option<&'a str>,
    #[serde(flatten)]
    totals: TotalsJson,
}

/// Sums over attempts. CPU time counts at the node that did the work, and everything else at the attempt's home.
#[derive(Serialize)]
struct TotalsJson {
    #[serde(flatten)]
    used: Totals,
    /// Reserved cores times the run time.
    reserved_core_ms: u64,
    /// GPUs times the run time.
    gpu_ms: u64,
}

impl From<&Totals> for TotalsJson {
    fn from(totals: &Totals) -> TotalsJson {
        let used = Totals { reserved: ReservedTime::default(), ..*totals };
        TotalsJson { used, reserved_core_ms: totals.reserved.core_ms, gpu_ms: totals.reserved.gpu_ms }
    }
}

impl<'a> UsageRowJson<'a> {
    fn new(row: &'a UsageRow) -> UsageRowJson<'a> {
        let (uid, user) = row.user.as_ref().map(|(uid, name)| (*uid, name.as_str())).unzip();
        UsageRowJson { user, uid, node: row.node.as_deref(), totals: (&row.totals).into() }
    }
}

fn to_csv(rows: &[UsageRowJson<'_>]) -> String {
    let lines = rows.iter().map(|UsageRowJson { user, uid, node, totals }| {
        let Totals { attempts, failed, wait_ms, run_ms, cpu_ms, peak_memory_bytes, migrations, .. } =
            totals.used;
        let used =
            [attempts, failed, wait_ms, run_ms, cpu_ms, peak_memory_bytes, migrations].iter().join(",");
        let [user, node] = [user, node].map(|text| text.map(csv_text).unwrap_or_default());
        let uid = uid.map(|uid| uid.to_string()).unwrap_or_default();
        format!("{user},{uid},{node},{used},{},{}\n", totals.reserved_core_ms, totals.gpu_ms)
    });
    std::iter::once(CSV_HEADER.to_owned()).chain(lines).collect()
}

/// Formats a text as a CSV cell that no spreadsheet takes for a formula.
///
/// An apostrophe goes before anything but a letter, digit or underscore at the start. The same is done after a
/// semicolon or comma, because a spreadsheet that expects another separator ignores the quotes and starts a cell there.
fn csv_text(text: &str) -> String {
    let (mut cell, mut may_start_cell) = (String::new(), true);
    for character in escape::line(text).chars() {
        if may_start_cell && !character.is_alphanumeric() && character != '_' {
            cell.push('\'');
        }
        cell.push(character);
        may_start_cell = matches!(character, ';' | ',');
    }
    if cell.contains([',', ';', '"']) { format!("\"{}\"", cell.replace('"', "\"\"")) } else { cell }
}

const CSV_HEADER: &str = "user,uid,node,attempts,failed,wait_ms,run_ms,cpu_ms,peak_memory_bytes,migrations,reserved_core_ms,gpu_ms\n";

const NARROWING: &[Narrowing] = &[
    Narrowing::Hide("MOVES"),
    Narrowing::Hide("PEAK"),
    Narrowing::Hide("WAIT"),
    Narrowing::Hide("RESERVED"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_csv_cell_can_become_a_formula() {
        for (text, cell) in [
            ("ana-maria", "ana-maria"),
            ("=1+1", "'=1+1"),
            ("+1", "'+1"),
            ("-1", "'-1"),
            ("@SUM(A1)", "'@SUM(A1)"),
            (" =1", "' =1"),
            ("\t=1", "'?=1"),
            ("\u{ff1d}1", "'\u{ff1d}1"),
            ("a\n=1", "a?=1"),
            ("a;=1", "\"a;'=1\""),
            ("a\",=1", "\"a\"\",'=1\""),
        ] {
            assert_eq!(csv_text(text), cell);
        }
        let totals = Totals { attempts: 2, cpu_ms: 7, ..Totals::default() };
        let row = UsageRow { user: Some((1000, "=x".into())), node: None, totals };
        assert_eq!(to_csv(&[UsageRowJson::new(&row)]), format!("{CSV_HEADER}'=x,1000,,2,0,0,0,7,0,0,0,0\n"));
    }
}
