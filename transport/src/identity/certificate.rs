//! Parsing of node certificates.

use std::time::{Duration, SystemTime};

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer;

use super::{IdentityError, check_name};
use crate::addr::NodeId;

/// The fields of a node certificate. Parsing does not verify the signature.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeCertificate {
    /// Node ID, derived from the public key.
    pub(crate) id: NodeId,
    /// Node name: the first DNS name in the certificate.
    pub(crate) name: String,
    /// Start and end of the validity period.
    pub(crate) holds: (SystemTime, SystemTime),
    /// Distinguished name of the issuer, in DER.
    issuer: Vec<u8>,
}

impl NodeCertificate {
    /// Parses a node certificate.
    pub(crate) fn parse(certificate: &CertificateDer<'_>) -> Result<NodeCertificate, IdentityError> {
        let (_, parsed) =
            X509Certificate::from_der(certificate).map_err(|_| IdentityError::NotANode("not a valid X.509 certificate"))?;
        if parsed.is_ca() {
            return Err(IdentityError::NotANode("it is a CA certificate"));
        }
        let names = parsed
            .subject_alternative_name()
            .map_err(|_| IdentityError::NotANode("cannot parse the subject alternative names"))?
            .map(|extension| extension.value.general_names.as_slice())
            .unwrap_or_default();
        let name = names
            .iter()
            .find_map(|name| match name {
                GeneralName::DNSName(name) => Some((*name).to_owned()),
                _ => None,
            })
            .ok_or(IdentityError::NotANode("it has no DNS name"))?;
        check_name(&name)?;
        let validity = parsed.validity();
        let holds = (time(validity.not_before.timestamp()), time(validity.not_after.timestamp()));
        let issuer = parsed.issuer().as_raw().to_vec();
        Ok(NodeCertificate { id: NodeId::of_public_key(parsed.public_key().raw), name, holds, issuer })
    }

    /// Returns whether the issuer name matches one of these CAs (PEM certificates). CA names are unique, because they
    /// contain a hash of the CA's key.
    pub(crate) fn is_from(&self, authorities_pem: &str) -> bool {
        let names = |authority: &CertificateDer<'_>| {
            X509Certificate::from_der(authority)
                .is_ok_and(|(_, authority)| authority.subject().as_raw() == self.issuer)
        };
        CertificateDer::pem_slice_iter(authorities_pem.as_bytes())
            .flatten()
            .any(|authority| names(&authority))
    }
}

/// Returns when a certificate expires. A certificate that cannot be parsed counts as expired.
pub(super) fn end(certificate: &CertificateDer<'_>) -> SystemTime {
    let parsed = X509Certificate::from_der(certificate);
    time(parsed.map_or(0, |(_, parsed)| parsed.validity().not_after.timestamp()))
}

/// Converts a Unix timestamp; negative values are clamped to zero.
fn time(unix_s: i64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(unix_s).unwrap_or(0))
}
