//! The main loop: receives events, emits requests, and redraws the terminal when something has changed.

use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::{Duration, Instant};

use crate::app::{App, update};
use crate::draw::draw_dashboard;
use crate::event::{Event, Request, RequestOutcome};
use crate::pace::FramePacer;
use crate::screen::Screen;
use crate::terminal::{Terminal, TerminalError};

/// Timeout of one poll for keys, and therefore the longest that an event from the agent waits to be handled.
const KEY_POLL_TIMEOUT: Duration = Duration::from_millis(50);

/// Message shown when the caller has dropped its end of the event channel.
const AGENT_CLOSED_MESSAGE: &str = "agent connection closed; restart the dashboard";

/// Maximum number of key presses handled between two redraws. The limit for all events together is twice this.
const KEYS_PER_REDRAW_MAX: usize = 256;

/// Interval between periodic redraws, which clear expired notices.
const IDLE_REDRAW_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the dashboard until the user quits or `events` delivers [`Event::Stop`]. Every request except [`Request::Quit`]
/// is passed to `on_request`, which must not block; the result comes back as [`Event::RequestDone`].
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
) -> Result<(), TerminalError> {
    let start = Instant::now();
    let mut screen = Screen::new(std::io::stdout());
    let mut pace = FramePacer::default();
    let mut source_closed = false;
    let mut next_tick = Duration::ZERO;
    let (columns, rows) = terminal.size()?;
    update(&mut app, Event::Resize { columns, rows });
    pace.on_input(start.elapsed());
    loop {
        let now = start.elapsed();
        if now >= next_tick {
            next_tick = now + IDLE_REDRAW_INTERVAL;
            pace.on_data_change(now, app.refresh_rate_hz());
        }
        if pace.time_until_frame(now) == Some(Duration::ZERO) {
            let (columns, rows) = terminal.size()?;
            screen.show(columns, rows, |buffer| draw_dashboard(&app, buffer)).map_err(TerminalError::Draw)?;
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
        update(&mut app, Event::Tick(now));
        for event in batch {
            match event {
                Event::View(_) => pace.on_data_change(now, app.refresh_rate_hz()),
                Event::Resize { .. } => pace.on_resize(now),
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
    }
}
