//! `homing queue show`.

use std::time::Duration;

use cluster::queue::{CapKind, QueueOrder, SubmissionRules, UNLIMITED, UserLoad};
use itertools::Itertools;
use machine::accounts::look_up_user_name;
use machine::exit::Failure;
use protocol::api::jobs::JobRequest;
use protocol::api::queue::{DeviceRow, QueueReport, UserRow};
use serde::Serialize;

use crate::args::CommonArgs;
use crate::jobs::send_job_request;
use crate::table::{Table, format_bytes};
use crate::{connect, print, print_versioned, use_colour};

pub(super) async fn show_queue(common: &CommonArgs, is_json: bool) -> Result<(), Failure> {
    let response = send_job_request(&mut connect(common).await?, JobRequest::QueueStatus).await?;
    let report: Box<QueueReport> = response.content()?;
    if is_json {
        return print_versioned(&report_json(&report));
    }
    let is_bold = use_colour(common.color);
    print(&(settings_text(&report) + &rules_text(&report.settings.rules)))?;
    if !report.users.is_empty() {
        let hours = |ms: u64| format!("{}.{:02}", ms / 3_600_000, ms / 36_000 % 100);
        let table = Table::new(&report.users, is_bold)
            .left("USER", |(uid, _)| look_up_user_name(*uid))
            .right("RUNNING", |(_, user)| user.running)
            .right("WAITING", |(_, user)| user.waiting)
            .right("CPUS", |(_, user)| user.share.load.cpus)
            .right("GPUS", |(_, user)| user.share.load.gpus)
            .right("MEM", |(_, user)| format_bytes(user.share.load.memory_bytes))
            .right("CORE-HOURS", |(_, user)| hours(user.share.usage_core_ms))
            .left("CAPS", |(uid, _)| caps_text(user_caps(&report, *uid)));
        print(&table.with_heading(""))?;
    }
    if !report.devices.is_empty() {
        let table = Table::new(&report.devices, is_bold)
            .left("NODE", |row| &row.node)
            .left("RESOURCE", |row| &row.resource)
            .right("TOTAL", |row| row.total)
            .right("IN USE", |row| row.in_use);
        print(&table.with_heading(""))?;
    }
    Ok(())
}

fn settings_text(report: &QueueReport) -> String {
    let settings = &report.settings;
    let time = |ms: u64| humantime::format_duration(Duration::from_millis(ms));
    let mut order = order_name(settings.order).to_owned();
    if report.order != settings.order {
        order += " (priority until the cluster uses storage format 2)";
    }
    format!(
        "order         {order}\nhalf-life     {}\nreservation   {}\nmem-is-limit  {}\ndefault-mem   {}\n\
         default caps  {}\n",
        time(settings.half_life_ms),
        time(settings.reservation_ms),
        if settings.is_memory_a_limit { "yes" } else { "no" },
        format_bytes(settings.default_memory_bytes),
        caps_text(default_caps(report)),
    )
}

/// Returns a line for each rule that is set.
fn rules_text(rules: &SubmissionRules) -> String {
    let time = |ms: u64| humantime::format_duration(Duration::from_millis(ms));
    let default = rules.default_time_limit_ms.map(|ms| format!("default-time  {}\n", time(ms)));
    let longest = rules.longest_time_limit_ms.map(|ms| format!("max-time      {}\n", time(ms)));
    let labels = rules
        .labels
        .iter()
        .map(|(label, nodes)| format!("label         {label}: {}\n", nodes.iter().join(",")));
    default.into_iter().chain(longest).chain(labels).collect()
}

/// Printed by `homing queue show`.
#[derive(Serialize)]
struct QueueJson<'a> {
    /// The order in force: `fair-share` or `priority`.
    order: &'static str,
    /// Time in which past usage halves.
    half_life_ms: u64,
    /// How far ahead cores are reserved for the first job in line.
    reservation_ms: u64,
    /// Whether a new job's `--mem` is also its memory limit.
    mem_is_limit: bool,
    /// The `--mem` of a job that gives none.
    default_memory_bytes: u64,
    /// The caps of users who have none of their own.
    default_caps: CapsJson,
    /// The users that have jobs, recent usage or caps of their own.
    users: Vec<QueueUserJson>,
    /// The resources of all nodes.
    devices: &'a [DeviceRow],
    /// The time limits and node labels.
    rules: &'a SubmissionRules,
}

/// One user's part of the queue.
#[derive(Serialize)]
struct QueueUserJson {
    /// User name.
    user: String,
    /// User ID.
    uid: u32,
    /// Number of running tasks.
    running: u64,
    /// Number of waiting tasks.
    waiting: u64,
    /// The sum of the running tasks.
    reserved: UserLoad,
    /// Decayed usage, by which fair share ranks users.
    usage_core_ms: u64,
    /// The caps that apply to the user.
    caps: CapsJson,
}

/// Limits on one user's running tasks together; `None` means no limit.
#[derive(Serialize)]
struct CapsJson {
    /// Cores.
    cpus: Option<u64>,
    /// GPUs.
    gpus: Option<u64>,
    /// Reserved memory.
    memory_bytes: Option<u64>,
}

fn report_json(report: &QueueReport) -> QueueJson<'_> {
    let caps = |[cpus, gpus, memory_bytes]: Caps| CapsJson { cpus, gpus, memory_bytes };
    let user = |(uid, user): (&u32, &UserRow)| QueueUserJson {
        user: look_up_user_name(*uid),
        uid: *uid,
        running: user.running,
        waiting: user.waiting,
        reserved: user.share.load,
        usage_core_ms: user.share.usage_core_ms,
        caps: caps(user_caps(report, *uid)),
    };
    QueueJson {
        order: order_name(report.order),
        half_life_ms: report.settings.half_life_ms,
        reservation_ms: report.settings.reservation_ms,
        mem_is_limit: report.settings.is_memory_a_limit,
        default_memory_bytes: report.settings.default_memory_bytes,
        default_caps: caps(default_caps(report)),
        users: report.users.iter().map(user).collect(),
        devices: &report.devices,
        rules: &report.settings.rules,
    }
}

/// The caps on cores, GPUs and memory.
type Caps = [Option<u64>; 3];

fn default_caps(report: &QueueReport) -> Caps {
    CapKind::ALL.map(|kind| report.settings.default_caps.get(&kind).copied().filter(|cap| *cap != UNLIMITED))
}

fn user_caps(report: &QueueReport, uid: u32) -> Caps {
    CapKind::ALL.map(|kind| report.settings.cap(uid, kind))
}

fn caps_text([cpus, gpus, memory_bytes]: Caps) -> String {
    let caps = [
        cpus.map(|count| format!("cpus {count}")),
        gpus.map(|count| format!("gpus {count}")),
        memory_bytes.map(|bytes| format!("mem {}", format_bytes(bytes))),
    ];
    let caps: Vec<String> = caps.into_iter().flatten().collect();
    if caps.is_empty() { "none".into() } else { caps.join(", ") }
}

fn order_name(order: QueueOrder) -> &'static str {
    match order {
        QueueOrder::FairShare => "fair-share",
        QueueOrder::Priority => "priority",
    }
}
