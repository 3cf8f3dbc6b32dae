//! The progress bar that a verb shows on a terminal while it waits for a transfer.

use std::cell::RefCell;
use std::convert::Infallible;
use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use machine::exit::Failure;
use protocol::api::client::Client;
use protocol::api::{MoveRequest, Request, Response};
use protocol::control::Sharing;
use tokio::time::sleep;

use super::args::CommonArgs;
use rate::RateEstimate;
use status_line::StatusLine;

mod deferred_signals;
mod drain;
mod rate;
mod render;
mod status_line;

pub(super) use deferred_signals::DeferredSignals;
pub(super) use drain::DrainProgress;

/// The state that a progress bar shows.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    /// The activity that the verb waits for. It is ASCII, and contains no text of users.
    pub(super) label: String,
    pub(super) bytes_sent: u64,
    pub(super) bytes_total: Option<u64>,
}

/// Requests a migration, and shows its progress until the final response.
pub(super) async fn request_move(
    common: &CommonArgs,
    client: &mut Client,
    request: MoveRequest,
    sharing: Sharing,
) -> Result<Response, Failure> {
    let (pid, awaits_migration) = (request.pid, request.wait && !request.dry_run);
    let progress = |bytes_sent, bytes_total| {
        awaits_migration.then(|| Progress { label: format!("moving {pid}"), bytes_sent, bytes_total })
    };
    let shown = RefCell::new(progress(0, None));
    let request = match sharing {
        Sharing::Together => Request::Move(request),
        Sharing::Alone => Request::MoveAlone(request),
    };
    let response = client.request(&request, |sent, total| *shown.borrow_mut() = progress(sent, total));
    show_during(common, &shown, response).await
}

/// Runs `work`, which must not print anything, and shows `progress` meanwhile unless it is `None`. The bar is erased
/// when `work` ends or is cancelled.
pub(super) async fn show_during<T>(
    common: &CommonArgs,
    progress: &RefCell<Option<Progress>>,
    work: impl Future<Output = T>,
) -> T {
    let mut bar = ProgressBar::new(common);
    if !bar.is_wanted {
        return work.await;
    }
    tokio::select! {
        biased;
        result = work => result,
        never = keep_drawing(&mut bar, progress) => match never {},
    }
}

async fn keep_drawing(bar: &mut ProgressBar, progress: &RefCell<Option<Progress>>) -> Infallible {
    loop {
        sleep(bar.due_at.saturating_duration_since(Instant::now())).await;
        bar.show(progress.borrow().as_ref());
    }
}

/// A progress bar, which is erased when it is dropped.
pub(super) struct ProgressBar {
    is_wanted: bool,
    started: Instant,
    due_at: Instant,
    rate: RateEstimate,
    line: Option<StatusLine>,
}

impl ProgressBar {
    pub(super) fn new(common: &CommonArgs) -> ProgressBar {
        let is_dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
        let (is_wanted, started) = (!common.quiet && !is_dumb && io::stderr().is_terminal(), Instant::now());
        ProgressBar {
            is_wanted,
            started,
            due_at: started + FIRST_DRAW_DELAY,
            rate: RateEstimate::default(),
            line: None,
        }
    }

    /// Redraws the bar if that is due. It must be called several times a second, because signals wait for it.
    pub(super) fn show(&mut self, progress: Option<&Progress>) {
        if !self.is_wanted || Instant::now() < self.due_at {
            return;
        }
        self.due_at = Instant::now() + REDRAW_INTERVAL;
        // Dropping the line erases it, and then lets the signal take effect.
        drop(self.line.take_if(|line| line.has_pending_signal()));
        match progress.filter(|_| !status_line::is_in_background()) {
            Some(progress) => {
                let bytes_per_s = self.rate.update(self.started.elapsed(), progress.bytes_sent);
                let text = render::render(progress, bytes_per_s, status_line::usable_columns());
                self.line.get_or_insert_with(StatusLine::open).draw(text);
            }
            None => self.line = None,
        }
    }
}

/// Most migrations end within this time, and a bar would only flicker.
const FIRST_DRAW_DELAY: Duration = Duration::from_millis(300);

const REDRAW_INTERVAL: Duration = Duration::from_millis(100);
