//! Draws the log of a task, with long lines wrapped and the text of a search marked.

use ratatui::layout::Rect;

use super::canvas::{Canvas, take_left};
use crate::app::App;
use crate::app::log_page::LogPage;
use crate::tables::jobs::job_state;
use crate::text::{Text, wrap};
use crate::theme::Tone;

pub(super) fn draw_log(canvas: &mut Canvas<'_>, mut area: Rect, app: &App, page: &LogPage) {
    let log = &app.data.log;
    let is_loaded = log.tail.task == page.task;
    let note = match (page.scroll.follows(), log.tail.is_finished) {
        _ if !is_loaded => "loading…".to_owned(),
        _ if !page.pattern.is_empty() => page.search_status(log),
        (true, true) => String::new(),
        (true, false) => "following".to_owned(),
        (false, _) => "End goes to the end".to_owned(),
    };
    canvas.put_heading(&mut area, title(app, page), &note);
    take_left(&mut area, 1);
    if !is_loaded || area.is_empty() {
        return;
    }
    let (width, height) = (usize::from(area.width), usize::from(area.height));
    let mut used = 0;
    let fitting = log.lines.iter().rev().take_while(|(line, _)| {
        used += wrap(line, width).len();
        used <= height
    });
    let last_top = log.lines.len() - fitting.count();
    let top = page.scroll.top_line(last_top, height);
    // At the end of the log, the rest of the line that does not fit fills the rows above those that do.
    let is_at_end = top == last_top;
    let wrapped = log.lines[top.saturating_sub(usize::from(is_at_end))..]
        .iter()
        .flat_map(|(line, tone)| wrap(line, width).into_iter().map(move |part| marked(&part, *tone, page)));
    let mut lines: Vec<Text> = wrapped.take(if is_at_end { usize::MAX } else { height }).collect();
    lines.drain(..lines.len().saturating_sub(height));
    canvas.put_lines(area, &lines);
}

fn title(app: &App, page: &LogPage) -> Text {
    let (jobs, title) = (&app.data.jobs, Text::new(format!("Log of {}", page.task), Tone::Strong));
    let Some(row) = jobs.tasks.rows.iter().chain(&jobs.list.rows).find(|row| row.id == page.task) else {
        return title;
    };
    // The result of a search needs the room.
    let has_note = !row.note.is_empty() && page.pattern.is_empty();
    let note = if has_note { format!(", {}", row.note) } else { String::new() };
    title.and("  ", Tone::Plain).then(job_state(row)).and(note, Tone::Plain)
}

fn marked(mut rest: &str, tone: Tone, page: &LogPage) -> Text {
    let mut text = Text::default();
    while let Some(found) = page.find_in(rest) {
        text = text.and(&rest[..found.start], tone).and(&rest[found.clone()], Tone::Found);
        rest = &rest[found.end..];
    }
    text.and(rest, tone)
}
