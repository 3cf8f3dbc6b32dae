//! The home warden's side of memory transfers: their IDs, and the thread that sends and receives the pages.

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::bulk::{PagesThreadHandle, ProgressSnapshot, TransferProgress};
use crate::control::FromWarden;
use crate::home::{Event, EventSender, WardenContext};

pub(in crate::home) struct Transfers {
    context: Rc<WardenContext>,
    events: EventSender,
    /// The memory transfer thread, once a transfer has needed it.
    pages_thread: Option<PagesThreadHandle>,
    progress: Arc<TransferProgress>,
    /// The latest counters of the guest that the family is leaving.
    source_progress: Rc<Cell<Option<ProgressSnapshot>>>,
    last_id: u64,
}

impl Transfers {
    pub(crate) fn new(context: Rc<WardenContext>, events: EventSender) -> Transfers {
        Transfers {
            context,
            events,
            pages_thread: None,
            progress: Arc::default(),
            source_progress: Rc::default(),
            last_id: 0,
        }
    }

    /// Returns the memory transfer thread, and starts it if necessary.
    pub(crate) fn ensure_thread(&mut self) -> io::Result<&PagesThreadHandle> {
        let bulk = match self.pages_thread.take() {
            Some(bulk) => bulk,
            None => {
                let WardenContext { key, settings, .. } = &*self.context;
                let events = self.events.clone();
                let forward = move |request| drop(events.send(Event::MappingRequest(request)));
                PagesThreadHandle::start(key, settings, settings.lease, Arc::clone(&self.progress), forward)?
            }
        };
        Ok(self.pages_thread.insert(bulk))
    }

    pub(crate) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(crate) fn progress(&self) -> &Arc<TransferProgress> {
        &self.progress
    }

    pub(crate) fn rebind_if_ip_changed(&self) {
        self.pages_thread.iter().for_each(PagesThreadHandle::rebind_if_ip_changed);
    }

    /// Closes the connection, whose keep-alives would wake both wardens. The next transfer dials again.
    pub(crate) fn stop_sending(&self) {
        self.pages_thread.iter().for_each(PagesThreadHandle::stop_sending);
    }

    /// Stops receiving all memory transfers that have begun so far, and closes the files that they write to.
    pub(crate) fn stop_receiving(&self) {
        if let Some(bulk) = &self.pages_thread {
            bulk.ignore_transfers_before(self.last_id + 1);
        }
    }

    /// Records the counters of the guest where the family runs. Only a sender announces a total, so counters
    /// without one are ignored.
    pub(crate) fn on_source_progress(&self, progress: ProgressSnapshot) {
        if progress.bytes_total.is_some() {
            self.source_progress.set(Some(progress));
        }
    }

    /// Reports progress periodically until the result is dropped. Large transfers take time, and the agent needs to
    /// know that this warden is alive.
    pub(crate) fn report_progress(&self, replies: &mpsc::UnboundedSender<FromWarden>) -> JoinSet<()> {
        self.progress.reset();
        self.source_progress.set(None);
        let source_progress = Rc::clone(&self.source_progress);
        let (progress, replies) = (Arc::clone(&self.progress), replies.clone());
        let mut reporter = JoinSet::new();
        reporter.spawn_local(async move {
            loop {
                sleep(PROGRESS_REPORT_INTERVAL).await;
                let ProgressSnapshot { round, bytes, bytes_total } =
                    source_progress.get().unwrap_or_else(|| progress.snapshot());
                // Ignore the error if the agent has disconnected.
                let _ = replies.send(FromWarden::Progress { round, bytes, bytes_total });
            }
        });
        reporter
    }
}

/// Interval between progress reports during a migration.
const PROGRESS_REPORT_INTERVAL: Duration = Duration::from_millis(200);
