//! Draws the dialogs on top of everything else.

use itertools::Itertools;
use protocol::view::ProcessRef;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::widgets::{Clear, Widget};
use strum::VariantArray;

use crate::app::App;
use crate::app::dialog::{Dialog, menu_letter};
use crate::draw::layout::{split_bottom, split_left};
use crate::draw::text::{clamp_to_u16, display_width, format_bytes, or_dash, put_lines, put_text, wrap};
use crate::draw::{PaneFrame, details, nodes, table::first_visible_row};
use crate::event::{Request, Signal};
use crate::keys::{KEY_BINDINGS, KeyBinding};
use crate::theme::{PLAIN, SELECTED_STYLE};

/// Maximum width of a text dialog, for readability.
const TEXT_DIALOG_WIDTH_MAX: u16 = 100;

/// Draws the dialog in the middle of the screen.
pub(super) fn draw_dialog(buffer: &mut Buffer, app: &App, dialog: &Dialog) {
    match dialog {
        Dialog::Help { scroll } => draw_text_dialog(buffer, app, "Keys", &help_lines(), *scroll),
        Dialog::Details { scroll } => {
            let (title, lines) = details::describe_selection(app);
            draw_text_dialog(buffer, app, &title, &lines, *scroll);
        }
        Dialog::ExplainMigration { process, reply, scroll } => {
            let line = reply.as_deref().unwrap_or("querying the nodes...");
            let title = format!("Why {}", process_title(app, process));
            draw_text_dialog(buffer, app, &title, &[line.to_owned()], *scroll);
        }
        Dialog::PickNode { process, nodes, selected } => {
            let rows: Vec<String> = nodes.iter().map(|node| node_menu_row(app, process, node)).collect();
            draw_menu(buffer, app, &format!("Move {} to", process_title(app, process)), &rows, *selected);
        }
        Dialog::PickSignal { process, selected } => {
            let row = |signal: &Signal| format!("{signal:<5}{:>2}  {}", signal.number(), signal.effect());
            let rows: Vec<String> = Signal::VARIANTS.iter().map(row).collect();
            draw_menu(buffer, app, &format!("Signal for {}", process_title(app, process)), &rows, *selected);
        }
        Dialog::Confirm { request, yes, .. } => draw_confirmation(buffer, app, request, *yes),
        Dialog::Filter { text: typed } => draw_filter_input(buffer, app, typed),
    }
}

fn draw_text_dialog(buffer: &mut Buffer, app: &App, title: &str, paragraphs: &[String], scroll: usize) {
    let width = buffer.area.width.saturating_sub(6).clamp(1, TEXT_DIALOG_WIDTH_MAX);
    let lines = paragraphs.iter().flat_map(|paragraph| wrap(paragraph, usize::from(width))).collect_vec();
    let longest = lines.iter().map(|line| display_width(line)).max().unwrap_or(0);
    let fits = lines.len() + 2 <= usize::from(buffer.area.height);
    let note = if fits { "Esc closes" } else { "Up and Down scroll, Esc closes" };
    let inner = draw_popup(buffer, app, title, note, longest, lines.len());
    let first = scroll.min(lines.len().saturating_sub(usize::from(inner.height)));
    put_lines(buffer, inner, &lines[first..], PLAIN);
}

fn draw_menu(buffer: &mut Buffer, app: &App, title: &str, rows: &[String], selected: usize) {
    let longest = rows.iter().map(|row| display_width(row)).max().unwrap_or(0) + 4;
    let inner = draw_popup(buffer, app, title, "Enter chooses, Esc cancels", longest, rows.len());
    let first = first_visible_row(rows.len(), usize::from(inner.height), selected);
    for ((line_area, row), index) in inner.rows().zip(&rows[first..]).zip(first..) {
        let sign = if index == selected { '>' } else { ' ' };
        let letter = menu_letter(index).unwrap_or(' ');
        put_text(buffer, line_area, &format!("{sign}{letter} {row}"), PLAIN);
        if index == selected {
            buffer.set_style(line_area, SELECTED_STYLE);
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
    let inner = draw_popup(buffer, app, "Confirm", "Esc cancels", longest, lines.len() + 2);
    put_lines(buffer, inner, &lines, PLAIN);
    let (_, mut buttons) = split_bottom(inner, 1);
    for (label, chosen) in [(" n No ", !yes), (" y Yes ", yes)] {
        let (sign, style) = if chosen { ('>', SELECTED_STYLE) } else { (' ', PLAIN) };
        (_, buttons) = split_left(put_text(buffer, buttons, &format!("{sign}{label}"), style), 2);
    }
}

fn draw_filter_input(buffer: &mut Buffer, app: &App, typed: &str) {
    let note = "user= at= home= state= pid= command= or a word";
    let inner = draw_popup(buffer, app, "Filter", note, 60, 1);
    // If the text is too long, keep its end visible, because that is where the user types.
    let mut shown = typed;
    while display_width(shown) + 1 > usize::from(inner.width) && !shown.is_empty() {
        shown = shown.split_at(shown.chars().next().map_or(0, char::len_utf8)).1;
    }
    let rest = put_text(buffer, inner, shown, PLAIN);
    put_text(buffer, rest, "_", app.theme.heading());
}

/// Draws an empty centred box for `width` columns and `rows` rows, clipped to the screen, and returns its interior.
fn draw_popup(buffer: &mut Buffer, app: &App, title: &str, note: &str, width: usize, rows: usize) -> Rect {
    let min_width = display_width(title).max(display_width(note) + 2) + 6;
    let width = clamp_to_u16(width.saturating_add(4).max(min_width)).min(buffer.area.width);
    let height = clamp_to_u16(rows.saturating_add(2)).min(buffer.area.height);
    let x = buffer.area.x + (buffer.area.width - width) / 2;
    let y = buffer.area.y + (buffer.area.height - height) / 2;
    let area = Rect { x, y, width, height };
    Clear.render(area, buffer);
    let inner = PaneFrame { title, footer: note, focused: true, bordered: true }.draw(buffer, area, app);
    Rect { x: inner.x + 1, width: inner.width.saturating_sub(2), ..inner }.intersection(buffer.area)
}

fn help_lines() -> Vec<String> {
    let line = |binding: &KeyBinding| format!("{:<10} {}", binding.keys.iter().join(" "), binding.help);
    KEY_BINDINGS.iter().map(line).collect()
}

fn process_title(app: &App, id: &ProcessRef) -> String {
    let mut processes = app.view.iter().flat_map(|view| &view.processes);
    processes.find(|process| process.id() == *id).map_or(id.pid.to_string(), details::process_title)
}

/// Formats a row of the node menu: the node's state, load and free memory, and whether it is the process's home.
fn node_menu_row(app: &App, process: &ProcessRef, node: &str) -> String {
    let home = if process.home == node { "  (home)" } else { "" };
    let (Some(view), Some(found)) = (&app.view, app.nodes().iter().find(|found| found.name == node)) else {
        return format!("{node}{home}");
    };
    let cpu = found.cpu_percent.map_or("  -".to_owned(), |percent| format!("{percent:>3.0}%"));
    let memory = found.mem_used_bytes.zip(found.mem_total_bytes);
    let free = or_dash(memory.map(|(used, total)| format_bytes(total.saturating_sub(used))));
    let state = nodes::state_text(found, view);
    format!("{node:<12} {state:<9} cpu {cpu}  free {free:>4}{home}")
}
