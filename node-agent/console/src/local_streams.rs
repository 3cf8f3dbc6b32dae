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
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use crate::client::Attachment;
use crate::frame::{CHUNK_BYTES_MAX, Frame};

/// The copying between the standard streams and a host.
pub(crate) struct LocalStreams {
    to_host: SyncSender<Frame>,
    /// The terminal's original modes, if the job gets all keys.
    saved_modes: Option<Termios>,
    /// Receives the end of the output, or the first failure.
    pub(crate) end: UnboundedReceiver<Result<(), StreamError>>,
}

/// Why a stream is incomplete.
#[derive(Debug)]
pub(crate) enum StreamError {
    Connection(io::Error),
    Input(io::Error),
    Output(io::Error),
}

impl LocalStreams {
    /// Lets the host start the program.
    pub(crate) fn start(socket: UnixStream, attachment: Attachment) -> io::Result<LocalStreams> {
        let Attachment { has_terminal, reads_input, .. } = attachment;
        let ((to_host, frames), (done, end)) = (sync_channel(QUEUED_FRAMES_MAX), unbounded_channel());
        let saved_modes = termios::tcgetattr(io::stdin()).ok().filter(|_| has_terminal && reads_input);
        let streams = LocalStreams { to_host: to_host.clone(), saved_modes, end };
        streams.pass_all_keys(true);
        Frame::Start(has_terminal.then(terminal_size)).send(&socket)?;
        let (writer, failed) = (socket.try_clone()?, done.clone());
        thread::Builder::new()
            .spawn(move || frames.iter().try_for_each(|frame: Frame| frame.send(&writer)))?;
        thread::Builder::new().spawn(move || {
            match if reads_input { copy_input(&to_host) } else { Ok(()) } {
                Ok(()) => drop(to_host.send(Frame::Input(Vec::new()))),
                Err(error) => drop(failed.send(Err(StreamError::Input(error)))),
            }
        })?;
        thread::Builder::new().spawn(move || drop(done.send(copy_output(&socket))))?;
        Ok(streams)
    }

    /// Sets whether keys such as Ctrl-C go to the job's terminal, or act on this command.
    pub(crate) fn pass_all_keys(&self, passes: bool) {
        let Some(mut modes) = self.saved_modes.clone() else { return };
        if passes {
            modes.make_raw();
        }
        // The terminal may have hung up.
        let _ = termios::tcsetattr(io::stdin(), OptionalActions::Now, &modes);
    }

    pub(crate) fn on_resize(&self) {
        // The queue is full only while the program does not read its input.
        let _ = self.to_host.try_send(Frame::Resize(terminal_size()));
    }
}

impl Drop for LocalStreams {
    fn drop(&mut self) {
        self.pass_all_keys(false);
    }
}

fn terminal_size() -> [u16; 2] {
    let size = termios::tcgetwinsize(io::stdin()).or_else(|_| termios::tcgetwinsize(io::stdout()));
    size.map_or([24, 80], |size| [size.ws_row, size.ws_col])
}

/// Returns at the end of the input, or of the connection.
fn copy_input(to_host: &SyncSender<Frame>) -> io::Result<()> {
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
            // nohup(1) opens standard input only for writing.
            Err(Errno::BADF) => 0,
            read => read?,
        };
        if length == 0 || to_host.send(Frame::Input(buffer[..length].to_vec())).is_err() {
            return Ok(());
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
