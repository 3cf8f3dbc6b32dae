//! Authenticates the nodes of a cluster by certificates that its CA has signed.

use std::sync::Arc;

use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, Error, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::{crypto_provider, signature_algorithms, verify_key_ownership};
use crate::addr::NodeId;
use crate::identity::{CaPin, NodeCertificate};

/// A server certificate verifier that accepts any node of the cluster, or only the expected one.
#[derive(Debug)]
pub(in crate::endpoint) struct NodeVerifier {
    pub(in crate::endpoint) anchor: TrustAnchor,
    pub(in crate::endpoint) expected_node: Option<NodeId>,
}

/// The trust anchor with which the peer's certificate is verified.
#[derive(Debug)]
pub(in crate::endpoint) enum TrustAnchor {
    /// The CA certificate, or two during a CA rotation.
    Certificates(Vec<CertificateDer<'static>>),
    /// The CA pin from a join token. The peer must send the matching CA certificate in its chain.
    Pin(CaPin),
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let authorities = match &self.anchor {
            TrustAnchor::Certificates(certificates) => certificates.as_slice(),
            TrustAnchor::Pin(pin) => intermediates
                .iter()
                .find(|certificate| CaPin::from_certificate(certificate) == *pin)
                .map(std::slice::from_ref)
                .ok_or(CertificateError::UnknownIssuer)?,
        };
        check_signed_by_ca(end_entity, authorities, now)?;
        let node = NodeCertificate::parse(end_entity).map_err(|_| CertificateError::BadEncoding)?;
        if self.expected_node.is_some_and(|expected| expected != node.id) {
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    verify_key_ownership!();
}

/// Checks that a certificate is signed by one of these CAs and is valid at `now`.
pub(in crate::endpoint) fn check_signed_by_ca(
    certificate: &CertificateDer<'_>,
    authorities: &[CertificateDer<'_>],
    now: UnixTime,
) -> Result<(), Error> {
    let roots = root_store(authorities)?;
    let parsed = ParsedCertificate::try_from(certificate)?;
    verify_server_cert_signed_by_trust_anchor(&parsed, &roots, &[], now, signature_algorithms().all)
}

/// Returns a client certificate verifier that accepts cluster members and also peers without a certificate. What the
/// latter may do is decided later, once the requested protocol is known.
pub(in crate::endpoint) fn member_or_joiner_verifier(
    authorities: &[CertificateDer<'_>],
) -> Result<Arc<dyn ClientCertVerifier>, Error> {
    let roots = Arc::new(root_store(authorities)?);
    WebPkiClientVerifier::builder_with_provider(roots, crypto_provider())
        .clear_root_hint_subjects()
        .allow_unauthenticated()
        .build()
        .map_err(|error| Error::General(error.to_string()))
}

fn root_store(authorities: &[CertificateDer<'_>]) -> Result<RootCertStore, Error> {
    let mut root_store = RootCertStore::empty();
    for authority in authorities {
        root_store.add(authority.clone().into_owned())?;
    }
    Ok(root_store)
}
