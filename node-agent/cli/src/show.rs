//! The verbs `ps` and `nodes`.

use std::time::Duration;

use itertools::Itertools;
use machine::exit::Failure;
use protocol::api::client::{Client, unexpected_reply};
use protocol::api::{Request, Response};
use protocol::view::{
    Confinement, EventKind, LoggedEvent, Node, Process, ProcessState, View, came_home_text,
};
use time::{OffsetDateTime, UtcOffset};
use transport::escape;

use super::args::{CommonArgs, PsArgs};
use super::process_name::ProcessName;
use super::process_tree::in_tree_order;
use super::remote::request_detailed_view;
use super::table::{
    self, Align, Column, Narrowing, format_bytes, format_count, format_duration, format_time_of_day,
};
use super::{
    WATCH_INTERVAL, connect, fetch_view, print, print_json, print_status, print_table, run_or_repeat_verb,
    use_colour,
};

pub(super) fn list_processes(common: &CommonArgs, args: &PsArgs) -> Result<(), Failure> {
    run_or_repeat_verb(common, args.watch.then_some(WATCH_INTERVAL), async || {
        let view = request_detailed_view(&mut connect(common).await?, args.all).await?;
        if args.json {
            return print_json(&view.as_json());
        }
        let rows =
            in_tree_order(&view).into_iter().map(|(process, depth)| process_row(&view, process, depth));
        let table = table::render(PROCESS_COLUMNS, rows, use_colour(common.color));
        print_table(common, args.watch, &table.with_narrowing(PROCESS_NARROWING))?;
        // A narrow terminal cuts the notes.
        view.silent_guests().iter().for_each(|wait| print_status(common, &escape::line(wait)));
        Ok(())
    })
}

pub(super) async fn list_nodes(common: &CommonArgs, json: bool) -> Result<(), Failure> {
    let view = fetch_view(common).await?;
    view.removal_warning().iter().for_each(|warning| print_status(common, &escape::line(warning)));
    if json {
        return print_json(&view.as_json());
    }
    let rows = view.nodes.iter().sorted_by_key(|node| name_order(&node.name)).map(node_row);
    let has_gpus = view.nodes.iter().any(|node| node.gpus > 0);
    let count = NODE_COLUMNS.len() - usize::from(!has_gpus);
    let rows = rows.map(|row| row[..count].to_vec());
    print(
        &table::render(&NODE_COLUMNS[..count], rows, use_colour(common.color)).with_narrowing(NODE_NARROWING),
    )
}

/// Returns a sort key under which numbers in names compare by value, so that `n2` comes before `n10`.
fn name_order(name: &str) -> (Vec<Vec<u8>>, String) {
    let parts = name.as_bytes().chunk_by(|one, next| one.is_ascii_digit() == next.is_ascii_digit());
    let padded = parts.map(|part| {
        let zeros = if part[0].is_ascii_digit() { NAME_DIGITS_MAX.saturating_sub(part.len()) } else { 0 };
        std::iter::repeat_n(b'0', zeros).chain(part.iter().copied()).collect()
    });
    (padded.collect(), name.to_owned())
}

/// Fetches the agent's view of the cluster, which may omit processes of other homes if there are many. With `all`, it
/// includes the processes that homing does not manage.
pub(super) async fn request_view(client: &mut Client, all: bool) -> Result<View, Failure> {
    match client.request(&Request::View { all }, |_, _| {}).await? {
        Response::View(view) => Ok(*view),
        other => Err(unexpected_reply(&other)),
    }
}

fn process_row(view: &View, process: &Process, depth: usize) -> Vec<String> {
    let active_move = view.moves.iter().find(|moving| moving.process == process.id());
    let at = active_move.map_or_else(|| process.at.clone(), |moving| format!(">{}", moving.to));
    let progress =
        active_move.map(|moving| format!("round {}, {}", moving.round, format_bytes(moving.bytes_sent)));
    let moved = format!("moved {}", format_count(process.moves, "time", "s"));
    let last_move = match process.last_pause_us.map(Duration::from_micros) {
        Some(pause) => Some(format!("{moved}, last pause {}", format_duration(pause))),
        None => (process.moves > 0).then_some(moved),
    };
    let confined =
        process.confinement.as_ref().map(|Confinement { profile, refused_calls }| match refused_calls {
            0 => format!("confined to {profile}"),
            count => format!("confined to {profile}, {} refused", format_count(*count, "call", "s")),
        });
    let last_event = view.events.iter().rfind(|event| event.process.as_ref() == Some(&process.id()));
    let returned = match last_event.map(|event| &event.kind) {
        Some(EventKind::CameHome { cause }) => Some(came_home_text(cause)),
        _ => None,
    };
    let lineage = process.lineage.as_ref();
    let pinned = lineage.filter(|lineage| lineage.pinned).map(|_| "pinned".to_owned());
    let obstacle =
        lineage.and_then(|lineage| lineage.obstacle.as_ref()).map(|why| format!("cannot migrate: {why}"));
    let silence = process.guest_silence.map(|silence| silence.describe(&process.at));
    let coverage = process.coverage.map(|coverage| coverage.describe(view.taken_at_unix_ms));
    let notes = [silence, progress.or(last_move), coverage, returned, confined, pinned, obstacle];
    let indent = "  ".repeat(depth.min(TREE_DEPTH_MAX));
    let away = process.state != ProcessState::Home;
    vec![
        ProcessName::seen_from(&view.node, &process.id()).to_string(),
        format!("{indent}{}", process.command),
        process.user.clone(),
        process.home.clone(),
        at,
        process.state.label().into(),
        process.cpu_percent.map_or("-".into(), |percent| format!("{percent:.0}")),
        process.threads.to_string(),
        process.rss_bytes.map_or("-".into(), format_bytes),
        if away { format!("{:.0}", process.calls_per_s) } else { "-".into() },
        if away { process.effects.to_string() } else { "-".into() },
        table::cell(lineage.and_then(|lineage| lineage.job.as_ref())),
        notes.iter().flatten().join("; "),
    ]
}

fn node_row(node: &Node) -> Vec<String> {
    let memory = node.mem_used_bytes.zip(node.mem_total_bytes);
    vec![
        node.name.clone(),
        node.label().into(),
        node.cpu_percent.map_or("-".into(), |percent| format!("{percent:.0}%")),
        node.cpus.to_string(),
        table::cell(memory.map(|(used, total)| format!("{} of {}", format_bytes(used), format_bytes(total)))),
        node.guests.to_string(),
        node.away.to_string(),
        node.rtt_ms.map_or("-".into(), |rtt| format!("{rtt:.1} ms")),
        node.server.map_or("-", |server| if server { "server" } else { "node" }).into(),
        table::cell((node.gpus > 0).then(|| format!("{} of {} in use", node.gpus_in_use, node.gpus))),
    ]
}

pub(super) fn event_line(event: &LoggedEvent, offset: UtcOffset) -> String {
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(event.at_unix_ms) * 1_000_000);
    let clock = time.map_or("--:--:--".into(), |time| format_time_of_day(time, offset));
    format!("{clock}  {}\n", escape::line(&event.text))
}

const PROCESS_COLUMNS: &[Column] = &[
    ("PID", Align::Right),
    ("COMMAND", Align::Left),
    ("USER", Align::Left),
    ("HOME", Align::Left),
    ("AT", Align::Left),
    ("STATE", Align::Left),
    ("CPU", Align::Right),
    ("THR", Align::Right),
    ("RSS", Align::Right),
    ("CALLS/s", Align::Right),
    ("EFFECTS", Align::Right),
    ("JOB", Align::Right),
    ("NOTE", Align::Left),
];

const NODE_COLUMNS: &[Column] = &[
    ("NODE", Align::Left),
    ("STATE", Align::Left),
    ("CPU", Align::Right),
    ("CPUS", Align::Right),
    ("MEMORY", Align::Left),
    ("GUESTS", Align::Right),
    ("AWAY", Align::Right),
    ("RTT", Align::Right),
    ("ROLE", Align::Left),
    ("GPUS", Align::Left),
];

const PROCESS_NARROWING: &[Narrowing] = &[
    Narrowing::Shorten("COMMAND", 40),
    Narrowing::Shorten("NOTE", 30),
    Narrowing::Shorten("COMMAND", 24),
    Narrowing::Hide("EFFECTS"),
    Narrowing::Hide("THR"),
    Narrowing::Shorten("NOTE", 15),
    Narrowing::Hide("CALLS/s"),
    Narrowing::Shorten("COMMAND", 12),
    Narrowing::Hide("RSS"),
    Narrowing::Shorten("NOTE", 7),
    Narrowing::Hide("CPU"),
    Narrowing::Hide("NOTE"),
];

const NODE_NARROWING: &[Narrowing] =
    &[Narrowing::Hide("RTT"), Narrowing::Hide("MEMORY"), Narrowing::Hide("CPUS"), Narrowing::Hide("ROLE")];

/// Length to which numbers in names are padded for sorting. No node name is longer.
const NAME_DIGITS_MAX: usize = 64;

/// Maximum indentation depth in the process tree.
const TREE_DEPTH_MAX: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_sorted_with_numbers_by_value() {
        let names = ["n10", "bravo", "n2", "n", "r2-n1", "alpha", "r10-n1", "n02"];
        let sorted = names.into_iter().sorted_by_key(|name| name_order(name)).join(" ");
        assert_eq!(sorted, "alpha bravo n n02 n2 n10 r2-n1 r10-n1");
    }

    #[test]
    fn a_process_takes_one_line_of_80_columns() {
        let cell = |title: &str| match title {
            "COMMAND" | "NOTE" => "text ".repeat(100),
            "PID" => "4194303".to_owned(),
            _ => "charlie".to_owned(),
        };
        let row: Vec<String> = PROCESS_COLUMNS.iter().map(|(title, _)| cell(title)).collect();
        let text =
            table::render(PROCESS_COLUMNS, [row], false).with_narrowing(PROCESS_NARROWING).to_text(Some(80));
        assert!(text.lines().count() == 2 && text.lines().all(|line| line.chars().count() <= 80), "{text}");
        assert!(text.contains("4194303  text") && text.contains("JOB"), "{text}");
    }
}
