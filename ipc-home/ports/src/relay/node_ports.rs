//! The status ports below `HOME/node/`: request/reply ports that report a node's time, processes, memory and devices.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use homing_port::{Listener, Port};
use machine::accounts::user_name;
use machine::clock::unix_ms;
use machine::procfs;
use machine::shares::{QuotaExceeded, Quotas};
use machine::sys::untrusted::UntrustedFd;
use nix::sys::socket::{getsockopt, sockopt};
use rustix::fs::Mode;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::spawn_local;

use super::Relay;
use crate::publisher::directory;

type StatusReportFn = fn() -> Value;

/// Serves the node information ports in `directory` for the lifetime of this process.
pub(super) fn serve(relay: &Rc<Relay>, directory: &Path) -> io::Result<()> {
    directory::create_public_dir(directory)?;
    let (slots, relay) = (Quotas::new(CLIENTS_MAX, CLIENTS_PER_USER_MAX), Rc::clone(relay));
    let (refusals, mut refused) = mpsc::channel(1);
    spawn_local(async move {
        while let Some((uid, QuotaExceeded { held_units: held, .. })) = refused.recv().await {
            let why = format!("{} has {held} connections to those ports open", user_name(uid));
            relay.log_event(format!("a connection to a status port below node/ was reset: {why}"));
        }
    });
    for (name, report) in STATUS_PORTS {
        let (listener, slots, refusals) =
            (Listener::at(&directory.join(name))?, slots.clone(), refusals.clone());
        rustix::fs::chmod(directory.join(name), Mode::from_raw_mode(0o666))?;
        std::thread::Builder::new().spawn(move || {
            loop {
                let Ok(client) = listener.accept().map(|client| UntrustedFd::new(client.0)) else {
                    std::thread::sleep(ACCEPT_RETRY_DELAY);
                    continue;
                };
                let Ok(uid) = getsockopt(&client, sockopt::PeerCredentials).map(|peer| peer.uid()) else {
                    continue;
                };
                match slots.claim(uid, 1) {
                    // If closing the connection blocks, it only ties up a slot of this user.
                    Ok(slot) => drop(std::thread::Builder::new().spawn(move || {
                        let _ = serve_client(Port(client.into_inner()), report);
                        drop(slot);
                    })),
                    // Drop the report if one is pending: one report of a flood is enough.
                    Err(exceeded) => drop(refusals.try_send((uid, exceeded))),
                }
            }
        })?;
    }
    Ok(())
}

fn serve_client(client: Port, report: StatusReportFn) -> io::Result<()> {
    client.set_timeout(Some(CLIENT_IDLE_TIMEOUT))?;
    // The request's content is irrelevant, so its body and any passed descriptors are discarded.
    while rustix::io::read(&client, &mut [0])? > 0 {
        client.send(format!("{}\n", report()).as_bytes(), &[])?;
    }
    Ok(())
}

fn process_report() -> Value {
    let programs: Vec<_> = procfs::processes().into_iter().filter(|process| !process.has_no_memory).collect();
    json!({ "processes": programs.len(), "threads": programs.iter().map(|process| process.thread_count).sum::<u32>() })
}

fn device_report() -> Value {
    let names = |class: &str| {
        let entries = fs::read_dir(class).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect::<BTreeSet<String>>()
    };
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    json!({ "processors": cpus, "disks": names("/sys/block"), "interfaces": names("/sys/class/net") })
}

/// The name of each port below `HOME/node/`, and the function that computes its reply.
const STATUS_PORTS: [(&str, StatusReportFn); 4] = [
    ("time", || json!({ "unix_ms": unix_ms() })),
    ("process", process_report),
    (
        "memory",
        || json!({ "total_bytes": procfs::memory_bytes(), "free_bytes": procfs::available_memory_bytes().ok() }),
    ),
    ("device", device_report),
];

/// Maximum number of clients of a node's status ports. Each has its own thread.
const CLIENTS_MAX: u64 = 256;
const CLIENTS_PER_USER_MAX: u64 = 32;
const CLIENT_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
