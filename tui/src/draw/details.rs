//! Draws the full details of one process or node.

use protocol::view::{LoggedEvent, Node, Process, View};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;

use crate::app::{App, Pane};
use crate::draw::text::{
    format_byte_rate, format_bytes, format_count, format_downtime, format_time, or_dash,
};
use crate::draw::{PaneFrame, draw_paragraphs, draw_placeholder, events, nodes, processes};

/// Draws the details pane for the selected process.
pub(super) fn draw_pane(buffer: &mut Buffer, area: Rect, app: &App) {
    let selected = app.selected_process();
    let title = selected.map_or("Detail".to_owned(), |process| format!("Detail: {}", process_title(process)));
    let frame = PaneFrame { title: &title, footer: "Enter shows all", focused: false, bordered: true };
    let inner = frame.draw(buffer, area, app);
    let (Some(view), Some(process)) = (&app.view, selected) else {
        return draw_placeholder(buffer, inner, app, "no process is selected");
    };
    draw_paragraphs(buffer, inner, describe_process(process, view, app));
}

/// Returns the title and lines of the details dialog for the selected row of the focused pane.
pub(super) fn describe_selection(app: &App) -> (String, Vec<String>) {
    match (&app.view, app.selected_node(), app.selected_process()) {
        (Some(view), Some(node), _) if app.focused_pane == Pane::Nodes => {
            (format!("Node {}", node.name), describe_node(node, view, app))
        }
        (Some(view), _, Some(process)) => (process_title(process), describe_process(process, view, app)),
        _ => ("Detail".to_owned(), vec!["nothing is selected".to_owned()]),
    }
}

/// Returns the PID and command line, by which titles and lists name a process.
pub(super) fn process_title(process: &Process) -> String {
    format!("{} {}", process.pid, process.command)
}

/// Returns a one-line summary of a process.
pub(super) fn summary_line(process: &Process) -> String {
    let Process { pid, command, user, home, at, threads, .. } = process;
    let rss = or_dash(process.rss_bytes.map(format_bytes));
    format!("{pid} {command}  {user}  home {home}  at {at}  threads {threads}  {rss}")
}

fn describe_process(process: &Process, view: &View, app: &App) -> Vec<String> {
    let Process { pid, user, home, epoch, threads, effects, .. } = process;
    let moved = match process.last_pause_us {
        Some(us) => format!("moves {}, last pause {}", process.moves, format_downtime(us)),
        None => "never moved".to_owned(),
    };
    let cpu = process.cpu_percent.map_or("-".to_owned(), |percent| format!("{percent:.0} %"));
    let rss = process.rss_bytes.map_or("-".to_owned(), format_bytes);
    let (at, state) = (processes::location_text(process, view), processes::state_text(process, view));
    let (calls, bytes) = (format_count(process.calls_per_s), format_byte_rate(process.call_bytes_per_s));
    let forwards = format!("forwards {calls} calls/s, {bytes}/s");
    let mut lines = vec![
        format!("user {user}   home {home} pid {pid}   at {at}   {state}   epoch {epoch}   {moved}"),
        format!("cpu {cpu}   threads {threads}   memory {rss}   {forwards}   effects {effects}"),
    ];
    let id = process.id();
    lines.extend(recent_events(view, app, |event| event.process.as_ref() == Some(&id)));
    lines
}

fn describe_node(node: &Node, view: &View, app: &App) -> Vec<String> {
    let cpu = node.cpu_percent.map_or("-".to_owned(), |percent| format!("{percent:.0} %"));
    let memory = nodes::memory_text(node, " of ");
    let rtt = node.rtt_ms.map_or("-".to_owned(), |ms| format!("{ms:.2} ms"));
    let seen = node.last_seen_unix_ms.map_or("never".to_owned(), |ms| format_time(ms, app.utc_offset_s));
    let mut lines = vec![
        format!("state {}   last seen {seen}   round trip {rtt}", nodes::state_text(node, view)),
        format!("cpu {cpu} of {} cores   memory {memory}", node.cpus),
        format!("guest processes {}   own processes away {}", node.guests, node.away),
    ];
    lines.extend(recent_events(view, app, |event| event.node.as_ref() == Some(&node.name)));
    lines
}

/// Returns a line for each logged event that `is_relevant` selects, newest first.
fn recent_events(view: &View, app: &App, is_relevant: impl Fn(&LoggedEvent) -> bool) -> Vec<String> {
    let line = |event: &LoggedEvent| format!("{} {}", events::time_and_level(event, app), event.text);
    view.events.iter().rev().filter(|event| is_relevant(event)).map(line).collect()
}
