//! The pages thread, which transfers memory over its own connection so that system calls never queue behind it.
//!
//! It reads and writes process memory through `/proc/PID/mem`, which needs no ptrace. Operations that do need ptrace
//! (creating mappings and overriding page protection) are delegated to the warden's main thread.

mod error;
mod frames;
mod inflow;
mod outflow;
mod place;
mod process;
mod progress;
mod protected;
mod recipient;
mod shared;
mod source;
mod transfers;
mod waiting;

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use machine::pid::HomePid;
use migration::back::staging::StagedRange;
use migration::travel::digest;
use migration::travel::image::Layout;
use migration::travel::pages::PageRun;
use tokio::sync::{mpsc, oneshot};
use tokio::task::LocalSet;
use transport::KeyHash;
use transport::endpoint::{Options, Profile, WardenEndpoint};
use transport::identity::WardenKey;

use error::ReceiveError;
pub(super) use error::{MappingError, TransferError};
use inflow::Inflow;
use outflow::{Job, Outflow};
pub(super) use progress::Progress;
use protected::Tracer;
pub(super) use source::{FinalPass, Source, TransferStats};
pub(super) use waiting::{await_reply, timeout_unless_progressing};

use super::memory::LayoutPlan;
use crate::endpoints::{call_connection_options, follow_address};

/// A request to set up the mappings that a process needs before more of its pages can be written. Only the main thread
/// may change mappings.
#[derive(Debug)]
pub(super) struct MappingRequest {
    /// ID of the transfer.
    pub transfer: u64,
    /// PID of the process at home.
    pub pid: HomePid,
    /// The mappings to set up.
    pub plan: LayoutPlan,
    /// Receives the target for the pages, or an error. The target is `None` if the process has exited.
    pub done: oneshot::Sender<Result<Option<Target>, MappingError>>,
}

/// The destination for the pages of one process.
#[derive(Debug)]
pub(super) struct Target {
    /// `/proc/PID/mem`.
    pub memory: File,
    /// The process's userfaultfd, at a guest.
    pub uffd: Option<OwnedFd>,
    /// Staging mappings that hold the pages temporarily, if any.
    pub staged: Option<Vec<StagedRange>>,
}

enum Command {
    Dial { to: SocketAddr, key: KeyHash, done: oneshot::Sender<Result<(), TransferError>> },
    Job(Job),
    StopTracking,
    Stop,
    Expect(u64),
    Refuse(u64),
    Await { transfer: u64, done: oneshot::Sender<Result<digest::Transfer, TransferError>> },
    Allow(KeyHash),
    FollowAddress,
}

/// The handle to the pages thread.
#[derive(Debug)]
pub(super) struct Bulk {
    commands: mpsc::UnboundedSender<Command>,
    addr: SocketAddr,
}

impl Bulk {
    /// Starts the thread and binds its socket. The main thread must serve the mapping requests from the returned
    /// receiver.
    ///
    /// # Errors
    /// Fails if no UDP port is free.
    pub(super) fn start(
        key: Arc<WardenKey>,
        ip: IpAddr,
        ports: RangeInclusive<u16>,
        lease: Duration,
        progress: Arc<Progress>,
    ) -> io::Result<(Bulk, mpsc::UnboundedReceiver<MappingRequest>)> {
        let (commands, inbox) = mpsc::unbounded_channel();
        let (request_sender, mapping_requests) = mpsc::unbounded_channel();
        let (addr_sender, addr) = std::sync::mpsc::channel();
        let tracer = Tracer::on_this_thread();
        std::thread::Builder::new().name("pages".to_owned()).spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let Ok(runtime) = runtime else { return };
            LocalSet::new().block_on(&runtime, async move {
                // The family may call `execve` at any time in its life, and the new program's memory also uses this
                // endpoint.
                let options = Options { profile: Profile::Bulk, ..call_connection_options(lease) };
                match WardenEndpoint::bind_with(&key, ip, ports, options) {
                    Ok(endpoint) => {
                        let _ = addr_sender.send(Ok(endpoint.local_addr()));
                        serve(Rc::new(endpoint), inbox, request_sender, progress, tracer).await;
                    }
                    Err(error) => {
                        let _ = addr_sender.send(Err(io::Error::other(error.to_string())));
                    }
                }
            });
        })?;
        let addr =
            addr.recv().map_err(|_| io::Error::other("the memory transfer thread did not start"))??;
        Ok((Bulk { commands, addr }, mapping_requests))
    }

    /// Returns the address at which pages are received.
    #[must_use]
    pub(super) fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Rebinds the socket if this node's address has changed.
    pub(super) fn follow_address(&self) {
        self.send_command(Command::FollowAddress);
    }

    /// Connects to the receiver of the pages.
    pub(super) fn dial(&self, to: SocketAddr, key: KeyHash) -> oneshot::Receiver<Result<(), TransferError>> {
        self.request(|done| Command::Dial { to, key, done })
    }

    /// Sends pre-copy rounds while the processes run, for as long as the remaining dirty memory shrinks.
    pub(super) fn copy(
        &self,
        transfer: u64,
        sources: Vec<Source>,
    ) -> oneshot::Receiver<Result<TransferStats, TransferError>> {
        self.request(|done| Command::Job(Job::Rounds { transfer, sources, done }))
    }

    /// Sends the final mappings and all remaining pages of frozen processes. Returns the statistics of this last step
    /// and the digest of the whole transfer.
    pub(super) fn send_final(
        &self,
        transfer: u64,
        sources: Vec<(Source, Layout)>,
    ) -> oneshot::Receiver<Result<FinalPass, TransferError>> {
        self.request(|done| Command::Job(Job::Final { transfer, sources, done }))
    }

    /// Stops tracking dirty pages but keeps the connection.
    pub(super) fn stop_tracking(&self) {
        self.send_command(Command::StopTracking);
    }

    /// Stops sending and drops the outgoing connection.
    pub(super) fn stop(&self) {
        self.send_command(Command::Stop);
    }

    /// Ignores all transfers with an ID lower than this one.
    pub(super) fn expect(&self, transfer: u64) {
        self.send_command(Command::Expect(transfer));
    }

    /// Ignores the rest of this transfer.
    pub(super) fn refuse(&self, transfer: u64) {
        self.send_command(Command::Refuse(transfer));
    }

    /// Resolves to the transfer's digest once all its pages have been written.
    pub(super) fn wait_complete(
        &self,
        transfer: u64,
    ) -> oneshot::Receiver<Result<digest::Transfer, TransferError>> {
        self.request(|done| Command::Await { transfer, done })
    }

    /// Accepts pages from this peer.
    pub(super) fn allow(&self, key: KeyHash) {
        self.send_command(Command::Allow(key));
    }

    fn request<T>(&self, make: impl FnOnce(oneshot::Sender<T>) -> Command) -> oneshot::Receiver<T> {
        let (done, reply) = oneshot::channel();
        self.send_command(make(done));
        reply
    }

    fn send_command(&self, command: Command) {
        // Sending cannot fail, because the thread runs until its last handle is dropped.
        let _ = self.commands.send(command);
    }
}

async fn serve(
    endpoint: Rc<WardenEndpoint>,
    mut inbox: mpsc::UnboundedReceiver<Command>,
    mapping_requests: mpsc::UnboundedSender<MappingRequest>,
    progress: Arc<Progress>,
    tracer: Tracer,
) {
    let inflow = Rc::new(Inflow::new(mapping_requests, Arc::clone(&progress), tracer));
    tokio::task::spawn_local(inflow::accept(Rc::clone(&endpoint), Rc::clone(&inflow)));
    let mut outflow: Option<Outflow> = None;
    while let Some(command) = inbox.recv().await {
        match command {
            Command::Allow(key) => endpoint.allow(key),
            Command::FollowAddress => {
                follow_address(&endpoint);
            }
            // Anything not yet delivered to the previous receiver is discarded.
            Command::Dial { to, key, done } => {
                follow_address(&endpoint);
                // Drop the old sender first. Dropping it later would reset the priority boost of the new one.
                drop(outflow.take());
                let ends = (Rc::clone(&endpoint), Rc::clone(&inflow));
                outflow = Some(Outflow::start(ends, (to, key), Arc::clone(&progress), done));
            }
            Command::Job(job) => match &outflow {
                Some(outflow) => outflow.submit(job),
                None => job.refuse(TransferError::NotConnected),
            },
            Command::StopTracking => {
                if let Some(outflow) = &outflow {
                    outflow.submit(Job::StopTracking);
                }
            }
            Command::Stop => outflow = None,
            Command::Expect(transfer) => inflow.expect(transfer),
            Command::Refuse(transfer) => inflow.fail(transfer, ReceiveError::NotNeeded),
            Command::Await { transfer, done } => {
                let inflow = Rc::clone(&inflow);
                tokio::task::spawn_local(async move {
                    let _ = done.send(inflow.wait_complete(transfer).await);
                });
            }
        }
    }
}

/// Placeholder address by which home requests that memory be sent over the connection that home itself opened.
pub(super) const DIALLED_BY_HOME: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// Returns whether these runs are within the size limit of one batch.
fn is_valid_batch(runs: &[PageRun]) -> bool {
    runs.iter().map(|run| u64::from(run.pages)).sum::<u64>() <= u64::from(PAGES_PER_BATCH)
}

/// Pages per batch (64 KiB): small enough to compress and encrypt within the CPU cache, and to write while the next
/// batches arrive.
const PAGES_PER_BATCH: u32 = 16;
