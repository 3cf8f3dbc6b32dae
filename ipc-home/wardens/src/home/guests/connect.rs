//! Connects to a guest warden, and turns the messages on its streams into events.

use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;

use handoff::Incarnation;
use handoff::heartbeat::Side;
use ipc_home::guest::FamilyPermissions;
use ipc_home::protocol::FromBody;
use ipc_home::store::{DESCRIBED_MAPPINGS_MAX, MappedContent};
use transport::KeyHash;
use transport::channel::StreamKind;
use transport::endpoint::{CLOSE_NORMAL, Connection, Peer as Caller, WardenEndpoint};
use transport::frame::{FrameReceiver, FrameSender};

use super::replies::STEP_TIMEOUT;
use super::{Guest, Guests};
use crate::backlog::{Backlog, StreamBacklog};
use crate::control::GuestWardenEndpoint;
use crate::home::calls::file_promises::FilePromises;
use crate::home::calls::{CallStreams, StreamId};
use crate::home::{Event, EventSender, Family, MoveError, MoveResult};
use crate::link::LinkMonitor;
use crate::memory::{PageFetchReply, PageFetchRequest};
use crate::messages::{ToGuest, ToHome};
use crate::parts::Reassembler;
use crate::streams::{Outbox, spawn_reader};

type ControlStream = (Connection, FrameSender, FrameReceiver);

impl Guests {
    /// Assigns a unique number to a guest warden, and returns it with the future that connects to it.
    pub(crate) fn dial(
        &mut self,
        accept: GuestWardenEndpoint,
    ) -> (Incarnation, impl Future<Output = MoveResult<ControlStream>> + use<>) {
        self.last_incarnation += 1;
        let incarnation = Incarnation(self.last_incarnation);
        self.key_hashes.insert(incarnation, accept.key);
        (incarnation, open_control_stream(Rc::clone(&self.endpoint), accept))
    }

    /// Starts serving the streams of a newly connected guest warden, and sends it the first message.
    pub(crate) fn add_connected(
        &mut self,
        incarnation: Incarnation,
        (node, key): (&str, KeyHash),
        (connection, sender, receiver): ControlStream,
        family: &Family,
        calls: &CallStreams,
    ) {
        let terms = FamilyPermissions {
            allows_coming_home: family.may_come_home(),
            file_cache: family.file_cache_mode(),
        };
        let (last_sequence, dir) = (Rc::clone(&calls.last_stream_number), family.context.wardens_dir());
        let file_promises = FilePromises::new(terms.file_cache, family.is_roots(), dir, self.events.clone());
        let (events, backlog) = (self.events.clone(), Backlog::for_connection(&connection));
        let control = backlog.add_stream();
        let mut assembly = Reassembler::default();
        spawn_reader(receiver, Arc::clone(&control), move |frame| {
            let message = match frame {
                Some((ToHome::Part(part), _, charge)) => {
                    let Some(message @ ToHome::Taken { .. }) = assembly.add(&part) else { return };
                    Some((message, charge))
                }
                frame => frame.map(|(message, _, charge)| (message, charge)),
            };
            drop(events.send(Event::FromGuest(incarnation, message)));
        });
        let (streams, backlogs, events) = (connection.clone(), Arc::clone(&backlog), self.events.clone());
        tokio::task::spawn_local(async move {
            while let Some((channel, sender, receiver)) = streams.accept().await {
                let stream = (sender, receiver);
                match channel {
                    StreamKind::Calls => {
                        let sequence = last_sequence.get() + 1;
                        last_sequence.set(sequence);
                        serve_calls(incarnation, sequence, stream, backlogs.add_stream(), events.clone());
                    }
                    StreamKind::Pages => serve_page_fetches(stream, backlogs.add_stream(), events.clone()),
                    StreamKind::Agent | StreamKind::Control | StreamKind::Cluster | StreamKind::Ports => {}
                }
            }
        });
        let events = self.events.clone();
        let on_contact = move |contact| drop(events.send(Event::LinkState(incarnation, contact)));
        let guest = Guest {
            incarnation,
            node: node.to_owned(),
            key_hash: key,
            progress_report_count: 0,
            clocks_at_freeze: None,
            link: LinkMonitor::watch(
                Side::Home,
                Rc::clone(&self.endpoint),
                connection.clone(),
                self.lease,
                on_contact,
            ),
            connection,
            control_outbox: Outbox::new(sender, control),
            backlog,
            transfer_address: None,
            call_streams: HashMap::new(),
            file_promises,
        };
        let (version, vdso) = (env!("CARGO_PKG_VERSION").into(), migration::vdso::Image::local().clone());
        guest.send(ToGuest::Hello { version, terms, vdso });
        self.connected.insert(incarnation, guest);
    }
}

/// Connects to a guest warden and opens the control stream.
async fn open_control_stream(
    endpoint: Rc<WardenEndpoint>,
    accept: GuestWardenEndpoint,
) -> MoveResult<ControlStream> {
    endpoint.allow_peer(accept.key);
    let first_connection = endpoint.connect(accept.addr, accept.key).await?;
    // Have the guest connect back, because QUIC lets only the client change its address. The guest follows
    // changes of home's address.
    let accepted = tokio::time::timeout(STEP_TIMEOUT, accept_reverse_connection(&endpoint, accept.key)).await;
    endpoint.disallow_peer(accept.key);
    let connection = accepted.ok().flatten().ok_or(MoveError::NoReverseConnection)?;
    first_connection.close(CLOSE_NORMAL, "replaced by the guest's own connection");
    let (sender, receiver) = connection.open(StreamKind::Control).await?;
    Ok((connection, sender, receiver))
}

/// Accepts the connection that the guest warden with this key opens to home, as opposed to the one that home dials.
async fn accept_reverse_connection(endpoint: &WardenEndpoint, key: KeyHash) -> Option<Connection> {
    while let Some(connection) = endpoint.accept().await {
        if *connection.peer() == Caller::Warden(key) {
            return Some(connection);
        }
        // This connection belongs to an abandoned attempt.
        connection.close(CLOSE_NORMAL, "this migration attempt was abandoned");
    }
    None
}

/// Turns the messages on a body thread's call stream into events. The first message identifies the thread.
fn serve_calls(
    guest: Incarnation,
    sequence: u64,
    (sender, receiver): (FrameSender, FrameReceiver),
    backlog: Arc<StreamBacklog>,
    events: EventSender,
) {
    let mut outbox = Some(Outbox::new(sender, Arc::clone(&backlog)));
    let mut stream_id: Option<StreamId> = None;
    spawn_reader::<FromBody>(receiver, backlog, move |frame| match frame {
        Some((FromBody::AttachThread { tid, epoch, .. }, ..)) => {
            if let Some(outbox) = outbox.take() {
                let id = *stream_id.insert(StreamId { guest, tid: tid.to_local_at_home(), epoch, sequence });
                drop(events.send(Event::StreamOpened(id, outbox)));
            }
        }
        Some(frame) if let Some(id) = stream_id => drop(events.send(Event::FromBody(id, frame))),
        // Ignore messages on a stream that has not identified its thread.
        _ => {}
    });
}

/// Turns a guest's requests for pages of mapped files into events.
fn serve_page_fetches(
    (sender, receiver): (FrameSender, FrameReceiver),
    backlog: Arc<StreamBacklog>,
    events: EventSender,
) {
    let replies: Rc<Outbox<PageFetchReply>> = Rc::new(Outbox::new(sender, Arc::clone(&backlog)));
    spawn_reader::<PageFetchRequest>(receiver, backlog, move |frame| {
        if let Some((mut fetch, _, mut charge)) = frame {
            fetch.pages.pages = fetch.pages.pages.min(PAGES_PER_FETCH_MAX);
            // A small request causes a large reply, so charge for the reply now.
            charge.add(fetch.pages.bytes() + fetch.describe.map_or(0, |_| DESCRIPTION_BYTES_MAX));
            drop(events.send(Event::FetchFilePages(fetch, Rc::clone(&replies), charge)));
        }
    });
}

/// Maximum number of pages of a mapped file that a guest gets for one request. A guest normally requests sixteen.
const PAGES_PER_FETCH_MAX: u32 = 256;

/// Size of the longest description of a process's mappings in a reply.
const DESCRIPTION_BYTES_MAX: usize = DESCRIBED_MAPPINGS_MAX * size_of::<MappedContent>();
