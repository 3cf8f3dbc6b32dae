//! Remote execution in an emulated machine. Each connection carries one program's stdin, stdout, stderr and exit code.
//!
//! The caller sends an [`ExecRequest`] as a line of JSON, then the input in frames, ending with an empty frame. The
//! machine replies with frames. If the caller disconnects, the program is killed.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::lab::exec::shell_exit_code;

/// A request to run a program in an emulated machine.
#[derive(Debug, Serialize, Deserialize)]
pub struct ExecRequest {
    /// UID and GID to run as.
    pub id: u32,
    /// The program and its arguments.
    pub args: Vec<String>,
}

/// Executes requests that arrive on this TCP port. Runs as root inside the machine and returns only on error.
///
/// # Errors
/// Fails if the TCP port cannot be bound.
pub fn serve(port: u16) -> io::Result<()> {
    for caller in TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))?.incoming() {
        // Errors are ignored, since a caller that has disconnected needs no reply.
        thread::spawn(|| caller.and_then(execute));
    }
    Ok(())
}

/// Runs a program in the machine at `address`, connected to this process's standard streams, and returns its exit code.
///
/// # Errors
/// Fails if the machine is unreachable or the connection breaks.
pub fn call(address: SocketAddr, request: &ExecRequest) -> io::Result<i32> {
    let mut machine = TcpStream::connect(address)?;
    machine.set_nodelay(true)?;
    let mut line = serde_json::to_vec(request)?;
    line.push(b'\n');
    machine.write_all(&line)?;
    let mut replies = BufReader::new(machine.try_clone()?);
    thread::spawn(move || forward(io::stdin(), STDIN_FRAME, &Mutex::new(machine)));
    loop {
        match receive(&mut replies)? {
            (STDOUT_FRAME, bytes) => io::stdout().write_all(&bytes).and_then(|()| io::stdout().flush())?,
            (STDERR_FRAME, bytes) => io::stderr().write_all(&bytes)?,
            (_, code) => return Ok(code.first_chunk().map_or(-1, |code| i32::from_le_bytes(*code))),
        }
    }
}

fn execute(caller: TcpStream) -> io::Result<()> {
    caller.set_nodelay(true)?;
    let mut reader = BufReader::new(caller.try_clone()?);
    let mut line = String::new();
    reader.read_line(&mut line)?;
    let ExecRequest { id, args } = serde_json::from_str(&line)?;
    let (program, args) = args.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let mut command = Command::new(program);
    command.args(args).uid(id).gid(id).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let caller = Mutex::new(caller);
    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(error) => {
            send(&caller, STDERR_FRAME, format!("{program}: {error}\n").as_bytes())?;
            return send(&caller, EXIT_FRAME, &NOT_STARTED.to_le_bytes());
        }
    };
    let (input, output, stderr) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let child = Arc::new(Mutex::new(child));
    let child_handle = Arc::clone(&child);
    thread::spawn(move || {
        feed(reader, input);
        // If the child has exited already, this cannot kill another process by mistake.
        let _ = child_handle.lock().expect("the mutex is not poisoned").kill();
    });
    thread::scope(|scope| {
        scope.spawn(|| stderr.map(|stderr| forward(stderr, STDERR_FRAME, &caller)));
        output.map(|output| forward(output, STDOUT_FRAME, &caller))
    });
    send(&caller, EXIT_FRAME, &wait(&child)?.to_le_bytes())
}

/// Forwards the caller's input frames to the program; returns when the caller disconnects.
fn feed(mut caller: impl Read, mut input: Option<impl Write>) {
    while let Ok((_, bytes)) = receive(&mut caller) {
        // The program may have closed its input or exited.
        let is_closed =
            bytes.is_empty() || input.as_mut().is_some_and(|input| input.write_all(&bytes).is_err());
        if is_closed {
            input = None;
        }
    }
}

/// Waits for the child and returns its exit code as a shell would report it.
fn wait(child: &Mutex<Child>) -> io::Result<i32> {
    loop {
        // Poll instead of blocking, because the thread that kills the child needs the lock too.
        let status = child.lock().expect("the mutex is not poisoned").try_wait()?;
        match status {
            Some(status) => return Ok(shell_exit_code(status)),
            None => thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Sends everything read from `from` as frames, followed by an empty frame at end of file.
fn forward(mut from: impl Read, kind: u8, to: &Mutex<TcpStream>) -> io::Result<()> {
    let mut buffer = vec![0; FRAME_BYTES];
    loop {
        let count = from.read(&mut buffer)?;
        send(to, kind, &buffer[..count])?;
        if count == 0 {
            return Ok(());
        }
    }
}

fn send(to: &Mutex<TcpStream>, kind: u8, bytes: &[u8]) -> io::Result<()> {
    let count = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    let frame = [&[kind][..], &count.to_le_bytes(), bytes].concat();
    to.lock().expect("the mutex is not poisoned").write_all(&frame)
}

fn receive(from: &mut impl Read) -> io::Result<(u8, Vec<u8>)> {
    let (mut kind, mut count) = ([0; 1], [0; 4]);
    from.read_exact(&mut kind)?;
    from.read_exact(&mut count)?;
    let mut bytes = vec![0; u32::from_le_bytes(count) as usize];
    from.read_exact(&mut bytes)?;
    Ok((kind[0], bytes))
}

const STDIN_FRAME: u8 = 0;
const STDOUT_FRAME: u8 = 1;
const STDERR_FRAME: u8 = 2;
const EXIT_FRAME: u8 = 3;

/// Exit code for a program that cannot be started, the same as a shell's "command not found".
const NOT_STARTED: i32 = 127;

const FRAME_BYTES: usize = 64 * 1024;
const POLL_INTERVAL: Duration = Duration::from_millis(2);
