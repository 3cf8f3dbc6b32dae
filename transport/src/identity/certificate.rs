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
    pub(crate) valid_period: (SystemTime, SystemTime),
    /// Distinguished name of the issuer, in DER.
    issuer: Vec<u8>,
}

impl NodeCertificate {
    /// Parses a node certificate.
    pub(crate) fn parse(certificate: &CertificateDer<'_>) -> Result<NodeCertificate, IdentityError> {
        let invalid = IdentityError::NotNodeCertificate;
        let (_, parsed) =
            X509Certificate::from_der(certificate).map_err(|_| invalid("not a valid X.509 certificate"))?;
        if parsed.is_ca() {
            return Err(invalid("it is a CA certificate"));
        }
        let extension = parsed.subject_alternative_name();
        let extension = extension.map_err(|_| invalid("cannot parse the subject alternative names"))?;
        let mut names = extension.iter().flat_map(|names| &names.value.general_names);
        let name = names.find_map(|name| match name {
            GeneralName::DNSName(name) => Some((*name).to_owned()),
            _ => None,
        });
        let name = name.ok_or(invalid("it has no DNS name"))?;
        check_name(&name)?;
        let validity = parsed.validity();
        let valid_period =
            (from_unix_time(validity.not_before.timestamp()), from_unix_time(validity.not_after.timestamp()));
        let id = NodeId::from_public_key(parsed.public_key().raw);
        Ok(NodeCertificate { id, name, valid_period, issuer: parsed.issuer().as_raw().to_vec() })
    }

    /// Returns whether the issuer name matches one of these CAs (PEM certificates). CA names are unique, because they
    /// contain a hash of the CA's key.
    pub(crate) fn is_issued_by(&self, ca_pem: &str) -> bool {
        let is_issuer = |ca: &CertificateDer<'_>| {
            X509Certificate::from_der(ca).is_ok_and(|(_, ca)| ca.subject().as_raw() == self.issuer)
        };
        CertificateDer::pem_slice_iter(ca_pem.as_bytes()).flatten().any(|ca| is_issuer(&ca))
    }
}

/// Returns when a certificate expires. A certificate that cannot be parsed counts as expired.
pub(super) fn expiry_time(certificate: &CertificateDer<'_>) -> SystemTime {
    let parsed = X509Certificate::from_der(certificate);
    from_unix_time(parsed.map_or(0, |(_, parsed)| parsed.validity().not_after.timestamp()))
}

/// Converts a Unix timestamp; negative values are clamped to zero.
fn from_unix_time(unix_s: i64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(unix_s).unwrap_or(0))
}
