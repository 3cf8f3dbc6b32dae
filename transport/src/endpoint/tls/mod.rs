//! Mutual TLS 1.3, without session resumption, early data or SNI.

mod cluster;
mod pinned;

use std::sync::Arc;

use quinn::TransportConfig;
use quinn::crypto::rustls::{NoInitialCipherSuite, QuicClientConfig, QuicServerConfig};
use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, ring};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::ClientCertVerifier;
use rustls::{CipherSuite, ClientConfig, Error, ServerConfig};
use rustls_pki_types::CertificateDer;

pub(super) use cluster::{NodeVerifier, TrustAnchor, check_signed_by_ca, member_or_joiner_verifier};
pub(super) use pinned::PinnedKeys;

use super::config::PENDING_CONNECTIONS_MAX;
use crate::identity::Credentials;

/// Builds the configuration for incoming QUIC connections.
pub(super) fn server_config(
    (chain, key): Credentials,
    verifier: Arc<dyn ClientCertVerifier>,
    alpn_ids: Vec<Vec<u8>>,
    transport: Arc<TransportConfig>,
) -> Result<quinn::ServerConfig, Error> {
    let mut config = ServerConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)?;
    config.alpn_protocols = alpn_ids;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    let crypto = QuicServerConfig::try_from(config).map_err(missing_cipher_error)?;
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    config.transport_config(transport).max_incoming(PENDING_CONNECTIONS_MAX);
    Ok(config)
}

/// Builds the configuration for an outgoing QUIC connection. A joining node has no credentials yet.
pub(super) fn client_config(
    credentials: Option<Credentials>,
    verifier: Arc<dyn ServerCertVerifier>,
    alpn_ids: Vec<Vec<u8>>,
    transport: Arc<TransportConfig>,
) -> Result<quinn::ClientConfig, Error> {
    let builder = ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match credentials {
        Some((chain, key)) => builder.with_client_auth_cert(chain, key)?,
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = alpn_ids;
    config.enable_sni = false;
    config.resumption = Resumption::disabled();
    let crypto = QuicClientConfig::try_from(config).map_err(missing_cipher_error)?;
    let mut config = quinn::ClientConfig::new(Arc::new(crypto));
    config.transport_config(transport);
    Ok(config)
}

fn missing_cipher_error(_: NoInitialCipherSuite) -> Error {
    Error::General("the cipher suite AES-128-GCM, which QUIC needs for initial packets, is missing".into())
}

/// Returns the certificate with which the peer of an established connection authenticated.
pub(super) fn peer_certificate(connection: &quinn::Connection) -> Option<CertificateDer<'static>> {
    let chain = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    chain.into_iter().next()
}

/// Returns the `ring` provider with AES-128-GCM preferred, which is about 10 % faster than AES-256 and strong enough
/// here.
fn crypto_provider() -> Arc<CryptoProvider> {
    let mut provider = ring::default_provider();
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

fn signature_algorithms() -> WebPkiSupportedAlgorithms {
    ring::default_provider().signature_verification_algorithms
}

/// Implements the methods that all verifiers share, which check that the peer has the private key of its certificate.
macro_rules! verify_key_ownership {
    () => {
        fn verify_tls12_signature(
            &self,
            _message: &[u8],
            _certificate: &rustls_pki_types::CertificateDer<'_>,
            _signature: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            Err(rustls::PeerIncompatible::Tls12NotOffered.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &rustls_pki_types::CertificateDer<'_>,
            signature: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let algorithms = super::signature_algorithms();
            rustls::crypto::verify_tls13_signature(message, certificate, signature, &algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
            super::signature_algorithms().supported_schemes()
        }
    };
}
use verify_key_ownership;
