//! The home warden, which supervises the deputies of one family and is the only source of its epochs.

mod asks;
mod claims;
mod end;
mod epoch;
mod events;
mod footprint;
mod guests;
mod leave;
mod leavers;
mod lines;
mod link;
mod openings;
mod pace;
mod peer;
mod probes;
mod program;
mod readers;
mod recall;
mod refused;
mod relocate;
mod rights;
mod shared;
mod state;
mod stays;
mod steps;
mod summons;
mod ways;

use std::collections::{HashMap, VecDeque};
use std::future::pending;
use std::os::fd::AsFd;
use std::path::Path;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ipc_home::confinement::Bounds;
use ipc_home::deputy::{Deputy, Leases, SharedMemory};
use ipc_home::residence::Residence;
use machine::alert::Alert;
use machine::config::home_warden_file;
use migration::back::staging::Staging;
use migration::cpu::Level;
use migration::leave::sharers::Sharers;
use migration::process::foothold::Foothold;
use migration::process::tracee::Waiter;
use migration::procfs;
use tokio::sync::mpsc;
use tokio::time::Sleep;
use transport::ProcessId;
use transport::endpoint::WardenEndpoint;
use transport::identity::WardenKey;

use self::asks::Visitors;
use self::epoch::Record;
use self::events::Event;
use self::guests::Guests;
use self::lines::Lines;
use self::openings::Openings;
use self::pace::Over;
use self::program::Programs;
use self::refused::Refused;
use self::relocate::Move;
use self::summons::Summons;
use crate::bulk::{Bulk, Progress};
use crate::common::{Asked, Readiness, describe, for_calls, listen, watch};
use crate::decide::turn::{self, Turn};
use crate::decide::{self, HomeAction, HomeEvent};
use crate::handoff::ToHome;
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
    record: Record,
    decisions: decide::Home,
    /// Actions from the state machine that have not been performed yet.
    due: VecDeque<HomeAction>,
    under_way: Option<Move>,
    guests: Guests,
    deputy: Option<Deputy>,
    foothold: Option<Foothold>,
    lines: Lines,
    /// Processes that have exited at home and whose bodies the guest has not been told to kill yet.
    gone: Vec<u32>,
    unclaimed: VecDeque<(u64, ToHome)>,
    programs: Programs,
    /// Agent requests that are waiting to be served.
    waiting: VecDeque<Asked>,
    call_bytes: u64,
    /// Number of calls with lasting side effects that were executed before the last migration.
    effects_before: u64,
    /// ID of the latest memory transfer.
    transfers: u64,
    /// The staging mappings in each deputy that receive memory for a migration home.
    staging: HashMap<u32, Staging>,
    refused: Refused,
    summons: Summons,
    /// Whether the agent wants the family to split while it is away.
    splits: bool,
    /// File leases on the program's mapped files, until the deputies take them over.
    leases: Leases,
    /// The processes that leave home together with the first.
    sharers: Sharers,
    /// The family's shared memory, until the deputies take it over.
    shared: SharedMemory,
    openings: Openings,
    loans: ways::Loans,
    /// The CPU level that the migrated program is limited to, if it was started with one.
    level: Option<Level>,
    /// The largest rseq area of the family when it left home.
    rseq_bytes: u32,
    /// The restrictions that apply to the departing program's calls at home, if it is confined.
    bounds: Option<Bounds>,
    /// Timer for the next check for idle shadow threads.
    doze: Option<Pin<Box<Sleep>>>,
    visitors: Visitors,
    alert: Alert,
}

/// Runs the home warden until the family has exited, or is back at home with no agent connected.
///
/// # Errors
/// Returns the reason for an abnormal exit, for the warden's log.
pub(super) async fn run(pid: u32, settings: &Settings) -> Result<(), String> {
    let waiter = Rc::new(Waiter::new().map_err(describe)?);
    let start_ticks = procfs::stat_field(pid, 22).map_err(describe)?;
    // The socket's name includes the start time of the intended process, which detects PID reuse.
    let wardens = settings.control.parent().unwrap_or(Path::new("/"));
    if settings.control != home_warden_file(wardens, pid, start_ticks, "sock") {
        return Err(format!("process {pid} has ended, and its PID was reused"));
    }
    let key = Arc::new(WardenKey::generate().map_err(describe)?);
    let (ports, options) = (settings.ports.clone(), for_calls(settings.lease));
    let endpoint = WardenEndpoint::bind_with(&key, settings.ip, ports, options).map_err(describe)?;
    let (events, inbox) = mpsc::unbounded_channel();
    let (ask, visits) = (events.clone(), events.clone());
    listen(
        &settings.control,
        move |asked| drop(ask.send(Event::Asked(asked))),
        move |visit| drop(visits.send(Event::Visit(visit))),
    )
    .map_err(|error| format!("cannot listen on {}: {error}", settings.control.display()))?;
    let record = Record::read(&settings.control);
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
        due: VecDeque::new(),
        under_way: None,
        guests: Guests::default(),
        deputy: None,
        foothold: None,
        lines: Lines::default(),
        gone: Vec::new(),
        unclaimed: VecDeque::new(),
        programs: Programs::default(),
        waiting: VecDeque::new(),
        call_bytes: 0,
        effects_before: 0,
        transfers: 0,
        staging: HashMap::new(),
        refused: Refused::default(),
        summons: Summons::default(),
        splits: false,
        leases: Leases::default(),
        sharers: Sharers::default(),
        shared: SharedMemory::default(),
        openings: Openings::default(),
        loans: ways::Loans::default(),
        level: None,
        rseq_bytes: 0,
        bounds: None,
        doze: None,
        visitors: Visitors::default(),
        alert: Alert::default(),
    };
    let ended = warden.serve().await;
    let _ = std::fs::remove_file(&settings.control);
    warden.part().await;
    // Closing the endpoint informs any guest warden that has not been dismissed yet.
    warden.endpoint.close().await;
    ended
}

impl HomeWarden {
    /// Returns the family's placement.
    fn residence(&self) -> &Residence {
        self.decisions.residence()
    }

    /// Feeds an event to the state machine and queues the resulting actions.
    fn decide(&mut self, event: HomeEvent) {
        let actions = self.decisions.step(event);
        self.due.extend(actions);
    }

    /// Returns how long the family may live while it is unreachable.
    fn lease(&self) -> Duration {
        self.settings.lease
    }

    async fn serve(&mut self) -> Result<(), String> {
        let children = self.events.clone();
        watch(self.waiter.descriptor(), move |fd| {
            migration::sys::signal::drain(fd.as_fd());
            drop(children.send(Event::Children));
            Readiness::Drained
        })
        .map_err(describe)?;
        self.hear_of_writers()?;
        if let Err(error) = self.prepare_ways() {
            tracing::warn!(%error, "cannot set up direct channels; this family's pipes and sockets will go through home");
        }
        loop {
            match self.meanwhile(pending(), HomeWarden::turn).await {
                Ok(Turn::Programs) => self.send_programs().await,
                Ok(Turn::ComeHome) => self.follow_summons().await,
                Ok(Turn::EndFamily) => {
                    let reason = self.end_family().await;
                    self.end_ways().await;
                    return Err(reason);
                }
                Ok(Turn::Answer) => {
                    if let Some(asked) = self.waiting.pop_front() {
                        self.answer(asked).await;
                    }
                }
                Ok(Turn::Leave) => {
                    self.end_ways().await;
                    if let Some(number) = self.present().map(|guest| guest.number) {
                        self.fetch_outliving(number).await;
                        self.dismiss(number, self.residence().promised());
                    }
                    return Ok(());
                }
                Err(Over) => return Ok(()),
            }
        }
    }

    /// Returns the next task for an idle warden.
    fn turn(&mut self) -> Option<Turn> {
        turn::next(turn::Standing {
            has_programs: self.programs.are_waiting(),
            is_lost: self.residence().is_lost(),
            is_summoned: self.summons.is_there(),
            has_questions: !self.waiting.is_empty(),
            is_away: self.present().is_some(),
            has_ended: self.deputy.as_ref().is_some_and(Deputy::is_empty),
            // An agent that has just connected may still be in the inbox, uncounted.
            is_alone: self.visitors.have_left() && self.inbox.is_empty(),
        })
    }

    fn bulk(&mut self) -> Result<&Bulk, String> {
        if self.bulk.is_none() {
            let (key, ports) = (Arc::clone(&self.key), self.settings.ports.clone());
            let (bulk, mut orders) =
                Bulk::start(key, self.settings.ip, ports, self.settings.lease, Arc::clone(&self.progress))
                    .map_err(describe)?;
            let events = self.events.clone();
            tokio::task::spawn_local(async move {
                while let Some(order) = orders.recv().await {
                    drop(events.send(Event::Memory(order)));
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
