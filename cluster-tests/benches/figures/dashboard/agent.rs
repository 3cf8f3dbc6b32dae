//! A mock agent that serves the [model](super::model) on a Unix socket, with the real protocol.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use machine::clock::unix_ms;
use protocol::api::jobs::{JobRequest, JobResponse};
use protocol::api::{Greeting, Request, Response};
use protocol::exchange;
use tempfile::TempDir;
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::{Builder, Runtime};
use transport::frame::{Reader, Writer};

use super::model::Model;
use crate::fixture::Result;

/// The agent stops when this is dropped.
pub(super) struct MockAgent {
    _runtime: Runtime,
    directory: TempDir,
    state: Arc<State>,
}

struct State {
    started: Instant,
    started_unix_ms: u64,
    is_changing: bool,
    has_listed_tasks: AtomicBool,
    /// The first request that the mock does not know.
    unknown_request: OnceLock<String>,
}

impl MockAgent {
    /// Starts an agent whose data changes every second, or never.
    pub(super) fn start(is_changing: bool) -> Result<MockAgent> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let directory = TempDir::new()?;
        let listener = runtime.block_on(async { UnixListener::bind(directory.path().join(SOCKET)) })?;
        let state = Arc::new(State {
            started: Instant::now(),
            started_unix_ms: unix_ms(),
            is_changing,
            has_listed_tasks: AtomicBool::new(false),
            unknown_request: OnceLock::new(),
        });
        let shared = Arc::clone(&state);
        runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, Arc::clone(&shared)));
            }
        });
        Ok(MockAgent { _runtime: runtime, directory, state })
    }

    pub(super) fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.directory().join(SOCKET)
    }

    /// Fails if the dashboard has had less to do than intended.
    pub(super) fn check_requests(&self, expects_tasks: bool) -> Result<()> {
        if let Some(request) = self.state.unknown_request.get() {
            return Err(format!("the mock agent cannot answer {request}").into());
        }
        if expects_tasks && !self.state.has_listed_tasks.load(Ordering::Relaxed) {
            return Err("the dashboard has not requested the tasks of an array".into());
        }
        Ok(())
    }
}

/// Serves one client until it disconnects or sends an unknown request.
async fn serve(stream: UnixStream, state: Arc<State>) -> Option<()> {
    let (reader, writer) = stream.into_split();
    let (mut reader, mut writer) = (Reader::new(reader), Writer::new(writer));
    reader.recv::<Greeting>().await.ok()??;
    writer.send(&Greeting::current(), &[]).await.ok()?;
    loop {
        let (request, encoding) = exchange::recv_request::<Request>(&mut reader, &mut writer).await?;
        let response = state.respond(&request)?;
        exchange::send(&mut writer, &response, encoding).await.ok()?;
    }
}

impl State {
    fn respond(&self, request: &Request) -> Option<Response> {
        let second =
            if self.is_changing { u32::try_from(self.started.elapsed().as_secs()).ok()? } else { 0 };
        let model = Model { started_unix_ms: self.started_unix_ms, second };
        Some(match request {
            Request::ViewPage(query) => Response::ViewPage(Box::new(model.page(query))),
            Request::View { .. } => Response::View(Box::new(model.unpaged_view())),
            Request::PrivateDetails => Response::PrivateDetails(model.private_details()),
            Request::Connections => Response::Connections(model.connections()),
            Request::OffloadedEnds => Response::OffloadedEnds(Vec::new()),
            Request::Rates => Response::Rates(model.rates()),
            Request::UsageReport(_) => Response::UsageReport(model.usage()),
            Request::Job(JobRequest::Select(filter)) => {
                self.has_listed_tasks.fetch_or(filter.job.is_some(), Ordering::Relaxed);
                Response::Job(model.select(filter))
            }
            Request::Job(JobRequest::Output { offset, .. }) => {
                Response::Job(JobResponse::Output(Box::new(model.output(*offset))))
            }
            other => {
                self.unknown_request.get_or_init(|| format!("{other:?}"));
                return None;
            }
        })
    }
}

const SOCKET: &str = "agent.sock";
