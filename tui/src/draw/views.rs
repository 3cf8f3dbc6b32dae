//! Lays out a view: its tables one below the other, and a panel about the selected row beside or below them.

use itertools::Itertools;
use protocol::api::jobs::JobRow;
use protocol::view::NodeState;
use ratatui::layout::Rect;

use super::canvas::{Canvas, take_bottom, take_left, take_right, take_top};
use super::details::LABEL_WIDTH;
use super::log::draw_log;
use super::panels::{DETAILS_MARGINS, draw_cluster_load, draw_details, draw_matrix};
use super::table::draw_table;
use crate::app::App;
use crate::app::log_page::LogPage;
use crate::app::mouse::Hit;
use crate::data::Subject;
use crate::data::flows::FlowRow;
use crate::data::jobs::has_ended;
use crate::event::PROCESSES_MAX;
use crate::graph::block;
use crate::scroll::Scroll;
use crate::tables::flows::ARROW_LEGEND;
use crate::tables::{Pane, Tab};
use crate::text::{Text, wrap};
use crate::theme::Tone;

/// From this width, the panel stands beside the tables.
const SIDE_PANEL_COLUMNS_MIN: u16 = 140;

/// A lower view has no panel below its tables.
const LOWER_PANEL_ROWS_MIN: usize = 12;

/// A lower view shows its least important table only while that has the focus.
const ALL_TABLES_ROWS_MIN: u16 = 22;

/// A low Cluster view shows flows if one is this fast, or if the other tables have at most [`FEW_ROWS`] rows together.
const NOTABLE_BYTES_PER_S: f32 = 3e3;
const FEW_ROWS: usize = 12;

/// A heading, the column titles and one row.
const PANE_ROWS_MIN: usize = 3;

/// A larger cluster gets a line with one cell for each node.
const NODES_WITHOUT_STRIP_MAX: usize = 16;

pub(super) fn draw_view(canvas: &mut Canvas<'_>, mut area: Rect, app: &App) {
    let tab = app.focus.tab();
    let (width, height) = (usize::from(area.width), usize::from(area.height));
    let is_wide = area.width >= SIDE_PANEL_COLUMNS_MIN;
    let panel = if is_wide && tab == Tab::Jobs {
        // Both the reasons in the table and the lines of a log need the width.
        take_bottom(
            &mut area,
            height - (app.table(Pane::Jobs).rows().len() + 3).clamp(height / 3, height * 3 / 5),
        )
    } else if is_wide {
        let panel = take_right(&mut area, width / 3);
        take_right(&mut area, 1);
        panel
    } else {
        let rows = match tab {
            _ if height < LOWER_PANEL_ROWS_MIN => 0,
            Tab::Cluster | Tab::Events => 0,
            Tab::Jobs => height * 2 / 5,
            Tab::Processes => height / 3 + 1,
            Tab::Flows => (height / 3).min(app.data.view.nodes.len() + 2),
        };
        take_bottom(&mut area, rows)
    };
    let is_shown = |&pane: &Pane| match pane {
        _ if pane == app.focus => true,
        _ if pane.is_optional() => app.table(pane).total > 0,
        Pane::BusyFlows if area.height < ALL_TABLES_ROWS_MIN => has_notable_flow(app),
        Pane::Users | Pane::Callers => area.height >= ALL_TABLES_ROWS_MIN,
        _ => true,
    };
    let panes: Vec<Pane> = tab.panes().filter(is_shown).collect();
    let hidden = [Pane::BusyFlows, Pane::Users].into_iter().filter(|pane| !panes.contains(pane));
    let hidden = hidden.map(|pane| app.table(pane).spec.title).join(" and ");
    let heights = pane_heights(app, &panes, usize::from(area.height));
    for (pane, rows) in panes.into_iter().zip(heights) {
        let note = match pane_note(app, pane) {
            note if note.is_empty() && pane == Pane::BusyPrograms && !hidden.is_empty() => {
                format!("Tab also leads to {hidden}")
            }
            note => note,
        };
        draw_pane(canvas, take_top(&mut area, rows), app, pane, &note);
    }
    if !panel.is_empty() {
        draw_panel(canvas, panel, app, is_wide);
    }
}

/// Returns whether the flows deserve rows that jobs and processes could use.
fn has_notable_flow(app: &App) -> bool {
    let is_busy = |flow: &FlowRow| flow.port.is_some() || flow.bytes_per_s >= Some(NOTABLE_BYTES_PER_S);
    let others = [Pane::Nodes, Pane::Moves, Pane::ActiveJobs, Pane::BusyPrograms];
    let has_room = others.iter().map(|pane| app.table(*pane).rows().len()).sum::<usize>() <= FEW_ROWS;
    app.data.flows.rows.iter().any(|flow| has_room || is_busy(flow))
}

fn draw_panel(canvas: &mut Canvas<'_>, mut area: Rect, app: &App, is_wide: bool) {
    let height = usize::from(area.height);
    match (app.focus.tab(), app.readable_log()) {
        (Tab::Cluster, _) => draw_cluster_load(canvas, take_top(&mut area, height / 4), &app.data),
        (Tab::Flows, _) => {
            let rows = if is_wide { (height / 2).min(app.data.view.nodes.len() + 3) } else { height };
            draw_matrix(canvas, take_top(&mut area, rows), app);
        }
        (Tab::Jobs, Some(task)) if is_wide => {
            let columns = usize::from(area.width) * 2 / 3;
            draw_log(canvas, take_left(&mut area, columns), app, &LogPage::new(task));
            take_left(&mut area, 1);
        }
        (Tab::Jobs, Some(task)) => {
            let rows = match app.subject() {
                Subject::Job(job) => reason_rows(job, usize::from(area.width)),
                _ => 0,
            };
            draw_details(canvas, take_top(&mut area, rows), app, &Scroll::default());
            draw_log(canvas, take_top(&mut area, height), app, &LogPage::new(task));
        }
        _ => {}
    }
    if !area.is_empty() {
        draw_details(canvas, area, app, &Scroll::default());
    }
}

/// Returns the rows that a job's details need for its whole note, or 0 if the heading of its log shows that.
fn reason_rows(job: &JobRow, width: usize) -> usize {
    if job.note.is_empty() || (has_ended(job) && job.note.len() <= width / 2) {
        return 0;
    }
    1 + wrap(&job.note, width.saturating_sub(DETAILS_MARGINS + LABEL_WIDTH)).len()
}

/// Divides the rows: a minimum for each pane, then equal shares up to what each needs, and the rest for the main one.
/// The nodes get a double share.
fn pane_heights(app: &App, panes: &[Pane], mut left: usize) -> Vec<usize> {
    let needs = |&pane: &Pane| 2 + app.table(pane).rows().len() + usize::from(has_strip(app, pane));
    let needs: Vec<usize> = panes.iter().map(needs).collect();
    let mut heights = vec![0; panes.len()];
    let mut order: Vec<usize> = (0..panes.len()).collect();
    order.sort_by_key(|&index| (panes[index] != app.focus, panes[index] == Pane::Moves));
    for index in order {
        let minimum = needs[index].min(PANE_ROWS_MIN);
        if minimum <= left || panes[index] == app.focus {
            heights[index] = minimum.min(left);
            left -= heights[index];
        }
    }
    while left > 0 {
        let growing = (0..panes.len()).filter(|&index| (1..needs[index]).contains(&heights[index]));
        let share = |&index: &usize| heights[index] / if panes[index] == Pane::Nodes { 2 } else { 1 };
        let Some(lowest) = growing.min_by_key(share) else { break };
        heights[lowest] += 1;
        left -= 1;
    }
    let main = panes.iter().position(|pane| *pane == app.focus.tab().main_pane());
    heights[main.unwrap_or(0)] += left;
    heights
}

fn has_strip(app: &App, pane: Pane) -> bool {
    pane == Pane::Nodes && app.data.view.nodes.len() > NODES_WITHOUT_STRIP_MAX
}

fn draw_pane(canvas: &mut Canvas<'_>, mut area: Rect, app: &App, pane: Pane, note: &str) {
    if area.is_empty() {
        return;
    }
    canvas.hits.push((area, Hit::Pane(pane)));
    if area.height > 1 {
        canvas.put_heading(&mut area, pane_title(app, pane), note);
    }
    if has_strip(app, pane) && area.height > 2 {
        canvas.put(take_top(&mut area, 1), &node_strip(app));
    }
    draw_table(canvas, area, app, pane);
}

fn pane_title(app: &App, pane: Pane) -> Text {
    let table = app.table(pane);
    let settings = table.settings();
    let (shown, total) = match pane {
        // The tasks of the unfolded array are no further jobs.
        Pane::Jobs => {
            let jobs = app.data.jobs.list.rows.len();
            (table.rows().iter().filter(|row| row.index < jobs).count(), jobs)
        }
        _ => (table.rows().len(), table.total),
    };
    let count = if shown == total { format!(" {shown}") } else { format!(" {shown} of {total}") };
    let tone = if pane == app.focus { Tone::Heading } else { Tone::Strong };
    let mut title = Text::new(table.spec.title, tone).and(count, Tone::Dim);
    if !settings.filter.is_empty() {
        title = title.and(format!("  /{}", settings.filter.text), Tone::Accent);
    }
    match settings.sort_column {
        Some(column) => {
            let direction = if table.is_ascending(&app.data, column) { '▲' } else { '▼' };
            title.and(format!("  {direction} {}", table.spec.columns[column].title), Tone::Accent)
        }
        None if settings.is_reversed => title.and("  reversed", Tone::Accent),
        None => title,
    }
}

fn pane_note(app: &App, pane: Pane) -> String {
    let jobs = &app.data.jobs;
    match pane {
        Pane::Nodes => app.data.cores.summary(),
        Pane::BusyFlows | Pane::Flows => match &app.data.flows_error {
            Some(error) => format!("not up to date: {error}"),
            None => ARROW_LEGEND.to_owned(),
        },
        Pane::BusyPrograms | Pane::Programs if app.data.view.processes.len() >= PROCESSES_MAX => {
            format!("no more than {PROCESSES_MAX} are listed")
        }
        Pane::Jobs | Pane::ActiveJobs => {
            let shows_tasks = app.table(pane).settings().unfolded.is_some();
            let (list, noun) = if shows_tasks { (&jobs.tasks, "tasks") } else { (&jobs.list, "jobs") };
            match jobs.list.error.as_ref().or(list.error.as_ref()) {
                Some(error) => format!("not up to date: {error}"),
                None if list.more > 0 => format!("{} more {noun} are not listed", list.more),
                None => String::new(),
            }
        }
        _ => String::new(),
    }
}

/// Returns one cell for each node: its load, or `!` if it does not respond.
fn node_strip(app: &App) -> Text {
    app.data.view.nodes.iter().fold(Text::new("  all ", Tone::Dim), |strip, node| match node.state {
        NodeState::Ok => {
            strip.and(String::from(block(node.cpu_percent.unwrap_or(0.0) / 100.0)), Tone::Accent)
        }
        _ => strip.and("!", Tone::Bad),
    })
}
