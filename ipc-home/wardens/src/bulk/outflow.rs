//! Sends memory to one receiver. Jobs run in order until the receiver is replaced.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;

use machine::priority::PriorityBoost;
use migration::travel::image::Layout;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use transport::KeyHash;
use transport::endpoint::WardenEndpoint;

use super::inflow::{MemoryReceiver, receive_streams};
use super::page_digests::PageDigests;
use super::recipient::MemorySender;
use super::{FinalRoundSummary, Source, TransferError, TransferStats, USE_HOME_CONNECTION_ADDR};
use crate::describe;
use crate::point_store::PointWriter;

/// Delivers the result of an operation of the pages thread to the main thread.
pub(super) type ReplySender<T> = oneshot::Sender<Result<T, TransferError>>;

/// An operation that sends memory to the current receiver. Jobs run in the order in which they were submitted.
pub(super) enum SendJob {
    CopyTo(PointWriter),
    OmitUnchanged(Rc<RefCell<PageDigests>>),
    PrecopyRounds { transfer: u64, sources: Vec<Source>, done: ReplySender<TransferStats> },
    SendAhead { transfer: u64 },
    FinalRound { transfer: u64, sources: Vec<(Source, Layout)>, done: ReplySender<FinalRoundSummary> },
    StopDirtyTracking,
}

impl SendJob {
    /// Reports the error to the job's submitter without running the job.
    pub(super) fn fail(self, error: TransferError) {
        match self {
            SendJob::PrecopyRounds { done, .. } => drop(done.send(Err(error))),
            SendJob::FinalRound { done, .. } => drop(done.send(Err(error))),
            SendJob::CopyTo(_)
            | SendJob::OmitUnchanged(_)
            | SendJob::SendAhead { .. }
            | SendJob::StopDirtyTracking => {}
        }
    }
}

/// The task that sends memory to one receiver. Dropping it aborts the transfer, even if the receiver has stopped
/// reading.
pub(super) struct SendTask {
    _task: JoinSet<()>,
    jobs: mpsc::UnboundedSender<SendJob>,
    _priority_boost: PriorityBoost,
}

impl SendTask {
    pub(super) fn start(
        endpoint: Rc<WardenEndpoint>,
        inflow: Rc<MemoryReceiver>,
        to: SocketAddr,
        key: KeyHash,
        dialled: ReplySender<()>,
    ) -> SendTask {
        let (jobs, mut inbox) = mpsc::unbounded_channel::<SendJob>();
        let mut task = JoinSet::new();
        task.spawn_local(async move {
            let connection = match to {
                USE_HOME_CONNECTION_ADDR => inflow.incoming_connection(key).await,
                to => endpoint.connect(to, key).await.map_err(TransferError::Connect),
            };
            let sender = async { MemorySender::open(connection?, &inflow).await };
            let mut sender = match sender.await {
                Ok(sender) => sender,
                Err(error) => return drop(dialled.send(Err(error))),
            };
            let _ = dialled.send(Ok(()));
            // The peer may also send memory back over this connection.
            let mut receive_task = JoinSet::new();
            receive_task.spawn_local(receive_streams(sender.page_stream.connection.clone(), inflow));
            let mut sent_ahead = Ok(());
            while let Some(job) = inbox.recv().await {
                match job {
                    SendJob::CopyTo(writer) => sender.point_writer = writer,
                    SendJob::OmitUnchanged(digests) => sender.point_digests = Some(digests),
                    SendJob::PrecopyRounds { transfer, sources, done } => {
                        let _ = done.send(sender.send_rounds(transfer, sources).await);
                    }
                    SendJob::SendAhead { transfer } => sent_ahead = sender.send_ahead(transfer).await,
                    SendJob::FinalRound { transfer, sources, done } => {
                        let sent = match std::mem::replace(&mut sent_ahead, Ok(())) {
                            Ok(()) => sender.send_final_round(transfer, sources).await,
                            Err(error) => Err(error),
                        };
                        let is_sent = sent.is_ok();
                        // The caller need not wait for the acknowledgement, because the receiver does not start the
                        // family until the memory is complete.
                        let _ = done.send(sent);
                        if is_sent && let Err(error) = sender.resend_corrupted().await {
                            tracing::warn!(reason = %describe(error), "the final memory pages were not delivered");
                        }
                    }
                    SendJob::StopDirtyTracking => sender.stop_dirty_tracking(),
                }
            }
        });
        SendTask { _task: task, jobs, _priority_boost: PriorityBoost::start() }
    }

    pub(super) fn submit(&self, job: SendJob) {
        if let Err(refused) = self.jobs.send(job) {
            refused.0.fail(TransferError::ConnectionClosed);
        }
    }
}
