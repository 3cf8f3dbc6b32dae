//! `sacct`: lists the jobs of a period, including the finished ones.

use std::collections::HashSet;
use std::ffi::OsString;
use std::path::Path;

use itertools::Itertools;
use jobs::steps::StepRecord;
use machine::accounts::look_up_group_name;
use machine::clock::unix_ms;
use machine::exit::Failure;
use protocol::api::details::{DetailedState, TaskDetails};

use crate::clock;
use crate::columns::{COLUMNS, FORMAT_BYTES, WIDTH_MAX, one_field};
use crate::getopt::{Given, OptionError};
use crate::interface::SACCT;
use crate::output::{Output, print};
use crate::selection::Selection;
use crate::task_text::{self as text, private};
use crate::values::{MemoryFormat, format_long_time, format_mebibytes, format_memory};

mod steps;

/// A line of the output: a task, the step that is its script, or a step of `srun`.
#[derive(Clone, Copy)]
struct Row<'a> {
    /// For a step of `srun`, the task with that step's figures.
    task: &'a TaskDetails,
    is_step: bool,
    /// The number of a step of `srun`, and the number of its ranks.
    numbered: Option<(usize, u64)>,
    /// Whether sizes get the largest unit that suits them.
    converts_units: bool,
    /// The format of `--units`, which overrides `converts_units`.
    fixed_unit: Option<MemoryFormat>,
}

/// A field's name, its width, which is negative if it is aligned to the left, and its value.
type Field = (&'static str, isize, fn(Row<'_>) -> String);

/// How the lines are printed.
struct Style {
    columns: Vec<Field>,
    /// The separator of parsable output, and whether a line ends with it.
    delimiter: Option<(String, bool)>,
    /// The characters by which a reader may split a line.
    separators: Vec<char>,
}

/// The options of one command.
pub(crate) struct Listing {
    selection: Selection,
    style: Style,
    /// The items of `--jobs`, as they were written.
    ids: HashSet<String>,
    /// The jobs of those that name a step.
    stepped_ids: HashSet<String>,
    end_unix_ms: u64,
    has_header: bool,
    has_steps: bool,
    converts_units: bool,
    fixed_unit: Option<MemoryFormat>,
    /// Whether the names of the fields are printed instead of jobs.
    lists_fields: bool,
}

pub(crate) async fn run(args: Vec<OsString>, socket: &Path) -> Result<(), Failure> {
    let listing = Listing::parse(args)?;
    if listing.lists_fields {
        return print(&field_names());
    }
    let (mut agent, mut pages) = (crate::connect(socket).await?, listing.selection.pages());
    let (mut output, mut header) = (Output::new(), listing.header());
    while !output.is_closed()
        && let Some(tasks) = pages.fetch(&mut agent).await?
    {
        output.print_all(header.take())?;
        for tasks in tasks.split_inclusive(|task| listing.wants_steps(task)) {
            output.print_all(tasks.iter().flat_map(|task| listing.lines(task)))?;
            if let Some(task) = tasks.last().filter(|task| listing.wants_steps(task)) {
                output.print_all(listing.step_lines(task, steps::fetch(&mut agent, task).await))?;
            }
        }
    }
    Ok(())
}

impl Listing {
    pub(crate) fn parse(args: Vec<OsString>) -> Result<Listing, OptionError> {
        let options = SACCT.options(args)?;
        let find = |name: &str| options.iter().rfind(|given| given.name == name);
        let mut selection = Selection::default();
        options.iter().try_for_each(|given| selection.set(&without_steps(given)))?;
        let now = unix_ms();
        let time = |name| {
            find(name)
                .map(|given| given.parse(clock::EXAMPLES, |text| clock::parse(text, now, false)))
                .transpose()
        };
        let (query, uid) = (&mut selection.query, rustix::process::geteuid().as_raw());
        let default_start = match (query.jobs.is_empty(), selection.states.is_empty()) {
            (false, _) => 0,
            (true, true) => clock::parse("today", now, false).unwrap_or(0),
            (true, false) => now,
        };
        query.finished_since_unix_ms = Some(time("starttime")?.unwrap_or(default_start));
        // Slurm's times have whole seconds, and `now` must include a job that another node's clock has just stamped.
        let end = time("endtime")?.filter(|end| *end < now).unwrap_or(u64::MAX);
        if query.uids.is_empty() && query.jobs.is_empty() && uid != 0 && find("allusers").is_none() {
            query.uids.push(uid);
        }
        let delimiter = find("delimiter").map_or(Ok("|"), Given::text)?;
        find("delimiter").map_or(Ok(()), |given| given.check(FORMAT_BYTES, delimiter.len()))?;
        let is_parsable = find("parsable").or(find("parsable2")).is_some();
        let columns = parse_columns(&options)?;
        let separator = if is_parsable { delimiter } else { " " };
        let style = Style {
            separators: separator.chars().filter(|_| columns.len() > 1).unique().collect(),
            delimiter: is_parsable.then(|| (delimiter.to_owned(), find("parsable2").is_none())),
            columns,
        };
        query.wants_request |= style.columns.iter().any(|(name, ..)| PRIVATE_FIELDS.contains(name));
        let lists =
            options.iter().filter(|given| given.name == "jobs").filter_map(|given| given.value.as_deref());
        let ids: HashSet<String> = lists.flat_map(|list| list.split(',')).map(str::to_owned).collect();
        Ok(Listing {
            selection,
            style,
            stepped_ids: ids.iter().filter_map(|id| Some(id.split_once('.')?.0.to_owned())).collect(),
            ids,
            end_unix_ms: end,
            has_header: find("noheader").is_none(),
            has_steps: find("allocations").is_none(),
            converts_units: find("noconvert").is_none(),
            fixed_unit: find("units").map(|given| given.parse("K, M, G, T or P", parse_unit)).transpose()?,
            lists_fields: find("helpformat").is_some(),
        })
    }

    pub(crate) fn header(&self) -> Option<String> {
        self.has_header.then(|| self.style.header())
    }

    /// Returns the lines of a task and of its script, if they are selected.
    pub(crate) fn lines(&self, task: &TaskDetails) -> impl Iterator<Item = String> + use<> {
        let is_selected = self.is_selected(task);
        let own = (is_selected && self.is_named(task, "")).then(|| self.line(task, false, None));
        let has_script =
            is_selected && task.home.is_some() && self.has_steps && self.is_named(task, ".batch");
        own.into_iter().chain(has_script.then(|| self.line(task, true, None)))
    }

    fn step_lines(
        &self,
        task: &TaskDetails,
        steps: Vec<(usize, StepRecord)>,
    ) -> impl Iterator<Item = String> {
        let named = steps.into_iter().filter(|(number, _)| self.is_named(task, &format!(".{number}")));
        named.map(|(number, step)| self.line(&steps::as_task(task, &step), true, Some((number, step.ranks))))
    }

    fn line(&self, task: &TaskDetails, is_step: bool, numbered: Option<(usize, u64)>) -> String {
        let (converts_units, fixed_unit) = (self.converts_units, self.fixed_unit);
        self.style.line(Row { task, is_step, numbered, converts_units, fixed_unit })
    }

    fn is_selected(&self, task: &TaskDetails) -> bool {
        self.selection.is_match(task) && task.submitted_unix_ms / 1000 <= self.end_unix_ms / 1000
    }

    fn wants_steps(&self, task: &TaskDetails) -> bool {
        task.may_have_steps && self.has_steps && self.is_selected(task)
    }

    /// Returns whether `--jobs` selects the row of a task whose ID has this suffix.
    fn is_named(&self, task: &TaskDetails, suffix: &str) -> bool {
        if self.stepped_ids.is_empty() {
            return true;
        }
        let names = [task.job.to_string(), task.number.to_string(), text::id(task)];
        !names.iter().any(|name| self.stepped_ids.contains(name))
            || names
                .iter()
                .any(|name| self.ids.contains(name) || self.ids.contains(&format!("{name}{suffix}")))
    }
}

/// Replaces the steps in the value of `--jobs` by their jobs.
fn without_steps(given: &Given) -> Given {
    let jobs = |list: &str| list.split(',').map(|id| id.split_once('.').map_or(id, |(job, _)| job)).join(",");
    match given.name {
        "jobs" => Given { value: given.value.as_deref().map(jobs), ..given.clone() },
        _ => given.clone(),
    }
}

fn parse_columns(options: &[Given]) -> Result<Vec<Field>, OptionError> {
    let default = match options.iter().any(|given| given.name == "brief") {
        true => BRIEF_FORMAT.to_owned(),
        false => std::env::var("SACCT_FORMAT").unwrap_or_else(|_| DEFAULT_FORMAT.to_owned()),
    };
    let default = Given { name: "format", written: "SACCT_FORMAT".to_owned(), value: Some(default) };
    let given: Vec<_> = options.iter().filter(|given| matches!(given.name, "format" | "fields")).collect();
    let mut columns = Vec::new();
    for given in if given.is_empty() { vec![&default] } else { given } {
        given.check(COLUMNS, columns.len() + given.items()?.count())?;
        for item in given.items()? {
            columns.push(
                parse_column(item)
                    .ok_or_else(|| given.invalid(format!("the field `{item}` is not supported")))?,
            );
        }
    }
    Ok(columns)
}

/// Parses `NAME[%WIDTH]`. The name may be abbreviated, but `ALL` means all of Slurm's fields.
fn parse_column(item: &str) -> Option<Field> {
    let (name, width) = item.split_once('%').map_or((item, None), |(name, width)| (name, Some(width)));
    if name.eq_ignore_ascii_case("all") {
        return None;
    }
    let starts_with =
        |field: &&Field| field.0.get(..name.len()).is_some_and(|start| start.eq_ignore_ascii_case(name));
    let &(name, default_width, value) =
        FIELDS.iter().filter(starts_with).min_by_key(|field| field.0.len())?;
    Some((name, width.map_or(Some(default_width), |width| width.parse().ok())?, value))
}

/// Returns the output of `--helpformat`. AiiDA passes all of it to `--format`, so it has only fields that exist here.
fn field_names() -> String {
    let names: Vec<_> =
        FIELDS.iter().map(|(name, ..)| *name).sorted_by_key(|name| name.to_ascii_lowercase()).collect();
    names.chunks(4).map(|line| line.iter().map(|name| format!("{name:19}")).join(" ") + "\n").collect()
}

/// Parses the value of `--units`, of which Slurm reads only the first letter.
fn parse_unit(text: &str) -> Option<MemoryFormat> {
    let format: MemoryFormat = match text.chars().next()?.to_ascii_uppercase() {
        'K' => |bytes| format_in_unit(bytes, 1 << 10, 'K'),
        'M' => |bytes| format_in_unit(bytes, 1 << 20, 'M'),
        'G' => |bytes| format_in_unit(bytes, 1 << 30, 'G'),
        'T' => |bytes| format_in_unit(bytes, 1 << 40, 'T'),
        'P' => |bytes| format_in_unit(bytes, 1 << 50, 'P'),
        _ => return None,
    };
    Some(format)
}

/// Formats a size with two decimals, unless it is a whole number of units.
#[allow(clippy::cast_precision_loss, reason = "Slurm rounds the same floating-point quotient")]
fn format_in_unit(bytes: u64, unit_bytes: u64, letter: char) -> String {
    match bytes {
        0 => "0".to_owned(),
        _ if bytes.is_multiple_of(unit_bytes) => format!("{}{letter}", bytes / unit_bytes),
        _ => format!("{:.2}{letter}", bytes as f64 / unit_bytes as f64),
    }
}

impl Style {
    fn header(&self) -> String {
        let titles = self.join(true, self.columns.iter().map(|(name, ..)| (*name).to_owned()));
        let rules = self.columns.iter().map(|(_, width, _)| "-".repeat(width.unsigned_abs().min(WIDTH_MAX)));
        if self.delimiter.is_some() { titles } else { titles + &self.join(true, rules) }
    }

    fn line(&self, row: Row<'_>) -> String {
        self.join(
            false,
            self.columns.iter().map(|(name, _, value)| {
                let is_text = PRIVATE_FIELDS.contains(name)
                    || matches!(*name, "Group" | "JobName" | "Partition" | "User");
                if is_text { one_field(&value(row), &self.separators) } else { value(row) }
            }),
        )
    }

    /// Builds a line. A value that is too long is cut, and then ends with `+` unless it is a title.
    fn join(&self, is_header: bool, mut values: impl Iterator<Item = String>) -> String {
        if let Some((delimiter, ends_line)) = &self.delimiter {
            return format!(
                "{}{}\n",
                values.join(delimiter),
                if *ends_line { delimiter.as_str() } else { "" }
            );
        }
        let cells = values.zip(&self.columns).map(|(value, (_, signed_width, _))| {
            let width = signed_width.unsigned_abs().clamp(1, WIDTH_MAX);
            let value = match value.chars().count() > width {
                true if !is_header => format!("{value:.0$}+", width - 1),
                _ => value,
            };
            if *signed_width < 0 {
                format!("{value:width$.width$} ")
            } else {
                format!("{value:>width$.width$} ")
            }
        });
        cells.chain(["\n".to_owned()]).collect()
    }
}

impl Row<'_> {
    /// Returns a value that only the task has, and not its step.
    fn of_task(self, value: Option<String>) -> String {
        value.filter(|_| !self.is_step).unwrap_or_default()
    }

    fn with_step(self, id: String) -> String {
        match self.numbered {
            Some((number, _)) => format!("{id}.{number}"),
            None if self.is_step => id + ".batch",
            None => id,
        }
    }

    /// Returns the state. A task whose processes are being terminated still runs, as far as accounting goes.
    fn state(self) -> String {
        match (self.task.state, self.task.cancelled_by) {
            (DetailedState::Stopping, _) => "RUNNING".to_owned(),
            _ if self.is_step && self.signal_of_step().is_some() => "CANCELLED".to_owned(),
            (_, Some(uid)) => format!("CANCELLED by {uid}"),
            _ => text::state(self.task).0.to_owned(),
        }
    }

    /// Returns the signal that has ended the script. The queue does not record whether a script has handled `SIGTERM`.
    fn signal_of_step(self) -> Option<i32> {
        let is_terminated = matches!(self.task.state, DetailedState::TimeLimit | DetailedState::Cancelled);
        self.task.signal.or(is_terminated.then_some(libc::SIGTERM))
    }

    fn exit_code(self) -> String {
        let signal = self.signal_of_step().filter(|_| self.is_step);
        signal.map_or_else(|| text::exit_code(self.task), |signal| format!("0:{signal}"))
    }

    /// Returns why the task waits. Unlike `squeue`, Slurm's accounts do not have the reason for an end.
    fn reason(self) -> String {
        let is_waiting = text::state(self.task) == text::PENDING;
        self.of_task(Some(if is_waiting { text::reason(self.task) } else { "None" }.to_owned()))
    }

    fn memory_format(self) -> MemoryFormat {
        let default: MemoryFormat = if self.converts_units { format_memory } else { format_mebibytes };
        self.fixed_unit.unwrap_or(default)
    }

    fn trackable_resources(self) -> String {
        let amounts = text::trackable_amounts(self.task, self.memory_format());
        amounts.filter(|amount| !(self.is_step && amount.starts_with("billing="))).sorted().join(",")
    }

    fn peak_memory(self) -> String {
        let bytes = self.task.peak_memory_bytes;
        match (self.is_step, self.fixed_unit) {
            (false, _) => String::new(),
            (true, Some(format)) => format(bytes),
            (true, None) if self.converts_units => format!("{}K", bytes >> 10),
            (true, None) => bytes.to_string(),
        }
    }

    /// Returns the elapsed time multiplied by the number of cores.
    fn reserved_cpu_ms(self) -> u64 {
        (text::elapsed_ms(self.task) / 1000 * 1000).saturating_mul(self.task.cpus.into())
    }

    fn time_limit(self, format: fn(u64) -> String) -> String {
        self.of_task(Some(self.task.time_limit_ms.map_or("UNLIMITED".to_owned(), format)))
    }
}

fn time_or_unknown(unix_ms: Option<u64>) -> String {
    unix_ms.map_or_else(|| "Unknown".to_owned(), clock::format)
}

/// Formats CPU time as `MM:SS.mmm`, or from an hour on like any duration.
fn cpu_time(ms: u64) -> String {
    match ms {
        1..3_600_000 => format!("{:02}:{:02}.{:03}", ms / 60_000, ms / 1000 % 60, ms % 1000),
        _ => format_long_time(ms),
    }
}

const FIELDS: &[Field] = &[
    ("JobID", -12, |row| row.with_step(text::id(row.task))),
    ("JobIDRaw", -12, |row| row.with_step(row.task.number.to_string())),
    ("JobName", 10, |row| {
        if row.is_step && row.numbered.is_none() { "batch".to_owned() } else { row.task.name.clone() }
    }),
    ("User", 9, |row| row.of_task(Some(row.task.user.clone()))),
    ("UID", 6, |row| row.of_task(Some(row.task.uid.to_string()))),
    ("Group", 9, |row| row.of_task(row.task.gid.map(look_up_group_name))),
    ("GID", 6, |row| row.of_task(row.task.gid.map(|gid| gid.to_string()))),
    ("Partition", 10, |row| row.of_task(Some(text::partition(row.task).to_owned()))),
    ("QOS", 10, |row| row.of_task(Some("normal".to_owned()))),
    ("State", 10, |row| row.state()),
    ("ExitCode", 8, |row| row.exit_code()),
    ("Reason", 22, |row| row.reason()),
    ("NodeList", 15, |row| row.task.home.as_deref().unwrap_or("None assigned").to_owned()),
    ("NNodes", 8, |_| "1".to_owned()),
    ("NTasks", 8, |row| {
        if row.is_step { row.numbered.map_or(1, |(_, ranks)| ranks).to_string() } else { String::new() }
    }),
    ("NCPUS", 10, |row| row.task.cpus.to_string()),
    ("AllocCPUS", 10, |row| row.task.cpus.to_string()),
    ("ReqCPUS", 8, |row| row.task.cpus.to_string()),
    ("ReqMem", 10, |row| row.of_task(Some(row.memory_format()(row.task.memory_bytes)))),
    ("ReqTRES", 10, |row| row.of_task(Some(row.trackable_resources()))),
    ("AllocTRES", 10, |row| row.task.home.as_ref().map(|_| row.trackable_resources()).unwrap_or_default()),
    ("MaxRSS", 10, |row| row.peak_memory()),
    ("Submit", 19, |row| clock::format(row.task.submitted_unix_ms)),
    ("Start", 19, |row| time_or_unknown(row.task.started_unix_ms.or(row.task.ended_unix_ms))),
    ("End", 19, |row| time_or_unknown(row.task.ended_unix_ms)),
    ("Elapsed", 10, |row| format_long_time(text::elapsed_ms(row.task))),
    ("ElapsedRaw", 10, |row| (text::elapsed_ms(row.task) / 1000).to_string()),
    ("CPUTime", 10, |row| format_long_time(row.reserved_cpu_ms())),
    ("CPUTimeRAW", 10, |row| (row.reserved_cpu_ms() / 1000).to_string()),
    ("TotalCPU", 10, |row| cpu_time(row.task.cpu_ms)),
    ("Timelimit", 10, |row| row.time_limit(format_long_time)),
    ("TimelimitRaw", 10, |row| row.time_limit(|ms| ms.div_ceil(60_000).to_string())),
    ("Account", 10, |row| private(row.task, |job| job.account.as_ref()).unwrap_or_default()),
    ("Comment", 14, |row| row.of_task(private(row.task, |job| job.comment.as_ref()))),
    ("WorkDir", 20, |row| row.of_task(private(row.task, |job| Some(&job.workdir)))),
];

const PRIVATE_FIELDS: [&str; 3] = ["Account", "Comment", "WorkDir"];

const DEFAULT_FORMAT: &str = "JobID,JobName,Partition,Account,AllocCPUS,State,ExitCode";
const BRIEF_FORMAT: &str = "JobID,State,ExitCode";
