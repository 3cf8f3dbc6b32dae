//! Draws the lines outside the panes: the cluster summary at the top, key hints and status at the bottom.

use protocol::view::{NodeState, ProcessState, View};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;

use crate::app::App;
use crate::draw::details;
use crate::draw::text::{format_time, put_text, put_text_right};
use crate::keys::KEY_BINDINGS;
use crate::theme::{PLAIN, SELECTED_STYLE};

/// Draws the one-line cluster summary or, if the agent is unreachable, the reason.
pub(super) fn draw_header(buffer: &mut Buffer, area: Rect, app: &App) {
    if let Some(reason) = &app.agent_error {
        let as_of = match &app.view {
            Some(view) => format!(" (as of {})", format_time(view.taken_at_unix_ms, app.utc_offset_s)),
            None => String::new(),
        };
        let style = app.theme.alarm().patch(SELECTED_STYLE);
        let rest = put_text(buffer, area, &format!(" agent not reachable{as_of}: {reason}"), style);
        buffer.set_style(rest, style);
        return;
    }
    let Some(view) = &app.view else {
        put_text(buffer, area, " homing: waiting for the agent", PLAIN);
        return;
    };
    let time = format_time(view.taken_at_unix_ms, app.utc_offset_s);
    // Show only hours and minutes: seconds would keep repainting an idle screen.
    let right = format!(" {}{} ", if app.paused { "PAUSED  " } else { "" }, &time[..5]);
    let summary = put_text_right(buffer, area, &right, if app.paused { app.theme.alarm() } else { PLAIN });
    let rest = put_text(buffer, summary, &format!(" {}", view.cluster), app.theme.heading());
    put_text(buffer, rest, &cluster_summary(view), PLAIN);
}

/// Draws as many key hints as fit.
pub(super) fn draw_key_hints(buffer: &mut Buffer, area: Rect, app: &App) {
    let mut rest = area;
    for binding in KEY_BINDINGS.iter().filter(|binding| !binding.hint_label.is_empty()) {
        let (key, hint) = (binding.keys[0].to_string(), binding.hint_label);
        if usize::from(rest.width) < key.len() + hint.len() + 2 {
            break;
        }
        rest = put_text(buffer, rest, " ", PLAIN);
        rest = put_text(buffer, rest, &key, app.theme.heading());
        rest = put_text(buffer, rest, &format!(" {hint}"), PLAIN);
    }
}

/// Draws the status line: the latest message to the user, or else a summary of the selected process, with the
/// refresh rate on the right.
pub(super) fn draw_status_line(buffer: &mut Buffer, area: Rect, app: &App) {
    let text_area = put_text_right(buffer, area, &format!(" {} Hz ", app.refresh_rate_hz()), PLAIN);
    if let Some(notice) = &app.notice {
        let (sign, style) = if notice.is_error { ("! ", app.theme.alarm()) } else { ("", PLAIN) };
        put_text(buffer, text_area, &format!(" {sign}{}", notice.text), style);
    } else if let Some(process) = app.selected_process() {
        put_text(buffer, text_area, &format!(" {}", details::summary_line(process)), PLAIN);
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
