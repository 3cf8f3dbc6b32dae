//! Draws the dialogs on top of everything else.

use protocol::view::{ProcessRef, View};
use ratatui::buffer::Buffer;
use ratatui::layout::{Offset, Rect};
use ratatui::widgets::{Clear, Widget};

use crate::app::App;
use crate::app::dialog::{Dialog, letter};
use crate::draw::text::{display_width, format_bytes, put, wrap};
use crate::draw::{Frame, details, nodes, table::first_row};
use crate::event::{Request, Signal};
use crate::keys::BINDINGS;

/// Maximum width of a text dialog, for readability.
const TEXT_COLUMNS_MAX: u16 = 100;

/// Draws the dialog in the middle of the screen.
pub(super) fn dialog(buffer: &mut Buffer, app: &App, dialog: &Dialog) {
    match dialog {
        Dialog::Help { scroll } => draw_text_dialog(buffer, app, "Keys", &help_lines(), *scroll),
        Dialog::Details { scroll } => {
            let (title, lines) = details::describe_selection(app);
            draw_text_dialog(buffer, app, &title, &lines, *scroll);
        }
        Dialog::Why { process, reply, scroll } => {
            let line = reply.as_deref().unwrap_or("querying the nodes...");
            draw_text_dialog(
                buffer,
                app,
                &format!("Why {}", process_title(app, process)),
                &[line.to_owned()],
                *scroll,
            );
        }
        Dialog::PickNode { process, nodes, selected } => {
            let rows: Vec<String> =
                nodes.iter().map(|node| node_menu_row(app.view.as_ref(), process, node)).collect();
            draw_menu(buffer, app, &format!("Move {} to", process_title(app, process)), &rows, *selected);
        }
        Dialog::PickSignal { process, selected } => {
            let row = |signal: &Signal| {
                format!("{:<5}{:>2}  {}", signal.to_string(), signal.number(), signal.effect())
            };
            let rows: Vec<String> = Signal::ALL.iter().map(row).collect();
            draw_menu(buffer, app, &format!("Signal for {}", process_title(app, process)), &rows, *selected);
        }
        Dialog::Confirm { request, yes, .. } => draw_confirmation(buffer, app, request, *yes),
        Dialog::Filter { text: typed } => draw_filter_input(buffer, app, typed),
    }
}

fn draw_text_dialog(buffer: &mut Buffer, app: &App, title: &str, paragraphs: &[String], scroll: usize) {
    let width = buffer.area.width.saturating_sub(6).clamp(1, TEXT_COLUMNS_MAX);
    let lines: Vec<String> =
        paragraphs.iter().flat_map(|paragraph| wrap(paragraph, usize::from(width))).collect();
    let longest = lines.iter().map(|line| display_width(line)).max().unwrap_or(0);
    let fits = lines.len() + 2 <= usize::from(buffer.area.height);
    let note = if fits { "Esc closes" } else { "Up and Down scroll, Esc closes" };
    let inner = popup(buffer, app, title, note, longest, lines.len());
    let first = scroll.min(lines.len().saturating_sub(usize::from(inner.height)));
    for (line_area, line) in inner.rows().zip(&lines[first..]) {
        put(buffer, line_area, line, app.theme.plain());
    }
}

fn draw_menu(buffer: &mut Buffer, app: &App, title: &str, rows: &[String], selected: usize) {
    let longest = rows.iter().map(|row| display_width(row)).max().unwrap_or(0) + 4;
    let inner = popup(buffer, app, title, "Enter chooses, Esc cancels", longest, rows.len());
    let first = first_row(rows.len(), usize::from(inner.height), selected);
    for ((line_area, row), index) in inner.rows().zip(&rows[first..]).zip(first..) {
        let sign = if index == selected { '>' } else { ' ' };
        let letter = letter(index).unwrap_or(' ');
        put(buffer, line_area, &format!("{sign}{letter} {row}"), app.theme.plain());
        if index == selected {
            buffer.set_style(line_area, app.theme.selected());
        }
    }
}

fn draw_confirmation(buffer: &mut Buffer, app: &App, request: &Request, yes: bool) {
    let question = match request {
        Request::Signal { process, signal } => {
            format!("Send {signal} to {}? Effect: {}.", process_title(app, process), signal.effect())
        }
        other => format!("Really {other}?"),
    };
    let width = usize::from(buffer.area.width.saturating_sub(6)).clamp(1, 70);
    let lines = wrap(&question, width);
    let longest = lines.iter().map(|line| display_width(line)).max().unwrap_or(0).max(20);
    let inner = popup(buffer, app, "Confirm", "Esc cancels", longest, lines.len() + 2);
    for (line_area, line) in inner.rows().zip(&lines) {
        put(buffer, line_area, line, app.theme.plain());
    }
    let buttons = Rect { y: inner.bottom().saturating_sub(1), height: inner.height.min(1), ..inner };
    let [no, yes] = [(" n No ", !yes), (" y Yes ", yes)].map(|(label, chosen)| {
        let sign = if chosen { ">" } else { " " };
        let style = if chosen { app.theme.selected() } else { app.theme.plain() };
        (format!("{sign}{label}"), style)
    });
    let rest = put(buffer, buttons, &no.0, no.1);
    put(buffer, rest.offset(Offset { x: 2, y: 0 }).intersection(buttons), &yes.0, yes.1);
}

fn draw_filter_input(buffer: &mut Buffer, app: &App, typed: &str) {
    let note = "user= at= home= state= pid= command= or a word";
    let inner = popup(buffer, app, "Filter", note, 60, 1);
    // If the text is too long, keep its end visible, because that is where the user types.
    let mut shown = typed;
    while display_width(shown) + 1 > usize::from(inner.width) && !shown.is_empty() {
        shown = shown.split_at(shown.chars().next().map_or(0, char::len_utf8)).1;
    }
    let rest = put(buffer, inner, shown, app.theme.plain());
    put(buffer, rest, "_", app.theme.key());
}

/// Draws an empty centred box for `width` columns and `rows` rows, clipped to the screen, and returns its interior.
fn popup(buffer: &mut Buffer, app: &App, title: &str, note: &str, width: usize, rows: usize) -> Rect {
    let min_width = display_width(title).max(display_width(note) + 2) + 6;
    let width =
        u16::try_from(width.saturating_add(4).max(min_width)).unwrap_or(u16::MAX).min(buffer.area.width);
    let height = u16::try_from(rows.saturating_add(2)).unwrap_or(u16::MAX).min(buffer.area.height);
    let area = Rect {
        x: buffer.area.x + (buffer.area.width - width) / 2,
        y: buffer.area.y + (buffer.area.height - height) / 2,
        width,
        height,
    };
    Clear.render(area, buffer);
    let inner = Frame { title, note, focused: true, boxed: true }.draw(buffer, area, app);
    Rect { x: inner.x + 1, width: inner.width.saturating_sub(2), ..inner }.intersection(buffer.area)
}

fn help_lines() -> Vec<String> {
    let label =
        |keys: &[crate::event::Key]| keys.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
    BINDINGS.iter().map(|binding| format!("{:<10} {}", label(binding.keys), binding.help)).collect()
}

fn process_title(app: &App, id: &ProcessRef) -> String {
    let mut processes = app.view.iter().flat_map(|view| &view.processes);
    match processes.find(|process| process.id() == *id) {
        Some(process) => format!("{} {}", id.pid, process.command),
        None => id.pid.to_string(),
    }
}

/// Formats a row of the node menu: the node's state, load and free memory, and whether it is the process's home.
fn node_menu_row(view: Option<&View>, process: &ProcessRef, node: &str) -> String {
    let home = if process.home == node { "  (home)" } else { "" };
    let Some(found) = view.and_then(|view| view.nodes.iter().find(|found| found.name == node)) else {
        return format!("{node}{home}");
    };
    let cpu = found.cpu_percent.map_or("  -".to_owned(), |percent| format!("{percent:>3.0}%"));
    let free = match (found.mem_used_bytes, found.mem_total_bytes) {
        (Some(used), Some(total)) => format_bytes(total.saturating_sub(used)),
        _ => "-".to_owned(),
    };
    let state = view.map_or(String::new(), |view| nodes::state_text(found, view));
    format!("{node:<12} {state:<9} cpu {cpu}  free {free:>4}{home}")
}
