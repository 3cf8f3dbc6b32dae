//! Turns the family's call streams, seccomp listener and page fault descriptors into events.

use std::cell::RefCell;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use ipc_home::protocol::{FromBody, ToBody};
use machine::sys::seccomp;
use migration::travel::uffd_events::UffdEvents;
use transport::channel::Channel;
use transport::frame::{Reader, Writer};

use super::{CallStream, Event, GuestWarden};
use crate::common::{InputState, Readiness, describe, poll_input, watch, watch_with_backpressure};
use crate::control::{Accept, Offer};
use crate::memory::FetchReply;
use crate::streams::{Outbox, spawn_reader};

impl GuestWarden {
    pub(super) fn attach(&mut self, pid: u32, tid: u32) {
        let backlog = self.backlog.stream();
        let stream =
            CallStream { is_closed: false, open: None, queued: Vec::new(), backlog: Arc::clone(&backlog) };
        let stream = Rc::new(RefCell::new(stream));
        self.calls.insert(tid, Rc::clone(&stream));
        let (connection, events, epoch) = (self.connection.clone(), self.events.clone(), self.epoch());
        tokio::task::spawn_local(async move {
            let Ok((sender, receiver)) = connection.open(Channel::Calls).await else { return };
            let outbox = Outbox::new(sender, Arc::clone(&backlog));
            outbox.send(FromBody::Attach { pid, tid, epoch }, Bytes::new());
            let reader_stream = Rc::clone(&stream);
            spawn_reader::<ToBody>(receiver, backlog, move |frame| {
                if let Some(frame) = frame
                    && !reader_stream.borrow().is_closed
                {
                    drop(events.send(Event::Message(tid, frame)));
                }
            });
            let mut stream = stream.borrow_mut();
            for (message, tail, _charge) in stream.queued.drain(..) {
                outbox.send(message, tail);
            }
            if !stream.is_closed {
                stream.open = Some(outbox);
            }
        });
    }

    pub(super) fn send_to_home(&mut self, tid: u32, message: FromBody, tail: Bytes) {
        let Some(stream) = self.calls.get(&tid) else { return };
        let mut stream = stream.borrow_mut();
        match &stream.open {
            Some(outbox) => outbox.send(message, tail),
            None => {
                let charge = stream.backlog.charge_outgoing(tail.len());
                stream.queued.push((message, tail, charge));
            }
        }
    }

    /// Closes the stream of an exited thread after its queued messages have been sent.
    pub(super) fn close_stream(&mut self, tid: u32) {
        if let Some(stream) = self.calls.remove(&tid) {
            let mut stream = stream.borrow_mut();
            stream.is_closed = true;
            stream.open = None;
        }
    }

    pub(super) fn listen(&self, listener: Rc<OwnedFd>) {
        let (events, backlog) = (self.events.clone(), Arc::clone(&self.backlog));
        // Backpressure: a notification that has not been received stays in the kernel, and its thread stays blocked.
        let wait_for_space = {
            let backlog = Arc::clone(&backlog);
            async move || backlog.wait_for_space().await
        };
        let watched = watch_with_backpressure(&listener, wait_for_space, move |listener| {
            loop {
                if !backlog.has_space() {
                    return Readiness::DataLeft;
                }
                match poll_input(listener.as_fd()) {
                    InputState::Readable => match seccomp::receive(listener.as_fd()) {
                        Ok(Some(notification)) => drop(events.send(Event::Notified(notification))),
                        Ok(None) => {}
                        Err(_) => return Readiness::Closed,
                    },
                    InputState::Closed => return Readiness::Closed,
                    InputState::Empty => return Readiness::Drained,
                }
            }
        });
        if let Err(error) = watched {
            tracing::error!(%error, "cannot watch the seccomp listener for system calls");
        }
    }

    pub(super) fn serve_faults(&self, pid: u32, reports: &UffdEvents) {
        let events = self.events.clone();
        let watched = reports.readiness().try_clone_to_owned().and_then(|readiness| {
            watch(&readiness, move |readiness| {
                drop(events.send(Event::Fault(pid)));
                if poll_input(readiness.as_fd()) == InputState::Closed {
                    Readiness::Closed
                } else {
                    Readiness::Drained
                }
            })
        });
        if let Err(error) = watched {
            tracing::error!(%error, "cannot watch for page faults");
        }
    }

    pub(super) async fn open_fetches(&mut self) -> Result<(), String> {
        let (sender, receiver) = self.connection.open(Channel::Pages).await.map_err(describe)?;
        let (events, backlog) = (self.events.clone(), self.backlog.stream());
        spawn_reader::<FetchReply>(receiver, Arc::clone(&backlog), move |frame| {
            if let Some(frame) = frame {
                drop(events.send(Event::Fetched(frame)));
            }
        });
        self.fetches = Some(Outbox::new(sender, backlog));
        Ok(())
    }
}

/// Reads home's offer from standard input.
pub(super) async fn read_offer() -> Result<Offer, String> {
    let pipe = tokio::net::unix::pipe::Receiver::from_owned_fd(duplicate(&std::io::stdin())?)
        .map_err(|error| format!("standard input is not a pipe: {error}"))?;
    let offer = Reader::new(pipe).recv::<Offer>().await.map_err(describe)?;
    offer
        .map(|(offer, _)| offer)
        .ok_or_else(|| "standard input closed before the migration offer arrived".to_owned())
}

pub(super) async fn accept_offer(accept: Accept) -> Result<(), String> {
    let pipe = tokio::net::unix::pipe::Sender::from_owned_fd(duplicate(&std::io::stdout())?)
        .map_err(|error| format!("standard output is not a pipe: {error}"))?;
    Writer::new(pipe).send(&accept, &[]).await.map_err(describe)
}

pub(super) fn duplicate(fd: &impl AsFd) -> Result<OwnedFd, String> {
    fd.as_fd().try_clone_to_owned().map_err(describe)
}
