//! The verbs `ps` and `nodes`.

use std::time::Duration;

use itertools::Itertools;
use machine::exit::Failure;
use protocol::api::Request;
use protocol::api::client::Client;
use protocol::view::{
    Confinement, EventKind, LoggedEvent, MoveInProgress, Process, ProcessState, View, came_home_text,
};
use time::{OffsetDateTime, UtcOffset};
use transport::escape;

use super::args::{CommonArgs, PsArgs};
use super::process_name::ProcessName;
use super::process_tree::in_tree_order;
use super::remote::request_detailed_view;
use super::table::{Narrowing, Table, cell, format_bytes, format_count, format_duration, format_time_of_day};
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
        print_table(common, args.watch, &process_table(&view, use_colour(common.color)))?;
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
    let nodes = view.nodes.iter().sorted_by_key(|node| name_order(&node.name));
    let memory = |(used, total)| format!("{} of {}", format_bytes(used), format_bytes(total));
    let mut table = Table::new(nodes, use_colour(common.color))
        .left("NODE", |node| &node.name)
        .left("STATE", |node| node.label())
        .right("CPU", |node| cell(node.cpu_percent.map(|percent| format!("{percent:.0}%"))))
        .right("CPUS", |node| node.cpus)
        .left("MEMORY", |node| cell(node.mem_used_bytes.zip(node.mem_total_bytes).map(memory)))
        .right("GUESTS", |node| node.guests)
        .right("AWAY", |node| node.away)
        .right("RTT", |node| cell(node.rtt_ms.map(|rtt| format!("{rtt:.1} ms"))))
        .left("ROLE", |node| cell(node.server.map(|server| if server { "server" } else { "node" })));
    if view.nodes.iter().any(|node| node.gpus > 0) {
        table = table.left("GPUS", |node| {
            cell((node.gpus > 0).then(|| format!("{} of {} in use", node.gpus_in_use, node.gpus)))
        });
    }
    print(&table.with_narrowing(NODE_NARROWING))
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
    client.request(&Request::View { all }, |_, _| {}).await?.content().map(|view: Box<_>| *view)
}

fn process_table(view: &View, is_bold: bool) -> Table<(&Process, usize)> {
    let if_away =
        |process: &Process, text: String| cell((process.state != ProcessState::Home).then_some(text));
    let target = |process: &Process| active_move(view, process).map(|moving| format!(">{}", moving.to));
    Table::new(in_tree_order(view), is_bold)
        .right("PID", |(process, _)| ProcessName::seen_from(&view.node, &process.id()))
        .left("COMMAND", |(process, depth)| "  ".repeat(depth.min(TREE_DEPTH_MAX)) + &process.command)
        .left("USER", |(process, _)| &process.user)
        .left("HOME", |(process, _)| &process.home)
        .left("AT", |(process, _)| target(process).unwrap_or_else(|| process.at.clone()))
        .left("STATE", |(process, _)| process.state.label())
        .right("CPU", |(process, _)| cell(process.cpu_percent.map(|percent| format!("{percent:.0}"))))
        .right("THR", |(process, _)| process.threads)
        .right("RSS", |(process, _)| cell(process.rss_bytes.map(format_bytes)))
        .right("CALLS/s", |(process, _)| if_away(process, format!("{:.0}", process.calls_per_s)))
        .right("EFFECTS", |(process, _)| if_away(process, process.effects.to_string()))
        .right("JOB", |(process, _)| cell(process.lineage.as_ref().and_then(|lineage| lineage.job.as_ref())))
        .left("NOTE", |(process, _)| note_cell(view, process))
        .with_narrowing(PROCESS_NARROWING)
}

fn active_move<'a>(view: &'a View, process: &Process) -> Option<&'a MoveInProgress> {
    view.moves.iter().find(|moving| moving.process == process.id())
}

fn note_cell(view: &View, process: &Process) -> String {
    let progress = active_move(view, process)
        .map(|moving| format!("round {}, {}", moving.round, format_bytes(moving.bytes_sent)));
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
    notes.iter().flatten().join("; ")
}

pub(super) fn event_line(event: &LoggedEvent, offset: UtcOffset) -> String {
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(event.at_unix_ms) * 1_000_000);
    let clock = time.map_or("--:--:--".into(), |time| format_time_of_day(time, offset));
    format!("{clock}  {}\n", escape::line(&event.text))
}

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
    use protocol::view::ProcessDetails;

    use super::*;

    #[test]
    fn nodes_are_sorted_with_numbers_by_value() {
        let names = ["n10", "bravo", "n2", "n", "r2-n1", "alpha", "r10-n1", "n02"];
        let sorted = names.into_iter().sorted_by_key(|name| name_order(name)).join(" ");
        assert_eq!(sorted, "alpha bravo n n02 n2 n10 r2-n1 r10-n1");
    }

    #[test]
    fn a_process_takes_one_line_of_80_columns() {
        let (name, long) = (|| "charlie".to_owned(), || "text ".repeat(100));
        let process = Process {
            pid: 4_194_303,
            command: long(),
            user: name(),
            home: name(),
            at: name(),
            state: ProcessState::Frozen,
            cpu_percent: Some(1e6),
            threads: 1_000_000,
            rss_bytes: Some(1000 << 20),
            calls_per_s: 1e6,
            effects: 1_000_000,
            lineage: Some(ProcessDetails {
                job: Some(name()),
                obstacle: Some(long()),
                ..ProcessDetails::default()
            }),
            ..Process::default()
        };
        let view = View { node: name(), processes: vec![process], ..View::default() };
        let text = process_table(&view, false).to_text(Some(80));
        assert!(text.lines().count() == 2 && text.lines().all(|line| line.chars().count() <= 80), "{text}");
        assert!(text.contains("4194303  text") && text.contains("JOB"), "{text}");
    }
}
