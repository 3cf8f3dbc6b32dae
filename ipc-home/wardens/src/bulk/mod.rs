//! The pages thread, which transfers memory over its own connection so that system calls never queue behind it.
//!
//! It reads and writes process memory through `/proc/PID/mem`, which needs no ptrace. Operations that do need ptrace
//! (creating mappings and overriding page protection) are delegated to the warden's main thread.

mod error;
mod frames;
mod inflow;
mod outflow;
mod page_digests;
mod place;
mod point_sink;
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
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use machine::pid::HomePid;
use migration::arrive::filler::MemoryFiller;
use migration::back::staging::StagedRange;
use migration::travel::digest;
use migration::travel::image::Layout;
use migration::travel::pages::{PAGE, PAGE_BYTES, PageRun};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{LocalSet, spawn_local};
use transport::KeyHash;
use transport::endpoint::{Options, TrafficProfile, WardenEndpoint};
use transport::identity::WardenKey;

pub(super) use error::{MappingError, TransferError};
use inflow::{MemoryReceiver, accept_connections};
use outflow::{ReplySender, SendJob, SendTask};
pub(super) use point_sink::PointSink;
pub(super) use progress::{ProgressSnapshot, TransferProgress};
use protected::Tracer;
pub(super) use source::{FinalRoundSummary, Source, TransferStats};
pub(super) use waiting::{await_reply, timeout_unless_progressing};

use super::memory::LayoutPlan;
use crate::endpoints::{call_connection_options, rebind_if_ip_changed};
use crate::point_store::PointWriter;
use crate::settings::WardenSettings;

/// A request to set up the mappings that a process needs before more of its pages can be written. Only the main thread
/// may change mappings.
#[derive(Debug)]
pub(super) struct MappingSetupRequest {
    /// PID of the process at home.
    pub pid: HomePid,
    /// The mappings to set up.
    pub plan: LayoutPlan,
    /// Receives the target for the pages, or an error. The target is `None` if the process has exited.
    pub done: oneshot::Sender<Result<Option<PageSink>, MappingError>>,
}

/// The destination for the pages of one process.
#[derive(Debug)]
pub(super) struct PageSink {
    /// The file that the pages are written to: `/proc/PID/mem`, or the file of a shared memory object.
    pub memory: File,
    /// The process's userfaultfd, at a guest.
    pub uffd: Option<OwnedFd>,
    /// If the pages cannot be written at their own addresses, the ranges of `memory` that hold them instead: temporary
    /// mappings in a deputy, or a part of the shared memory file at a guest.
    pub staging: Option<Vec<StagedRange>>,
    /// The ranges that the sender must not write: the reserved region, and shared memory that has stayed at home.
    pub forbidden: Vec<Range<u64>>,
    /// A faster way to write the first round of pages. It is dropped before the mappings change again.
    pub filler: Option<MemoryFiller>,
    /// The size of a shared memory object at home. A write past it would enlarge the file, or violate a seal.
    pub file_bytes: Option<u64>,
}

impl PageSink {
    /// Returns whether the sender may write these pages.
    pub(super) fn accepts(&self, runs: &[PageRun]) -> bool {
        let is_written =
            |range: &Range<u64>| runs.iter().any(|run| run.start < range.end && range.start < run.end());
        !self.forbidden.iter().any(is_written)
    }

    /// Returns the sink for a shared memory object of `bytes` at `offset` in a file. It rejects pages beyond the object.
    pub(super) fn for_object(memory: File, bytes: u64, offset: u64) -> PageSink {
        let object = StagedRange { start: 0, end: bytes, staged_at: offset };
        PageSink {
            memory,
            uffd: None,
            staging: Some(vec![object]),
            forbidden: Vec::new(),
            filler: None,
            file_bytes: None,
        }
    }

    /// Returns the sink for a shared memory object that is a whole file of `bytes`, which need not be whole pages.
    pub(super) fn for_file(file: File, bytes: u64) -> PageSink {
        PageSink {
            file_bytes: Some(bytes),
            ..PageSink::for_object(file, bytes.next_multiple_of(PAGE).max(PAGE), 0)
        }
    }
}

/// An operation for the thread that sends and receives memory pages. Commands run in the order in which they were sent.
type PagesCommand = Box<dyn FnOnce(&mut PagesThread) + Send>;

/// The future result of an operation of the thread that sends and receives memory pages.
pub(super) type PendingReply<T> = oneshot::Receiver<Result<T, TransferError>>;

/// The handle to the pages thread: the warden's second thread, which sends and receives memory pages.
#[derive(Debug)]
pub(super) struct PagesThreadHandle {
    commands: mpsc::UnboundedSender<PagesCommand>,
    addr: SocketAddr,
}

impl PagesThreadHandle {
    /// Starts the thread and binds its socket. The calling thread gets its mapping requests, and must serve them.
    ///
    /// # Errors
    /// Fails if no UDP port is free.
    pub(super) fn start(
        key: &Arc<WardenKey>,
        settings: &WardenSettings,
        lease: Duration,
        progress: Arc<TransferProgress>,
        on_mapping_request: impl Fn(MappingSetupRequest) + 'static,
    ) -> io::Result<PagesThreadHandle> {
        let (key, ip, ports) = (Arc::clone(key), settings.ip, settings.udp_ports.clone());
        let (commands, mut inbox) = mpsc::unbounded_channel::<PagesCommand>();
        let (request_sender, mut mapping_requests) = mpsc::unbounded_channel();
        let (addr_sender, addr) = std::sync::mpsc::channel();
        let tracer = Tracer::on_this_thread();
        std::thread::Builder::new().name("pages".to_owned()).spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let Ok(runtime) = runtime else { return };
            LocalSet::new().block_on(&runtime, async move {
                let options = Options { profile: TrafficProfile::Bulk, ..call_connection_options(lease) };
                let endpoint = match WardenEndpoint::bind(&key, ip, ports, options) {
                    Ok(endpoint) => Rc::new(endpoint),
                    Err(error) => return drop(addr_sender.send(Err(io::Error::other(error.to_string())))),
                };
                let _ = addr_sender.send(Ok(endpoint.local_addr()));
                let inflow = Rc::new(MemoryReceiver::new(request_sender, progress, tracer));
                spawn_local(accept_connections(Rc::clone(&endpoint), Rc::clone(&inflow)));
                let mut thread = PagesThread { send_task: None, receiver: inflow, endpoint };
                while let Some(command) = inbox.recv().await {
                    command(&mut thread);
                }
            });
        })?;
        let addr =
            addr.recv().map_err(|_| io::Error::other("the memory transfer thread did not start"))??;
        spawn_local(async move {
            while let Some(request) = mapping_requests.recv().await {
                on_mapping_request(request);
            }
        });
        Ok(PagesThreadHandle { commands, addr })
    }

    /// Returns the address at which pages are received.
    #[must_use]
    pub(super) fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Rebinds the socket if this node's address has changed.
    pub(super) fn rebind_if_ip_changed(&self) {
        self.send_command(|thread| _ = rebind_if_ip_changed(&thread.endpoint));
    }

    /// Connects to the receiver of the pages.
    pub(super) fn dial(&self, to: SocketAddr, key: KeyHash) -> PendingReply<()> {
        self.request(move |thread, done| thread.dial(to, key, done))
    }

    /// Copies the next transfer to the current receiver into a recovery point.
    pub(super) fn copy_to(&self, writer: PointWriter) {
        self.send_command(move |thread| thread.submit(SendJob::CopyTo(writer)));
    }

    /// Makes a transfer to the current receiver a recovery point, which omits the unchanged pages of transfer `accepted`.
    pub(super) fn send_as_point(&self, transfer: u64, accepted: Option<u64>) {
        self.send_command(move |thread| {
            thread.receiver.point_digests.borrow_mut().begin(transfer, accepted);
            thread.submit(SendJob::OmitUnchanged(Rc::clone(&thread.receiver.point_digests)));
        });
    }

    /// Records the pages of an incoming transfer that home keeps as a recovery point.
    pub(super) fn remember_as_point(&self, transfer: u64) {
        self.send_command(move |thread| thread.receiver.point_digests.borrow_mut().begin(transfer, None));
    }

    /// Passes an incoming transfer to the store, until [`PagesThreadHandle::ignore_transfers_before`].
    pub(super) fn expect_point(&self, sink: PointSink) {
        self.send_command(move |thread| thread.receiver.expect_point(sink));
    }

    /// Sends pre-copy rounds while the processes run, for as long as the remaining dirty memory shrinks.
    pub(super) fn send_precopy_rounds(
        &self,
        transfer: u64,
        sources: Vec<Source>,
    ) -> PendingReply<TransferStats> {
        self.request(move |thread, done| thread.submit(SendJob::PrecopyRounds { transfer, sources, done }))
    }

    /// Begins the final round of frozen processes, whose memory must not be written from now on. The caller meanwhile
    /// reads their layouts, which walks every page too.
    pub(super) fn begin_final_round(&self, transfer: u64) {
        self.send_command(move |thread| thread.submit(SendJob::SendAhead { transfer }));
    }

    /// Sends the final mappings and all remaining pages of frozen processes. Returns the statistics of this last step
    /// and the digest of the whole transfer.
    pub(super) fn send_final_round(
        &self,
        transfer: u64,
        sources: Vec<(Source, Layout)>,
    ) -> PendingReply<FinalRoundSummary> {
        self.request(move |thread, done| thread.submit(SendJob::FinalRound { transfer, sources, done }))
    }

    /// Stops tracking dirty pages but keeps the connection.
    pub(super) fn stop_dirty_tracking(&self) {
        self.send_command(|thread| thread.submit(SendJob::StopDirtyTracking));
    }

    /// Stops sending and drops the outgoing connection.
    pub(super) fn stop_sending(&self) {
        self.send_command(|thread| thread.send_task = None);
    }

    /// Ignores all incoming transfers with an ID lower than this one.
    pub(super) fn ignore_transfers_before(&self, transfer: u64) {
        self.send_command(move |thread| thread.receiver.ignore_transfers_before(transfer));
    }

    /// Resolves once a complete transfer has closed the files that it has written.
    pub(super) fn finish_receiving(&self, transfer: u64) -> PendingReply<()> {
        self.request(move |thread, done| {
            thread.receiver.ignore_transfers_before(transfer + 1);
            drop(done.send(Ok(())));
        })
    }

    /// Resolves to the transfer's digest once all its pages have been written.
    pub(super) fn wait_complete(&self, transfer: u64) -> PendingReply<digest::Transfer> {
        self.request(move |thread, done| {
            let inflow = Rc::clone(&thread.receiver);
            spawn_local(async move { drop(done.send(inflow.wait_complete(transfer).await)) });
        })
    }

    /// Accepts connections for memory transfers from the warden with this key.
    pub(super) fn allow_peer(&self, key: KeyHash) {
        self.send_command(move |thread| thread.endpoint.allow_peer(key));
    }

    /// Runs a command on the pages thread, and returns the receiver for its reply.
    fn request<T: Send + 'static>(
        &self,
        command: impl FnOnce(&mut PagesThread, ReplySender<T>) + Send + 'static,
    ) -> PendingReply<T> {
        let (done, reply) = oneshot::channel();
        self.send_command(|thread| command(thread, done));
        reply
    }

    fn send_command(&self, command: impl FnOnce(&mut PagesThread) + Send + 'static) {
        // Sending cannot fail, because the thread runs until its last handle is dropped.
        let _ = self.commands.send(Box::new(command));
    }
}

/// The state of the thread that sends and receives memory pages.
struct PagesThread {
    /// The task that sends memory to the current receiver, if one has been dialled.
    send_task: Option<SendTask>,
    receiver: Rc<MemoryReceiver>,
    endpoint: Rc<WardenEndpoint>,
}

impl PagesThread {
    /// Connects to a new receiver. Anything not yet delivered to the previous one is discarded.
    fn dial(&mut self, to: SocketAddr, key: KeyHash, done: ReplySender<()>) {
        rebind_if_ip_changed(&self.endpoint);
        // Drop the old sender first. Dropping it later would reset the priority boost of the new one.
        self.send_task = None;
        self.send_task =
            Some(SendTask::start(Rc::clone(&self.endpoint), Rc::clone(&self.receiver), to, key, done));
    }

    /// Queues a job for the current receiver, or fails it if there is none.
    fn submit(&self, job: SendJob) {
        match &self.send_task {
            Some(send_task) => send_task.submit(job),
            None => job.fail(TransferError::NotConnected),
        }
    }
}

/// Placeholder address by which home requests that memory be sent over the connection that home itself opened.
pub(super) const USE_HOME_CONNECTION_ADDR: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// Returns whether these page ranges together are within the size limit of one batch.
fn is_valid_batch(runs: &[PageRun]) -> bool {
    runs.iter().map(|run| u64::from(run.pages)).sum::<u64>() <= u64::from(PAGES_PER_BATCH)
}

/// Pages per batch (256 KiB): small enough to compress and encrypt within the CPU cache, and to write while the next
/// batches arrive.
const PAGES_PER_BATCH: u32 = 64;
pub(crate) const BATCH_BYTES: usize = PAGES_PER_BATCH as usize * PAGE_BYTES;
