//! `squeue`: lists the unfinished jobs.

mod sorted;

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::Path;

use machine::accounts::look_up_group_name;
use machine::clock::unix_ms;
use machine::exit::{Failure, OrFail};
use protocol::api::details::{DetailedState, TaskDetails};

use crate::columns::FieldKind::{Plain, PrivateText, Text};
use crate::columns::{Field, Layout};
use crate::getopt::{Given, OptionError};
use crate::interface::SQUEUE;
use crate::output::Output;
use crate::selection::{Dependencies, LISTED_AFTER_END_MS, Selection};
use crate::task_text::{self as text, PENDING, private};
use crate::values::{format_mebibytes, format_memory, format_short_time};
use crate::{clock, refusal};
use sorted::{Order, SortedLines};

/// The options of one command, and the lines that it has so far.
pub(crate) struct Listing {
    selection: Selection,
    layout: Layout<TaskDetails>,
    header: String,
    lines: SortedLines,
}

pub(crate) async fn run(args: Vec<OsString>, socket: &Path) -> Result<(), Failure> {
    let mut listing = Listing::parse(args)?;
    let (mut agent, mut pages) = (crate::connect(socket).await?, listing.selection.pages());
    let shows_dependencies = listing.layout.fields().any(|field| field.name == "Dependency");
    let (mut dependencies, mut is_empty) = (Dependencies::default(), true);
    while let Some(mut tasks) = pages.fetch(&mut agent).await? {
        is_empty &= tasks.is_empty();
        if shows_dependencies {
            dependencies.remove_fulfilled(&mut agent, &mut tasks).await?;
        }
        tasks.into_iter().try_for_each(|task| listing.add(task))?;
    }
    let query = &listing.selection.query;
    if is_empty && query.jobs.len() == 1 && query.uids.is_empty() && query.names.is_empty() {
        return Err(refusal("Invalid job id specified"));
    }
    Output::new().print_with(|writer| listing.write_to(writer))
}

impl Listing {
    pub(crate) fn parse(args: Vec<OsString>) -> Result<Listing, OptionError> {
        let options = SQUEUE.options(args)?;
        let find = |name: &str| options.iter().rfind(|given| given.name == name);
        let mut selection = Selection::default();
        options.iter().try_for_each(|given| selection.set(given))?;
        let mut layout = Layout::of_option(FIELDS, &format_option(&options))?;
        if find("noconvert").is_some() {
            layout.replace_fields(UNCONVERTED_FIELDS);
        }
        let default_order =
            Given::from_environment("SQUEUE_SORT", "sort").unwrap_or_else(|| built_in("sort", DEFAULT_ORDER));
        let order = Order::parse(find("sort").unwrap_or(&default_order))?;
        let query = &mut selection.query;
        query.expands_arrays = find("array").is_some();
        query.wants_request |= layout.fields().any(|field| field.kind == PrivateText);
        if !selection.states.is_empty() || !query.jobs.is_empty() {
            query.finished_since_unix_ms = Some(unix_ms().saturating_sub(LISTED_AFTER_END_MS));
        }
        let header = match (find("noheader"), find("long")) {
            (Some(_), _) => String::new(),
            (None, Some(_)) => format!("{}\n{}", clock::format_with_names(unix_ms()), layout.header()),
            (None, None) => layout.header(),
        };
        Ok(Listing { selection, layout, header, lines: SortedLines::new(order) })
    }

    /// Adds the line of a task, if it is selected.
    pub(crate) fn add(&mut self, task: TaskDetails) -> Result<(), Failure> {
        if !self.selection.is_match(&task) || task.code.is_some() && self.selection.states.is_empty() {
            return Ok(());
        }
        let line = self.layout.row(&task);
        self.lines.add(task, &line).or_fail("cannot keep the lines in a temporary file; see TMPDIR")
    }

    pub(crate) fn write_to(self, writer: &mut dyn Write) -> io::Result<()> {
        writer.write_all(self.header.as_bytes())?;
        self.lines.write_to(writer)
    }
}

/// Returns the last option that gives a format, or else the variable that does, or else the default.
fn format_option(options: &[Given]) -> Given {
    match options.iter().rfind(|given| matches!(given.name, "format" | "Format" | "long")) {
        Some(given) if given.name == "long" => built_in("format", LONG_FORMAT),
        Some(given) => given.clone(),
        None => Given::from_environment("SQUEUE_FORMAT", "format")
            .or_else(|| Given::from_environment("SQUEUE_FORMAT2", "Format"))
            .unwrap_or_else(|| built_in("format", DEFAULT_FORMAT)),
    }
}

fn built_in(name: &'static str, value: &str) -> Given {
    Given { name, written: format!("--{name}"), value: Some(value.to_owned()) }
}

fn time_left(task: &TaskDetails) -> String {
    time_or_unlimited(task.time_limit_ms.map(|limit_ms| limit_ms.saturating_sub(text::elapsed_ms(task))))
}

fn time_or_unlimited(ms: Option<u64>) -> String {
    ms.map_or_else(|| "UNLIMITED".to_owned(), format_short_time)
}

fn nodes_or_reason(task: &TaskDetails) -> String {
    match task.state {
        _ if text::state(task) == PENDING => format!("({})", text::reason(task)),
        DetailedState::Failed | DetailedState::TimeLimit => format!("({})", text::reason(task)),
        _ => task.home.clone().unwrap_or_default(),
    }
}

fn or_null(value: Option<String>) -> String {
    value.unwrap_or_else(|| "(null)".to_owned())
}

fn or_not_available(value: Option<String>) -> String {
    value.unwrap_or_else(|| "N/A".to_owned())
}

fn start_time(task: &TaskDetails) -> String {
    or_not_available(task.started_unix_ms.or(task.begin_unix_ms).map(clock::format))
}

fn end_time(task: &TaskDetails) -> String {
    match text::expected_end_unix_ms(task) {
        None if task.started_unix_ms.is_some() => "NONE".to_owned(),
        end => or_not_available(end.map(clock::format)),
    }
}

const FIELDS: &[Field<TaskDetails>] = &[
    Field::new('i', "JobArrayID", "JOBID", Plain, text::id),
    Field::new('A', "JobID", "JOBID", Plain, |task| task.number.to_string()),
    Field::new('F', "ArrayJobID", "ARRAY_JOB_ID", Plain, |task| task.job.to_string()),
    Field::new('K', "ArrayTaskID", "ARRAY_TASK_ID", Plain, |task| or_not_available(text::indices(task))),
    Field::new('j', "Name", "NAME", Text, |task| task.name.clone()),
    Field::new('u', "UserName", "USER", Text, |task| task.user.clone()),
    Field::new('U', "UserID", "UID", Plain, |task| task.uid.to_string()),
    Field::new('g', "GroupName", "GROUP", Text, |task| or_null(task.gid.map(look_up_group_name))),
    Field::new('G', "GroupID", "GROUP", Plain, |task| or_null(task.gid.map(|gid| gid.to_string()))),
    Field::new('P', "Partition", "PARTITION", Text, |task| text::partition(task).to_owned()),
    Field::new('t', "StateCompact", "ST", Plain, |task| text::state(task).1.to_owned()),
    Field::new('T', "State", "STATE", Plain, |task| text::state(task).0.to_owned()),
    Field::new('r', "Reason", "REASON", Plain, |task| text::reason(task).to_owned()),
    Field::new('R', "ReasonList", "NODELIST(REASON)", Plain, nodes_or_reason),
    Field::new('N', "NodeList", "NODELIST", Plain, |task| task.home.clone().unwrap_or_default()),
    Field::new('B', "BatchHost", "EXEC_HOST", Plain, |task| task.home.as_deref().unwrap_or("n/a").to_owned()),
    Field::new('D', "NumNodes", "NODES", Plain, |_| "1".to_owned()),
    Field::new('C', "NumCPUs", "CPUS", Plain, |task| task.cpus.to_string()),
    Field::new('c', "MinCpus", "MIN_CPUS", Plain, |task| task.cpus.to_string()),
    Field::new('h', "OverSubscribe", "OVER_SUBSCRIBE", Plain, |task| {
        String::from(if task.is_exclusive { "NO" } else { "OK" })
    }),
    Field::new('m', "MinMemory", "MIN_MEMORY", Plain, |task| {
        format_memory(text::requested_memory_bytes(task))
    }),
    Field::new('b', "tres-per-node", "TRES_PER_NODE", Plain, |task| {
        or_not_available(text::generic_resources(task))
    }),
    Field::new(' ', "tres-alloc", "TRES_ALLOC", Plain, text::trackable_resources),
    Field::new('Q', "PriorityLong", "PRIORITY", Plain, |task| task.priority.to_string()),
    Field::new('p', "Priority", "PRIORITY", Plain, |task| {
        format!("{:.14}", f64::from(task.priority) / f64::from(u8::MAX))
    }),
    Field::new('q', "QOS", "QOS", Plain, |_| "normal".to_owned()),
    Field::new('M', "TimeUsed", "TIME", Plain, |task| format_short_time(text::elapsed_ms(task))),
    Field::new('l', "TimeLimit", "TIME_LIMIT", Plain, |task| time_or_unlimited(task.time_limit_ms)),
    Field::new('L', "TimeLeft", "TIME_LEFT", Plain, time_left),
    Field::new('V', "SubmitTime", "SUBMIT_TIME", Plain, |task| clock::format(task.submitted_unix_ms)),
    Field::new('S', "StartTime", "START_TIME", Plain, start_time),
    Field::new('e', "EndTime", "END_TIME", Plain, end_time),
    Field::new(' ', "RestartCnt", "RESTART_COUNT", Plain, |task| task.attempt.to_string()),
    Field::new('a', "Account", "ACCOUNT", PrivateText, |task| {
        or_null(private(task, |job| job.account.as_ref()))
    }),
    Field::new('k', "Comment", "COMMENT", PrivateText, |task| {
        or_null(private(task, |job| job.comment.as_ref()))
    }),
    Field::new('o', "Command", "COMMAND", PrivateText, |task| or_null(text::command(task))),
    Field::new('Z', "WorkDir", "WORK_DIR", PrivateText, |task| {
        or_null(private(task, |job| Some(&job.workdir)))
    }),
    Field::new('E', "Dependency", "DEPENDENCY", PrivateText, |task| or_null(text::dependencies(task))),
    Field::new(' ', "STDOUT", "STDOUT", PrivateText, |task| {
        or_null(text::stream_path(task, |job| job.stdout.as_ref()))
    }),
    Field::new(' ', "STDERR", "STDERR", PrivateText, |task| {
        or_null(text::stream_path(task, |job| job.stderr.as_ref()))
    }),
    Field::new('n', "ReqNodes", "REQ_NODES", PrivateText, |task| {
        task.request.as_ref().map(|job| job.nodes.join(",")).unwrap_or_default()
    }),
    Field::new('x', "ExcNodes", "EXC_NODES", PrivateText, |task| {
        task.request.as_ref().map(|job| job.not_nodes.join(",")).unwrap_or_default()
    }),
    // homing does not record these properties. Each has the value that Slurm prints for a job that has not requested it.
    Field::new('d', "MinTmpDisk", "MIN_TMP_DISK", Plain, |_| "0".to_owned()),
    Field::new('f', "Feature", "FEATURES", Plain, |_| "(null)".to_owned()),
    Field::new('H', "Sockets", "SOCKETS_PER_NODE", Plain, |_| "*".to_owned()),
    Field::new('I', "Cores", "CORES_PER_SOCKET", Plain, |_| "*".to_owned()),
    Field::new('J', "Threads", "THREADS_PER_CORE", Plain, |_| "*".to_owned()),
    Field::new('z', "SCT", "S:C:T", Plain, |_| "*:*:*".to_owned()),
    Field::new('O', "Contiguous", "CONTIGUOUS", Plain, |_| "0".to_owned()),
    Field::new('v', "Reservation", "RESERVATION", Plain, |_| "(null)".to_owned()),
    Field::new('w', "WCKey", "WCKEY", Plain, |_| "(null)".to_owned()),
    Field::new('W', "Licenses", "LICENSES", Plain, |_| "(null)".to_owned()),
    Field::new('X', "CoreSpec", "CORE_SPEC", Plain, |_| "N/A".to_owned()),
    Field::new('y', "Nice", "NICE", Plain, |_| "0".to_owned()),
    Field::new('Y', "SchedNodes", "SCHEDNODES", Plain, |_| "(null)".to_owned()),
];

/// The fields that `--noconvert` changes. As in Slurm, `tres-alloc` is not among them.
const UNCONVERTED_FIELDS: &[Field<TaskDetails>] =
    &[Field::new('m', "MinMemory", "MIN_MEMORY", Plain, |task| {
        format_mebibytes(text::requested_memory_bytes(task))
    })];

const DEFAULT_ORDER: &str = "P,t,-p";
const DEFAULT_FORMAT: &str = "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R";
const LONG_FORMAT: &str = "%.18i %.9P %.8j %.8u %.8T %.10M %.9l %.6D %R";
