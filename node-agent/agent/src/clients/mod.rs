//! The Unix socket on which the agent serves the command line, and the permissions of its callers.

use std::fs;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::queue::JobOwner;
use machine::client::ClientStream;
use machine::exit::{ExitCode, Failure};
use machine::shares::{QuotaClaim, Quotas};
use machine::sys::{Errno, peer, sockopt};
use protocol::api::jobs::{JobRequest, NewJob};
use protocol::api::{Greeting, Request, Response};
use protocol::exchange;
use tokio::net::unix::UCred;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use transport::frame::{Reader, Writer};

use crate::access::{Caller, load_caller, may_be_helper};
use crate::error::AgentError;
use crate::event::Event;
use client_process::ClientProcess;
use pacer::ListingPacer;

mod client_process;
mod pacer;

/// Binds the agent's Unix socket and makes it accessible to every user. Permissions are checked per request.
///
/// # Errors
/// Fails if another agent is listening there, or the socket file cannot be created.
pub(super) async fn bind(socket: &Path) -> Result<UnixListener, AgentError> {
    // A killed agent's socket still accepts connections until the kernel has torn the process down.
    let start = Instant::now();
    while UnixStream::connect(socket).await.is_ok() {
        if start.elapsed() > PREVIOUS_AGENT_EXIT_TIMEOUT {
            return Err(AgentError::AlreadyRunning { socket: socket.to_owned() });
        }
        sleep(PREVIOUS_AGENT_POLL_INTERVAL).await;
    }
    let failed = |source| AgentError::LocalSocket { socket: socket.to_owned(), source };
    match fs::remove_file(socket) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(failed(error)),
        _ => {}
    }
    let listener = UnixListener::bind(socket).map_err(failed)?;
    sockopt::refuse_passed_fds(listener.as_fd());
    fs::set_permissions(socket, fs::Permissions::from_mode(0o666)).map_err(failed)?;
    Ok(listener)
}

/// Accepts and serves clients until the agent exits.
pub(super) async fn serve(listener: UnixListener, events: mpsc::Sender<Event>) {
    let (client_limits, pacer) = (ClientQuotas::default(), Arc::new(ListingPacer::default()));
    loop {
        let Ok((stream, credentials)) = ClientStream::accept(&listener).await else {
            // Most likely out of file descriptors, which resolves when a client disconnects.
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let Ok(owner) = client_credentials(&stream, &credentials) else { continue };
        let client = ClientProcess::from_stream(&stream, credentials.pid());
        let as_helper = || {
            client
                .pid()
                .filter(|pid| may_be_helper(*pid))
                .and_then(|_| client_limits.claim_for_helper(owner.uid))
        };
        if let Some(claim) = client_limits.claim(owner.uid).or_else(as_helper) {
            let (events, pacer) = (events.clone(), Arc::clone(&pacer));
            tokio::spawn(async move {
                serve_client(stream, client, owner, events, &pacer).await;
                drop(claim);
            });
        }
    }
}

/// Serves one client until it disconnects, violates the protocol or stops reading.
async fn serve_client(
    stream: ClientStream,
    client: ClientProcess,
    owner: JobOwner,
    events: mpsc::Sender<Event>,
    pacer: &ListingPacer,
) {
    let (mut reader, mut writer) = (Reader::new(&stream), Writer::new(&stream));
    let Ok(Ok(Some((greeting, _)))) = timeout(GREETING_TIMEOUT, reader.recv::<Greeting>()).await else {
        return;
    };
    // A client of an unknown version is greeted too, so that it can report both versions.
    let own_greeting = greeting.encoding().map_or_else(Greeting::current, Greeting::for_encoding);
    if writer.send(&own_greeting, &[]).await.is_err() || greeting.encoding().is_none() {
        return;
    }
    while let Some((mut request, encoding)) = exchange::recv_request(&mut reader, &mut writer).await {
        load_caller(owner.uid).await;
        let (reply, mut responses) = mpsc::channel(QUEUED_RESPONSES_MAX);
        let refusal = match &mut request {
            Request::Job(JobRequest::Submit { job, .. }) => {
                apply_submitter_credentials(job, &client, &owner).err()
            }
            _ => None,
        };
        let convert = request.legacy_reply_converter(encoding);
        let caller = Caller { uid: owner.uid, pid: client.pid(), via: None };
        let turn = pacer.wait_for_turn(owner.uid, &request).await;
        let is_sent = match refusal {
            Some(failure) => reply.send(Response::Failed(failure)).await.is_ok(),
            None => events.send(Event::ClientRequest { caller, request, reply }).await.is_ok(),
        };
        if !is_sent {
            return;
        }
        // The turn ends before the write, or a client that does not read would delay the others.
        let mut next = match turn {
            Some(turn) => turn.end_with(responses.recv()).await,
            None => responses.recv().await,
        };
        while let Some(response) = next.map(convert) {
            let sent = timeout(WRITE_TIMEOUT, exchange::send(&mut writer, &response, encoding)).await;
            if !matches!(sent, Ok(Ok(()))) {
                return;
            }
            if !matches!(response, Response::Progress { .. }) {
                break;
            }
            next = responses.recv().await;
        }
    }
}

/// Overwrites a job's owner and resource limits with those of the submitting process, whatever the request says.
///
/// # Errors
/// `NotAllowed` if the client's limits are unknown, because the job would inherit the agent's. Root is exempt, since it
/// can set any limits.
fn apply_submitter_credentials(
    job: &mut NewJob,
    client: &ClientProcess,
    owner: &JobOwner,
) -> Result<(), Failure> {
    job.owner = owner.clone();
    job.spec.setting.limits = match client.limits() {
        Some(limits) => limits,
        None if owner.uid == 0 => Vec::new(),
        None => {
            let reason = "the process that connected has exited, or is in a PID namespace that this agent cannot \
             see, so its resource limits are unknown";
            let failure = Failure::new(ExitCode::NotAllowed, "cannot submit", reason);
            return Err(failure.with_advice("run homing submit directly from a shell on the node"));
        }
    };
    Ok(())
}

/// Returns the client's user and groups, under which its jobs run.
fn client_credentials(stream: &ClientStream, credentials: &UCred) -> Result<JobOwner, Errno> {
    let groups = peer::groups(stream.as_fd())?;
    Ok(JobOwner { uid: credentials.uid(), gid: credentials.gid(), groups, name: None })
}

/// Limits the number of clients per user and in total, so that no user can exhaust the descriptors, even with many
/// UIDs.
struct ClientQuotas {
    root_quota: Quotas,
    non_root_quota: Quotas,
    /// Commands must not keep a job from being saved.
    helper_quota: Quotas,
}

impl Default for ClientQuotas {
    fn default() -> ClientQuotas {
        let shares = || Quotas::new(CLIENTS_MAX, CLIENTS_PER_UID_MAX);
        ClientQuotas { root_quota: shares(), non_root_quota: shares(), helper_quota: shares() }
    }
}

impl ClientQuotas {
    fn claim(&self, uid: u32) -> Option<QuotaClaim> {
        if uid == 0 { &self.root_quota } else { &self.non_root_quota }.claim(uid, 1).ok()
    }

    fn claim_for_helper(&self, uid: u32) -> Option<QuotaClaim> {
        self.helper_quota.claim(uid, 1).ok()
    }
}

/// Time to wait for a killed agent to release its socket, which takes a few milliseconds on a busy machine.
const PREVIOUS_AGENT_EXIT_TIMEOUT: Duration = Duration::from_secs(1);

const PREVIOUS_AGENT_POLL_INTERVAL: Duration = Duration::from_millis(20);

const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

const GREETING_TIMEOUT: Duration = Duration::from_secs(5);

/// Time after which a client that does not read is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of responses queued for a slow client.
const QUEUED_RESPONSES_MAX: usize = 64;

const CLIENTS_PER_UID_MAX: u64 = 16;

/// Maximum number of clients of all non-root users together. Root has a separate limit, so that it can always connect.
const CLIENTS_MAX: u64 = 512;

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::api::VERSION;
    use protocol::api::client::Client;

    #[tokio::test]
    async fn version_mismatch_error_names_both_versions() {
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
    async fn bind_fails_while_served_and_reuses_a_stale_socket() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("agent.sock");
        let first = bind(&socket).await.unwrap();
        assert!(matches!(bind(&socket).await, Err(AgentError::AlreadyRunning { .. })));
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
    fn clients_per_user_are_limited() {
        let client_limits = ClientQuotas::default();
        let claims: Vec<_> = (0..CLIENTS_PER_UID_MAX).map(|_| client_limits.claim(7).unwrap()).collect();
        assert!(client_limits.claim(7).is_none());
        assert!(client_limits.claim(8).is_some());
        drop(claims);
        assert!(client_limits.claim(7).is_some());
    }

    /// With a user namespace, one user controls 65,536 UIDs.
    #[test]
    fn total_clients_are_limited_and_root_is_separate() {
        let client_limits = ClientQuotas::default();
        let claims: Vec<_> = (1..10_000).filter_map(|uid| client_limits.claim(uid)).collect();
        assert_eq!(claims.len() as u64, CLIENTS_MAX);
        assert!(client_limits.claim(0).is_some());
    }
}
