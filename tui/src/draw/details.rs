//! Draws the full details of one process or node.

use protocol::view::{LoggedEvent, Node, Process, View};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;

use crate::app::{App, Pane};
use crate::draw::text::{format_byte_rate, format_bytes, format_count, format_pause, format_time, put, wrap};
use crate::draw::{Frame, draw_placeholder, events, nodes, processes};

/// Draws the details pane for the selected process.
pub(super) fn pane(buffer: &mut Buffer, area: Rect, app: &App) {
    let title = match app.selected_process() {
        Some(process) => format!("Detail: {} {}", process.pid, process.command),
        None => "Detail".to_owned(),
    };
    let frame = Frame { title: &title, note: "Enter shows all", focused: false, boxed: true };
    let inner = frame.draw(buffer, area, app);
    let (Some(view), Some(process)) = (&app.view, app.selected_process()) else {
        draw_placeholder(buffer, inner, app, "no process is selected");
        return;
    };
    let indent = Rect { x: inner.x + 1, width: inner.width.saturating_sub(1), ..inner };
    let lines = describe_process(process, view, app);
    for (line, text) in indent.rows().zip(lines.iter().flat_map(|text| wrap(text, usize::from(indent.width))))
    {
        put(buffer, line, &text, app.theme.plain());
    }
}

/// Returns the title and lines of the details dialog for the selected row of the focused pane.
pub(super) fn describe_selection(app: &App) -> (String, Vec<String>) {
    let no_selection = || ("Detail".to_owned(), vec!["nothing is selected".to_owned()]);
    let Some(view) = &app.view else { return no_selection() };
    match (app.pane, app.selected_node(), app.selected_process()) {
        (Pane::Nodes, Some(node), _) => (format!("Node {}", node.name), describe_node(node, view, app)),
        (_, _, Some(process)) => {
            (format!("{} {}", process.pid, process.command), describe_process(process, view, app))
        }
        _ => no_selection(),
    }
}

/// Returns a one-line summary of a process.
pub(super) fn summary_line(process: &Process) -> String {
    let rss = process.rss_bytes.map_or("-".to_owned(), format_bytes);
    format!(
        "{} {}  {}  home {}  at {}  threads {}  {rss}",
        process.pid, process.command, process.user, process.home, process.at, process.threads
    )
}

fn describe_process(process: &Process, view: &View, app: &App) -> Vec<String> {
    let moved = match process.last_pause_us {
        Some(us) => format!("moves {}, last pause {}", process.moves, format_pause(us)),
        None => "never moved".to_owned(),
    };
    let cpu = process.cpu_percent.map_or("-".to_owned(), |percent| format!("{percent:.0} %"));
    let rss = process.rss_bytes.map_or("-".to_owned(), format_bytes);
    let mut lines = vec![
        format!(
            "user {}   home {} pid {}   at {}   {}   epoch {}   {moved}",
            process.user,
            process.home,
            process.pid,
            processes::location_text(process, view),
            processes::state_text(process, view),
            process.epoch
        ),
        format!(
            "cpu {cpu}   threads {}   memory {rss}   forwards {} calls/s, {}/s   effects {}",
            process.threads,
            format_count(process.calls_per_s),
            format_byte_rate(process.call_bytes_per_s),
            process.effects
        ),
    ];
    let id = process.id();
    lines.extend(recent_events(view, app, |event| event.process.as_ref() == Some(&id)));
    lines
}

fn describe_node(node: &Node, view: &View, app: &App) -> Vec<String> {
    let cpu = node.cpu_percent.map_or("-".to_owned(), |percent| format!("{percent:.0} %"));
    let memory = match (node.mem_used_bytes, node.mem_total_bytes) {
        (Some(used), Some(total)) => format!("{} of {}", format_bytes(used), format_bytes(total)),
        _ => "-".to_owned(),
    };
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

fn recent_events(view: &View, app: &App, is_relevant: impl Fn(&LoggedEvent) -> bool) -> Vec<String> {
    let line = |event: &LoggedEvent| {
        format!(
            "{} {} {}",
            format_time(event.at_unix_ms, app.utc_offset_s),
            events::level_marker(event.level),
            event.text
        )
    };
    view.events.iter().rev().filter(|event| is_relevant(event)).map(line).collect()
}
