//! The table of jobs, with the tasks of the unfolded array.

use std::cmp::Reverse;

use itertools::Itertools;
use machine::reason::{Reason, ReasonCode};
use protocol::api::jobs::JobRow;

use super::runs;
use crate::data::jobs::{has_ended, has_failed, has_failures, is_held, task_count};
use crate::data::{Data, Subject};
use crate::format::{format_bytes, short_command};
use crate::graph::stacked_bar;
use crate::table::spec::Width::{Fit, Flexible};
use crate::table::spec::{CellInput, Column, Row, RowOptions, TableSpec, Value, row_key};
use crate::text::Text;
use crate::theme::Tone;

const TASK_BAR_WIDTH_MAX: usize = 8;

pub(super) static JOBS: TableSpec = ALL_JOBS;

pub(super) static ACTIVE_JOBS: TableSpec =
    TableSpec { title: "Active jobs", placeholder: "no job runs or waits", rows: active_rows, ..ALL_JOBS };

const ALL_JOBS: TableSpec = TableSpec {
    title: "Jobs",
    placeholder: "no jobs in the last hour: queue one with  homing submit -- COMMAND",
    tree_column: 0,
    revision: |data| data.revisions.jobs,
    rows,
    subject: |data, index| Subject::Job(data.jobs.row(index)),
    columns: &[
        Column::text("JOB", Fit(18), 0, "yours come first; 88_7 is task 7 of the array 88", |data, index| {
            Value::Text(&data.jobs.row(index).id)
        }),
        Column::text("NAME", Fit(14), 1, "the job's name, or else its command", |data, index| {
            Value::Text(job_name(data.jobs.row(index)))
        })
        .shown_as(|cell| {
            let has_ended = has_ended(cell.data.jobs.row(cell.index));
            Text::new(cell.value.format(), if has_ended { Tone::Dim } else { Tone::Plain })
        }),
        Column::user(2, |data, index| Value::Text(&data.jobs.row(index).user)),
        Column::text(
            "STATE",
            Fit(9),
            0,
            "waiting, held, running, done, FAILED, LOST or cancelled",
            |data, index| Value::Text(state_words(data.jobs.row(index))),
        )
        .shown_as(|cell| job_state(cell.data.jobs.row(cell.index))),
        Column::text(
            "TASKS",
            Fit(22),
            3,
            "█ done, ! failed, > running, · waiting; ended tasks of all",
            |data, index| {
                let job = data.jobs.row(index);
                if job.array.is_some() { Value::Whole(task_count(job)) } else { Value::None }
            },
        )
        .drawn_as(show_tasks),
        Column::text(
            "AT",
            Fit(12),
            5,
            "its busiest node and the number of others, or the home where it ended",
            |data, index| {
                let job = data.jobs.row(index);
                let of_a_task = || {
                    let process = (job.running > 0).then(|| data.processes_of(job).next())?;
                    process.map(|process| &process.at)
                };
                let at = job.at.as_ref().or(job.nodes.first()).or(job.home.as_ref()).or_else(of_a_task);
                Value::optional_text(at.map(String::as_str))
            },
        )
        .shown_as(show_location),
        Column::number("RAN", 4, "time since its start, or from start to end", |data, index| {
            let job = data.jobs.row(index);
            match (job.started_unix_ms.map(|start| start.saturating_add(job.suspended_ms)), job.ended_unix_ms)
            {
                (Some(start), Some(end)) => Value::Milliseconds(end.saturating_sub(start)),
                (Some(start), None) => Value::ElapsedMs(data.ms_since(start)),
                (None, _) => Value::None,
            }
        }),
        Column::number("LEFT", 5, "time until a running task reaches its time limit", |data, index| {
            time_to_limit_ms(data, data.jobs.row(index)).map_or(Value::None, Value::ElapsedMs)
        }),
        Column::number(
            "ETA",
            6,
            "time until an array ends, from the mean time of its ended tasks",
            |data, index| time_to_end_ms(data, data.jobs.row(index)).map_or(Value::None, Value::ElapsedMs),
        ),
        Column::number("GAIN", 6, runs::GAIN_HELP, |data, index| {
            runs::gain(data.run_of_job(data.jobs.row(index)))
        }),
        Column::number("COVERED", 9, runs::COVERED_HELP, |data, index| {
            runs::covered(data.run_of_job(data.jobs.row(index)))
        }),
        Column::number("CORES", 8, "cores requested for each task", |data, index| {
            Value::Whole(data.jobs.row(index).cpus.into())
        }),
        Column::number("GPUS", 5, "GPUs requested for each task", |data, index| {
            match data.jobs.row(index).gpus {
                0 => Value::None,
                count => Value::Whole(count.into()),
            }
        }),
        Column::number(
            "PEAK MEM",
            7,
            "highest memory use, of the memory requested for each task",
            |data, index| peak_memory(data.jobs.row(index)).map_or(Value::None, Value::Bytes),
        )
        .shown_as(|cell| Text::plain(memory_text(cell.data.jobs.row(cell.index)))),
        Column::text("WHY", Flexible(21), 0, "why it waits, or how it ended", |data, index| {
            Value::optional_text(Some(data.jobs.row(index).note.as_str()))
        })
        .shown_as(show_note),
    ],
};

pub(crate) fn job_name(job: &JobRow) -> &str {
    job.name.as_deref().unwrap_or_else(|| short_command(&job.command))
}

/// Returns the state of a job or task as a word, in capitals if it has failed.
pub(crate) fn job_state(job: &JobRow) -> Text {
    match job.state.as_str() {
        state if has_failed(job) => Text::new(state.to_uppercase(), Tone::Bad),
        state @ ("starting" | "running") => Text::new(state, Tone::Good),
        state @ ("held" | "suspended") => Text::new(state, Tone::Warning),
        state @ "waiting" => Text::plain(state),
        state => Text::new(state, Tone::Dim),
    }
}

/// Returns the state as filters see it: whatever the alarm counts as a failure also has the word `failed`.
fn state_words(job: &JobRow) -> &str {
    match job.state.as_str() {
        state if !has_failures(job) => state,
        "waiting" => "waiting failed",
        "held" => "held failed",
        "suspended" => "suspended failed",
        "starting" => "starting failed",
        "running" => "running failed",
        "lost" => "lost failed",
        state => state,
    }
}

/// Returns the peak memory and the requested memory, if any, such as `1.2G of 2.0G`.
pub(crate) fn memory_text(job: &JobRow) -> String {
    let Some(peak) = peak_memory(job) else { return String::new() };
    [peak].into_iter().chain(Some(job.memory_bytes).filter(|&bytes| bytes > 0)).map(format_bytes).join(" of ")
}

fn peak_memory(job: &JobRow) -> Option<u64> {
    // An array's current use is the sum of its tasks, which cannot be compared with what one task asked for.
    let current = job.memory_used_bytes.filter(|_| job.array.is_none());
    job.usage.as_ref().filter(|usage| usage.is_measured()).map(|usage| usage.peak_memory_bytes).max(current)
}

fn time_to_limit_ms(data: &Data, job: &JobRow) -> Option<u64> {
    let start = job.started_unix_ms.filter(|_| job.array.is_none() && job.state == "running")?;
    Some(job.time_limit_ms?.saturating_sub(data.ms_since(start.saturating_add(job.suspended_ms))))
}

fn time_to_end_ms(data: &Data, job: &JobRow) -> Option<u64> {
    let usage = job.usage.as_ref().filter(|_| job.array.is_some())?;
    let mean_ms = usage.run_ms.checked_div(u64::from(job.done) + u64::from(job.failed))?;
    // If no task has ended for this long, the mean says nothing about those that run.
    if data.ms_since(usage.ended_unix_ms) > mean_ms.saturating_mul(2) {
        return None;
    }
    mean_ms.saturating_mul(u64::from(job.waiting) + u64::from(job.running)).checked_div(job.running.into())
}

fn show_location(cell: &CellInput<'_>) -> Text {
    match cell.data.jobs.row(cell.index).nodes.len() {
        0 | 1 => Text::plain(cell.value.format()),
        count => Text::plain(cell.value.format()).and(format!("+{}", count - 1), Tone::Dim),
    }
}

fn show_tasks(cell: &CellInput<'_>) -> Text {
    let Value::Whole(total) = cell.value else { return Text::default() };
    let job = cell.data.jobs.row(cell.index);
    let parts = [(job.done, "█", Tone::Good), (job.failed, "!", Tone::Bad), (job.running, ">", Tone::Accent)];
    let parts = parts.map(|(count, symbol, tone)| (count as f32, symbol, tone));
    let ended = u64::from(job.done) + u64::from(job.failed);
    // In a small array, each cell is one task.
    let width = usize::try_from(total).unwrap_or(usize::MAX).min(TASK_BAR_WIDTH_MAX);
    stacked_bar(&parts, total as f32, 1.0, width).and(format!(" {ended}/{total}"), Tone::Plain)
}

fn show_note(cell: &CellInput<'_>) -> Text {
    let job = cell.data.jobs.row(cell.index);
    let may_resume = is_held(job) && cell.data.viewer_may(|viewer| viewer.may_control(&job.user));
    let is_said = |reason: &Reason| match reason.code {
        ReasonCode::Held => may_resume,
        ReasonCode::FailedTasks => job.array.is_some(),
        _ => false,
    };
    let parts = job.note_parts().into_iter().filter(|reason| !is_said(reason)).map(String::from);
    let note = may_resume.then(|| "held (H resumes)".to_owned()).into_iter().chain(parts).join("; ");
    if job.array.is_none() || !has_failures(job) {
        return Text::plain(note);
    }
    let separator = if note.is_empty() { "" } else { "; " };
    Text::new(format!("{} failed", job.failed), Tone::Bad).and(separator, Tone::Plain).and(note, Tone::Plain)
}

fn active_rows(data: &Data, _: RowOptions) -> Vec<Row> {
    let mut rows = rows(data, RowOptions::default());
    rows.retain(|row| !has_ended(data.jobs.row(row.index)));
    rows
}

fn rows(data: &Data, options: RowOptions) -> Vec<Row> {
    let jobs = &data.jobs.list.rows;
    let mut rows = Row::list(jobs.iter().map(|job| &job.id));
    rows.sort_by_cached_key(|row| {
        let job = &jobs[row.index];
        let number = job.id.parse::<u64>().unwrap_or(0);
        // Active jobs are in the order of submission, and ended ones newest first.
        let ended = has_ended(job).then_some(Reverse(number));
        (!data.is_viewer(&job.user), ended, number)
    });
    let array = jobs.iter().position(|job| job.id == data.jobs.tasks_of);
    if array.is_some() && options.unfolded == Some(row_key(&data.jobs.tasks_of)) {
        let tasks = data.jobs.tasks.rows.iter().zip(jobs.len()..);
        rows.extend(tasks.map(|(task, index)| Row::new(row_key(&task.id), index, array)));
    }
    rows
}
