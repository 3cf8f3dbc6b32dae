//! Connects the [promises](file_cache) that home makes to one guest warden with the family's calls and messages.

use std::collections::{HashMap, HashSet};
use std::os::fd::AsFd;
use std::path::Path;

use bytes::Bytes;
use file_cache::{DescriptorChange, FileId, HeldDescriptor, Lookup, Mode, Promiser, Update};
use ipc_home::channels::protocol::ProcessFd;
use ipc_home::deputy::Deputy;
use ipc_home::protocol::{FromBody, ToBody, is_plain_read};
use machine::pid::LocalPid;
use machine::sys::lease;
use tokio::sync::mpsc;

use super::sole_holder::{HolderSearch, has_lock};
use crate::home::event_loop::EventSender;
use crate::home::events::Event;
use crate::home::guests::Guest;
use crate::messages::ToGuest;

/// The promises to one guest warden. They are kept up to date for as long as it could run the family.
pub(in crate::home) struct FilePromises {
    mode: Mode,
    promiser: Promiser,
    /// Number of the last withdrawal that was announced on each thread's stream.
    announced: HashMap<LocalPid, u64>,
    snapshot_requests: HashMap<LocalPid, SnapshotRequest>,
    /// The threads that have asked for their descriptor table.
    table_requests: HashSet<LocalPid>,
    holder_search: HolderSearch,
}

/// A descriptor that is to get a snapshot at the end of a read.
#[derive(Clone, Copy)]
struct SnapshotRequest {
    fd: i32,
    /// Sequence number of the read, once it has arrived.
    seq: Option<u64>,
}

impl FilePromises {
    pub(crate) fn new(mode: Mode, wardens_dir: &Path, events: EventSender) -> FilePromises {
        let (sender, mut changes) = mpsc::channel(1);
        // Events cannot be sent from another thread. The task ends with the promiser.
        tokio::task::spawn_local(async move {
            while changes.recv().await.is_some() {
                drop(events.send(Event::FilePromisesChanged));
            }
        });
        let promiser = Promiser::new(wardens_dir.join("file-lists"), move || _ = sender.try_send(()));
        FilePromises {
            mode,
            promiser,
            announced: HashMap::new(),
            snapshot_requests: HashMap::new(),
            table_requests: HashSet::new(),
            holder_search: HolderSearch::default(),
        }
    }

    /// Returns why the family gets no promises.
    pub(crate) fn why_off(&self, deputy: Option<&Deputy>) -> Option<&str> {
        match self.mode {
            _ if deputy.is_some_and(|deputy| deputy.policy.is_confined()) => Some("the program is confined"),
            Mode::Off => Some("it is turned off for the program or its home"),
            Mode::Check | Mode::On => self.promiser.refusal(),
        }
    }

    /// Starts a lookup, unless the family gets no promises.
    pub(crate) fn look_up(&mut self, lookup: Lookup, deputy: &Deputy) {
        if self.mode != Mode::Off
            && !deputy.policy.is_confined()
            && deputy.threads.contains(lookup.tid.to_local_at_home())
        {
            self.promiser.look_up(lookup);
        }
    }

    pub(crate) fn release(&mut self, files: Vec<FileId>) {
        files.into_iter().for_each(|file| self.promiser.release_file(file));
    }

    /// Observes a message from a body thread before the deputy gets it. Returns the held file that it names.
    pub(crate) fn on_body_message(&mut self, tid: LocalPid, message: &FromBody) -> Option<HeldDescriptor> {
        match *message {
            FromBody::LocalOpen(open) => return self.promiser.held_file(open.file),
            FromBody::RequestDescriptorTable => _ = self.table_requests.insert(tid),
            FromBody::RequestSnapshot(fd) => {
                _ = self.snapshot_requests.insert(tid, SnapshotRequest { fd, seq: None })
            }
            FromBody::Call { seq, ref request, .. }
                if let Some(SnapshotRequest { fd, seq: None }) = self.snapshot_requests.remove(&tid)
                    && is_plain_read(request.nr)
                    && u64::try_from(fd) == Ok(request.args[0]) =>
            {
                self.snapshot_requests.insert(tid, SnapshotRequest { fd, seq: Some(seq) });
            }
            _ => {}
        }
        let tid = tid.to_home_pid_at_home();
        match message {
            FromBody::Call { request, .. } => self.promiser.on_call(tid, request.nr),
            FromBody::CloneTask { flags, .. } => self.promiser.on_clone(*flags),
            FromBody::DescriptorChange(DescriptorChange::Close(fd)) => {
                self.promiser.on_descriptor_closed(tid, *fd)
            }
            _ => {}
        }
        None
    }

    /// Forgets a thread that has exited, or whose ID now belongs to a new thread or program.
    pub(crate) fn forget_thread(&mut self, tid: LocalPid) {
        self.promiser.on_thread_gone(tid.to_home_pid_at_home());
        self.announced.remove(&tid);
        self.snapshot_requests.remove(&tid);
        self.table_requests.remove(&tid);
    }
}

impl Guest {
    /// Withdraws the promises whose subjects have changed, and sends all updates.
    pub(crate) fn send_file_updates(&mut self) {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        let mut updates = self.file_promises.promiser.take_updates().into_iter().peekable();
        while let Some(update) = updates.next() {
            bytes += update.size_bytes();
            batch.push(update);
            if updates.peek().is_none_or(|next: &Update| bytes + next.size_bytes() > BATCH_BYTES_MAX) {
                self.control_outbox.send_large(
                    ToGuest::FileUpdates(std::mem::take(&mut batch)),
                    bytes,
                    Bytes::new(),
                );
                bytes = 0;
            }
        }
    }

    /// Keeps a thread from using outdated promises after `message`, which must be sent next.
    pub(crate) fn announce_withdrawals(&mut self, tid: LocalPid, message: &ToBody) {
        if matches!(message, ToBody::CallResult { .. }) {
            self.file_promises.promiser.on_call_ended(tid.to_home_pid_at_home());
        }
        self.send_file_updates();
        let number = self.file_promises.promiser.last_withdrawal();
        if let Some(stream) = self.call_streams.get(&tid).filter(|_| number > 0)
            && self.file_promises.announced.insert(tid, number) != Some(number)
        {
            stream.send(ToBody::PromiseWithdrawn(number), Bytes::new());
        }
    }

    /// Sends the snapshot that the guest has asked for, if `message` is the reply to that read and is sent next.
    pub(crate) fn send_requested_snapshot(&mut self, tid: LocalPid, message: &ToBody, deputy: &mut Deputy) {
        let (promises, thread) = (&mut self.file_promises, tid.to_home_pid_at_home());
        let ToBody::CallResult { seq, result, .. } = *message else { return };
        let Some(request) =
            promises.snapshot_requests.get(&tid).copied().filter(|request| request.seq == Some(seq))
        else {
            return;
        };
        promises.snapshot_requests.remove(&tid);
        let is_wanted = result > 0 && promises.mode != Mode::Off && !deputy.policy.is_confined();
        let Some(pid) = deputy.threads.process_of(tid).filter(|_| is_wanted) else { return };
        let Some(file) = deputy.file_for_snapshot(tid, request.fd) else { return };
        let descriptor = ProcessFd { pid: pid.get(), fd: request.fd };
        // The search is expensive, and useless for a file with a writer.
        if has_lock(descriptor) || !lease::is_known_unwritten(file.as_fd()) {
            return;
        }
        if !promises.promiser.serves_thread(thread) {
            // The guest will ask again.
            promises.promiser.start_serving(thread);
        } else if promises.holder_search.is_sole_holder(descriptor) {
            self.send_snapshot(tid, request.fd, deputy);
        }
    }

    /// Sends the descriptor table that the guest has asked for, if `message` is the reply to a call and is sent next.
    pub(crate) fn send_requested_table(&mut self, tid: LocalPid, message: &ToBody, deputy: &Deputy) {
        if let ToBody::CallResult { seq, .. } = *message
            && self.file_promises.table_requests.remove(&tid)
            && deputy.has_settled_descriptors(tid)
            && let Some(stream) = self.call_streams.get(&tid)
            && let Some(table) = self.file_promises.promiser.read_descriptor_table(tid.to_home_pid_at_home())
        {
            stream.send(ToBody::DescriptorTable { seq, table }, Bytes::new());
        }
    }

    /// Sends a snapshot of a file whose offset no other descriptor shares, ahead of the reply to the thread's call.
    pub(crate) fn send_snapshot(&mut self, tid: LocalPid, fd: i32, deputy: &mut Deputy) {
        let (promiser, thread) = (&mut self.file_promises.promiser, tid.to_home_pid_at_home());
        if promiser.serves_thread(thread)
            && let Some(stream) = self.call_streams.get(&tid)
            && let Some(pid) = deputy.threads.process_of(tid)
            && let Some(file) = deputy.file_for_snapshot(tid, fd)
            && let Some((snapshot, content)) = promiser.take_snapshot(pid.to_home_pid_at_home(), fd, &file)
            // The content could show something that happened after such a signal was sent.
            && !deputy.threads.has_pending_signal(tid)
        {
            let key = snapshot.has_chunks().then(|| deputy.key_for_snapshot(pid, &file)).flatten();
            stream.send(ToBody::FileSnapshot(snapshot, key), content.into());
        }
    }
}

/// Size of the updates in one message, unless a single one is larger.
const BATCH_BYTES_MAX: usize = 256 << 10;
