//! Shows and changes the settings of the queue, and declares this node's devices to it.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::queue::{Command, Devices, GPU_RESOURCE, SettingChange, UserLoad, UserShare};
use cluster::{ClusterHandle, ProposeError, Refused, State as ClusterState};
use jobs::devices::Gpus;
use jobs::propose;
use machine::clock::unix_ms;
use machine::exit::error_chain;
use protocol::api::jobs::JobResponse;
use protocol::api::queue::{DeviceRow, QueueReport, UserRow};
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use transport::NodeId;

use super::intake::proposal_failure;
use super::requests::JobResult;
use crate::event::Event;
use crate::options::AgentOptions;

/// The first line of the error when the settings cannot be changed.
pub(super) const CANNOT_CONFIGURE: &str = "cannot change the queue's settings";

/// Builds the report for `homing queue show`.
pub(super) fn queue_report(state: &ClusterState, loads: &BTreeMap<u32, UserLoad>) -> QueueReport {
    let queue = &state.queue;
    let mut users: BTreeMap<u32, UserRow> = BTreeMap::new();
    for (uid, share) in queue.shares(unix_ms()) {
        users.entry(uid).or_default().share =
            UserShare { load: loads.get(&uid).copied().unwrap_or_default(), ..share };
    }
    for job in queue.unfinished_jobs() {
        let user = users.entry(job.owner.uid).or_default();
        user.running += u64::from(job.running_count());
        user.waiting += u64::from(job.waiting_count());
    }
    for uid in queue.settings().user_caps.keys() {
        users.entry(*uid).or_default();
    }
    let mut held: BTreeMap<(NodeId, &str), u32> = BTreeMap::new();
    for (_, job, task) in queue.running_tasks() {
        let Some(home) = task.state.node() else { continue };
        for (name, count) in &job.spec.resources {
            *held.entry((home, name.as_str())).or_default() += count;
        }
    }
    let mut devices = Vec::new();
    for (id, node) in state.membership.nodes() {
        for (resource, ids) in queue.declared_devices(*id).into_iter().flatten() {
            devices.push(DeviceRow {
                node: node.name.clone(),
                resource: resource.clone(),
                total: u32::try_from(ids.len()).unwrap_or(u32::MAX),
                in_use: held.get(&(*id, resource.as_str())).copied().unwrap_or(0),
            });
        }
    }
    devices.sort_by(|a, b| a.node.cmp(&b.node));
    QueueReport { settings: queue.settings().clone(), order: queue.order(), users, devices }
}

/// Commits changes of the settings, which the caller has checked that root requests.
pub(super) async fn configure(handle: ClusterHandle, changes: Vec<SettingChange>) -> JobResult {
    propose(&handle, Command::Configure(changes)).await.map_err(|error| {
        let failure = proposal_failure(CANNOT_CONFIGURE, &error);
        match error {
            ProposeError::Refused(Refused::NotAllowed) => {
                failure.with_advice("run this on a Raft server; list them with: homing raft status")
            }
            _ => failure,
        }
    })?;
    Ok(JobResponse::Done)
}

/// Returns whether the queue lists exactly `devices` for a node.
pub(super) fn are_declared(state: &ClusterState, node: NodeId, devices: &Devices) -> bool {
    state.queue.declared_devices(node).map_or(devices.is_empty(), |declared| declared == devices)
}

/// Returns the devices that this node offers. They gain its GPUs once their driver has been loaded.
pub(super) fn watch_devices(options: &AgentOptions) -> watch::Receiver<Devices> {
    let (sender, receiver) = watch::channel(options.devices.clone());
    if options.detects_gpus && !options.devices.contains_key(GPU_RESOURCE) {
        tokio::spawn(async move {
            while timeout(GPU_DETECTION_INTERVAL, sender.closed()).await.is_err() {
                let ids = spawn_blocking(|| Gpus::detect("/".as_ref()).ids()).await.unwrap_or_default();
                if !ids.is_empty() {
                    return sender.send_modify(|devices| drop(devices.insert(GPU_RESOURCE.into(), ids)));
                }
            }
        });
    }
    receiver
}

/// Starts a task that keeps the queue's list of this node's devices up to date, until the agent's event loop ends.
pub(super) fn keep_devices_declared(
    handle: ClusterHandle,
    node: NodeId,
    mut offered: watch::Receiver<Devices>,
    events: mpsc::Sender<Event>,
) {
    let declare = async move {
        let (mut states, mut has_warned) = (handle.state(), false);
        loop {
            let (state, devices) = (states.borrow_and_update().clone(), offered.borrow_and_update().clone());
            if state.membership.nodes().contains_key(&node) && !are_declared(&state, node, &devices) {
                drop(state);
                let command = Command::DeclareDevices { node, devices };
                if let Err(error) = propose(&handle, command).await
                    && !std::mem::replace(&mut has_warned, true)
                {
                    tracing::warn!("cannot offer this node's devices to jobs yet: {}", error_chain(&error));
                }
            } else {
                drop(state);
                tokio::select! {
                    changed = states.changed() => if changed.is_err() { return },
                    Ok(()) = offered.changed() => {}
                }
            }
            sleep(DEVICE_CHECK_INTERVAL).await;
        }
    };
    tokio::spawn(async move {
        tokio::select! {
            () = declare => {}
            () = events.closed() => {}
        }
    });
}

/// Minimum time between two comparisons of this node's devices with the replicated state.
const DEVICE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

const GPU_DETECTION_INTERVAL: Duration = Duration::from_secs(30);
