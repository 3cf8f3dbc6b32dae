//! Draws the lines outside the panes: the cluster summary at the top, key hints and status at the bottom.

use protocol::view::{NodeState, ProcessState, View};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;

use crate::app::App;
use crate::draw::text::{format_time, put, put_right};
use crate::draw::{details, layout::split_left};
use crate::keys::BINDINGS;

/// Draws the one-line cluster summary or, if the agent is unreachable, the reason.
pub(super) fn header(buffer: &mut Buffer, area: Rect, app: &App) {
    if let Some(reason) = &app.unreachable {
        let as_of = match &app.view {
            Some(view) => format!(" (as of {})", format_time(view.taken_at_unix_ms, app.utc_offset_s)),
            None => String::new(),
        };
        let style = app.theme.alarm().patch(app.theme.selected());
        let rest = put(buffer, area, &format!(" agent not reachable{as_of}: {reason}"), style);
        buffer.set_style(rest, style);
        return;
    }
    let Some(view) = &app.view else {
        put(buffer, area, " homing: waiting for the agent", app.theme.plain());
        return;
    };
    let time = format_time(view.taken_at_unix_ms, app.utc_offset_s);
    // Show only hours and minutes: seconds would keep repainting an idle screen.
    let right = format!(" {}{} ", if app.paused { "PAUSED  " } else { "" }, &time[..5]);
    let summary_width = area.width.saturating_sub(u16::try_from(right.len()).unwrap_or(u16::MAX));
    let (summary, _) = split_left(area, summary_width);
    let rest = put(buffer, summary, &format!(" {}", view.cluster), app.theme.heading());
    put(buffer, rest, &cluster_summary(view), app.theme.plain());
    put_right(buffer, area, &right, if app.paused { app.theme.alarm() } else { app.theme.plain() });
}

/// Draws as many key hints as fit.
pub(super) fn hints(buffer: &mut Buffer, area: Rect, app: &App) {
    let mut rest = area;
    for binding in BINDINGS {
        let (Some(hint), Some(key)) = (binding.hint, binding.keys.first()) else { continue };
        let key = key.to_string();
        if usize::from(rest.width) < key.len() + hint.len() + 2 {
            break;
        }
        rest = put(buffer, rest, " ", app.theme.plain());
        rest = put(buffer, rest, &key, app.theme.key());
        rest = put(buffer, rest, &format!(" {hint}"), app.theme.plain());
    }
}

/// Draws the latest notice, or else a summary of the selected process, with the refresh rate on the right.
pub(super) fn status(buffer: &mut Buffer, area: Rect, app: &App) {
    let rate = format!(" {} Hz ", app.rate_hz());
    let (text_area, rate_area) =
        split_left(area, area.width.saturating_sub(u16::try_from(rate.len()).unwrap_or(u16::MAX)));
    put_right(buffer, rate_area, &rate, app.theme.plain());
    if let Some(notice) = &app.notice {
        let (sign, style) = if notice.is_error { ("! ", app.theme.alarm()) } else { ("", app.theme.plain()) };
        put(buffer, text_area, &format!(" {sign}{}", notice.text), style);
    } else if let Some(process) = app.selected_process() {
        put(buffer, text_area, &format!(" {}", details::summary_line(process)), app.theme.plain());
    }
}

fn cluster_summary(view: &View) -> String {
    let reachable = view.nodes.iter().filter(|node| node.state == NodeState::Ok).count();
    let mut text = format!(" at {}  nodes {reachable}/{}", view.node, view.nodes.len());
    let states = [ProcessState::Home, ProcessState::Away, ProcessState::Moving, ProcessState::Frozen];
    for state in states {
        let count = view.processes.iter().filter(|process| process.state == state).count();
        // Show the rare states only when their count is not zero.
        if count > 0 || matches!(state, ProcessState::Home | ProcessState::Away) {
            text.push_str(&format!("  {} {count}", state.label()));
        }
    }
    text
}
