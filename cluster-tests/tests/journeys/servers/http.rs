//! HTTP clients. They compare every response body and check that the server logged every request exactly once.

use std::collections::HashMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::thread;
use std::time::Duration;

use cluster_tests::check::{ClientSession, ClientStats};
use cluster_tests::lab::LabNode;

use super::inputs;

/// Returns the paths and contents of the files that the servers serve.
pub(crate) fn files() -> Vec<(String, Vec<u8>)> {
    pages().iter().map(|(name, content)| (format!("/tmp/{name}"), content.clone())).collect()
}

/// Sends requests in a loop on one connection, which must stay open.
pub(crate) fn run_keep_alive_client(session: &mut ClientSession) -> Result<(), String> {
    let mut connection = connect(session)?;
    while session.should_continue() {
        let (number, client) = (session.requests(), session.number);
        session.request(|| fetch_and_verify(&mut connection, client, number, "keep-alive"))?;
        thread::sleep(PAUSE);
    }
    Ok(())
}

/// Sends requests in a loop, each on a new connection.
pub(crate) fn run_reconnecting_client(session: &mut ClientSession) -> Result<(), String> {
    while session.should_continue() {
        let (number, client) = (session.requests(), session.number);
        let mut connection = connect(session)?;
        session.request(|| fetch_and_verify(&mut connection, client, number, "close"))?;
        let mut rest = Vec::new();
        connection
            .read_to_end(&mut rest)
            .map_err(|error| format!("cannot read to the end of the response: {error}"))?;
        if !rest.is_empty() {
            return Err(format!("{} extra bytes after the response", rest.len()));
        }
        thread::sleep(PAUSE);
    }
    Ok(())
}

/// Checks that nginx logged each request exactly once.
pub(crate) fn check_nginx_log(home: &LabNode, served: &[ClientStats]) -> Result<(), String> {
    check_logged_once(home, NGINX_LOG, served)
}

/// Checks that Python's HTTP server logged each request exactly once.
pub(crate) fn check_python_log(home: &LabNode, served: &[ClientStats]) -> Result<(), String> {
    check_logged_once(home, PYTHON_LOG, served)
}

fn check_logged_once(home: &LabNode, log: &str, served: &[ClientStats]) -> Result<(), String> {
    let log = home.read_file(log).map_err(|error| error.to_string())?;
    let log = String::from_utf8_lossy(&log);
    let mut seen = HashMap::new();
    for logged_query in log.lines().filter_map(|line| line.split_once('?')?.1.split([' ', '"']).next()) {
        *seen.entry(logged_query.to_owned()).or_insert(0) += 1;
    }
    for (client, served) in served.iter().enumerate() {
        for number in 0..served.requests {
            match seen.remove(&query(client, number)) {
                Some(1) => {}
                times => {
                    return Err(format!("request {number} of client {client} was logged {times:?} times"));
                }
            }
        }
    }
    if seen.is_empty() { Ok(()) } else { Err(format!("the log has requests that no client sent: {seen:?}")) }
}

fn connect(session: &ClientSession) -> Result<BufReader<TcpStream>, String> {
    let connection = TcpStream::connect_timeout(&session.server, TIMEOUT).and_then(|connection| {
        connection.set_read_timeout(Some(TIMEOUT))?;
        connection.set_nodelay(true).map(|()| connection)
    });
    connection.map(BufReader::new).map_err(|error| format!("cannot connect: {error}"))
}

fn fetch_and_verify(
    server: &mut BufReader<TcpStream>,
    client: usize,
    number: u64,
    connection: &str,
) -> Result<(), String> {
    let pages = pages();
    let (name, content) = &pages[usize::try_from(number).unwrap_or(0) % pages.len()];
    let query = query(client, number);
    let request = format!(
        "GET /{name}?{query} HTTP/1.1\r\nHost: n1\r\nAccept-Encoding: gzip\r\nConnection: {connection}\r\n\r\n"
    );
    let describe_error = |error: io::Error| format!("{name}: {error}");
    server.get_mut().write_all(request.as_bytes()).map_err(describe_error)?;
    let (status, headers) = read_head(server).map_err(describe_error)?;
    if status.split(' ').nth(1) != Some("200") {
        return Err(format!("{name}: {status:?}"));
    }
    let header = |name: &str| headers.get(name).map(String::as_str);
    let body = match (header("content-length"), header("transfer-encoding")) {
        (Some(length), None) => read_sized_body(
            server,
            length.parse().map_err(|_| format!("{name}: invalid Content-Length {length:?}"))?,
        ),
        (None, Some("chunked")) => read_chunked_body(server),
        _ => return Err(format!("{name}: the response has no body length: {headers:?}")),
    };
    let mut body = body.map_err(describe_error)?;
    if header("content-encoding") == Some("gzip") {
        body = unzip(&body).map_err(describe_error)?;
    }
    if body == *content {
        return Ok(());
    }
    let at = body.iter().zip(content).position(|(got, expected)| got != expected);
    Err(format!("{name}: {} bytes instead of {}, first difference at {at:?}", body.len(), content.len()))
}

/// Reads a response's status line and its headers, which are converted to lower case.
fn read_head(server: &mut impl BufRead) -> io::Result<(String, HashMap<String, String>)> {
    let (mut status, mut headers) = (String::new(), HashMap::new());
    server.read_line(&mut status)?;
    loop {
        let mut line = String::new();
        server.read_line(&mut line)?;
        match line.trim_end().split_once(": ") {
            Some((name, value)) => headers.insert(name.to_lowercase(), value.to_lowercase()),
            None => return Ok((status, headers)),
        };
    }
}

fn read_sized_body(server: &mut impl BufRead, length: usize) -> io::Result<Vec<u8>> {
    let mut body = vec![0; length];
    server.read_exact(&mut body).map(|()| body)
}

fn read_chunked_body(server: &mut impl BufRead) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let mut line = String::new();
        server.read_line(&mut line)?;
        let length = usize::from_str_radix(line.trim_end(), 16).map_err(io::Error::other)?;
        body.extend(read_sized_body(server, length)?);
        if read_sized_body(server, 2)? != b"\r\n" {
            return Err(io::ErrorKind::InvalidData.into());
        }
        if length == 0 {
            return Ok(body);
        }
    }
}

fn unzip(zipped: &[u8]) -> io::Result<Vec<u8>> {
    let mut gzip = Command::new("gzip").arg("-dc").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let (mut input, zipped) = (gzip.stdin.take(), zipped.to_vec());
    let feeder = thread::spawn(move || input.as_mut().map_or(Ok(()), |input| input.write_all(&zipped)));
    let output = gzip.wait_with_output()?;
    match (feeder.join(), output.status.success()) {
        (Ok(Ok(())), true) => Ok(output.stdout),
        _ => Err(io::Error::other("the response body is not valid gzip")),
    }
}

fn query(client: usize, number: u64) -> String {
    format!("{client}-{number}")
}

fn pages() -> &'static [(&'static str, Vec<u8>)] {
    static PAGES: OnceLock<Vec<(&str, Vec<u8>)>> = OnceLock::new();
    PAGES.get_or_init(|| {
        [("small", 300), ("page", 20_000), ("large", 700_000), ("middle", 70_000)]
            .map(|(name, bytes)| (name, inputs::text(bytes)))
            .into()
    })
}

pub(crate) const PORT: u16 = 8000;
pub(crate) const NGINX_LOG: &str = "/tmp/nginx.log";
pub(crate) const PYTHON_LOG: &str = "/tmp/python.log";

/// nginx settings: compress all but small files, to cause CPU load, and allow all requests on one connection.
pub(crate) const NGINX_HTTP: &str = "\
    access_log /tmp/nginx.log;
    keepalive_requests 1000000;
    sendfile on;
    gzip on;
    gzip_types *;
    gzip_comp_level 9;
    gzip_min_length 5000;";

/// Pause between two requests, which leaves CPU time for other processes.
const PAUSE: Duration = Duration::from_millis(2);
const TIMEOUT: Duration = Duration::from_secs(60);
