//! Clients outside the cluster that send requests to a server program while it migrates.

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::lab::{LabNode, Program, Running, User};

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
    pub time: Duration,
    /// Name of the signal, as `kill -s` takes it, that shuts the program down cleanly.
    pub end: &'static str,
    /// Final check on the home node, such as comparing the program's own request log with the clients' statistics.
    pub after: fn(&LabNode, &[Served]) -> Result<(), String>,
}

/// A client: sends requests while [`ClientSession::should_continue`] is true. An error describes a wrong response.
pub type Client = fn(&mut Talk) -> Result<(), String>;

/// Statistics of one client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Served {
    /// Number of requests that got a response.
    pub requests: u64,
    /// Longest wait for a response.
    pub longest_wait: Duration,
}

/// The state of one running client.
#[derive(Debug)]
pub struct Talk {
    /// Address that the program listens on.
    pub server: SocketAddr,
    /// Index of the client, from 0.
    pub number: usize,
    served: Served,
    over: Arc<AtomicBool>,
}

impl Talk {
    /// Returns false once the client should stop.
    #[must_use]
    pub fn goes_on(&self) -> bool {
        !self.over.load(Ordering::Relaxed)
    }

    /// Returns the number of completed requests, which is also the number of the next one.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.served.requests
    }

    /// Makes one request by calling `request`, and records it if it succeeds.
    ///
    /// # Errors
    /// Returns the error of the closure, prefixed with the client and request numbers.
    pub fn ask<T>(&mut self, ask: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
        let asked = Instant::now();
        let answer = ask().map_err(|reason| {
            format!("client {}, request {}: {reason}", self.number, self.served.requests)
        })?;
        self.served.longest_wait = self.served.longest_wait.max(asked.elapsed());
        self.served.requests += 1;
        Ok(answer)
    }
}

/// The running client threads of a [`Load`].
pub(super) struct UnderLoad {
    clients: Vec<JoinHandle<Result<Served, String>>>,
    over: Arc<AtomicBool>,
    until: Instant,
}

impl UnderLoad {
    /// Waits until the program listens, then starts the clients.
    pub(super) fn start(load: &Load, at: Ipv4Addr, patience: Duration) -> Result<UnderLoad, CheckError> {
        let server = SocketAddr::from((at, load.port));
        let deadline = Instant::now() + patience;
        while let Err(error) = TcpStream::connect_timeout(&server, patience) {
            if Instant::now() > deadline {
                return Err(CheckError::Load(format!("nothing is listening at {server}: {error}")));
            }
            thread::sleep(POLL_INTERVAL);
        }
        let over = Arc::new(AtomicBool::new(false));
        let clients = load.clients.iter().enumerate().map(|(number, &client)| {
            let over = Arc::clone(&over);
            let mut talk = Talk { server, number, served: Served::default(), over };
            thread::spawn(move || client(&mut talk).map(|()| talk.served))
        });
        Ok(UnderLoad { clients: clients.collect(), over, until: Instant::now() + load.time })
    }

    /// Returns whether the clients have run long enough or one of them has failed.
    pub(super) fn is_enough(&self) -> bool {
        Instant::now() >= self.until || self.clients.iter().any(JoinHandle::is_finished)
    }

    /// Stops and joins the clients, then signals the program to exit.
    pub(super) fn end(
        self,
        load: &Load,
        home: &LabNode,
        running: &Running,
    ) -> Result<Vec<Served>, CheckError> {
        self.over.store(true, Ordering::Relaxed);
        let served = self.clients.into_iter().map(|client| {
            client.join().unwrap_or_else(|_| Err("a client panicked".into())).map_err(CheckError::Load)
        });
        let served = served.collect::<Result<_, _>>()?;
        let kill = ["-c", "kill -s \"$0\" \"$1\"", load.end, &running.pid().to_string()];
        let kill = home.exec(&Program::new("sh").args(&kill).user(User::Root))?;
        match kill.finish(PATIENCE)?.code {
            0 => Ok(served),
            _ => Err(CheckError::Load("the program exited before it was sent the stop signal".into())),
        }
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(10);
const PATIENCE: Duration = Duration::from_secs(20);
