//! `homing port serve`: runs a program for each request, with the request as its standard input and its standard output
//! as the reply.

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::thread;

use homing_port::{Listener, Port};
use machine::accounts::look_up_user_name;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;
use rustix::process::{Pid, Signal, kill_process_group};

use crate::unix;
use crate::users::PeerProcess;

/// Accepts clients one at a time, and runs `argv` for each of their requests.
///
/// # Errors
/// Fails if `accept` fails.
pub fn serve(root: &Path, listener: &Listener, argv: &[OsString]) -> io::Result<()> {
    loop {
        let client = listener.accept()?;
        if let Err(error) = serve_client(root, &client, argv) {
            tracing::debug!(%error, "the connection to a client of the port failed");
        }
    }
}

fn serve_client(root: &Path, client: &Port, argv: &[OsString]) -> io::Result<()> {
    let (address, user) = (
        super::client_address(root, client),
        look_up_user_name(PeerProcess::from_socket_peer(client, "")?.user.uid),
    );
    let [program, args @ ..] = argv else { return Ok(()) };
    while let Some(request) = client.recv()?.filter(|_| !unix::is_hung_up(client)) {
        let mut command = Command::new(program);
        command.args(args).env("HOMING_CLIENT", &address).env("HOMING_CLIENT_USER", &user);
        let reply = run_command(command, &request.body, client);
        if let Err(error) = reply.and_then(|reply| client.send(&reply, &[])) {
            client.refuse(&format!("{}: {error}", program.display()))?;
        }
    }
    Ok(())
}

/// Runs the command for one request. If the client disconnects, the call is cancelled and the command is killed.
fn run_command(mut command: Command, request: &[u8], client: &Port) -> io::Result<Vec<u8>> {
    let (exit_reader, exit_writer) = io::pipe()?;
    command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    let (group, input) = (Pid::from_child(&child), child.stdin.take());
    let Output { status, stdout, stderr } = thread::scope(|scope| {
        // Ignore write errors: the program does not have to read the request.
        scope.spawn(|| input.map(|mut input| input.write_all(request)));
        scope.spawn(|| {
            let mut poll_fds =
                [PollFd::new(&exit_reader, PollFlags::IN), PollFd::new(client, PollFlags::empty())];
            retry_on_intr(|| poll(&mut poll_fds, None))?;
            if unix::is_hung_up(&exit_reader) { Ok(()) } else { kill_process_group(group, Signal::KILL) }
        });
        let _exit_writer = exit_writer;
        child.wait_with_output()
    })?;
    if status.success() {
        return Ok(stdout);
    }
    let why = format!("{status}; {}", String::from_utf8_lossy(&stderr));
    Err(io::Error::other(why.trim_end_matches(['\n', ' ', ';'])))
}
