//! Clients outside the cluster that send requests to a server program while it migrates.

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::lab::{LabNode, Program, RunningProgram, User};

use super::CheckError;

/// The clients of a server program, and how to shut the program down.
///
/// The clients verify every response. The program's own output and exit code are compared as for any other program.
#[derive(Clone, Debug)]
pub struct Load {
    /// The TCP port that the program listens on.
    pub port: u16,
    /// The clients, each of which runs on its own thread.
    pub clients: Vec<Client>,
    /// Minimum time for which the clients send requests.
    pub min_duration: Duration,
    /// Name of the signal, as `kill -s` takes it, that shuts the program down cleanly.
    pub stop_signal: &'static str,
    /// Final check on the home node, such as comparing the program's own request log with the clients' statistics.
    pub final_check: fn(&LabNode, &[ClientStats]) -> Result<(), String>,
}

/// A client: sends requests while [`ClientSession::should_continue`] is true. An error describes a wrong response.
pub type Client = fn(&mut ClientSession) -> Result<(), String>;

/// Statistics of one client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClientStats {
    /// Number of requests that got a response.
    pub requests: u64,
    /// Longest wait for a response.
    pub longest_wait: Duration,
}

/// The state of one running client.
#[derive(Debug)]
pub struct ClientSession {
    /// Address that the program listens on.
    pub server: SocketAddr,
    /// Index of the client, from 0.
    pub number: usize,
    stats: ClientStats,
    stop_flag: Arc<AtomicBool>,
    all_requests: Arc<AtomicU64>,
}

impl ClientSession {
    /// Returns false once the client should stop.
    #[must_use]
    pub fn should_continue(&self) -> bool {
        !self.stop_flag.load(Ordering::Relaxed)
    }

    /// Returns the number of completed requests, which is also the number of the next one.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.stats.requests
    }

    /// Makes one request by calling `request`, and records it if it succeeds.
    ///
    /// # Errors
    /// Returns the error of the closure, prefixed with the client and request numbers.
    pub fn request<T>(&mut self, request: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
        let started = Instant::now();
        let response = request()
            .map_err(|reason| format!("client {}, request {}: {reason}", self.number, self.stats.requests))?;
        self.stats.longest_wait = self.stats.longest_wait.max(started.elapsed());
        self.stats.requests += 1;
        self.all_requests.fetch_add(1, Ordering::Relaxed);
        Ok(response)
    }
}

/// The running client threads of a [`Load`].
pub(super) struct RunningLoad {
    clients: Vec<JoinHandle<Result<ClientStats, String>>>,
    stop_flag: Arc<AtomicBool>,
    /// The completed requests of all clients.
    all_requests: Arc<AtomicU64>,
    until: Instant,
}

impl RunningLoad {
    /// Waits until the program listens, then starts the clients.
    pub(super) fn start(
        load: &Load,
        address: Ipv4Addr,
        timeout: Duration,
    ) -> Result<RunningLoad, CheckError> {
        let server = SocketAddr::from((address, load.port));
        let deadline = Instant::now() + timeout;
        while let Err(error) = TcpStream::connect_timeout(&server, timeout) {
            if Instant::now() > deadline {
                return Err(CheckError::Load(format!("nothing is listening at {server}: {error}")));
            }
            thread::sleep(POLL_INTERVAL);
        }
        let (stop_flag, all_requests) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let clients = load.clients.iter().enumerate().map(|(number, &client)| {
            let (stop_flag, all_requests) = (Arc::clone(&stop_flag), Arc::clone(&all_requests));
            let mut session =
                ClientSession { server, number, stats: ClientStats::default(), stop_flag, all_requests };
            thread::spawn(move || client(&mut session).map(|()| session.stats))
        });
        let clients = clients.collect();
        Ok(RunningLoad { clients, stop_flag, all_requests, until: Instant::now() + load.min_duration })
    }

    /// Waits until the server has answered [`REQUESTS_PER_STAY`] new requests, and returns how many it has.
    pub(super) fn await_requests(&self, timeout: Duration) -> Result<u64, CheckError> {
        // Each client may already have the response to one.
        let first = self.all_requests.load(Ordering::Relaxed) + self.clients.len() as u64;
        let deadline = Instant::now() + timeout;
        loop {
            let served = self.all_requests.load(Ordering::Relaxed).saturating_sub(first);
            if served >= REQUESTS_PER_STAY {
                return Ok(served);
            }
            if Instant::now() > deadline || self.clients.iter().any(JoinHandle::is_finished) {
                return Err(CheckError::Load(format!("only {served} requests were served at a guest")));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns whether the clients have run long enough or one of them has failed.
    pub(super) fn is_done(&self) -> bool {
        Instant::now() >= self.until || self.clients.iter().any(JoinHandle::is_finished)
    }

    /// Stops and joins the clients, then signals the program to exit.
    pub(super) fn finish(
        self,
        load: &Load,
        home: &LabNode,
        running: &RunningProgram,
    ) -> Result<Vec<ClientStats>, CheckError> {
        self.stop_flag.store(true, Ordering::Relaxed);
        let stats = self.clients.into_iter().map(|client| {
            client.join().unwrap_or_else(|_| Err("a client panicked".into())).map_err(CheckError::Load)
        });
        let stats = stats.collect::<Result<_, _>>()?;
        let kill = ["-c", "kill -s \"$0\" \"$1\"", load.stop_signal, &running.pid().to_string()];
        let kill = home.exec(&Program::new("sh").args(&kill).user(User::Root))?;
        match kill.finish(KILL_TIMEOUT)?.code {
            0 => Ok(stats),
            _ => Err(CheckError::Load("the program exited before it was sent the stop signal".into())),
        }
    }
}

/// The requests that a server must answer during each stay at a guest.
const REQUESTS_PER_STAY: u64 = 10;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
const KILL_TIMEOUT: Duration = Duration::from_secs(20);
