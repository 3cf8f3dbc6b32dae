//! Serves `GET /metrics`. Clients are not authenticated, so their number, their time and the size of their requests are
//! limited, and the metrics are computed at most once a second.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::event::Event;

/// Fetches the metrics from the agent, and keeps the last ones with their time.
#[derive(Debug)]
struct MetricsCache {
    events: mpsc::Sender<Event>,
    last: Mutex<Option<(Instant, Arc<str>)>>,
}

/// Answers one request on each connection, for as long as the agent runs.
pub(crate) async fn serve(listener: TcpListener, events: mpsc::Sender<Event>) {
    let cache = Arc::new(MetricsCache { events, last: Mutex::new(None) });
    let mut connections: VecDeque<JoinHandle<()>> = VecDeque::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        connections.retain(|connection| !connection.is_finished());
        // A scrape takes milliseconds, so the oldest connection is idle. Waiting for it would delay all that follow.
        if connections.len() >= CONNECTIONS_MAX
            && let Some(oldest) = connections.pop_front()
        {
            oldest.abort();
        }
        let cache = Arc::clone(&cache);
        connections.push_back(tokio::spawn(async move {
            // A client that is too slow or has gone is simply disconnected.
            let _ = timeout(CONNECTION_TIMEOUT, answer(stream, &cache)).await;
        }));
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
const CONNECTIONS_MAX: usize = 64;

/// Time that a client has for sending its request and reading the response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of a request's line and headers.
const REQUEST_BYTES_MAX: u64 = 8192;

const CACHE_TTL: Duration = Duration::from_secs(1);

/// Pause after a failed `accept`, for example when the agent has no descriptor left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_new_connection_replaces_the_oldest_idle_one() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve(listener, mpsc::channel(1).0));
        let mut idle = Vec::new();
        for _ in 0..CONNECTIONS_MAX {
            idle.push(TcpStream::connect(address).await.unwrap());
        }
        let request = async |mut stream: TcpStream| {
            let mut response = String::new();
            let _ = stream.write_all(b"GET / HTTP/1.1\r\n\r\n").await;
            let _ = stream.read_to_string(&mut response).await;
            response
        };
        assert!(request(TcpStream::connect(address).await.unwrap()).await.starts_with("HTTP/1.1 404"));
        assert_eq!(request(idle.remove(0)).await, "");
        assert!(request(idle.remove(0)).await.starts_with("HTTP/1.1 404"), "the scrape waited for a timeout");
    }
}
