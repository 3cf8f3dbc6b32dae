//! Reads keys, clicks and resizes.
//!
//! Crossterm reads a terminal that has hung up in an endless loop, and a hangup can follow any check for it. So crossterm
//! has a thread of its own, which the dashboard can leave behind.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

use ratatui::crossterm::event;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::event::{Event, Key, MouseAction};

/// The thread that reads the terminal. It stops when this is dropped.
#[derive(Debug)]
pub(super) struct Input {
    events: Receiver<io::Result<Event>>,
    must_stop: Arc<AtomicBool>,
}

impl Input {
    pub(super) fn start() -> io::Result<Input> {
        // This installs the handler for resizes, which must precede the first frame.
        event::poll(Duration::ZERO)?;
        let ((sender, events), must_stop) =
            (sync_channel(QUEUED_EVENTS_MAX), Arc::new(AtomicBool::new(false)));
        let flag = Arc::clone(&must_stop);
        thread::Builder::new().name("input".into()).spawn(move || {
            let _ = read_events(&sender, &flag).map_err(|error| sender.send(Err(error)));
        })?;
        Ok(Input { events, must_stop })
    }

    /// Waits up to `timeout` for the next event. Fails if the terminal has hung up.
    pub(super) fn next_event(&self, timeout: Duration) -> io::Result<Option<Event>> {
        match self.events.recv_timeout(timeout) {
            Ok(event) => event.map(Some),
            Err(RecvTimeoutError::Timeout) if !has_hung_up() => Ok(None),
            Err(_) => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
}

impl Drop for Input {
    fn drop(&mut self) {
        self.must_stop.store(true, Ordering::Relaxed);
        while self.events.recv_timeout(4 * STOP_CHECK_INTERVAL).is_ok() {}
    }
}

fn read_events(sender: &SyncSender<io::Result<Event>>, must_stop: &AtomicBool) -> io::Result<()> {
    while !must_stop.load(Ordering::Relaxed) {
        if event::poll(STOP_CHECK_INTERVAL)?
            && let Some(event) = translate(&event::read()?)
            && sender.send(Ok(event)).is_err()
        {
            break;
        }
    }
    Ok(())
}

fn has_hung_up() -> bool {
    let stdout = io::stdout();
    poll(&mut [PollFd::new(&stdout, PollFlags::empty())], Some(&Timespec::default()))
        .is_ok_and(|ready| ready > 0)
}

fn translate(event: &event::Event) -> Option<Event> {
    match *event {
        event::Event::Resize(..) => Some(Event::Resize),
        event::Event::Key(key) if !key.is_release() => translate_key(key).map(Event::Key),
        event::Event::Mouse(mouse) => translate_mouse(mouse),
        _ => None,
    }
}

const QUEUED_EVENTS_MAX: usize = 1024;

const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(50);

fn translate_mouse(mouse: event::MouseEvent) -> Option<Event> {
    let action = match mouse.kind {
        event::MouseEventKind::Down(event::MouseButton::Left) => MouseAction::Click,
        event::MouseEventKind::ScrollUp => MouseAction::ScrollUp,
        event::MouseEventKind::ScrollDown => MouseAction::ScrollDown,
        _ => return None,
    };
    Some(Event::Mouse { action, column: mouse.column, row: mouse.row })
}

fn translate_key(key: event::KeyEvent) -> Option<Key> {
    use event::{KeyCode, KeyModifiers};
    let has_control_or_alt = key.modifiers.intersects(KeyModifiers::CONTROL | KeyModifiers::ALT);
    let key = match key.code {
        KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => Key::Interrupt,
        KeyCode::Char(_) if has_control_or_alt => return None,
        KeyCode::Char(character) => Key::Char(character),
        KeyCode::Up => Key::Up,
        KeyCode::Down => Key::Down,
        KeyCode::Left => Key::Left,
        KeyCode::Right => Key::Right,
        KeyCode::PageUp => Key::PageUp,
        KeyCode::PageDown => Key::PageDown,
        KeyCode::Home => Key::Home,
        KeyCode::End => Key::End,
        KeyCode::Tab => Key::Tab,
        KeyCode::BackTab => Key::BackTab,
        KeyCode::Enter => Key::Enter,
        KeyCode::Esc => Key::Esc,
        KeyCode::Backspace => Key::Backspace,
        _ => return None,
    };
    Some(key)
}

#[cfg(test)]
mod tests {
    use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

    use super::*;

    #[test]
    fn control_keys_are_not_mistaken_for_plain_keys() {
        for (code, modifiers, expected) in [
            (KeyCode::Char('c'), KeyModifiers::CONTROL, Some(Key::Interrupt)),
            (KeyCode::Char('x'), KeyModifiers::CONTROL, None),
            (KeyCode::Char('x'), KeyModifiers::ALT, None),
            (KeyCode::Char('G'), KeyModifiers::SHIFT, Some(Key::Char('G'))),
            (KeyCode::BackTab, KeyModifiers::SHIFT, Some(Key::BackTab)),
            (KeyCode::F(1), KeyModifiers::NONE, None),
        ] {
            assert_eq!(translate_key(KeyEvent::new(code, modifiers)), expected, "{code:?} {modifiers:?}");
        }
    }
}
