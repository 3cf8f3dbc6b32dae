//! Baseline for bulk transfer between two nodes: plain TCP, and TLS 1.3 with rustls. Neither end processes the data;
//! each reuses a single buffer.

use std::fmt::Write as _;
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Instant;

use cluster_tests::lab::{LabNode, Program, User};
use rustls::crypto::ring;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection, StreamOwned};

use super::PEER;
use crate::fixture::{Bench, Result, WAIT_TIMEOUT};

/// The transport of a bulk transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BulkTransport {
    Tcp,
    Tls,
}

impl BulkTransport {
    pub(super) fn parse(name: &str) -> Result<BulkTransport> {
        match name {
            "tcp" => Ok(BulkTransport::Tcp),
            "tls" => Ok(BulkTransport::Tls),
            _ => Err(format!("unknown transport: {name}").into()),
        }
    }

    fn name(self) -> &'static str {
        match self {
            BulkTransport::Tcp => "tcp",
            BulkTransport::Tls => "tls",
        }
    }
}

/// Measures the throughput from `n1` to `n2` in MB/s between two new processes, until the last byte has arrived.
pub(crate) fn bulk(bench: &Bench, carrier: BulkTransport, bytes: u64) -> Result<f64> {
    let (from, to) = (bench.lab.node(1), bench.lab.node(2));
    let sink = start_peer(to, &["sink", carrier.name(), &to.address().to_string()])?;
    let (addr, certificate) = {
        let sink_output = std::cell::Cell::new(String::new());
        sink.wait_for_output(WAIT_TIMEOUT, |output| {
            sink_output.set(String::from_utf8_lossy(output).into_owned());
            output.ends_with(b"\n")
        })?;
        let sink_output = sink_output.into_inner();
        let (addr, certificate) =
            sink_output.trim().split_once(' ').ok_or("the sink did not print its address and certificate")?;
        (addr.to_owned(), certificate.to_owned())
    };
    let source = start_peer(from, &["source", carrier.name(), &addr, &bytes.to_string(), &certificate])?;
    let result = source.finish(WAIT_TIMEOUT)?;
    let seconds: f64 = result.text().parse().map_err(|_| format!("{result:?}"))?;
    sink.finish(WAIT_TIMEOUT)?;
    Ok(bytes as f64 / 1e6 / seconds)
}

fn start_peer(node: &LabNode, args: &[&str]) -> Result<cluster_tests::lab::RunningProgram> {
    let program = Program::new(std::env::current_exe()?).args(&[PEER]).args(args).user(User::Root);
    Ok(node.exec(&program)?)
}

/// Prints its address and certificate, receives one transfer, and acknowledges it with one byte.
pub(super) fn sink(carrier: BulkTransport, ip: IpAddr) -> Result<()> {
    let key = rcgen::generate_simple_self_signed([TLS_SERVER_NAME.to_owned()])?;
    let certificate = key.cert.der().clone();
    let listener = TcpListener::bind((ip, 0))?;
    let hex = certificate.iter().fold(String::new(), |mut hex, byte| {
        let _ = write!(hex, "{byte:02x}");
        hex
    });
    println!("{} {hex}", listener.local_addr()?);
    let (stream, _) = listener.accept()?;
    match carrier {
        BulkTransport::Tcp => receive_bulk(stream),
        BulkTransport::Tls => {
            let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.signing_key.serialize_der()));
            let config = ServerConfig::builder_with_provider(Arc::new(provider()))
                .with_protocol_versions(&[&rustls::version::TLS13])?
                .with_no_client_auth()
                .with_single_cert(vec![certificate], key)?;
            receive_bulk(StreamOwned::new(ServerConnection::new(Arc::new(config))?, stream))
        }
    }
}

/// Sends `bytes` bytes, waits for the acknowledgement, and prints the elapsed seconds.
pub(super) fn source(carrier: BulkTransport, addr: SocketAddr, bytes: u64, certificate: &str) -> Result<()> {
    let stream = TcpStream::connect(addr)?;
    let seconds = match carrier {
        BulkTransport::Tcp => send_bulk(stream, bytes)?,
        BulkTransport::Tls => {
            let mut roots = RootCertStore::empty();
            let certificate: std::result::Result<Vec<u8>, _> = (0..certificate.len() / 2)
                .map(|at| u8::from_str_radix(&certificate[2 * at..2 * at + 2], 16))
                .collect();
            roots.add(CertificateDer::from(certificate?))?;
            let config = ClientConfig::builder_with_provider(Arc::new(provider()))
                .with_protocol_versions(&[&rustls::version::TLS13])?
                .with_root_certificates(roots)
                .with_no_client_auth();
            let connection = ClientConnection::new(Arc::new(config), ServerName::try_from(TLS_SERVER_NAME)?)?;
            send_bulk(StreamOwned::new(connection, stream), bytes)?
        }
    };
    println!("{seconds}");
    Ok(())
}

pub(super) fn send_bulk(mut stream: impl Read + Write, bytes: u64) -> Result<f64> {
    let buffer = vec![0x5a; BUFFER_BYTES];
    // Exclude the handshake from the measurement.
    stream.write_all(&bytes.to_le_bytes())?;
    stream.read_exact(&mut [0])?;
    let started = Instant::now();
    let mut left = bytes;
    while left > 0 {
        let count = usize::try_from(left)?.min(buffer.len());
        stream.write_all(&buffer[..count])?;
        left -= count as u64;
    }
    stream.flush()?;
    stream.read_exact(&mut [0])?;
    Ok(started.elapsed().as_secs_f64())
}

pub(super) fn receive_bulk(mut stream: impl Read + Write) -> Result<()> {
    let mut bytes = [0; 8];
    stream.read_exact(&mut bytes)?;
    stream.write_all(&[1])?;
    stream.flush()?;
    let mut left = u64::from_le_bytes(bytes);
    let mut buffer = vec![0; BUFFER_BYTES];
    while left > 0 {
        match stream.read(&mut buffer)? {
            0 => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            count => left -= count as u64,
        }
    }
    stream.write_all(&[1])?;
    stream.flush()?;
    Ok(())
}

/// Returns a provider with only homing's cipher suite, so that the choice of cipher does not affect the comparison.
pub(super) fn provider() -> rustls::crypto::CryptoProvider {
    let cipher_suites = vec![ring::cipher_suite::TLS13_AES_128_GCM_SHA256];
    rustls::crypto::CryptoProvider { cipher_suites, ..ring::default_provider() }
}

pub(crate) const TLS_SERVER_NAME: &str = "peer";
const BUFFER_BYTES: usize = 256 * 1024;
