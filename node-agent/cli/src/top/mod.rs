//! `homing top`: feeds the dashboard and executes its requests.
//!
//! The dashboard runs on the calling thread. A second thread runs one loop for each kind of data, so that a slow node
//! delays only the data that has to come from it. A user's connections to the agent are limited, so only the loop of the
//! views keeps one open.

use std::cell::RefCell;
use std::io::IsTerminal;
use std::pin::pin;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use machine::exit::{ExitCode, Failure};
use protocol::view::{Process, View};
use time::UtcOffset;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;
use tui::terminal::Terminal;
use tui::{App, Charset, Event, Request, Theme};

use super::args::{Color, CommonArgs};
use super::{block_on, connect, print_status};
use subscription::Topics;

mod actions;
mod flows;
mod jobs;
mod log;
mod subscription;
mod usage;
mod views;

pub(super) fn run_top(common: &CommonArgs) -> Result<(), Failure> {
    // The local UTC offset can be read only while the process is single-threaded.
    let offset = UtcOffset::current_local_offset().unwrap_or(UtcOffset::UTC);
    show_dashboard(common, offset, wait_for_signal())
}

/// Waits for a signal that would otherwise end the process with the terminal in raw mode.
async fn wait_for_signal() {
    let receive = |kind: SignalKind| async move {
        match signal(kind) {
            Ok(mut signals) => drop(signals.recv().await),
            Err(_) => std::future::pending().await,
        }
    };
    tokio::select! {
        () = receive(SignalKind::terminate()) => {}
        () = receive(SignalKind::interrupt()) => {}
        () = receive(SignalKind::quit()) => {}
        () = receive(SignalKind::hangup()) => {}
    }
    // A terminal that has hung up cannot be restored, and the dashboard's thread may be stuck reading it.
    if !std::io::stdout().is_terminal() {
        std::process::exit(0);
    }
}

/// Shows the dashboard until the user quits or `stop` completes.
pub(super) fn show_dashboard(
    common: &CommonArgs,
    offset: UtcOffset,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<(), Failure> {
    // Fetch the first view before switching the terminal's mode, so that a missing agent gives an ordinary error
    // message.
    let first: View = block_on(fetch_first_view(common))??;
    let failed = |error: &dyn std::error::Error| {
        Failure::from_error(ExitCode::Failed, "cannot show the dashboard", error)
            .with_advice("run it in a terminal, or use `homing ps` and `homing nodes`, which need none")
    };
    let terminal = Terminal::enter_raw_mode().map_err(|error| failed(&error))?;
    let (events, received) = sync_channel(QUEUED_EVENTS_MAX);
    let away = RefCell::new(views::processes_away(&first));
    let feed = Feed {
        common: common.clone(),
        node: first.node.clone(),
        offset,
        events,
        away,
        changed: Notify::new(),
    };
    feed.send(Event::View(Box::new(first)));
    let (requests, queued_requests) = mpsc::unbounded_channel();
    let (publish, topics) = subscription::channel();
    std::thread::spawn(move || {
        if let Err(failure) = block_on(feed.run(topics, queued_requests, stop)) {
            feed.send(Event::Disconnected(failure.to_string()));
        }
    });
    let theme = match (common.color, Theme::from_environment()) {
        (Color::Never, _) => Theme::Mono,
        (Color::Always, Theme::Mono) => Theme::Default,
        (Color::Always | Color::Auto, theme) => theme,
    };
    let app = App::new(theme, Charset::from_environment(), offset.whole_seconds());
    // If the other thread has ended, the dashboard learns of that from the closed channel of events.
    let on_request = |request: Request| drop(requests.send(request));
    tui::run(terminal, app, &received, on_request, &publish).map_err(|error| failed(&error))
}

async fn fetch_first_view(common: &CommonArgs) -> Result<View, Failure> {
    let mut fetching = pin!(async { views::ViewReader::new(connect(common).await?).fetch().await });
    if let Ok(view) = timeout(SILENT_WAIT_MAX, &mut fetching).await {
        return view;
    }
    print_status(common, "waiting for the agent to reply");
    fetching.await
}

/// The shared state of the loops that feed one dashboard.
struct Feed {
    common: CommonArgs,
    /// Name of the agent's node.
    node: String,
    /// The user's time zone.
    offset: UtcOffset,
    events: SyncSender<Event>,
    /// The processes that are away in the latest view, by which the flows are located.
    away: RefCell<Vec<Process>>,
    /// Notified after each action of the user, whose effect should show at once.
    changed: Notify,
}

impl Feed {
    /// Runs all loops until the dashboard exits or `stop` completes.
    async fn run(
        &self,
        topics: Topics,
        requests: mpsc::UnboundedReceiver<Request>,
        stop: impl Future<Output = ()>,
    ) {
        let log_requests = log::RequestSlots::default();
        // Only `stop` completes while the dashboard is open.
        tokio::select! {
            () = stop => self.send(Event::Exit),
            () = actions::execute_all(self, requests) => {}
            () = views::follow(self) => {}
            () = jobs::follow(self, None) => {}
            () = flows::follow(self, topics.flows) => {}
            () = subscription::follow(topics.usage, async |()| usage::follow(self).await) => {}
            () = subscription::follow(topics.tasks, async |job: String| jobs::follow(self, Some(job)).await) => {}
            () = subscription::follow(topics.log, async |task: String| log::follow(self, &log_requests, task).await) => {}
        }
    }

    /// Passes an event to the dashboard. While a stopped terminal blocks the dashboard, this blocks all loops.
    fn send(&self, event: Event) {
        // The dashboard may have exited, in which case `run` is about to return.
        let _ = self.events.send(event);
    }

    /// Waits for `interval`, or until the user has changed something.
    async fn pause(&self, interval: Duration) {
        let _ = timeout(interval, self.changed.notified()).await;
    }
}

/// Returns how often to fetch a list of `rows` rows: every `shortest` interval, unless that would make the agent and the
/// dashboard handle more than [`ROWS_PER_S_MAX`].
fn refresh_interval(shortest: Duration, rows: usize) -> Duration {
    shortest.max(Duration::from_secs(rows as u64) / ROWS_PER_S_MAX)
}

/// Maximum average rate at which the rows of one list of jobs, tasks or command lines are fetched.
const ROWS_PER_S_MAX: u32 = 350;

/// How long to wait for the first view before printing a message.
const SILENT_WAIT_MAX: Duration = Duration::from_secs(1);

/// Maximum number of events that wait for the dashboard.
const QUEUED_EVENTS_MAX: usize = 16;
