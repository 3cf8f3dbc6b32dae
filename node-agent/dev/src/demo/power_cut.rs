//! Cuts the power of a guest while the demo's workers compute there.
//!
//! A worker that reports a result has an effect, which a recovery could not take back. So the demo gives every worker one
//! long range, and does not ask for its result until the worker is out of danger.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use agent::warden_client::WardenError;
use protocol::control::{RecoveryStatus, WardenRole, WardenStatus};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::cleanup;
use crate::daemon_client::PowerCutRequest;
use crate::wardens::fetch_status;

/// The state that the power cut shares with the workers' connections.
#[derive(Debug, Default)]
pub(super) struct PowerCut {
    state: watch::Sender<State>,
}

#[derive(Debug, Default)]
struct State {
    is_imminent: bool,
    /// The workers that have started a long range, and must not report it yet.
    held: BTreeSet<u32>,
    lost_node: Option<String>,
}

impl PowerCut {
    /// Returns whether a worker's next range must be a long one.
    pub(super) fn is_imminent(&self) -> bool {
        self.state.borrow().is_imminent
    }

    /// Records that a worker has started its long range, and waits until it may report the result.
    pub(super) async fn hold(&self, pid: u32) {
        self.state.send_modify(|state| state.held.extend(state.is_imminent.then_some(pid)));
        // The sender outlives this call.
        let _ = self.state.subscribe().wait_for(|state| !state.held.contains(&pid)).await;
    }

    /// Returns the node that has lost its power, if any has.
    pub(super) fn lost_node(&self) -> Option<String> {
        self.state.borrow().lost_node.clone()
    }

    /// Cuts the power of a node with workers as soon as all are covered, and releases them when that is safe.
    pub(super) async fn run(
        &self,
        (wardens, workers): (&Path, usize),
        switch: mpsc::Sender<PowerCutRequest>,
        mut stop: watch::Receiver<bool>,
        report: impl Fn(&str),
    ) {
        self.state.send_modify(|state| state.is_imminent = true);
        let chosen = tokio::select! {
            chosen = timeout(COVERAGE_TIMEOUT, self.choose_node(wardens, workers)) => chosen.ok(),
            _ = stop.wait_for(|stop| *stop) => None,
        };
        self.state.send_modify(|state| state.is_imminent = false);
        if let Some(node) = chosen {
            report(&format!("all workers are covered by recovery points; cutting the power of {node}"));
            let (done, is_done) = oneshot::channel();
            if switch.send(PowerCutRequest { node: node.clone(), done }).await.is_ok()
                && is_done.await.is_ok()
            {
                self.state.send_modify(|state| state.lost_node = Some(node.clone()));
                self.release_survivors(wardens, &node).await;
            }
        } else if !*stop.borrow() {
            report(
                "skipping the power cut, because the workers are not covered; `homing why PID` gives the reason",
            );
        }
        self.state.send_modify(|state| state.held.clear());
    }

    async fn choose_node(&self, wardens: &Path, workers: usize) -> String {
        // The sender outlives this call.
        let _ = self.state.subscribe().wait_for(|state| state.held.len() == workers).await;
        let is_covered = |family: &WardenStatus| {
            !family.moving && matches!(family.recovery, Some(RecoveryStatus::CoveredSince(_)))
        };
        loop {
            if let Some(families) =
                families_away(wardens).await.filter(|families| families.iter().all(is_covered))
                && let Some(node) = families.into_iter().map(|family| family.at).max()
            {
                return node;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Releases each worker once it is known not to be at the lost node.
    async fn release_survivors(&self, wardens: &Path, lost: &str) {
        while !self.state.borrow().held.is_empty() {
            if let Some(families) = families_away(wardens).await {
                let in_danger = families.iter().filter(|family| family.at == lost || family.moving);
                let pids: BTreeSet<u32> =
                    in_danger.flat_map(|family| &family.processes).map(|process| process.pid).collect();
                self.state.send_modify(|state| state.held.retain(|pid| pids.contains(pid)));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns the families that are away or migrating, or `None` if a warden does not answer.
async fn families_away(wardens: &Path) -> Option<Vec<WardenStatus>> {
    let mut families = Vec::new();
    for socket in cleanup::warden_sockets(wardens) {
        match fetch_status(&socket, Instant::now() + STATUS_TIMEOUT).await {
            Ok(status)
                if status.role == WardenRole::Home && (status.moving || status.at != status.home_name) =>
            {
                families.push(status);
            }
            // A warden exits when its family has come home.
            Ok(_) | Err(WardenError::Connect(_) | WardenError::ConnectionClosed) => {}
            Err(_) => return None,
        }
    }
    Some(families)
}

/// How long the workers may take to be covered. It is less than the time after which one counts as unresponsive.
const COVERAGE_TIMEOUT: Duration = Duration::from_secs(25);

const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
