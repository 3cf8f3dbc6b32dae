//! Draws the lines that all views share: the summary, the names of the views, alarms, messages and key hints.

use protocol::view::{NodeState, TaskCounts};
use ratatui::layout::Rect;
use strum::VariantArray;

use super::canvas::{Canvas, take_bottom, take_right, take_top};
use crate::app::App;
use crate::app::mouse::Hit;
use crate::data::Data;
use crate::data::alarms::alarms;
use crate::event::Key;
use crate::format::format_cores;
use crate::keys::KEY_BINDINGS;
use crate::tables::Tab;
use crate::text::{Text, wrap};
use crate::theme::Tone;

/// Alarms get one line for each this many rows of the view.
const ROWS_PER_ALARM_LINE: u16 = 14;

/// The reason why the agent is unreachable gets up to one line for each this many rows.
const ROWS_PER_ERROR_LINE: u16 = 8;

/// Maximum number of lines of a message.
const NOTICE_LINES_MAX: usize = 6;

/// Takes rows from the top of `body` for the state of the cluster or, if the agent is unreachable, the reason.
pub(super) fn draw_summary(canvas: &mut Canvas<'_>, body: &mut Rect, app: &App) {
    let data = &app.data;
    if let Some(reason) = &app.agent_error {
        let as_of = if data.has_view() {
            format!(" (as of {})", data.time(data.view.taken_at_unix_ms))
        } else {
            String::new()
        };
        let text = format!("agent not reachable{as_of}: {reason}");
        let lines = wrap(&text, usize::from(body.width).saturating_sub(1));
        for line in lines.iter().take(usize::from(body.height.div_ceil(ROWS_PER_ERROR_LINE))) {
            canvas.put(take_top(body, 1), &Text::new(format!(" {line}"), Tone::Bad));
        }
    } else if data.has_view() {
        let mut area =
            canvas.put(take_top(body, 1), &Text::new(format!(" {}", data.view.cluster), Tone::Heading));
        for figure in summary_figures(data) {
            if figure.width() <= usize::from(area.width) {
                area = canvas.put(area, &figure);
            }
        }
    } else {
        canvas.put(take_top(body, 1), &Text::plain(" homing: waiting for the agent"));
    }
}

fn summary_figures(data: &Data) -> Vec<Text> {
    let view = &data.view;
    let figure =
        |name: &str, value: String| Text::new(format!("  {name} "), Tone::Dim).and(value, Tone::Plain);
    let healthy = view.nodes.iter().filter(|node| node.state == NodeState::Ok).count();
    let mut figures = vec![
        figure("nodes", format!("{healthy}/{}", view.nodes.len())),
        figure("cores", format!("{}/{} busy", format_cores(data.cores.busy), format_cores(data.cores.total))),
    ];
    if let Some(queue) = &view.queue {
        let TaskCounts { running, waiting, held, failed, .. } = queue.total;
        let mut tasks = figure("tasks", format!("{running} run, {} wait", waiting.saturating_sub(held)));
        if held > 0 {
            tasks = tasks.and(format!(", {held} held"), Tone::Plain);
        }
        figures.push(if failed > 0 {
            tasks.and(",", Tone::Plain).and(format!(" {failed} failed"), Tone::Bad)
        } else {
            tasks
        });
    }
    let memory = view.nodes.iter().filter_map(|node| node.mem_used_bytes.zip(node.mem_total_bytes));
    let (used, total) =
        memory.fold((0.0, 0.0), |sum: (f64, f64), (used, total)| (sum.0 + used as f64, sum.1 + total as f64));
    if total > 0.0 {
        figures.push(figure("mem", format!("{:.0}%", used / total * 100.0)));
    }
    let servers = view.servers();
    if servers.total > 0 {
        figures.push(figure("servers", format!("{}/{}", servers.up, servers.total)));
    }
    figures
}

/// Draws the names of the views, and who is looking from where.
pub(super) fn draw_tabs(canvas: &mut Canvas<'_>, mut area: Rect, app: &App) {
    for (tab, digit) in Tab::VARIANTS.iter().zip('1'..='9') {
        let name = if *tab == app.focus.tab() {
            Text::new(format!("[{digit} {tab}]"), Tone::Heading)
        } else {
            Text::new(format!(" {digit}"), Tone::Accent).and(format!(" {tab} "), Tone::Plain)
        };
        area = canvas.put_button(area, &name, Hit::Key(Key::Char(digit)));
    }
    let view = &app.data.view;
    let user = view.viewer.as_ref().map_or("", |viewer| viewer.user.as_str());
    let mut state = Text::new(if app.paused.is_some() { "PAUSED  " } else { "" }, Tone::Bad);
    if app.table(app.focus).settings().only_mine {
        state = state.and("only mine  ", Tone::Accent);
    }
    if app.data.has_view() {
        state = state.and(format!("{user}@{} ", view.node), Tone::Dim);
    }
    canvas.put_right(area, &state);
}

/// Takes rows from the top of `body` for the alarms, if there are any.
pub(super) fn draw_alarms(canvas: &mut Canvas<'_>, body: &mut Rect, app: &App) {
    let alarms = alarms(&app.data);
    let mut pending = alarms.as_slice();
    for lines_left in (0..body.height.div_ceil(ROWS_PER_ALARM_LINE)).rev() {
        if pending.is_empty() {
            break;
        }
        let mut line = take_top(body, 1);
        let more = take_right(&mut line, if lines_left == 0 { " +999 more".len() } else { 0 });
        let whole_width = line.width;
        while let Some(((text, tone), later)) = pending.split_first() {
            let alarm = Text::new(format!(" ! {text} "), *tone);
            if line.is_empty() || (alarm.width() > usize::from(line.width) && line.width < whole_width) {
                break;
            }
            line = canvas.put(line, &alarm);
            pending = later;
        }
        if !pending.is_empty() {
            canvas.put_right(more, &Text::new(format!("+{} more ", pending.len()), Tone::Warning));
        }
    }
}

/// Draws the latest message over the last rows of `body`, so that the tables keep their places.
pub(super) fn draw_notice(canvas: &mut Canvas<'_>, mut body: Rect, app: &App) {
    let Some(notice) = &app.notice else { return };
    let (sign, tone) = if notice.is_error { ("! ", Tone::Bad) } else { ("", Tone::Strong) };
    let lines = wrap(&format!("{sign}{}", notice.text.trim_end()), usize::from(body.width).saturating_sub(2));
    let lines: Vec<Text> =
        lines.iter().take(NOTICE_LINES_MAX).map(|line| Text::new(format!(" {line}"), tone)).collect();
    let area = take_bottom(&mut body, lines.len());
    canvas.clear(area);
    canvas.put_lines(area, &lines);
}

/// Draws the keys that apply to the selected row. Those for help and for quitting are always there.
pub(super) fn draw_hints(canvas: &mut Canvas<'_>, mut area: Rect, app: &App) {
    let fixed = take_right(&mut area, " ? help  q quit ".len());
    draw_keys(canvas, fixed, [(Key::Char('?'), "help"), (Key::Char('q'), "quit")]);
    let offered = KEY_BINDINGS.iter().filter_map(|binding| Some((binding.key, app.offer(binding.action)?)));
    draw_keys(canvas, area, offered.filter(|(_, hint)| !hint.is_empty()));
}

/// Draws as many keys with their hints as fit.
pub(super) fn draw_keys(
    canvas: &mut Canvas<'_>,
    mut area: Rect,
    keys: impl IntoIterator<Item = (Key, &'static str)>,
) {
    for (key, hint) in keys {
        let text = Text::new(format!(" {key}"), Tone::Heading).and(format!(" {hint} "), Tone::Plain);
        if text.width() > usize::from(area.width) {
            break;
        }
        area = canvas.put_button(area, &text, Hit::Key(key));
    }
}
