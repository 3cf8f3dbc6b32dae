//! `homing queue show`.

use std::time::Duration;

use cluster::queue::{CapKind, QueueOrder, UNLIMITED};
use machine::accounts::look_up_user_name;
use machine::exit::Failure;
use protocol::api::jobs::{JobRequest, JobResponse};
use protocol::api::queue::{DeviceRow, QueueReport, UserRow};
use serde_json::json;

use crate::cli::args::CommonArgs;
use crate::cli::jobs::{send_job_request, unexpected_reply};
use crate::cli::table::Align::{Left, Right};
use crate::cli::table::{self, Column, format_bytes};
use crate::cli::{connect, print, print_json, use_colour};

pub(super) async fn show_queue(common: &CommonArgs, is_json: bool) -> Result<(), Failure> {
    let response = send_job_request(&mut connect(common).await?, JobRequest::QueueStatus).await?;
    let JobResponse::Queue(report) = response else { return Err(unexpected_reply(&response)) };
    if is_json {
        return print_json(&report_json(&report));
    }
    let is_bold = use_colour(common.color);
    print(&settings_text(&report))?;
    if !report.users.is_empty() {
        let rows = report.users.iter().map(|(uid, user)| user_cells(&report, *uid, user));
        print(&table::render(&USER_COLUMNS, rows, is_bold).with_heading(""))?;
    }
    if !report.devices.is_empty() {
        let cells = |row: &DeviceRow| {
            vec![row.node.clone(), row.resource.clone(), row.total.to_string(), row.in_use.to_string()]
        };
        print(&table::render(&DEVICE_COLUMNS, report.devices.iter().map(cells), is_bold).with_heading(""))?;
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

fn user_cells(report: &QueueReport, uid: u32, user: &UserRow) -> Vec<String> {
    let (load, core_ms) = (user.share.load, user.share.usage_core_ms);
    vec![
        look_up_user_name(uid),
        user.running.to_string(),
        user.waiting.to_string(),
        load.cpus.to_string(),
        load.gpus.to_string(),
        format_bytes(load.memory_bytes),
        format!("{}.{:02}", core_ms / 3_600_000, core_ms / 36_000 % 100),
        caps_text(user_caps(report, uid)),
    ]
}

fn report_json(report: &QueueReport) -> serde_json::Value {
    let caps = |[cpus, gpus, memory_bytes]: Caps| json!({ "cpus": cpus, "gpus": gpus, "memory_bytes": memory_bytes });
    let user = |(uid, user): (&u32, &UserRow)| {
        json!({
            "user": look_up_user_name(*uid),
            "uid": uid,
            "running": user.running,
            "waiting": user.waiting,
            "reserved": user.share.load,
            "usage_core_ms": user.share.usage_core_ms,
            "caps": caps(user_caps(report, *uid)),
        })
    };
    let users: Vec<serde_json::Value> = report.users.iter().map(user).collect();
    json!({
        "v": 1,
        "order": order_name(report.order),
        "half_life_ms": report.settings.half_life_ms,
        "reservation_ms": report.settings.reservation_ms,
        "mem_is_limit": report.settings.is_memory_a_limit,
        "default_memory_bytes": report.settings.default_memory_bytes,
        "default_caps": caps(default_caps(report)),
        "users": users,
        "devices": report.devices,
    })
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

const USER_COLUMNS: [Column; 8] = [
    ("USER", Left),
    ("RUNNING", Right),
    ("WAITING", Right),
    ("CPUS", Right),
    ("GPUS", Right),
    ("MEM", Right),
    ("CORE-HOURS", Right),
    ("CAPS", Left),
];

const DEVICE_COLUMNS: [Column; 4] = [("NODE", Left), ("RESOURCE", Left), ("TOTAL", Right), ("IN USE", Right)];
