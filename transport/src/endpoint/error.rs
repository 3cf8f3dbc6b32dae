//! Errors from opening an endpoint or connecting to a peer.

use std::io;
use std::net::{IpAddr, SocketAddr};

use quinn::{ConnectionError, TransportErrorCode};
use rustls::AlertDescription;

use super::dial::DIAL_TIMEOUT;
use super::{CLOSE_BUSY, CLOSE_NO_CERTIFICATE, CLOSE_VERSION_MISMATCH};
use crate::version::Versions;

/// An error from opening an endpoint or connecting to a peer.
#[derive(Debug, thiserror::Error)]
pub enum EndpointError {
    /// All UDP ports in the range are in use.
    #[error("no free UDP port on {ip} from {first} to {last}: widen the port range")]
    NoFreePort {
        /// The address that was to be bound.
        ip: IpAddr,
        /// First UDP port of the range that was tried.
        first: u16,
        /// Last UDP port of the range that was tried.
        last: u16,
    },
    /// The socket could not be opened.
    #[error("cannot open UDP {addr}")]
    Bind {
        /// The address that was to be bound.
        addr: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
    /// TLS rejected the local key or certificate.
    #[error("cannot use this key and certificate for TLS")]
    TlsCredentials(#[from] rustls::Error),
    /// This endpoint cannot connect to the address.
    #[error("cannot connect to {addr}")]
    Dial {
        /// The peer's address.
        addr: SocketAddr,
        /// The QUIC library's error.
        source: quinn::ConnectError,
    },
    /// The peer did not reply in time.
    #[error("no answer from UDP {addr} within {} s: is it running, and do firewalls let UDP 7749 (agents) and 7750-8749 (wardens) through?", DIAL_TIMEOUT.as_secs())]
    NoReply {
        /// The peer's address.
        addr: SocketAddr,
    },
    /// The peer at this address is not the expected one. No data was sent to it.
    #[error("{addr} is not the expected peer: it presented {problem}")]
    WrongPeer {
        /// The peer's address.
        addr: SocketAddr,
        /// The problem with the peer's certificate.
        problem: CertificateProblem,
    },
    /// The peer rejected the local certificate.
    #[error("{addr} refuses the connection because this side presented {problem}")]
    Refused {
        /// The peer's address.
        addr: SocketAddr,
        /// The problem that the peer reports with the local certificate.
        problem: CertificateProblem,
    },
    /// The two sides have no protocol version in common.
    #[error(
        "protocol version mismatch: {addr} supports version {peer_versions} and this side {local_versions}; upgrade the \
     older one"
    )]
    Version {
        /// The peer's address.
        addr: SocketAddr,
        /// The protocol versions that this side offered, newest first.
        local_versions: Versions,
        /// The protocol versions that the peer supports, as text from its close reason.
        peer_versions: String,
    },
    /// The peer currently accepts no more connections.
    #[error("{addr} is not accepting connections at the moment: {reason}; try again later")]
    PeerBusy {
        /// The peer's address.
        addr: SocketAddr,
        /// The peer's explanation of why it accepts no connection.
        reason: String,
    },
    /// The connection failed during the handshake.
    #[error("connection to {addr} lost during the handshake")]
    LostInHandshake {
        /// The peer's address.
        addr: SocketAddr,
        /// The QUIC library's error.
        source: ConnectionError,
    },
}

/// The reason why a presented certificate is not trusted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CertificateProblem {
    /// The key in the certificate is not the one that the peer's agent announced, or belongs to another node.
    #[error("a key other than the one that its agent announced")]
    WrongKey,
    /// The certificate is not signed by the cluster's CA.
    #[error("a certificate of another cluster")]
    UnknownCa,
    /// The certificate is expired or not yet valid.
    #[error("a certificate that is expired or not yet valid (compare the clocks)")]
    Expired,
    /// No certificate was presented.
    #[error("no node certificate")]
    Missing,
    /// Any other problem, as described by TLS or by the peer.
    #[error("a bad certificate ({0})")]
    Other(String),
}

impl EndpointError {
    /// Classifies a QUIC error that occurred during the handshake.
    pub(super) fn from_handshake(addr: SocketAddr, versions: &Versions, error: ConnectionError) -> Self {
        match &error {
            ConnectionError::TimedOut => Self::NoReply { addr },
            ConnectionError::TransportError(local) => match certificate_problem(local.code, &local.reason) {
                Some(problem) => Self::WrongPeer { addr, problem },
                None => Self::LostInHandshake { addr, source: error },
            },
            ConnectionError::ConnectionClosed(close) => {
                match certificate_problem(close.error_code, &String::from_utf8_lossy(&close.reason)) {
                    Some(problem) => Self::Refused { addr, problem },
                    None if close.error_code == TransportErrorCode::CONNECTION_REFUSED => {
                        // QUIC has one code for an endpoint that is closing and for one that limits its handshakes.
                        Self::PeerBusy { addr, reason: "it is stopping, or is overloaded".into() }
                    }
                    None => Self::LostInHandshake { addr, source: error },
                }
            }
            ConnectionError::ApplicationClosed(close) => {
                let reason = String::from_utf8_lossy(&close.reason).into_owned();
                match u32::try_from(close.error_code.into_inner()) {
                    Ok(CLOSE_VERSION_MISMATCH) => {
                        Self::Version { addr, local_versions: versions.clone(), peer_versions: reason }
                    }
                    Ok(CLOSE_NO_CERTIFICATE) => Self::Refused { addr, problem: CertificateProblem::Missing },
                    Ok(CLOSE_BUSY) => Self::PeerBusy { addr, reason },
                    _ => Self::LostInHandshake { addr, source: error },
                }
            }
            _ => Self::LostInHandshake { addr, source: error },
        }
    }
}

/// Maps a TLS alert to a certificate problem. Returns `None` if the alert is not about a certificate.
fn certificate_problem(code: TransportErrorCode, reason: &str) -> Option<CertificateProblem> {
    let alert = u8::try_from(u64::from(code).checked_sub(TLS_ALERT_CODE_BASE)?).ok()?;
    match AlertDescription::from(alert) {
        AlertDescription::AccessDenied => Some(CertificateProblem::WrongKey),
        AlertDescription::UnknownCA => Some(CertificateProblem::UnknownCa),
        AlertDescription::CertificateExpired => Some(CertificateProblem::Expired),
        AlertDescription::CertificateRequired => Some(CertificateProblem::Missing),
        AlertDescription::BadCertificate
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::CertificateRevoked
        | AlertDescription::CertificateUnknown
        | AlertDescription::DecryptError => Some(CertificateProblem::Other(reason.to_owned())),
        _ => None,
    }
}

/// QUIC reports TLS alert `n` as code `0x100 + n` (RFC 9001, 4.8).
const TLS_ALERT_CODE_BASE: u64 = 0x100;
