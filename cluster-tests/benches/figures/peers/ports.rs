//! Peers for the ports benchmark: request-reply over a seqpacket socket and over NATS with TLS, and bulk data over a
//! Unix stream.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use homing_port::{Listener, Port};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::bulk::{receive_bulk, send_bulk};
use super::tls::{TLS_SERVER_NAME, provider};
use crate::fixture::Result;

/// Runs the selected peer. Servers run forever; clients print one measurement.
pub(super) fn run_peer(args: &[&str]) -> Result<()> {
    match *args {
        ["answer", path] => serve(path, |mut client| {
            let mut message = MESSAGE;
            while client.read(&mut message)? > 0 {
                client.write_all(&message)?;
            }
            Ok(())
        }),
        ["ask", path] => {
            let mut server = UnixStream::from(Port::to(path)?.0);
            time_round_trips(|| {
                Ok(server.write_all(&MESSAGE).and_then(|()| server.read_exact(&mut { MESSAGE }))?)
            })
        }
        ["oversleep", path] => serve(path, |mut client| {
            std::thread::sleep(Duration::from_secs(2));
            for expected in 0..FLOOD_MESSAGES {
                let mut number = [0; 4];
                client.read_exact(&mut number)?;
                assert_eq!(u32::from_le_bytes(number), expected);
            }
            Ok(client.write_all(&[1])?)
        }),
        ["flood", path] => {
            let (mut server, started) = (UnixStream::from(Port::to(path)?.0), Instant::now());
            (0..FLOOD_MESSAGES).try_for_each(|number| server.write_all(&number.to_le_bytes()))?;
            server
                .read_exact(&mut [0])
                .map(|()| println!("{}", started.elapsed().as_millis()))
                .map_err(Into::into)
        }
        ["sink", path] => UnixListener::bind(path)?.incoming().try_for_each(|client| receive_bulk(client?)),
        ["pour", path] => send_bulk(UnixStream::connect(path)?, BULK_BYTES)
            .map(|seconds| println!("{}", BULK_BYTES as f64 / 1e6 / seconds)),
        ["nats-answer", addr] => {
            let mut nats = Nats::subscribe(addr, "requests")?;
            println!("ready");
            loop {
                nats.skip_until("MSG").and_then(|()| nats.publish("replies"))?;
            }
        }
        ["nats-ask", addr] => {
            let mut nats = Nats::subscribe(addr, "replies")?;
            time_round_trips(|| nats.publish("requests replies").and_then(|()| nats.skip_until("MSG")))
        }
        _ => Err(format!("unknown peer: {args:?}").into()),
    }
}

fn serve(path: &str, handle_client: impl Fn(UnixStream) -> Result<()>) -> Result<()> {
    let listener = Listener::at(path.as_ref())?;
    loop {
        handle_client(listener.accept()?.0.into())?;
    }
}

/// Times many round trips and prints the median in microseconds.
fn time_round_trips(mut round_trip: impl FnMut() -> Result<()>) -> Result<()> {
    let timed = |_| {
        let started = Instant::now();
        round_trip().map(|()| started.elapsed())
    };
    let mut times = (0..ROUND_TRIPS).map(timed).collect::<Result<Vec<_>>>()?;
    times.sort();
    println!("{}", times[ROUND_TRIPS / 2].as_secs_f64() * 1e6);
    Ok(())
}

/// A minimal NATS client, so that the measurement reflects the server.
struct Nats(BufReader<StreamOwned<ClientConnection, TcpStream>>);

impl Nats {
    fn subscribe(addr: &str, subject: &str) -> Result<Nats> {
        let (stream, mut roots) = (TcpStream::connect(addr)?, RootCertStore::empty());
        stream.set_nodelay(true)?;
        // The server sends its greeting before TLS starts.
        BufReader::new(&stream).read_line(&mut String::new())?;
        roots.add(CertificateDer::from_pem_file(CERTIFICATE)?)?;
        let config = ClientConfig::builder_with_provider(Arc::new(provider()))
            .with_protocol_versions(&[&rustls::version::TLS13])?;
        let config = config.with_root_certificates(roots).with_no_client_auth();
        let mut tls =
            StreamOwned::new(ClientConnection::new(Arc::new(config), TLS_SERVER_NAME.try_into()?)?, stream);
        write!(tls, "CONNECT {{\"verbose\":false}}\r\nSUB {subject} 1\r\nPING\r\n")?;
        let mut nats = Nats(BufReader::new(tls));
        nats.skip_until("PONG").map(|()| nats)
    }

    fn publish(&mut self, subjects: &str) -> Result<()> {
        let head = format!("PUB {subjects} {}\r\n", MESSAGE.len());
        Ok(self.0.get_mut().write_all(&[head.as_bytes(), &MESSAGE, b"\r\n"].concat())?)
    }

    /// Skips lines, including message bodies, until one starts with `prefix`.
    fn skip_until(&mut self, prefix: &str) -> Result<()> {
        loop {
            match (&mut self.0).lines().next().ok_or("the NATS server closed the connection")?? {
                line if line.starts_with(prefix) => return Ok(()),
                line if line == "PING" => self.0.get_mut().write_all(b"PONG\r\n")?,
                _ => {}
            }
        }
    }
}

pub(crate) const CERTIFICATE: &str = "/tmp/nats.pem";
const MESSAGE: [u8; 64] = [b'x'; 64];
const ROUND_TRIPS: usize = 5000;
const FLOOD_MESSAGES: u32 = 1_000_000;
const BULK_BYTES: u64 = 256 << 20;
