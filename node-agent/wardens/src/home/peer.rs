//! Home's connection to a guest warden: connecting, serving its streams, and waiting for its replies.

use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ipc_home::deputy::Deputy;
use ipc_home::guest::Terms;
use ipc_home::protocol::FromBody;
use migration::travel::handoff::{Answer, Ask, Incarnation, Seat};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use transport::channel::Channel;
use transport::endpoint::{CODE_DONE, Connection, Peer as Caller, WardenEndpoint};
use transport::frame::{FrameReceiver, FrameSender};
use transport::version::WITH_FACTS;
use transport::{Epoch, KeyHash};

use super::HomeWarden;
use super::events::{Event, PAGES_PER_FETCH_MAX};
use super::guests::{GONE, Guest};
use super::lines::Line;
use super::pace::{ENDS, Over};
use crate::backlog::{Backlog, Stream};
use crate::common::{describe, done};
use crate::control::Accept;
use crate::decide::{HomeEvent, pursuit};
use crate::facts;
use crate::handoff::{ToGuest, ToHome};
use crate::link::Link;
use crate::memory::{Fetch, Fetched};
use crate::parts::Assembly;
use crate::streams::{Outbox, read};

impl HomeWarden {
    /// Connects to a guest warden and returns it as a new location.
    pub(super) async fn dial(&mut self, node: &str, accept: Accept) -> Result<Seat, String> {
        let number = self.guests.dial(accept.key);
        self.decide(HomeEvent::Joined(Incarnation(number)));
        let endpoint = Rc::clone(&self.endpoint);
        let is_gone = move |home: &mut HomeWarden| {
            (!home.hears(number) || home.residence().is_lost()).then(|| Err(GONE.to_owned()))
        };
        let dialled = async move {
            endpoint.allow(accept.key);
            let knock = endpoint.connect(accept.addr, accept.key).await.map_err(describe)?;
            // Have the guest connect back, because QUIC lets only the client change its address. The guest follows
            // changes of home's address.
            let dialled_back = tokio::time::timeout(STEP_LIMIT, dialled_back(&endpoint, accept.key)).await;
            endpoint.disallow(accept.key);
            let connection = dialled_back.ok().flatten().ok_or("the guest warden did not connect back to the home node")?;
            knock.close(CODE_DONE, "replaced by the reverse connection");
            let (sender, receiver) = connection.open(Channel::Control).await.map_err(describe)?;
            Ok((connection, sender, receiver))
        };
        let dialled = self.meanwhile(dialled, is_gone).await.unwrap_or_else(|Over| Err(ENDS.to_owned()));
        let (connection, sender, receiver) =
            dialled.inspect_err(|_| self.decide(HomeEvent::Gone(Incarnation(number))))?;
        let (events, backlog) = (self.events.clone(), Backlog::of(&connection));
        let control = backlog.stream();
        let mut assembly = Assembly::default();
        read(receiver, Arc::clone(&control), move |frame| {
            let message = match frame {
                Some((ToHome::Part(part), _, load)) => {
                    let Some(message @ (ToHome::Taken { .. } | ToHome::Supplements(_))) = assembly.add(&part)
                    else {
                        return;
                    };
                    Some((message, load))
                }
                frame => frame.map(|(message, _, load)| (message, load)),
            };
            drop(events.send(Event::Control(number, message)));
        });
        let (streams, events, lines) = (connection.clone(), self.events.clone(), self.lines.numbers());
        let kept = Arc::clone(&backlog);
        tokio::task::spawn_local(async move {
            while let Some((channel, sender, receiver)) = streams.accept().await {
                match channel {
                    Channel::Calls => {
                        lines.set(lines.get() + 1);
                        let line = Line { guest: number, tid: 0, epoch: Epoch(0), number: lines.get() };
                        serve_calls(line, (sender, receiver), kept.stream(), events.clone());
                    }
                    Channel::Pages => serve_fetches((sender, receiver), kept.stream(), events.clone()),
                    Channel::Agent | Channel::Control | Channel::Cluster | Channel::Ports => {}
                }
            }
        });
        let (control, events) = (Outbox::new(sender, control), self.events.clone());
        if connection.version() >= WITH_FACTS {
            control.send(ToGuest::Facts(facts::of_home(self.takes_back())), Bytes::new());
        }
        let tell = move |contact| drop(events.send(Event::Contact(number, contact)));
        let link = Link::watch(Rc::clone(&self.endpoint), connection.clone(), self.settings.lease, tell);
        let (node, lines) = (node.to_owned(), HashMap::new());
        let terms = Terms::default();
        let guest = Guest {
            number,
            node,
            accept,
            connection,
            terms,
            takes_parts: false,
            progress_reports: 0,
            stopped_at: None,
            link,
            control,
            backlog,
            pages: None,
            supplements: Vec::new(),
            lines,
        };
        let seat = guest.seat();
        self.guests.connect(guest);
        Ok(seat)
    }

    /// Scales each guest warden's backlog limit to the family's thread count.
    pub(super) fn limit_backlogs(&self) {
        let threads = match (&self.deputy, &self.under_way) {
            (Some(deputy), _) => deputy.threads(),
            (None, Some(moving)) => moving.family.processes.iter().map(|process| process.threads.len()).sum(),
            (None, None) => return,
        };
        self.guests.iter().for_each(|guest| guest.backlog.limit(threads));
    }

    /// Waits until all dismissed guest wardens have received the dismissal. The last packet may be lost, and could not
    /// be retransmitted after this warden has exited.
    pub(super) async fn part(&self) {
        // An unreachable guest warden times out by itself.
        let _ = tokio::time::timeout(STEP_LIMIT, self.guests.part()).await;
    }

    /// Waits for a guest warden's reply to a request, handling other events in the meantime.
    pub(super) async fn answer_of(&mut self, number: u64, ask: Ask) -> Result<ToHome, String> {
        let limit = if matches!(ask, Ask::Copy(_)) { COPY_LIMIT } else { self.step_limit() };
        self.hear(number, limit, |message| {
            let answer = message.answer().filter(|answer| ask.is_answered_by(*answer));
            answer.map(|answer| match (answer, message) {
                (Answer::Failed(_), ToHome::Failed { reason, .. }) => Err(reason.to_string()),
                _ => Ok(message.clone()),
            })
        })
        .await
    }

    /// Returns the timeout for one migration step, which grows with the size of the family.
    pub(super) fn step_limit(&self) -> Duration {
        let (processes, threads) = match (&self.deputy, &self.under_way) {
            (Some(deputy), _) => (deputy.pids().count(), deputy.threads()),
            (None, Some(moving)) => (moving.family.processes.len(), moving.family.threads().count()),
            (None, None) => (0, 0),
        };
        STEP_LIMIT + pursuit::allowance(processes, threads)
    }

    /// Returns a value that changes while memory is transferred to or from this guest.
    fn progress_of(&self, number: u64) -> (u64, Option<u64>) {
        (self.progress.get().1, self.guests.get(number).map(|guest| guest.progress_reports))
    }

    /// Waits for a matching message from a guest warden. The timeout restarts whenever memory is transferred, up to
    /// [`COPY_TIMEOUT`].
    pub(super) async fn hear<T>(
        &mut self,
        number: u64,
        limit: Duration,
        wanted: impl Fn(&ToHome) -> Option<Result<T, String>>,
    ) -> Result<T, String> {
        let began = Instant::now();
        let (mut deadline, mut progress) = (began + limit, self.progress_of(number));
        loop {
            let heard = |home: &mut HomeWarden| {
                let words = home.unclaimed.iter().enumerate().filter(|(_, (guest, _))| *guest == number);
                let found = words.filter_map(|(at, (_, message))| Some((at, wanted(message)?))).next();
                if let Some((at, result)) = found {
                    home.unclaimed.remove(at);
                    return Some(Heard::Answer(result));
                }
                if home.is_in_vain() || !home.hears(number) {
                    return Some(Heard::Answer(Err(GONE.to_owned())));
                }
                // A guest that was asked to stop first waits for the programs that its family is starting, so send
                // those.
                let has_program = !home.programs.are_starting() && home.programs.are_waiting();
                has_program.then_some(Heard::Program)
            };
            match self.until(deadline.min(Instant::now() + PROGRESS_POLL), heard).await {
                Ok(Some(Heard::Answer(answer))) => return answer,
                Ok(Some(Heard::Program)) => Box::pin(self.send_programs()).await,
                Err(Over) => return Err(ENDS.to_owned()),
                Ok(None) if self.progress_of(number) != progress => {
                    progress = self.progress_of(number);
                    deadline = (Instant::now() + limit).min(began + COPY_LIMIT);
                    if began.elapsed() >= COPY_LIMIT {
                        return Err(format!("the network is too slow: copying memory did not finish within {} min", COPY_LIMIT.as_secs() / 60));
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
    pub(super) async fn sent<T>(
        &mut self,
        answer: oneshot::Receiver<Result<T, String>>,
    ) -> Result<T, String> {
        self.while_wanted(done(answer)).await
    }
}

/// The event that ends a wait for a guest warden's reply.
enum Heard<T> {
    Answer(Result<T, String>),
    /// A process of the family has a new program, which must be sent first.
    Program,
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
    mut line: Line,
    (sender, receiver): (FrameSender, FrameReceiver),
    backlog: Arc<Stream>,
    events: mpsc::UnboundedSender<Event>,
) {
    let mut outbox = Some(Outbox::new(sender, Arc::clone(&backlog)));
    let mut is_attached = false;
    read::<FromBody>(receiver, backlog, move |frame| match frame {
        Some((FromBody::Attach { tid, epoch, .. }, ..)) => {
            if let Some(outbox) = outbox.take() {
                (line.tid, line.epoch, is_attached) = (tid, epoch, true);
                drop(events.send(Event::Attached(line, outbox)));
            }
        }
        Some(frame) if is_attached => drop(events.send(Event::Message(line, frame))),
        // Ignore messages on a stream that has not identified its thread.
        Some(_) | None => {}
    });
}

fn serve_fetches(
    (sender, receiver): (FrameSender, FrameReceiver),
    backlog: Arc<Stream>,
    events: mpsc::UnboundedSender<Event>,
) {
    let answers: Rc<Outbox<Fetched>> = Rc::new(Outbox::new(sender, Arc::clone(&backlog)));
    read::<Fetch>(receiver, backlog, move |frame| {
        if let Some((mut fetch, _, mut load)) = frame {
            fetch.pages.pages = fetch.pages.pages.min(PAGES_PER_FETCH_MAX);
            // A small request causes a large reply, so charge for the reply now.
            load.add(fetch.pages.bytes());
            drop(events.send(Event::Fetch(fetch, Rc::clone(&answers), load)));
        }
    });
}

/// Interval between checks for memory transfer progress.
const PROGRESS_POLL: Duration = Duration::from_secs(1);

/// Timeout for one step of a guest warden with a small family, while no memory is being transferred.
pub(super) const STEP_LIMIT: Duration = Duration::from_secs(10);

/// Timeout for all pre-copy rounds. The family keeps running, so this only ends transfers that would never finish.
pub(super) const COPY_LIMIT: Duration = Duration::from_secs(30 * 60);
