//! Authenticates wardens by pinned keys.

use std::collections::HashSet;

use parking_lot::RwLock;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DistinguishedName, Error};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::verify_key_ownership;
use crate::addr::KeyHash;

/// A certificate verifier that accepts only an allowlist of keys, regardless of who signed the certificates.
#[derive(Debug)]
pub(in crate::endpoint) struct PinnedKeys(pub(in crate::endpoint) RwLock<HashSet<KeyHash>>);

impl PinnedKeys {
    pub(in crate::endpoint) fn new(keys: impl IntoIterator<Item = KeyHash>) -> PinnedKeys {
        PinnedKeys(RwLock::new(keys.into_iter().collect()))
    }

    fn check_pinned(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        let keys = self.0.read();
        let is_pinned = keys.contains(&KeyHash::from_certificate(certificate));
        if is_pinned { Ok(()) } else { Err(CertificateError::ApplicationVerificationFailure.into()) }
    }
}

impl ServerCertVerifier for PinnedKeys {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check_pinned(end_entity).map(|()| ServerCertVerified::assertion())
    }

    verify_key_ownership!();
}

impl ClientCertVerifier for PinnedKeys {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check_pinned(end_entity).map(|()| ClientCertVerified::assertion())
    }

    verify_key_ownership!();
}
