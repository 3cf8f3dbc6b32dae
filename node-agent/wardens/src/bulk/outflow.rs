//! Sends memory to one receiver. Jobs run in order until the receiver is replaced.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use machine::hurry::Hurry;
use migration::travel::image::Layout;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use transport::KeyHash;
use transport::endpoint::WardenEndpoint;

use super::inflow::{Inflow, serve};
use super::recipient::Recipient;
use super::{DIALLED_BY_HOME, Progress, Rest, Sent, Source};
use crate::common::describe;

type Answer<T> = oneshot::Sender<Result<T, String>>;

/// A send operation. Jobs run in the order in which they were submitted.
pub(super) enum Job {
    Rounds { transfer: u64, sources: Vec<Source>, done: Answer<Sent> },
    Rest { transfer: u64, sources: Vec<(Source, Layout)>, done: Answer<Rest> },
    Settle,
    AllowParts,
}

impl Job {
    pub(super) fn refuse(self, reason: &str) {
        let reason = reason.to_owned();
        match self {
            Job::Rounds { done, .. } => drop(done.send(Err(reason))),
            Job::Rest { done, .. } => drop(done.send(Err(reason))),
            Job::Settle | Job::AllowParts => {}
        }
    }
}

/// The task that sends memory to one receiver. Dropping it aborts the transfer, even if the receiver has stopped
/// reading.
pub(super) struct Outflow {
    jobs: mpsc::UnboundedSender<Job>,
    task: tokio::task::JoinHandle<()>,
    _hurry: Hurry,
}

impl Outflow {
    pub(super) fn start(
        (endpoint, inflow): (Rc<WardenEndpoint>, Rc<Inflow>),
        (to, key): (SocketAddr, KeyHash),
        progress: Arc<Progress>,
        dialled: Answer<()>,
    ) -> Outflow {
        let (jobs, mut inbox) = mpsc::unbounded_channel::<Job>();
        let task = tokio::task::spawn_local(async move {
            let connection = match to {
                DIALLED_BY_HOME => inflow.visitor(key).await,
                to => endpoint.connect(to, key).await.map_err(describe),
            };
            let recipient = async { Recipient::open(connection?, progress, inflow.tracer.clone()).await };
            let mut recipient = match recipient.await {
                Ok(recipient) => recipient,
                Err(reason) => return drop(dialled.send(Err(reason))),
            };
            let _ = dialled.send(Ok(()));
            // The peer may also send memory back over this connection.
            let mut back = JoinSet::new();
            back.spawn_local(serve(recipient.connection.clone(), inflow));
            while let Some(job) = inbox.recv().await {
                match job {
                    Job::Rounds { transfer, sources, done } => {
                        let _ = done.send(recipient.rounds(transfer, sources).await);
                    }
                    Job::Rest { transfer, sources, done } => {
                        let sent = recipient.rest(transfer, sources).await;
                        let is_sent = sent.is_ok();
                        // The caller need not wait for the acknowledgement, because the receiver does not start the
                        // family until the memory is complete.
                        let _ = done.send(sent);
                        if is_sent && let Err(reason) = recipient.repair(transfer, true).await {
                            tracing::warn!(%reason, "the final memory pages were not delivered");
                        }
                    }
                    Job::Settle => recipient.settle(),
                    Job::AllowParts => recipient.takes_parts = true,
                }
            }
        });
        Outflow { jobs, task, _hurry: Hurry::begin() }
    }

    pub(super) fn take(&self, job: Job) {
        if let Err(refused) = self.jobs.send(job) {
            refused.0.refuse("the connection for the memory transfer is closed");
        }
    }
}

impl Drop for Outflow {
    fn drop(&mut self) {
        self.task.abort();
    }
}
