//! `homing port serve`: runs a program for each request, with the request as its standard input and its standard output
//! as the reply.

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::thread;

use homing_port::{Listener, Port};
use machine::proc::user_name;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;
use rustix::process::{Pid, Signal, kill_process_group};

use crate::unix;
use crate::users::Party;

/// Serves clients one at a time.
///
/// # Errors
/// Fails if `accept` fails.
pub fn serve(root: &Path, listener: &Listener, words: &[OsString]) -> io::Result<()> {
    loop {
        let client = listener.accept()?;
        if let Err(error) = converse(root, &client, words) {
            tracing::debug!(%error, "a client disconnected");
        }
    }
}

fn converse(root: &Path, client: &Port, words: &[OsString]) -> io::Result<()> {
    let (address, user) = (super::address(root, client), user_name(Party::behind(client, "")?.user.uid));
    let [program, args @ ..] = words else { return Ok(()) };
    while let Some(request) = client.recv()?.filter(|_| !unix::is_hung_up(client)) {
        let mut command = Command::new(program);
        command.args(args).env("HOMING_CLIENT", &address).env("HOMING_CLIENT_USER", &user);
        if let Err(error) = run(command, &request.body, client).and_then(|reply| client.send(&reply, &[])) {
            client.refuse(&format!("{}: {error}", program.display()))?;
        }
    }
    Ok(())
}

/// Runs the command for one request. If the client disconnects, the call is cancelled and the command is killed.
fn run(mut command: Command, request: &[u8], client: &Port) -> io::Result<Vec<u8>> {
    let (ended, runs) = io::pipe()?;
    let mut child = command
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let (group, input) = (Pid::from_child(&child), child.stdin.take());
    let Output { status, stdout, stderr } = thread::scope(|scope| {
        // Ignore write errors: the program does not have to read the request.
        scope.spawn(|| input.map(|mut input| input.write_all(request)));
        scope.spawn(|| {
            retry_on_intr(|| {
                poll(&mut [PollFd::new(&ended, PollFlags::IN), PollFd::new(client, PollFlags::empty())], None)
            })?;
            if unix::is_hung_up(&ended) { Ok(()) } else { kill_process_group(group, Signal::KILL) }
        });
        let _runs = runs;
        child.wait_with_output()
    })?;
    let why = || format!("{status}; {}", String::from_utf8_lossy(&stderr));
    if status.success() {
        Ok(stdout)
    } else {
        Err(io::Error::other(why().trim_end_matches(['\n', ' ', ';'])))
    }
}
