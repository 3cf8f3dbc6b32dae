//! The connection of the baselines between two nodes: blocking TCP without Nagle's algorithm, and TLS 1.3 with rustls.

use std::fmt::Write as _;
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use cluster_tests::lab::{LabNode, Program, User};
use rustls::crypto::ring;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection, StreamOwned};

use super::PEER;
use crate::fixture::{Result, WAIT_TIMEOUT};

/// Runs two peers and returns the client's output. The server's last argument is its IP address, and the client's last
/// two are the server's socket address and certificate.
pub(super) fn run_pair(
    server_node: &LabNode,
    server_args: &[&str],
    client_node: &LabNode,
    client_args: &[&str],
) -> Result<String> {
    let peer = Program::new(std::env::current_exe()?).args(&[PEER]).user(User::Root);
    let server =
        server_node.exec(&peer.clone().args(server_args).args(&[server_node.address().to_string()]))?;
    server.wait_for_output(WAIT_TIMEOUT, |output| output.ends_with(b"\n"))?;
    let announced = String::from_utf8(server.output())?;
    let announced: Vec<&str> = announced.split_whitespace().collect();
    let client = client_node.exec(&peer.args(client_args).args(&announced))?.finish(WAIT_TIMEOUT)?;
    if client.code != 0 {
        return Err(format!("the baseline failed: {}", String::from_utf8_lossy(&client.stderr)).into());
    }
    server.finish(WAIT_TIMEOUT)?;
    Ok(client.text())
}

/// Prints its address and certificate, and accepts one connection.
pub(super) fn accept(ip: &str) -> Result<StreamOwned<ServerConnection, TcpStream>> {
    let key = rcgen::generate_simple_self_signed([TLS_SERVER_NAME.to_owned()])?;
    let certificate = key.cert.der().clone();
    let listener = TcpListener::bind((ip, 0))?;
    let hex = certificate.iter().fold(String::new(), |mut hex, byte| {
        let _ = write!(hex, "{byte:02x}");
        hex
    });
    println!("{} {hex}", listener.local_addr()?);
    let (stream, _) = listener.accept()?;
    stream.set_nodelay(true)?;
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.signing_key.serialize_der()));
    let config = ServerConfig::builder_with_provider(Arc::new(provider()))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key)?;
    Ok(StreamOwned::new(ServerConnection::new(Arc::new(config))?, stream))
}

/// Connects to the server that printed this address and certificate.
pub(super) fn connect(addr: &str, certificate: &str) -> Result<StreamOwned<ClientConnection, TcpStream>> {
    let stream = TcpStream::connect(addr)?;
    stream.set_nodelay(true)?;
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
    Ok(StreamOwned::new(connection, stream))
}

/// Returns a provider with only homing's cipher suite, so that the choice of cipher does not affect the comparison.
pub(super) fn provider() -> rustls::crypto::CryptoProvider {
    let cipher_suites = vec![ring::cipher_suite::TLS13_AES_128_GCM_SHA256];
    rustls::crypto::CryptoProvider { cipher_suites, ..ring::default_provider() }
}

pub(crate) const TLS_SERVER_NAME: &str = "peer";
