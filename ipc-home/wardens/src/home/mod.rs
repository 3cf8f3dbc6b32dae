//! The home warden, which supervises the deputies of one family and is the only source of its epochs.

mod agent_requests;
mod auto_recall;
mod call_streams;
mod channels;
mod claims;
mod cooldown;
mod departing;
mod epoch;
mod event_loop;
mod events;
mod footprint;
mod guests;
mod leave;
mod link;
mod loss;
mod mapped_files;
mod peer;
mod privileges;
mod probes;
mod program;
mod recall;
mod refused;
mod relocate;
mod schedule;
mod shared;
mod shared_opens;
mod state;
mod steps;

use std::collections::{HashMap, VecDeque};
use std::future::pending;
use std::os::fd::AsFd;
use std::path::Path;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use handoff::decide::{self, HomeAction, HomeEvent};
use handoff::placement::Placement;
use ipc_home::confinement::ConfinementPolicy;
use ipc_home::deputy::{Deputy, Leases, SharedMemory};
use machine::config::home_warden_file;
use machine::procfs;
use machine::spin::AdaptiveSpin;
use migration::back::staging::Staging;
use migration::cpu::Level;
use migration::leave::sharers::Sharers;
use migration::process::reserved_region::ReservedRegion;
use migration::process::tracee::Waiter;
use tokio::sync::mpsc;
use tokio::time::Sleep;
use transport::ProcessId;
use transport::endpoint::WardenEndpoint;
use transport::identity::WardenKey;

use self::agent_requests::AgentConnections;
use self::auto_recall::AutoRecall;
use self::call_streams::CallStreams;
use self::epoch::EpochRecord;
use self::event_loop::InboxClosed;
use self::events::Event;
use self::guests::Guests;
use self::program::PendingPrograms;
use self::refused::RefusedCalls;
use self::relocate::Move;
use self::schedule::NextTask;
use self::shared_opens::OpenWatcher;
use crate::bulk::{Bulk, Progress};
use crate::common::{AgentRequest, Readiness, call_connection_options, describe, listen, watch};
use crate::messages::ToHome;
use crate::settings::Settings;

struct HomeWarden {
    pid: u32,
    process: ProcessId,
    /// UID of the program's owner when it was offered for migration.
    user: Option<u32>,
    settings: Settings,
    waiter: Rc<Waiter>,
    key: Arc<WardenKey>,
    endpoint: Rc<WardenEndpoint>,
    bulk: Option<Bulk>,
    progress: Arc<Progress>,
    inbox: mpsc::UnboundedReceiver<Event>,
    events: mpsc::UnboundedSender<Event>,
    record: EpochRecord,
    decisions: decide::Home,
    /// Actions from the state machine that have not been performed yet.
    pending_actions: VecDeque<HomeAction>,
    current_move: Option<Move>,
    guests: Guests,
    deputy: Option<Deputy>,
    reserved_region: Option<ReservedRegion>,
    call_streams: CallStreams,
    /// Processes that have exited at home and whose bodies the guest has not been asked to kill yet.
    exited_pids: Vec<u32>,
    queued_replies: VecDeque<(u64, ToHome)>,
    programs: PendingPrograms,
    /// Agent requests that are waiting to be served.
    queued_requests: VecDeque<AgentRequest>,
    call_bytes: u64,
    /// Number of calls with lasting side effects that were executed before the last migration.
    effects_before: u64,
    /// ID of the latest memory transfer.
    transfers: u64,
    /// The staging mappings in each deputy that receive memory for a migration home.
    staging: HashMap<u32, Staging>,
    refused: RefusedCalls,
    auto_recall: AutoRecall,
    /// Whether the agent wants the family to split while it is away.
    splits: bool,
    /// File leases on the program's mapped files, until the deputies take them over.
    leases: Leases,
    /// The processes that leave home together with the first.
    sharers: Sharers,
    /// The family's shared memory, until the deputies take it over.
    shared: SharedMemory,
    open_watcher: OpenWatcher,
    offloads: channels::Offloads,
    /// The CPU level that the migrated program is limited to, if it was started with one.
    level: Option<Level>,
    /// The largest rseq area of the family when it left home.
    rseq_bytes: u32,
    /// The restrictions that apply to the departing program's calls at home, if it is confined.
    bounds: Option<ConfinementPolicy>,
    /// Timer for the next check for idle shadow threads.
    idle_timer: Option<Pin<Box<Sleep>>>,
    agent_connections: AgentConnections,
    spinner: AdaptiveSpin,
}

/// Runs the home warden until the family has exited, or is back at home with no agent connected.
///
/// # Errors
/// Returns the reason for an abnormal exit, for the warden's log.
pub(super) async fn run(pid: u32, settings: &Settings) -> Result<(), String> {
    let waiter = Rc::new(Waiter::new().map_err(describe)?);
    let start_ticks = procfs::stat_field(pid, 22).map_err(describe)?;
    // The socket's name includes the start time of the intended process, which detects PID reuse.
    let wardens_dir = settings.control.parent().unwrap_or(Path::new("/"));
    if settings.control != home_warden_file(wardens_dir, pid, start_ticks, "sock") {
        return Err(format!("process {pid} has ended, and its PID was reused"));
    }
    let key = Arc::new(WardenKey::generate().map_err(describe)?);
    let (ports, options) = (settings.ports.clone(), call_connection_options(settings.lease));
    let endpoint = WardenEndpoint::bind_with(&key, settings.ip, ports, options).map_err(describe)?;
    let (events, inbox) = mpsc::unbounded_channel();
    let (request_events, connection_events) = (events.clone(), events.clone());
    listen(
        &settings.control,
        move |agent_request| drop(request_events.send(Event::AgentRequest(agent_request))),
        move |change| drop(connection_events.send(Event::AgentConnection(change))),
    )
    .map_err(|error| format!("cannot listen on {}: {error}", settings.control.display()))?;
    let record = EpochRecord::read(&settings.control);
    let mut warden = HomeWarden {
        pid,
        process: ProcessId { home: settings.node_id, pid, start_ticks },
        user: None,
        settings: settings.clone(),
        waiter,
        key,
        endpoint: Rc::new(endpoint),
        bulk: None,
        progress: Arc::default(),
        inbox,
        events,
        record,
        decisions: decide::Home::new(record.up_to),
        pending_actions: VecDeque::new(),
        current_move: None,
        guests: Guests::default(),
        deputy: None,
        reserved_region: None,
        call_streams: CallStreams::default(),
        exited_pids: Vec::new(),
        queued_replies: VecDeque::new(),
        programs: PendingPrograms::default(),
        queued_requests: VecDeque::new(),
        call_bytes: 0,
        effects_before: 0,
        transfers: 0,
        staging: HashMap::new(),
        refused: RefusedCalls::default(),
        auto_recall: AutoRecall::default(),
        splits: false,
        leases: Leases::default(),
        sharers: Sharers::default(),
        shared: SharedMemory::default(),
        open_watcher: OpenWatcher::default(),
        offloads: channels::Offloads::default(),
        level: None,
        rseq_bytes: 0,
        bounds: None,
        idle_timer: None,
        agent_connections: AgentConnections::default(),
        spinner: AdaptiveSpin::default(),
    };
    let ended = warden.serve().await;
    let _ = std::fs::remove_file(&settings.control);
    warden.wait_for_dismissed().await;
    // Closing the endpoint informs any guest warden that has not been dismissed yet.
    warden.endpoint.close().await;
    ended
}

impl HomeWarden {
    /// Returns the family's placement.
    fn placement(&self) -> &Placement {
        self.decisions.placement()
    }

    /// Feeds an event to the state machine and queues the resulting actions.
    fn decide(&mut self, event: HomeEvent) {
        let actions = self.decisions.step(event);
        self.pending_actions.extend(actions);
    }

    /// Returns how long the family may live while it is unreachable.
    fn lease(&self) -> Duration {
        self.settings.lease
    }

    async fn serve(&mut self) -> Result<(), String> {
        let children = self.events.clone();
        watch(self.waiter.descriptor(), move |fd| {
            machine::sys::signal::drain(fd.as_fd());
            drop(children.send(Event::Children));
            Readiness::Drained
        })
        .map_err(describe)?;
        self.watch_lease_breaks()?;
        if let Err(error) = self.init_channels() {
            tracing::warn!(%error, "cannot set up direct channels; this family's pipes and sockets will go through home");
        }
        loop {
            match self.run_until(pending(), HomeWarden::next_task).await {
                Ok(NextTask::SendPrograms) => self.send_programs().await,
                Ok(NextTask::ComeHome) => self.perform_recall().await,
                Ok(NextTask::EndFamily) => {
                    let reason = self.terminate_family().await;
                    self.shut_down_channels().await;
                    return Err(reason);
                }
                Ok(NextTask::ServeRequest) => {
                    if let Some(agent_request) = self.queued_requests.pop_front() {
                        self.serve_request(agent_request).await;
                    }
                }
                Ok(NextTask::Exit) => {
                    self.shut_down_channels().await;
                    if let Some(number) = self.current_guest().map(|guest| guest.number) {
                        self.fetch_outliving(number).await;
                        self.dismiss(number, self.placement().highest_issued());
                    }
                    return Ok(());
                }
                Err(InboxClosed) => return Ok(()),
            }
        }
    }

    /// Returns the next task for an idle warden.
    fn next_task(&mut self) -> Option<NextTask> {
        schedule::next(schedule::WardenState {
            has_programs: self.programs.are_waiting(),
            is_lost: self.placement().is_lost(),
            needs_recall: self.auto_recall.is_pending(),
            has_requests: !self.queued_requests.is_empty(),
            is_away: self.current_guest().is_some(),
            has_ended: self.deputy.as_ref().is_some_and(Deputy::is_empty),
            // An agent that has just connected may still be in the inbox, uncounted.
            agents_have_left: self.agent_connections.have_left() && self.inbox.is_empty(),
        })
    }

    fn bulk(&mut self) -> Result<&Bulk, String> {
        if self.bulk.is_none() {
            let (key, ports) = (Arc::clone(&self.key), self.settings.ports.clone());
            let (bulk, mut mapping_requests) =
                Bulk::start(key, self.settings.ip, ports, self.settings.lease, Arc::clone(&self.progress))
                    .map_err(describe)?;
            let events = self.events.clone();
            tokio::task::spawn_local(async move {
                while let Some(mapping_request) = mapping_requests.recv().await {
                    drop(events.send(Event::Memory(mapping_request)));
                }
            });
            self.bulk = Some(bulk);
        }
        self.bulk.as_ref().ok_or_else(|| "the memory transfer thread is not running".to_owned())
    }

    fn next_transfer(&mut self) -> u64 {
        self.transfers += 1;
        self.transfers
    }
}
