//! Serves `GET /metrics`. Clients are not authenticated, so their number, their time and the size of their requests are
//! limited, and the metrics are computed at most once a second.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, Semaphore, mpsc, oneshot};
use tokio::time::{sleep, timeout};

use crate::Event;

/// Fetches the metrics from the agent, and keeps the last ones with their time.
#[derive(Debug)]
struct MetricsCache {
    events: mpsc::Sender<Event>,
    last: Mutex<Option<(Instant, Arc<str>)>>,
}

/// Answers one request on each connection, for as long as the agent runs.
pub(crate) async fn serve(listener: TcpListener, events: mpsc::Sender<Event>) {
    let cache = Arc::new(MetricsCache { events, last: Mutex::new(None) });
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    // Further clients wait in the kernel's backlog.
    while let Ok(slot) = Arc::clone(&slots).acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let cache = Arc::clone(&cache);
        tokio::spawn(async move {
            // A client that is too slow or has gone is simply disconnected.
            let _ = timeout(CONNECTION_TIMEOUT, answer(stream, &cache)).await;
            drop(slot);
        });
    }
}

async fn answer(mut stream: TcpStream, cache: &MetricsCache) -> io::Result<()> {
    let request = read_request_line(&mut stream).await?.unwrap_or_default();
    let words: Vec<&str> = request.split(' ').collect();
    let (status, body): (&str, Arc<str>) = match words[..] {
        ["GET", target, _] if target.split('?').next() == Some("/metrics") => match cache.text().await {
            Some(text) => ("200 OK", text),
            None => ("503 Service Unavailable", "the agent is shutting down\n".into()),
        },
        ["GET", _, _] => ("404 Not Found", "the metrics are at /metrics\n".into()),
        _ => ("400 Bad Request", "only GET /metrics is supported\n".into()),
    };
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain; version=0.0.4; charset=utf-8\r\n\
         Content-Length: {}\r\nConnection: close\r\n\r\n",
        body.len()
    );
    stream.write_all(head.as_bytes()).await?;
    stream.write_all(body.as_bytes()).await?;
    stream.shutdown().await
}

/// Reads the head of a request and returns its first line, or `None` if the head is incomplete or too long.
async fn read_request_line(stream: &mut TcpStream) -> io::Result<Option<String>> {
    let mut lines = BufReader::new(stream.take(REQUEST_BYTES_MAX)).lines();
    let first = lines.next_line().await?;
    while let Some(header) = lines.next_line().await? {
        if header.is_empty() {
            return Ok(first);
        }
    }
    Ok(None)
}

impl MetricsCache {
    async fn text(&self) -> Option<Arc<str>> {
        let mut last = self.last.lock().await;
        if let Some((_, text)) = last.as_ref().filter(|(at, _)| at.elapsed() < CACHE_TTL) {
            return Some(Arc::clone(text));
        }
        let (reply, input) = oneshot::channel();
        Event::MetricsRequested { reply }.send_to(&self.events).await;
        let text: Arc<str> = (input.await.ok()?.render().await.ok()?.join("\n") + "\n").into();
        *last = Some((Instant::now(), Arc::clone(&text)));
        Some(text)
    }
}

/// Maximum number of connections that are served at the same time.
const CONNECTIONS_MAX: usize = 16;

/// Time that a client has for sending its request and reading the response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of a request's line and headers.
const REQUEST_BYTES_MAX: u64 = 8192;

const CACHE_TTL: Duration = Duration::from_secs(1);

/// Pause after a failed `accept`, for example when the agent has no descriptor left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
