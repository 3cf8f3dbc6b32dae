//! Connects the [promises](file_cache) that home makes to one guest warden with the family's calls and messages.

use std::collections::HashMap;
use std::os::fd::AsFd;
use std::path::Path;

use bytes::Bytes;
use file_cache::{DescriptorChange, HeldDescriptor, Mode, Promiser, Update, Want};
use ipc_home::channels::protocol::ProcessFd;
use ipc_home::deputy::{Attachable, Deputy};
use ipc_home::protocol::{Attachments, FromBody, ToBody};
use machine::pid::LocalPid;
use machine::reason::{Reason, ReasonCode};
use machine::sys::lease;
use tokio::sync::mpsc;

use super::sole_holder::{HolderSearch, has_lock};
use crate::home::{Event, EventSender, Guest};
use crate::messages::{ToGuest, ToHome};

/// The promises to one guest warden. They are kept up to date for as long as it could run the family.
pub(in crate::home) struct FilePromises {
    /// The guest can turn the cache off too.
    mode: Mode,
    promiser: Promiser,
    /// Number of the last withdrawal that was announced on each thread's stream.
    announced: HashMap<LocalPid, u64>,
    holder_search: HolderSearch,
}

impl FilePromises {
    pub(crate) fn new(mode: Mode, is_roots: bool, wardens_dir: &Path, events: EventSender) -> FilePromises {
        let (sender, mut changes) = mpsc::channel(1);
        // Events cannot be sent from another thread. The task ends with the promiser.
        tokio::task::spawn_local(async move {
            while changes.recv().await.is_some() {
                drop(events.send(Event::FilePromisesChanged));
            }
        });
        let promiser = Promiser::new(wardens_dir, is_roots, move || _ = sender.try_send(()));
        FilePromises { mode, promiser, announced: HashMap::new(), holder_search: HolderSearch::default() }
    }

    /// Returns why the family gets no promises.
    pub(crate) fn why_off(&self, deputy: Option<&Deputy>) -> Option<Reason> {
        match self.mode {
            _ if deputy.is_some_and(|deputy| deputy.policy.is_confined()) => {
                Some(ReasonCode::Confined.because("the program is confined"))
            }
            Mode::Off => {
                Some(ReasonCode::TurnedOff.because("it is turned off for the program, its home or its guest"))
            }
            Mode::Check | Mode::On => self.promiser.refusal(),
        }
    }

    /// Handles the guest warden's messages about files. Only one that has the family, and so its `deputy`, gets promises.
    pub(crate) fn on_guest_message(&mut self, message: ToHome, deputy: Option<&Deputy>) {
        let may_get_promises = |deputy: &&Deputy| self.mode != Mode::Off && !deputy.policy.is_confined();
        match (message, deputy.filter(may_get_promises)) {
            (ToHome::LookUpFile(lookup), Some(deputy))
                if deputy.threads.contains(lookup.tid.to_local_at_home()) =>
            {
                self.promiser.look_up(lookup)
            }
            (ToHome::FileCacheOff, _) => self.mode = Mode::Off,
            (ToHome::ReleaseFiles(files), _) => {
                files.into_iter().for_each(|file| self.promiser.release_file(file))
            }
            _ => {}
        }
    }

    /// Observes a message from a body thread before the deputy gets it. Returns the held file that it names.
    pub(crate) fn on_body_message(
        &mut self,
        pid: LocalPid,
        tid: LocalPid,
        message: &FromBody,
    ) -> Option<HeldDescriptor> {
        self.holder_search.on_body_message(pid, message);
        let tid = tid.to_home_pid_at_home();
        match message {
            FromBody::LocalOpen(open) => return self.promiser.held_file(open.file),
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
        self.holder_search.forget_process(tid);
    }

    /// Adds the attachments to the result of a call, which must be sent next.
    pub(crate) fn attach(
        &mut self,
        tid: LocalPid,
        reply: &mut ToBody,
        tail: &mut Bytes,
        Attachable { wants, fresh_fd }: Attachable,
        deputy: &mut Deputy,
    ) {
        let ToBody::CallResult { result, attachments, .. } = reply else { return };
        let (thread, mut attached) =
            (tid.to_home_pid_at_home(), Attachments { snapshot: None, content_bytes: 0, table: None });
        let fd = match wants {
            Some(Want::Snapshot(fd)) => {
                (*result > 0 && self.allows_late_snapshot(tid, fd, deputy)).then_some(fd)
            }
            _ => fresh_fd,
        };
        if let Some(fd) = fd
            && self.promiser.serves_thread(thread)
            && let Some(pid) = deputy.threads.process_of(tid)
            && let Some(file) = deputy.file_for_snapshot(tid, fd)
            && let Some((snapshot, content)) = self.promiser.take_snapshot(pid.to_home_pid_at_home(), fd, &file)
            // The content could show something that happened after such a signal was sent.
            && !deputy.threads.has_pending_signal(tid)
        {
            let key = snapshot.has_chunks().then(|| deputy.key_for_snapshot(pid, &file)).flatten();
            (attached.snapshot, attached.content_bytes) = (Some((snapshot, key)), content.len());
            *tail = if tail.is_empty() { content.into() } else { [&tail[..], &content[..]].concat().into() };
        }
        if wants == Some(Want::DescriptorTable) && deputy.has_settled_descriptors(tid) {
            attached.table = self.promiser.read_descriptor_table(thread);
        }
        *attachments = (attached.snapshot.is_some() || attached.table.is_some()).then(|| Box::new(attached));
    }

    /// Returns whether a descriptor that has been open for a while may get a snapshot now. If not, the guest asks again.
    fn allows_late_snapshot(&mut self, tid: LocalPid, fd: i32, deputy: &mut Deputy) -> bool {
        let is_on = self.mode != Mode::Off && !deputy.policy.is_confined();
        let Some(pid) = deputy.threads.process_of(tid).filter(|_| is_on) else { return false };
        let Some(file) = deputy.file_for_snapshot(tid, fd) else { return false };
        let (descriptor, thread) = (ProcessFd { pid: pid.get(), fd }, tid.to_home_pid_at_home());
        // The search is expensive, and useless for a file with a writer.
        if has_lock(descriptor) || !lease::is_known_unwritten(file.as_fd()) {
            return false;
        }
        if !self.promiser.serves_thread(thread) {
            self.promiser.start_serving(thread);
            return false;
        }
        self.holder_search.is_sole_holder(descriptor, deputy.pids())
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
        if let ToBody::CallResult { result, .. } = *message {
            self.file_promises.promiser.on_call_ended(tid.to_home_pid_at_home());
            if result == -i64::from(libc::EIO) {
                self.file_promises.promiser.on_io_error();
            }
        }
        self.send_file_updates();
        let number = self.file_promises.promiser.last_withdrawal();
        if let Some(stream) = self.call_streams.get(&tid).filter(|_| number > 0)
            && self.file_promises.announced.insert(tid, number) != Some(number)
        {
            stream.send(ToBody::PromiseWithdrawn(number), Bytes::new());
        }
    }
}

/// Size of the updates in one message, unless a single one is larger.
const BATCH_BYTES_MAX: usize = 256 << 10;
