//! Draws the open dialog over the view, and its keys in place of the hints.

use ratatui::layout::Rect;

use super::canvas::{Canvas, take_bottom, take_left, take_right, take_top};
use super::frame::draw_keys;
use super::help::help_lines;
use super::panels::draw_scrolled;
use super::table::draw_scrollbar;
use crate::app::App;
use crate::app::dialog::{Dialog, Menu, menu_letter};
use crate::app::mouse::Hit;
use crate::app::navigate::Page;
use crate::event::Key;
use crate::request::Request;
use crate::scroll::Scroll;
use crate::table::filter::field_names;
use crate::text::{Text, wrap};
use crate::theme::Tone;

/// Maximum width of a dialog, including its border.
const DIALOG_WIDTH_MAX: usize = 96;

/// Width of the border and the margin, on both sides together.
const BORDER_WIDTH: usize = 4;

/// Lines below a menu for the command line or the refusal of the selected item.
const MENU_FOOTER_LINES: usize = 3;

pub(super) fn draw_dialog(canvas: &mut Canvas<'_>, body: Rect, hints: Rect, app: &App, dialog: &Dialog) {
    canvas.hits.clear();
    let width = dialog_width(body).saturating_sub(BORDER_WIDTH);
    match dialog {
        Dialog::Help { scroll } => {
            let title = match app.page {
                Some(Page::Log(_)) => "Help: Log".to_owned(),
                _ => format!("Help: {}", app.focus.tab()),
            };
            let lines = help_lines(app, width.saturating_sub(2));
            draw_text(canvas, body, hints, &title, &lines, scroll);
        }
        Dialog::Reply { request, text, scroll } => {
            let lines = paragraph(text.trim_end(), width.saturating_sub(2), Tone::Plain);
            draw_text(canvas, body, hints, &request.to_string(), &lines, scroll);
        }
        Dialog::Withdrawn { text } => {
            let lines = paragraph(text, width, Tone::Warning);
            let inner = draw_box(canvas, body, "Cancelled", lines.len());
            canvas.put_lines(inner, &lines);
            draw_keys(canvas, hints, [(Key::Esc, "close")]);
        }
        Dialog::Menu(menu) => {
            draw_menu(canvas, body, menu, width);
            draw_keys(
                canvas,
                hints,
                [(Key::Enter, menu.verb), (Key::Up, "previous"), (Key::Down, "next"), (Key::Esc, "cancel")],
            );
        }
        Dialog::Confirm { request, question, effect, yes, .. } => {
            let mut lines = paragraph(question, width, Tone::Strong);
            lines.extend(paragraph(effect, width, Tone::Plain));
            lines.extend([Text::default(), command_line(request)]);
            draw_confirmation(canvas, body, hints, &lines, *yes);
        }
        Dialog::Filter { text, error, .. } => {
            let fields = field_names(app.table(app.focus).spec.columns);
            let advice = match error {
                Some(error) => Text::new(format!(" ! {error}"), Tone::Bad),
                None => Text::new(format!(" a word, or FIELD=VALUE with {fields}"), Tone::Dim),
            };
            let mut body = body;
            let line = take_bottom(&mut body, 1);
            canvas.clear(line);
            canvas.put(line, &advice);
            draw_typed(canvas, hints, text);
        }
        Dialog::Search { text, .. } => draw_typed(canvas, hints, text),
    }
}

fn draw_text(canvas: &mut Canvas<'_>, body: Rect, hints: Rect, title: &str, lines: &[Text], scroll: &Scroll) {
    let inner = draw_box(canvas, body, title, lines.len());
    draw_scrolled(canvas, inner, lines, scroll);
    draw_keys(canvas, hints, [(Key::Esc, "close"), (Key::PageDown, "more"), (Key::PageUp, "back")]);
}

fn draw_confirmation(canvas: &mut Canvas<'_>, body: Rect, hints: Rect, lines: &[Text], yes: bool) {
    let mut inner = draw_box(canvas, body, "Confirm", lines.len() + 2);
    let mut buttons = take_bottom(&mut inner, 1);
    canvas.put_lines(inner, lines);
    for (key, label, is_chosen) in [('y', "Yes", yes), ('n', "No", !yes)] {
        let text = if is_chosen {
            Text::new(format!("[ {label} ]"), Tone::Heading)
        } else {
            Text::plain(format!("  {label}  "))
        };
        buttons = canvas.put_button(buttons, &text, Hit::Key(Key::Char(key)));
    }
    let chosen = if yes { "yes" } else { "no" };
    draw_keys(
        canvas,
        hints,
        [(Key::Char('y'), "yes"), (Key::Char('n'), "no"), (Key::Enter, chosen), (Key::Esc, "cancel")],
    );
}

fn draw_typed(canvas: &mut Canvas<'_>, hints: Rect, text: &str) {
    // Show the end of a text that is longer than the line.
    let hidden = (text.chars().count() + " /_ ".len()).saturating_sub(usize::from(hints.width));
    let typed: String = text.chars().skip(hidden).collect();
    let rest =
        canvas.put(hints, &Text::new(" /", Tone::Heading).and(typed, Tone::Plain).and("_ ", Tone::Accent));
    draw_keys(canvas, rest, [(Key::Enter, "keep"), (Key::Esc, "cancel")]);
}

fn draw_menu(canvas: &mut Canvas<'_>, body: Rect, menu: &Menu, width: usize) {
    let intro = if menu.intro.is_empty() {
        Vec::new()
    } else {
        paragraph(&format!("{}\n", menu.intro), width, Tone::Plain)
    };
    let mut inner =
        draw_box(canvas, body, &menu.title, intro.len() + menu.items.len().max(1) + MENU_FOOTER_LINES);
    let spare = usize::from(inner.height).saturating_sub(1);
    let mut footer = take_bottom(&mut inner, MENU_FOOTER_LINES.min(spare));
    let intro_lines = intro.len().min(usize::from(inner.height).saturating_sub(menu.items.len().clamp(1, 3)));
    canvas.put_lines(take_top(&mut inner, intro_lines), &intro);
    let Some(selected) = menu.items.get(menu.selected) else {
        let placeholder =
            if menu.awaits.is_some() { "querying the nodes…" } else { "there is no other node" };
        canvas.put(inner, &Text::new(placeholder, Tone::Dim));
        return;
    };
    let top = (menu.selected + 1).saturating_sub(usize::from(inner.height));
    draw_scrollbar(canvas, take_right(&mut inner, 1), top, menu.items.len());
    for (line, (index, item)) in inner.rows().zip(menu.items.iter().enumerate().skip(top)) {
        let marker = if index == menu.selected { '>' } else { ' ' };
        let prefix = Text::new(format!("{marker} {} ", menu_letter(index).unwrap_or(' ')), Tone::Heading);
        canvas.put(line, &prefix.then(item.label.clone()));
        canvas.hits.push((line, Hit::MenuItem(index)));
        if index == menu.selected {
            canvas.highlight(line);
        }
    }
    take_top(&mut footer, 1);
    match &selected.request {
        Ok(request) => canvas.put_lines(footer, &[command_line(request)]),
        Err(refusal) => canvas.put_lines(footer, &paragraph(refusal, width, Tone::Warning)),
    }
}

fn command_line(request: &Request) -> Text {
    Text::new("same as  ", Tone::Dim).and(request.command_line().unwrap_or_default(), Tone::Accent)
}

fn paragraph(text: &str, width: usize, tone: Tone) -> Vec<Text> {
    wrap(text, width).iter().map(|line| Text::new(line, tone)).collect()
}

fn dialog_width(body: Rect) -> usize {
    usize::from(body.width).min(DIALOG_WIDTH_MAX)
}

/// Draws an empty box with room for `lines` in the middle of `body`, and returns its inside.
fn draw_box(canvas: &mut Canvas<'_>, body: Rect, title: &str, lines: usize) -> Rect {
    let width = dialog_width(body);
    let mut rest = body;
    take_top(&mut rest, usize::from(body.height).saturating_sub(lines + 2) / 2);
    take_left(&mut rest, (usize::from(body.width) - width) / 2);
    let mut area = take_left(&mut take_top(&mut rest, lines + 2), width);
    canvas.clear(area);
    let mut top = take_top(&mut area, 1);
    canvas.put(take_left(&mut top, 1), &Text::new("╭", Tone::Dim));
    canvas.put(take_right(&mut top, 1), &Text::new("╮", Tone::Dim));
    canvas.put_heading(&mut top, Text::new(title, Tone::Heading), "");
    let bottom = format!("╰{}╯", "─".repeat(width.saturating_sub(2)));
    canvas.put(take_bottom(&mut area, 1), &Text::new(bottom, Tone::Dim));
    let side = Text::new("│", Tone::Dim);
    for row in area.rows() {
        canvas.put(row, &side);
        canvas.put_right(row, &side);
    }
    take_left(&mut area, BORDER_WIDTH / 2);
    take_right(&mut area, BORDER_WIDTH / 2);
    area
}
