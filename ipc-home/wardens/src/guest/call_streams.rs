//! The path of forwarded calls and page faults: from the kernel to the event loop, and between it and home.

use std::cell::RefCell;
use std::collections::HashMap;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use ipc_home::guest::Effect;
use ipc_home::protocol::{FromBody, ToBody};
use machine::pid::HomePid;
use machine::sys::seccomp;
use migration::travel::pages::PageRun;
use migration::travel::uffd_events::UffdEvents;
use tokio::task::JoinHandle;
use transport::Epoch;
use transport::channel::StreamKind;
use transport::endpoint::Connection;
use transport::frame::FrameError;

use super::home_link::HomeLink;
use super::{Event, EventSender};
use crate::backlog::Backlog;
use crate::memory::{PageFetchReply, PageFetchRequest};
use crate::messages::ToHome;
use crate::readiness::{InputState, poll_input, watch_readable, watch_with_backpressure};
use crate::streams::{Outbox, spawn_reader};

/// The streams to home that the bodies use: one for the calls of each thread, and one to fetch pages.
pub(super) struct CallStreams {
    connection: Connection,
    backlog: Arc<Backlog>,
    events: EventSender,
    page_fetch_stream: Option<Outbox<PageFetchRequest>>,
    by_thread: HashMap<HomePid, CallStream>,
    has_sent: bool,
    /// The task that watches each process's userfaultfd. It must be ended, because the descriptor reports no exit.
    fault_watchers: HashMap<HomePid, JoinHandle<()>>,
}

/// A thread's stream, shared with the task that reads it. It is `None` once the thread has exited, and late replies are
/// then dropped, because a thread of a new program may reuse the ID.
type CallStream = Rc<RefCell<Option<Outbox<FromBody>>>>;

impl CallStreams {
    pub(super) fn new(home: &HomeLink, events: EventSender) -> CallStreams {
        let (connection, backlog) = (home.connection.clone(), Arc::clone(&home.backlog));
        CallStreams {
            connection,
            backlog,
            events,
            page_fetch_stream: None,
            by_thread: HashMap::new(),
            has_sent: false,
            fault_watchers: HashMap::new(),
        }
    }

    /// Returns whether a call or a message about pages or files was sent home since this was last called.
    pub(super) fn take_has_sent(&mut self) -> bool {
        std::mem::take(&mut self.has_sent)
    }

    /// Performs one I/O action that the bodies need, such as forwarding a call to home. `epoch` is the family's current
    /// epoch.
    pub(super) fn perform_body_io(&mut self, effect: Effect, epoch: Epoch, home: &HomeLink) {
        self.has_sent |= matches!(
            effect,
            Effect::Send { .. } | Effect::FetchPages { .. } | Effect::LookUpFile(_) | Effect::ReleaseFiles(_)
        );
        match effect {
            Effect::OpenStream { pid, tid } => self.open_call_stream(pid, tid, epoch),
            Effect::Send { tid, message, tail } => {
                if let Some(stream) = self.by_thread.get(&tid)
                    && let Some(outbox) = &*stream.borrow()
                {
                    outbox.send(message, tail);
                }
            }
            Effect::WatchSeccomp(listener) => self.watch_trapped_calls(listener),
            Effect::WatchUffd { pid, uffd_events } => self.watch_faults(pid, &uffd_events),
            Effect::FetchPages { pid, start, pages, describe } => {
                if let Some(stream) = &self.page_fetch_stream {
                    stream.send(
                        PageFetchRequest { pid, pages: PageRun { start, pages }, describe },
                        Bytes::new(),
                    );
                }
            }
            Effect::ComeHome { reason, is_for_home_shared } => {
                home.send(ToHome::ComeHome { what: reason.into(), is_for_home_shared })
            }
            Effect::LookUpFile(lookup) => home.send(ToHome::LookUpFile(lookup)),
            Effect::ReleaseFiles(files) => home.send(ToHome::ReleaseFiles(files)),
            Effect::RequestChannel(descriptor) => home.send(ToHome::RequestChannel(descriptor)),
            // The stream ends after its queued messages have been sent.
            Effect::ThreadExited { tid } => {
                drop(self.by_thread.remove(&tid).and_then(|stream| stream.take()))
            }
            Effect::ProcessExited { pid } => {
                if let Some(watcher) = self.fault_watchers.remove(&pid) {
                    watcher.abort();
                }
            }
        }
    }

    fn open_call_stream(&mut self, pid: HomePid, tid: HomePid, epoch: Epoch) {
        let (stream, backlog) = (CallStream::default(), self.backlog.add_stream());
        let (connection, events, reader_stream) =
            (self.connection.clone(), self.events.clone(), Rc::clone(&stream));
        let outbox = Outbox::with_pending_stream(Arc::clone(&backlog), async move {
            let (sender, receiver) = connection.open(StreamKind::Calls).await.ok()?;
            spawn_reader::<ToBody>(receiver, backlog, move |frame| {
                if let Some(frame) = frame.filter(|_| reader_stream.borrow().is_some()) {
                    drop(events.send(Event::CallMessage(tid, frame)));
                }
            });
            Some(sender)
        });
        outbox.send(FromBody::AttachThread { pid, tid, epoch }, Bytes::new());
        stream.replace(Some(outbox));
        self.by_thread.insert(tid, stream);
    }

    fn watch_trapped_calls(&self, listener: Rc<OwnedFd>) {
        let (events, backlog) = (self.events.clone(), Arc::clone(&self.backlog));
        // Backpressure: a notification that has not been received stays in the kernel, and its thread stays blocked.
        let awaited_backlog = Arc::clone(&backlog);
        let wait_for_space = async move || awaited_backlog.wait_for_space().await;
        let watched = watch_with_backpressure(&listener, wait_for_space, move |listener| {
            while backlog.has_space() {
                match poll_input(listener.as_fd(), 0) {
                    InputState::Readable => match seccomp::receive(listener.as_fd()) {
                        Ok(Some(notification)) => drop(events.send(Event::TrappedCall(notification))),
                        Ok(None) => {}
                        Err(_) => return InputState::Closed,
                    },
                    state @ (InputState::Closed | InputState::Empty) => return state,
                }
            }
            InputState::Readable
        });
        if let Err(error) = watched {
            tracing::error!(%error, "cannot watch the seccomp listener for system calls");
        }
    }

    fn watch_faults(&mut self, pid: HomePid, uffd_events: &UffdEvents) {
        let events = self.events.clone();
        let watched = uffd_events.poll_fd().try_clone_to_owned().and_then(|readiness| {
            watch_readable(&readiness, move |readiness| {
                drop(events.send(Event::PageFault(pid)));
                match poll_input(readiness.as_fd(), 0) {
                    InputState::Closed => InputState::Closed,
                    InputState::Readable | InputState::Empty => InputState::Empty,
                }
            })
        });
        match watched {
            Ok(watcher) => drop(self.fault_watchers.insert(pid, watcher)),
            Err(error) => tracing::error!(%error, "cannot watch for page faults"),
        }
    }

    /// Opens the stream on which page faults fetch the pages of mappings that home holds.
    pub(super) async fn open_page_fetch_stream(&mut self) -> Result<(), FrameError> {
        let (sender, receiver) = self.connection.open(StreamKind::Pages).await?;
        let (events, backlog) = (self.events.clone(), self.backlog.add_stream());
        spawn_reader::<PageFetchReply>(receiver, Arc::clone(&backlog), move |frame| {
            if let Some(frame) = frame {
                drop(events.send(Event::PagesFetched(frame)));
            }
        });
        self.page_fetch_stream = Some(Outbox::new(sender, backlog));
        Ok(())
    }
}
