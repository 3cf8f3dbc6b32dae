//! The standard streams of the client. Any of them can block, so threads serve them.

use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::termios::{self, OptionalActions, Termios};
use tokio::sync::oneshot;

use crate::frame::{CHUNK_BYTES_MAX, Frame};

/// The copying between the standard streams and a host.
pub(crate) struct LocalStreams {
    to_host: SyncSender<Frame>,
    /// The terminal's modes, if they have been changed.
    saved_modes: Option<Termios>,
    pub(crate) end: oneshot::Receiver<Result<(), StreamError>>,
}

/// Why the output is incomplete.
#[derive(Debug)]
pub(crate) enum StreamError {
    Connection(io::Error),
    Output(io::Error),
}

impl LocalStreams {
    /// Lets the host start the program. With `has_terminal`, that gets a terminal, to which this one passes all keys.
    pub(crate) fn start(socket: UnixStream, has_terminal: bool) -> io::Result<LocalStreams> {
        let ((to_host, frames), (done, end)) = (sync_channel(QUEUED_FRAMES_MAX), oneshot::channel());
        let mut streams = LocalStreams { to_host: to_host.clone(), saved_modes: None, end };
        if has_terminal && io::stdin().is_terminal() {
            let mut modes = termios::tcgetattr(io::stdin())?;
            streams.saved_modes = Some(modes.clone());
            modes.make_raw();
            termios::tcsetattr(io::stdin(), OptionalActions::Drain, &modes)?;
        }
        Frame::Start(has_terminal.then(terminal_size)).send(&socket)?;
        let writer = socket.try_clone()?;
        thread::Builder::new()
            .spawn(move || frames.iter().try_for_each(|frame: Frame| frame.send(&writer)))?;
        thread::Builder::new().spawn(move || copy_input(&to_host))?;
        thread::Builder::new().spawn(move || drop(done.send(copy_output(&socket))))?;
        Ok(streams)
    }

    pub(crate) fn on_resize(&self) {
        // The queue is full only while the program does not read its input.
        let _ = self.to_host.try_send(Frame::Resize(terminal_size()));
    }
}

impl Drop for LocalStreams {
    fn drop(&mut self) {
        if let Some(modes) = &self.saved_modes {
            // The terminal may have hung up.
            let _ = termios::tcsetattr(io::stdin(), OptionalActions::Now, modes);
        }
    }
}

fn terminal_size() -> [u16; 2] {
    let size = termios::tcgetwinsize(io::stdin()).or_else(|_| termios::tcgetwinsize(io::stdout()));
    size.map_or([24, 80], |size| [size.ws_row, size.ws_col])
}

fn copy_input(to_host: &SyncSender<Frame>) {
    // In the background of a shell, a read must fail instead of stopping the command.
    let _ = SigSet::from(Signal::SIGTTIN).thread_block();
    let mut buffer = vec![0; CHUNK_BYTES_MAX];
    loop {
        let length = match rustix::io::read(io::stdin(), &mut buffer[..]) {
            Err(Errno::INTR) => continue,
            Err(error) if error == Errno::AGAIN || error == Errno::IO && io::stdin().is_terminal() => {
                thread::sleep(INPUT_POLL_INTERVAL);
                continue;
            }
            read => read.unwrap_or(0),
        };
        if to_host.send(Frame::Input(buffer[..length].to_vec())).is_err() || length == 0 {
            return;
        }
    }
}

fn copy_output(socket: &UnixStream) -> Result<(), StreamError> {
    loop {
        match Frame::receive(socket).map_err(StreamError::Connection)? {
            Frame::Stdout(bytes) => write_all(io::stdout(), &bytes).map_err(StreamError::Output)?,
            Frame::Stderr(bytes) => write_all(io::stderr(), &bytes).map_err(StreamError::Output)?,
            Frame::End => return Ok(()),
            _ => {}
        }
    }
}

/// Writes without a buffer, also to a stream that another process has made non-blocking.
fn write_all(stream: impl AsFd, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match rustix::io::write(&stream, bytes) {
            Ok(length) => bytes = &bytes[length..],
            Err(Errno::AGAIN | Errno::INTR) => drop(poll(&mut [PollFd::new(&stream, PollFlags::OUT)], None)),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

const QUEUED_FRAMES_MAX: usize = 8;

const INPUT_POLL_INTERVAL: Duration = Duration::from_millis(100);
