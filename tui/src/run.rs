//! The main loop: receives events, emits requests, and redraws the terminal when something has changed.

use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::{Duration, Instant};

use crate::app::{App, update};
use crate::draw::draw_dashboard;
use crate::event::{Event, RequestOutcome, Subscription};
use crate::pace::FramePacer;
use crate::request::Request;
use crate::screen::Screen;
use crate::terminal::{Terminal, TerminalError};

/// Timeout of one poll for keys, and therefore the longest that an event from the agent waits to be handled.
const KEY_POLL_TIMEOUT: Duration = Duration::from_millis(50);

/// Message shown when the caller has dropped its end of the event channel.
const AGENT_CLOSED_MESSAGE: &str = "agent connection closed; restart the dashboard";

/// Maximum number of key presses handled between two redraws. The limit for all events together is twice this.
const KEYS_PER_REDRAW_MAX: usize = 256;

/// How long after a change of the subscription new data is drawn at once, because the user is waiting for it.
const PROMPT_DATA_FOR: Duration = Duration::from_secs(1);

/// Runs the dashboard until the user quits or `events` delivers [`Event::Exit`]. Every request except [`Request::Quit`]
/// is passed to `on_request`, which must not block; the result comes back as [`Event::RequestDone`].
/// `on_subscription` is called at the start and whenever the screen needs other data, and must not block either.
///
/// If the sender of `events` is dropped, the dashboard keeps running and reports the agent as unreachable.
///
/// # Errors
///
/// Fails if the terminal cannot be read or written. The terminal is always restored, because `terminal` is dropped.
pub fn run(
    terminal: Terminal,
    mut app: App,
    events: &Receiver<Event>,
    mut on_request: impl FnMut(Request),
    mut on_subscription: impl FnMut(Subscription),
) -> Result<(), TerminalError> {
    let start = Instant::now();
    let mut screen = Screen::new(std::io::stdout());
    let mut pace = FramePacer::default();
    let mut source_closed = false;
    let mut subscription = app.subscription();
    let mut subscribed_at = Duration::ZERO;
    on_subscription(subscription.clone());
    pace.on_input(start.elapsed());
    loop {
        let now = start.elapsed();
        if pace.time_until_frame(now) == Some(Duration::ZERO) {
            let (columns, rows) = terminal.size()?;
            screen
                .show(columns, rows, |buffer| draw_dashboard(&mut app, buffer))
                .map_err(TerminalError::Draw)?;
            pace.on_drawn(now);
        }
        let mut batch = Vec::new();
        let mut timeout = pace.time_until_frame(now).unwrap_or(KEY_POLL_TIMEOUT).min(KEY_POLL_TIMEOUT);
        while batch.len() < KEYS_PER_REDRAW_MAX
            && let Some(event) = terminal.next_event(timeout)?
        {
            timeout = Duration::ZERO;
            batch.push(event);
        }
        while batch.len() < 2 * KEYS_PER_REDRAW_MAX && !source_closed {
            match events.try_recv() {
                Ok(event) => batch.push(event),
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => {
                    source_closed = true;
                    batch.push(Event::Disconnected(AGENT_CLOSED_MESSAGE.to_owned()));
                }
            }
        }
        let now = start.elapsed();
        let had_notice = app.notice.is_some();
        update(&mut app, Event::Tick(now));
        if had_notice && app.notice.is_none() {
            pace.on_input(now);
        }
        if batch.is_empty() {
            continue;
        }
        for event in batch {
            match event {
                Event::View(_)
                | Event::Jobs(_)
                | Event::Tasks { .. }
                | Event::Log(_)
                | Event::Flows(_)
                | Event::Usage(_)
                    if now > subscribed_at + PROMPT_DATA_FOR =>
                {
                    pace.on_data_change(now, app.refresh_rate_hz());
                }
                Event::Resize => pace.on_resize(now),
                _ => pace.on_input(now),
            }
            match update(&mut app, event) {
                None => {}
                Some(Request::Quit) => return Ok(()),
                // Nothing is left to execute the request and report back, so fail it here.
                Some(request) if source_closed => {
                    let outcome = RequestOutcome::Failed(AGENT_CLOSED_MESSAGE.to_owned());
                    update(&mut app, Event::RequestDone(request, outcome));
                }
                Some(request) => on_request(request),
            }
        }
        let needed = app.subscription();
        if needed != subscription {
            (subscription, subscribed_at) = (needed.clone(), now);
            on_subscription(needed);
        }
    }
}
