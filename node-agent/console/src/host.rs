//! The first process of an interactive job. It starts the program, relays its streams, and ends as the program does.

use std::ffi::{CString, OsString};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::thread;
use std::time::{Duration, Instant};

use jobs::program::CONSOLE_SUBCOMMAND;
use jobs::signal::STEP_LAUNCHER_NAME;
use jobs::start::{end_like, exec_failure};
use machine::exit::{ExitCode, Failure, OrFail};
use nix::sys::signal::SigSet;
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::{Pid, Signal, ioctl_tiocsctty, kill_process};
use rustix::pty::{self, OpenptFlags};
use rustix::termios::{self, InputModes, OptionalActions};

use crate::frame::{CHUNK_BYTES_MAX, Frame, to_winsize};

/// One of the program's output streams, and the kind of frame that carries it.
type Output = (OwnedFd, fn(Vec<u8>) -> Frame);

/// Runs `command` for the client that listens on `port`, and returns its exit code or dies of its signal.
///
/// # Errors
/// Fails if the client cannot be reached, or the program's streams cannot be created.
pub fn main(port: &Path, command: &[OsString]) -> Result<u8, Failure> {
    let lacks_client = |error: io::Error| {
        Failure::new(
            ExitCode::NotStarted,
            "cannot reach the command that has submitted this interactive job",
            error,
        )
    };
    let name = CString::new(CONSOLE_SUBCOMMAND).or_fail("cannot name this process")?;
    rustix::thread::set_name(&name).or_fail("cannot name this process")?;
    let socket = connect(port).map_err(lacks_client)?;
    let Frame::Start(size) = Frame::receive(&socket).map_err(lacks_client)? else {
        return Err(lacks_client(io::ErrorKind::InvalidData.into()));
    };
    let Some((program, arguments)) = command.split_first() else { return Ok(ExitCode::NotStarted as u8) };
    // This node may lack the link.
    let mut builder =
        Command::new(if program == STEP_LAUNCHER_NAME { "/proc/self/exe".as_ref() } else { &**program });
    builder.arg0(program).args(arguments);
    let streams = match size {
        Some(size) => give_terminal(&mut builder, size),
        None => give_pipes(&mut builder),
    };
    let (input, outputs) = streams.or_fail("cannot create the streams of an interactive job")?;
    let spawned = builder.spawn();
    drop(builder);
    let child = match spawned {
        Ok(child) => child,
        Err(error) => {
            let failure = exec_failure(program, &error);
            let text =
                format!("homing: {failure}\n").replace('\n', if size.is_some() { "\r\n" } else { "\n" });
            Frame::Stderr(text.into_bytes())
                .send(&socket)
                .and_then(|()| Frame::End.send(&socket))
                .map_err(lacks_client)?;
            return Ok(failure.code as u8);
        }
    };
    let relay = Relay { socket, child, outputs, has_terminal: size.is_some() };
    let hung_up = |error| {
        // This goes to the job's stored output.
        let _ = writeln!(io::stderr(), "homing: the job has lost the command that submitted it: {error}");
        ExitStatus::from_raw(libc::SIGHUP)
    };
    Ok(end_like(relay.run(input).unwrap_or_else(hung_up)))
}

/// A new port takes a moment to appear on other nodes.
fn connect(port: &Path) -> io::Result<UnixStream> {
    let started = Instant::now();
    loop {
        // The port of a client that was killed refuses.
        let limit = |error: &io::Error| {
            if error.kind() == io::ErrorKind::ConnectionRefused { REFUSED_TIMEOUT } else { CONNECT_TIMEOUT }
        };
        match UnixStream::connect(port) {
            Err(error) if started.elapsed() < limit(&error) => thread::sleep(CONNECT_INTERVAL),
            result => return result,
        }
    }
}

/// Creates a terminal that controls this session, which the job's parent has created.
fn give_terminal(program: &mut Command, size: [u16; 2]) -> io::Result<(OwnedFd, Vec<Output>)> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let master = pty::openpt(flags)?;
    pty::unlockpt(&master)?;
    let slave = pty::ioctl_tiocgptpeer(&master, flags)?;
    ioctl_tiocsctty(&slave)?;
    termios::tcsetwinsize(&master, to_winsize(size))?;
    let mut modes = termios::tcgetattr(&slave)?;
    modes.input_modes |= InputModes::IUTF8;
    termios::tcsetattr(&slave, OptionalActions::Now, &modes)?;
    program.stdin(slave.try_clone()?).stdout(slave.try_clone()?).stderr(slave);
    Ok((master.try_clone()?, vec![(master, Frame::Stdout)]))
}

fn give_pipes(program: &mut Command) -> io::Result<(OwnedFd, Vec<Output>)> {
    let pipe = || pipe_with(PipeFlags::CLOEXEC);
    let ((stdin, input), (out, stdout), (err, stderr)) = (pipe()?, pipe()?, pipe()?);
    program.stdin(stdin).stdout(stdout).stderr(stderr);
    Ok((input, vec![(out, Frame::Stdout), (err, Frame::Stderr)]))
}

struct Relay {
    socket: UnixStream,
    child: Child,
    outputs: Vec<Output>,
    has_terminal: bool,
}

impl Relay {
    /// Relays until the program has exited. If the client goes away, the end of this process ends the job.
    fn run(mut self, input: OwnedFd) -> io::Result<ExitStatus> {
        // The terminal and homing signal the program themselves. It must not inherit this mask, and the thread must.
        SigSet::all().thread_block()?;
        let signals = SignalFd::with_flags(&SigSet::all(), SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
        let (socket, has_terminal) = (self.socket.try_clone()?, self.has_terminal);
        thread::Builder::new().spawn(move || copy_input(&socket, input.into(), has_terminal))?;
        let status = loop {
            if let Some(status) = self.child.try_wait()? {
                break status;
            }
            if let Err(error) = self.relay_once(&signals) {
                self.hang_up();
                return Err(error);
            }
        };
        // Processes that outlive the program could keep writing, so only what the streams can hold is read.
        for _ in 0..BUFFERED_CHUNKS_MAX {
            if !self.copy_ready_output()? {
                break;
            }
        }
        Frame::End.send(&self.socket)?;
        Ok(status)
    }

    fn relay_once(&mut self, signals: &SignalFd) -> io::Result<()> {
        let mut fds = vec![PollFd::new(&self.socket, PollFlags::RDHUP), PollFd::new(signals, PollFlags::IN)];
        fds.extend(self.outputs.iter().map(|(fd, _)| PollFd::new(fd, PollFlags::IN)));
        retry_on_intr(|| poll(&mut fds, None))?;
        if !fds[0].revents().is_empty() {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        while let Some(received) = signals.read_signal()? {
            // An interactive shell ignores SIGTERM.
            if received.ssi_signo.cast_signed() == libc::SIGTERM && self.has_terminal {
                self.hang_up();
            }
        }
        self.copy_ready_output().map(drop)
    }

    /// Copies one chunk of each stream that has any. Returns whether one had.
    fn copy_ready_output(&mut self) -> io::Result<bool> {
        let (mut has_copied, mut open) = (false, Vec::new());
        for (fd, frame) in std::mem::take(&mut self.outputs) {
            if retry_on_intr(|| poll(&mut [PollFd::new(&fd, PollFlags::IN)], Some(&Timespec::default())))? > 0
            {
                let mut bytes = vec![0; CHUNK_BYTES_MAX];
                // A terminal that no process has open fails with EIO.
                let Ok(length @ 1..) = retry_on_intr(|| rustix::io::read(&fd, &mut bytes[..])) else {
                    continue;
                };
                bytes.truncate(length);
                frame(bytes).send(&self.socket)?;
                has_copied = true;
            }
            open.push((fd, frame));
        }
        self.outputs = open;
        Ok(has_copied)
    }

    fn hang_up(&self) {
        // The program may have become another user.
        let _ = kill_process(Pid::from_child(&self.child), Signal::HUP);
    }
}

fn copy_input(socket: &UnixStream, input: File, has_terminal: bool) {
    let mut input = Some(input);
    while let Ok(frame) = Frame::receive(socket) {
        let Some(file) = &mut input else { continue };
        let is_open = match frame {
            Frame::Input(bytes) if bytes.is_empty() => {
                has_terminal && file.write_all(END_OF_FILE_KEY).is_ok()
            }
            Frame::Input(bytes) => file.write_all(&bytes).is_ok(),
            Frame::Resize(size) => {
                termios::tcsetwinsize(file.as_fd(), to_winsize(size)).is_ok() || !has_terminal
            }
            _ => true,
        };
        input.take_if(|_| !is_open && !has_terminal);
    }
}

/// Ctrl-D.
const END_OF_FILE_KEY: &[u8] = b"\x04";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const REFUSED_TIMEOUT: Duration = Duration::from_secs(2);
const CONNECT_INTERVAL: Duration = Duration::from_millis(50);

/// Enough reads to empty the largest pipe, or a terminal.
const BUFFERED_CHUNKS_MAX: usize = 256;
