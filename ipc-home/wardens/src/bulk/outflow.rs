//! Sends memory to one receiver. Jobs run in order until the receiver is replaced.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use machine::priority::PriorityBoost;
use migration::travel::image::Layout;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use transport::KeyHash;
use transport::endpoint::WardenEndpoint;

use super::inflow::{Inflow, serve};
use super::recipient::Recipient;
use super::{DIALLED_BY_HOME, FinalPass, Progress, Source, TransferError, TransferStats};
use crate::describe;

type ReplySender<T> = oneshot::Sender<Result<T, TransferError>>;

/// A send operation. Jobs run in the order in which they were submitted.
pub(super) enum Job {
    Rounds { transfer: u64, sources: Vec<Source>, done: ReplySender<TransferStats> },
    Final { transfer: u64, sources: Vec<(Source, Layout)>, done: ReplySender<FinalPass> },
    StopTracking,
}

impl Job {
    pub(super) fn refuse(self, error: TransferError) {
        match self {
            Job::Rounds { done, .. } => drop(done.send(Err(error))),
            Job::Final { done, .. } => drop(done.send(Err(error))),
            Job::StopTracking => {}
        }
    }
}

/// The task that sends memory to one receiver. Dropping it aborts the transfer, even if the receiver has stopped
/// reading.
pub(super) struct Outflow {
    jobs: mpsc::UnboundedSender<Job>,
    task: tokio::task::JoinHandle<()>,
    _priority_boost: PriorityBoost,
}

impl Outflow {
    pub(super) fn start(
        (endpoint, inflow): (Rc<WardenEndpoint>, Rc<Inflow>),
        (to, key): (SocketAddr, KeyHash),
        progress: Arc<Progress>,
        dialled: ReplySender<()>,
    ) -> Outflow {
        let (jobs, mut inbox) = mpsc::unbounded_channel::<Job>();
        let task = tokio::task::spawn_local(async move {
            let connection = match to {
                DIALLED_BY_HOME => inflow.incoming_connection(key).await,
                to => endpoint.connect(to, key).await.map_err(TransferError::Connect),
            };
            let recipient = async { Recipient::open(connection?, progress, inflow.tracer.clone()).await };
            let mut recipient = match recipient.await {
                Ok(recipient) => recipient,
                Err(error) => return drop(dialled.send(Err(error))),
            };
            let _ = dialled.send(Ok(()));
            // The peer may also send memory back over this connection.
            let mut receive_task = JoinSet::new();
            receive_task.spawn_local(serve(recipient.connection.clone(), inflow));
            while let Some(job) = inbox.recv().await {
                match job {
                    Job::Rounds { transfer, sources, done } => {
                        let _ = done.send(recipient.send_rounds(transfer, sources).await);
                    }
                    Job::Final { transfer, sources, done } => {
                        let sent = recipient.send_final(transfer, sources).await;
                        let is_sent = sent.is_ok();
                        // The caller need not wait for the acknowledgement, because the receiver does not start the
                        // family until the memory is complete.
                        let _ = done.send(sent);
                        if is_sent && let Err(error) = recipient.resend_damaged(transfer, true).await {
                            tracing::warn!(reason = %describe(error), "the final memory pages were not delivered");
                        }
                    }
                    Job::StopTracking => recipient.stop_tracking(),
                }
            }
        });
        Outflow { jobs, task, _priority_boost: PriorityBoost::start() }
    }

    pub(super) fn submit(&self, job: Job) {
        if let Err(refused) = self.jobs.send(job) {
            refused.0.refuse(TransferError::ConnectionClosed);
        }
    }
}

impl Drop for Outflow {
    fn drop(&mut self) {
        self.task.abort();
    }
}
