//! The socket on which the agent answers the command line.

use std::fs;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use cluster::queue::Owner;
use machine::client::ClientStream;
use machine::exit::{ExitCode, Failure};
use machine::shares::{Claim, Shares};
use migration::sys::{Errno, peer, sockopt};
use tokio::net::unix::UCred;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use transport::frame::{Reader, Writer};

use super::AgentError;
use super::Event;
use super::access::Caller;
use crate::api::jobs::{JobRequest, NewJob};
use crate::api::{Greeting, Request, Response, VERSION};

mod connected;

use connected::Connected;

/// Opens the socket for every user; who may do what is decided request by request.
///
/// # Errors
/// When another agent answers there, or the file cannot be made.
pub(super) async fn bind(socket: &Path) -> Result<UnixListener, AgentError> {
    // An agent that was killed is still connected to while the kernel takes it down.
    let began = Instant::now();
    while UnixStream::connect(socket).await.is_ok() {
        if began.elapsed() > DYING_MAX {
            return Err(AgentError::AlreadyServed { socket: socket.to_owned() });
        }
        sleep(DYING_LOOK).await;
    }
    let failed = |source| AgentError::Socket { socket: socket.to_owned(), source };
    match fs::remove_file(socket) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(failed(error)),
        _ => {}
    }
    let listener = UnixListener::bind(socket).map_err(failed)?;
    sockopt::refuse_descriptors(listener.as_fd());
    fs::set_permissions(socket, fs::Permissions::from_mode(0o666)).map_err(failed)?;
    Ok(listener)
}

/// Answers clients until the agent ends.
pub(super) async fn serve(listener: UnixListener, events: mpsc::Sender<Event>) {
    let places = Places::default();
    loop {
        let Ok((stream, credentials)) = ClientStream::accept(&listener).await else {
            // Out of descriptors, most likely: it passes when a client leaves.
            sleep(ACCEPT_RETRY).await;
            continue;
        };
        let Ok(owner) = owner(&stream, &credentials) else { continue };
        let client = Connected::of(&stream, credentials.pid());
        if let Some(place) = places.claim(owner.uid) {
            let events = events.clone();
            tokio::spawn(async move {
                converse(stream, client, owner, events).await;
                drop(place);
            });
        }
    }
}

/// Talks to one client until it leaves, breaks the rules or stops reading.
async fn converse(stream: ClientStream, client: Connected, owner: Owner, events: mpsc::Sender<Event>) {
    let (mut reader, mut writer) = (Reader::new(&stream), Writer::new(&stream));
    if writer.send(&Greeting::ours(), &[]).await.is_err() {
        return;
    }
    match timeout(GREETING_MAX, reader.recv::<Greeting>()).await {
        Ok(Ok(Some((greeting, _)))) if greeting.version == VERSION => {}
        _ => return,
    }
    while let Ok(Some((mut request, _))) = reader.recv::<Request>().await {
        let (reply, mut responses) = mpsc::channel(RESPONSES_MAX);
        let refusal = match &mut request {
            Request::Job(JobRequest::Submit { job, .. }) => take_over(job, &client, &owner).err(),
            _ => None,
        };
        let caller = Caller { uid: owner.uid, pid: client.pid() };
        let asked = match refusal {
            Some(failure) => reply.send(Response::Failed(failure)).await.is_ok(),
            None => events.send(Event::Asked { caller, request, reply }).await.is_ok(),
        };
        if !asked {
            return;
        }
        while let Some(response) = responses.recv().await {
            if !matches!(timeout(WRITE_MAX, writer.send(&response, &[])).await, Ok(Ok(()))) {
                return;
            }
            if !matches!(response, Response::Progress { .. }) {
                break;
            }
        }
    }
}

/// Has a job run as the one who submits it, and within his limits, whatever it says itself.
///
/// # Errors
/// `NotAllowed` if his limits are not known: the job would have the agent's. Root may set his own in any case.
fn take_over(job: &mut NewJob, client: &Connected, owner: &Owner) -> Result<(), Failure> {
    job.owner = owner.clone();
    job.spec.setting.limits = match client.limits() {
        Some(limits) => limits,
        None if owner.uid == 0 => Vec::new(),
        None => {
            let why = "the process that has connected is not there any more, or in a pid namespace that this agent \
                       does not see: nobody knows its resource limits";
            let failure = Failure::new(ExitCode::NotAllowed, "cannot submit", why);
            return Err(failure.next("run homing submit by itself, at a node's own command line"));
        }
    };
    Ok(())
}

/// As whom a client's jobs run.
fn owner(stream: &ClientStream, credentials: &UCred) -> Result<Owner, Errno> {
    let groups = peer::groups(stream.as_fd())?;
    Ok(Owner { uid: credentials.uid(), gid: credentials.gid(), groups })
}

/// Counts clients by user, so that neither one user nor one with many names can take all descriptors.
struct Places {
    of_root: Shares,
    of_others: Shares,
}

impl Default for Places {
    fn default() -> Places {
        let shares = || Shares::new(CLIENTS_MAX, CLIENTS_PER_UID_MAX);
        Places { of_root: shares(), of_others: shares() }
    }
}

impl Places {
    fn claim(&self, uid: u32) -> Option<Claim> {
        if uid == 0 { &self.of_root } else { &self.of_others }.claim(uid, 1).ok()
    }
}

/// How long a killed agent may be on its way out; on a busy machine it needs some milliseconds.
const DYING_MAX: Duration = Duration::from_secs(1);

const DYING_LOOK: Duration = Duration::from_millis(20);

const ACCEPT_RETRY: Duration = Duration::from_millis(100);

const GREETING_MAX: Duration = Duration::from_secs(5);

/// A client that reads nothing for this long is dropped.
const WRITE_MAX: Duration = Duration::from_secs(10);

/// Responses that wait for a slow client.
const RESPONSES_MAX: usize = 64;

const CLIENTS_PER_UID_MAX: u64 = 16;

/// Of all users but root, who must always get in.
const CLIENTS_MAX: u64 = 512;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::client::Client;

    #[tokio::test]
    async fn an_agent_of_another_version_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("agent.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let server = tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let mut writer = Writer::new(stream);
            writer.send(&Greeting { version: VERSION + 1, program: "9.9.9".into() }, &[]).await.unwrap();
            writer
        });
        let failure = Client::connect(&socket).await.unwrap_err();
        assert_eq!(failure.code, ExitCode::Version);
        assert!(failure.to_string().contains("9.9.9"), "{failure}");
        assert!(failure.to_string().contains(env!("CARGO_PKG_VERSION")), "{failure}");
        server.await.unwrap();
    }

    #[tokio::test]
    async fn only_one_agent_serves_a_socket_and_a_dead_one_leaves_it_usable() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("agent.sock");
        let first = bind(&socket).await.unwrap();
        assert!(matches!(bind(&socket).await, Err(AgentError::AlreadyServed { .. })));
        drop(first);
        assert!(bind(&socket).await.is_ok());
        assert_eq!(Client::connect(&dir.path().join("none")).await.unwrap_err().code, ExitCode::NoAgent);
    }

    #[tokio::test]
    async fn many_commands_of_one_user_wait_for_their_turn() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("agent.sock");
        let (events, _queue) = mpsc::channel(1);
        let server = tokio::spawn(serve(bind(&socket).await.unwrap(), events));
        let commands = (0..4 * CLIENTS_PER_UID_MAX).map(|_| {
            let socket = socket.clone();
            tokio::spawn(async move {
                let client = Client::connect(&socket).await;
                sleep(Duration::from_millis(100)).await;
                client.map(drop)
            })
        });
        for command in commands.collect::<Vec<_>>() {
            command.await.unwrap().unwrap();
        }
        server.abort();
    }

    #[test]
    fn one_user_has_so_many_places_and_no_more() {
        let places = Places::default();
        let claims: Vec<_> = (0..CLIENTS_PER_UID_MAX).map(|_| places.claim(7).unwrap()).collect();
        assert!(places.claim(7).is_none());
        assert!(places.claim(8).is_some());
        drop(claims);
        assert!(places.claim(7).is_some());
    }

    /// In a user namespace one user is given 65,536.
    #[test]
    fn many_users_have_so_many_places_together_and_root_has_its_own() {
        let places = Places::default();
        let claims: Vec<_> = (1..10_000).filter_map(|uid| places.claim(uid)).collect();
        assert_eq!(claims.len() as u64, CLIENTS_MAX);
        assert!(places.claim(0).is_some());
    }
}
