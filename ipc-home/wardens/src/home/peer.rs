//! Home's connection to a guest warden: connecting, serving its streams, and waiting for its replies.

use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use handoff::decide::HomeEvent;
use handoff::{HandoffReply, HandoffRequest, Incarnation, Location};
use ipc_home::deputy::Deputy;
use ipc_home::guest::Terms;
use ipc_home::protocol::FromBody;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use transport::channel::Channel;
use transport::endpoint::{CODE_DONE, Connection, Peer as Caller, WardenEndpoint};
use transport::frame::{FrameReceiver, FrameSender};
use transport::{Epoch, KeyHash};

use super::HomeWarden;
use super::call_streams::StreamId;
use super::event_loop::{InboxClosed, SHUTTING_DOWN};
use super::events::{Event, PAGES_PER_FETCH_MAX};
use super::guests::{GUEST_GONE, Guest};
use crate::backlog::{Backlog, StreamBacklog};
use crate::common::{await_reply, describe};
use crate::control::Accept;
use crate::freezing;
use crate::link::LinkMonitor;
use crate::memory::{FetchReply, FetchRequest};
use crate::messages::{ToGuest, ToHome};
use crate::parts::Reassembler;
use crate::streams::{Outbox, spawn_reader};

impl HomeWarden {
    /// Connects to a guest warden and returns it as a new location.
    pub(super) async fn dial(&mut self, node: &str, accept: Accept) -> Result<Location, String> {
        let number = self.guests.register(accept.key);
        self.decide(HomeEvent::Joined(Incarnation(number)));
        let endpoint = Rc::clone(&self.endpoint);
        let is_gone = move |home: &mut HomeWarden| {
            (!home.is_active_guest(number) || home.placement().is_lost()).then(|| Err(GUEST_GONE.to_owned()))
        };
        let dialled = async move {
            endpoint.allow(accept.key);
            let first_connection = endpoint.connect(accept.addr, accept.key).await.map_err(describe)?;
            // Have the guest connect back, because QUIC lets only the client change its address. The guest follows
            // changes of home's address.
            let dialled_back = tokio::time::timeout(STEP_TIMEOUT, dialled_back(&endpoint, accept.key)).await;
            endpoint.disallow(accept.key);
            let connection = dialled_back
                .ok()
                .flatten()
                .ok_or("the guest warden did not connect back to the home node")?;
            first_connection.close(CODE_DONE, "replaced by the reverse connection");
            let (sender, receiver) = connection.open(Channel::Control).await.map_err(describe)?;
            Ok((connection, sender, receiver))
        };
        let dialled = self
            .run_until(dialled, is_gone)
            .await
            .unwrap_or_else(|InboxClosed| Err(SHUTTING_DOWN.to_owned()));
        let (connection, sender, receiver) =
            dialled.inspect_err(|_| self.decide(HomeEvent::Gone(Incarnation(number))))?;
        let (events, backlog) = (self.events.clone(), Backlog::for_connection(&connection));
        let control = backlog.stream();
        let mut assembly = Reassembler::default();
        spawn_reader(receiver, Arc::clone(&control), move |frame| {
            let message = match frame {
                Some((ToHome::Part(part), _, charge)) => {
                    let Some(message @ ToHome::Taken { .. }) = assembly.add(&part) else {
                        return;
                    };
                    Some((message, charge))
                }
                frame => frame.map(|(message, _, charge)| (message, charge)),
            };
            drop(events.send(Event::Control(number, message)));
        });
        let (streams, events, call_streams) =
            (connection.clone(), self.events.clone(), self.call_streams.counter());
        let stream_backlog = Arc::clone(&backlog);
        tokio::task::spawn_local(async move {
            while let Some((channel, sender, receiver)) = streams.accept().await {
                match channel {
                    Channel::Calls => {
                        call_streams.set(call_streams.get() + 1);
                        let stream_id =
                            StreamId { guest: number, tid: 0, epoch: Epoch(0), number: call_streams.get() };
                        serve_calls(stream_id, (sender, receiver), stream_backlog.stream(), events.clone());
                    }
                    Channel::Pages => {
                        serve_fetches((sender, receiver), stream_backlog.stream(), events.clone())
                    }
                    Channel::Agent | Channel::Control | Channel::Cluster | Channel::Ports => {}
                }
            }
        });
        let (control, events) = (Outbox::new(sender, control), self.events.clone());
        let terms =
            Terms { allows_coming_home: self.accepts_recall(), allows_process_vm: is_ptrace_unrestricted() };
        let (version, vdso) = (env!("CARGO_PKG_VERSION").into(), migration::vdso::Image::local().clone());
        control.send(ToGuest::Hello { version, terms, vdso }, Bytes::new());
        let on_contact = move |contact| drop(events.send(Event::Contact(number, contact)));
        let link = LinkMonitor::watch(
            Rc::clone(&self.endpoint),
            connection.clone(),
            self.settings.lease,
            on_contact,
        );
        let (node, call_streams) = (node.to_owned(), HashMap::new());
        let guest = Guest {
            number,
            node,
            accept,
            connection,
            progress_reports: 0,
            stopped_at: None,
            link,
            control,
            backlog,
            pages: None,
            call_streams,
        };
        let location = guest.location();
        self.guests.connect(guest);
        Ok(location)
    }

    /// Scales each guest warden's backlog limit to the family's thread count.
    pub(super) fn limit_backlogs(&self) {
        let threads = match (&self.deputy, &self.current_move) {
            (Some(deputy), _) => deputy.threads(),
            (None, Some(moving)) => moving.family.processes.iter().map(|process| process.threads.len()).sum(),
            (None, None) => return,
        };
        self.guests.iter().for_each(|guest| guest.backlog.set_limit(threads));
    }

    /// Waits until all dismissed guest wardens have received the dismissal. The last packet may be lost, and could not
    /// be retransmitted after this warden has exited.
    pub(super) async fn wait_for_dismissed(&self) {
        // An unreachable guest warden times out by itself.
        let _ = tokio::time::timeout(STEP_TIMEOUT, self.guests.wait_for_dismissed()).await;
    }

    /// Waits for a guest warden's reply to a request, handling other events in the meantime.
    pub(super) async fn wait_for_reply(
        &mut self,
        number: u64,
        request: HandoffRequest,
    ) -> Result<ToHome, String> {
        let limit =
            if matches!(request, HandoffRequest::Copy(_)) { COPY_TIMEOUT } else { self.step_timeout() };
        self.wait_for_message(number, limit, |message| {
            let reply = message.reply().filter(|reply| request.is_answered_by(*reply));
            reply.map(|reply| match (reply, message) {
                (HandoffReply::Failed(_), ToHome::Failed { reason, .. }) => Err(reason.to_string()),
                _ => Ok(message.clone()),
            })
        })
        .await
    }

    /// Returns the timeout for one migration step, which grows with the size of the family.
    pub(super) fn step_timeout(&self) -> Duration {
        let (processes, threads) = match (&self.deputy, &self.current_move) {
            (Some(deputy), _) => (deputy.pids().count(), deputy.threads()),
            (None, Some(moving)) => (moving.family.processes.len(), moving.family.threads().count()),
            (None, None) => (0, 0),
        };
        STEP_TIMEOUT + freezing::extra_time(processes, threads)
    }

    /// Returns a value that changes while memory is transferred to or from this guest.
    fn progress_of(&self, number: u64) -> (u64, Option<u64>) {
        (self.progress.get().1, self.guests.get(number).map(|guest| guest.progress_reports))
    }

    /// Waits for a matching message from a guest warden. The timeout restarts whenever memory is transferred, up to
    /// [`COPY_TIMEOUT`].
    pub(super) async fn wait_for_message<T>(
        &mut self,
        number: u64,
        limit: Duration,
        matcher: impl Fn(&ToHome) -> Option<Result<T, String>>,
    ) -> Result<T, String> {
        let began = Instant::now();
        let (mut deadline, mut progress) = (began + limit, self.progress_of(number));
        loop {
            let check = |home: &mut HomeWarden| {
                let replies =
                    home.queued_replies.iter().enumerate().filter(|(_, (guest, _))| *guest == number);
                let found = replies.filter_map(|(at, (_, message))| Some((at, matcher(message)?))).next();
                if let Some((at, result)) = found {
                    home.queued_replies.remove(at);
                    return Some(WaitOutcome::Reply(result));
                }
                if home.is_cancelled() || !home.is_active_guest(number) {
                    return Some(WaitOutcome::Reply(Err(GUEST_GONE.to_owned())));
                }
                // A guest that was asked to stop first waits for the programs that its family is starting, so send
                // those.
                let has_program = !home.programs.are_starting() && home.programs.are_waiting();
                has_program.then_some(WaitOutcome::NewProgram)
            };
            match self.run_until_deadline(deadline.min(Instant::now() + PROGRESS_POLL), check).await {
                Ok(Some(WaitOutcome::Reply(reply))) => return reply,
                Ok(Some(WaitOutcome::NewProgram)) => Box::pin(self.send_programs()).await,
                Err(InboxClosed) => return Err(SHUTTING_DOWN.to_owned()),
                Ok(None) if self.progress_of(number) != progress => {
                    progress = self.progress_of(number);
                    deadline = (Instant::now() + limit).min(began + COPY_TIMEOUT);
                    if began.elapsed() >= COPY_TIMEOUT {
                        return Err(format!(
                            "the network is too slow: copying memory did not finish within {} min",
                            COPY_TIMEOUT.as_secs() / 60
                        ));
                    }
                }
                Ok(None) if Instant::now() < deadline => {}
                Ok(None) => {
                    let states = self.deputy.as_ref().map(Deputy::states);
                    tracing::warn!(?states, "timed out waiting for the guest warden");
                    return Err(format!("the guest warden did not answer within {}s", limit.as_secs()));
                }
            }
        }
    }

    /// Waits for a reply from the pages thread, handling other events in the meantime.
    pub(super) async fn wait_for_bulk<T>(
        &mut self,
        reply: oneshot::Receiver<Result<T, crate::bulk::TransferError>>,
    ) -> Result<T, String> {
        self.run_unless_cancelled(async { await_reply(reply).await.map_err(describe) }).await
    }
}

/// The event that ends a wait for a guest warden's reply.
enum WaitOutcome<T> {
    Reply(Result<T, String>),
    /// A process of the family has a new program, which must be sent first.
    NewProgram,
}

/// Returns whether the kernel lets a process inspect other processes of its user
/// (Documentation/admin-guide/LSM/Yama.rst).
fn is_ptrace_unrestricted() -> bool {
    std::fs::read_to_string("/proc/sys/kernel/yama/ptrace_scope").map_or(true, |scope| scope.trim() == "0")
}

/// Accepts the reverse connection from the guest warden with this key.
async fn dialled_back(endpoint: &WardenEndpoint, key: KeyHash) -> Option<Connection> {
    while let Some(connection) = endpoint.accept().await {
        if *connection.peer() == Caller::Warden(key) {
            return Some(connection);
        }
        // This connection belongs to an abandoned attempt.
        connection.close(CODE_DONE, "this migration attempt was abandoned");
    }
    None
}

fn serve_calls(
    mut stream_id: StreamId,
    (sender, receiver): (FrameSender, FrameReceiver),
    backlog: Arc<StreamBacklog>,
    events: mpsc::UnboundedSender<Event>,
) {
    let mut outbox = Some(Outbox::new(sender, Arc::clone(&backlog)));
    let mut is_attached = false;
    spawn_reader::<FromBody>(receiver, backlog, move |frame| match frame {
        Some((FromBody::Attach { tid, epoch, .. }, ..)) => {
            if let Some(outbox) = outbox.take() {
                (stream_id.tid, stream_id.epoch, is_attached) = (tid, epoch, true);
                drop(events.send(Event::Attached(stream_id, outbox)));
            }
        }
        Some(frame) if is_attached => drop(events.send(Event::Message(stream_id, frame))),
        // Ignore messages on a stream that has not identified its thread.
        Some(_) | None => {}
    });
}

fn serve_fetches(
    (sender, receiver): (FrameSender, FrameReceiver),
    backlog: Arc<StreamBacklog>,
    events: mpsc::UnboundedSender<Event>,
) {
    let replies: Rc<Outbox<FetchReply>> = Rc::new(Outbox::new(sender, Arc::clone(&backlog)));
    spawn_reader::<FetchRequest>(receiver, backlog, move |frame| {
        if let Some((mut fetch, _, mut charge)) = frame {
            fetch.pages.pages = fetch.pages.pages.min(PAGES_PER_FETCH_MAX);
            // A small request causes a large reply, so charge for the reply now.
            charge.add(fetch.pages.bytes());
            drop(events.send(Event::Fetch(fetch, Rc::clone(&replies), charge)));
        }
    });
}

/// Interval between checks for memory transfer progress.
const PROGRESS_POLL: Duration = Duration::from_secs(1);

/// Timeout for one step of a guest warden with a small family, while no memory is being transferred.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for all pre-copy rounds. The family keeps running, so this only ends transfers that would never finish.
pub(super) const COPY_TIMEOUT: Duration = Duration::from_secs(30 * 60);
