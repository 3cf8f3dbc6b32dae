//! A node's private key and the certificate that the cluster's CA issued for it.

use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use rcgen::{CertificateParams, KeyPair, PublicKeyData};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

use super::authority::CA_CERTIFICATE_FILE;
use super::certificate::{NodeCertificate, expiry_time};
use super::file::{self, Access};
use super::{CaPin, IdentityError, generate};
use crate::addr::NodeId;

/// A node's key and certificate, and the CAs that it trusts.
#[derive(Clone, Debug)]
pub struct NodeIdentity {
    subject: NodeCertificate,
    certificate_pem: String,
    certificate: CertificateDer<'static>,
    trusted_cas: TrustedCas,
    key: Arc<KeyPair>,
}

/// The CA certificates with which a node verifies its peers.
#[derive(Clone, Debug)]
struct TrustedCas {
    pem: String,
    certificates: Vec<CertificateDer<'static>>,
}

impl TrustedCas {
    fn parse(pem: &str) -> Result<TrustedCas, IdentityError> {
        let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
        match parsed {
            Ok(certificates) if !certificates.is_empty() => {
                Ok(TrustedCas { pem: pem.to_owned(), certificates })
            }
            _ => Err(IdentityError::NotNodeCertificate("no CA certificate found")),
        }
    }
}

/// The key of a joining node that is still waiting for its certificate.
#[derive(Debug)]
pub struct JoinerKey(KeyPair);

impl NodeIdentity {
    /// Generates a key and a signing request (DER) for
    /// [`CertificateAuthority::sign`](super::CertificateAuthority::sign).
    ///
    /// # Errors
    /// [`IdentityError::Generate`] and [`IdentityError::Certificate`].
    pub fn generate_key_and_request() -> Result<(JoinerKey, Vec<u8>), IdentityError> {
        let key = generate()?;
        let request = signing_request(&key)?;
        Ok((JoinerKey(key), request))
    }

    /// Creates a signing request (DER) to renew the certificate for this node's key.
    ///
    /// # Errors
    /// [`IdentityError::Certificate`].
    pub fn renewal_request(&self) -> Result<Vec<u8>, IdentityError> {
        signing_request(&self.key)
    }

    /// Returns this identity with a new certificate. The CA's signature is not checked here but by the
    /// [endpoint](crate::endpoint::AgentEndpoint::renew).
    ///
    /// # Errors
    /// [`IdentityError::NotNodeCertificate`], also if the certificate cannot be parsed, and
    /// [`IdentityError::Mismatch`].
    pub fn with_certificate(&self, certificate_pem: String) -> Result<NodeIdentity, IdentityError> {
        let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
            .map_err(|_| IdentityError::NotNodeCertificate("not in PEM format"))?;
        let subject = parse_for_key(&certificate, &self.key)?;
        Ok(NodeIdentity { subject, certificate_pem, certificate, ..self.clone() })
    }

    /// Returns this identity with new trusted CAs, given as PEM certificates: one, or two during a CA rotation.
    ///
    /// # Errors
    /// [`IdentityError::NotNodeCertificate`] if the PEM text contains no certificate.
    pub fn with_trusted_cas(&self, trusted_cas_pem: &str) -> Result<NodeIdentity, IdentityError> {
        Ok(NodeIdentity { trusted_cas: TrustedCas::parse(trusted_cas_pem)?, ..self.clone() })
    }

    /// Returns the trusted CA certificates in PEM.
    #[must_use]
    pub fn trusted_cas_pem(&self) -> &str {
        &self.trusted_cas.pem
    }

    /// Returns whether the node's certificate names this CA (a PEM certificate) as its issuer.
    #[must_use]
    pub fn is_issued_by(&self, ca_pem: &str) -> bool {
        self.subject.is_issued_by(ca_pem)
    }

    /// Returns when the node's certificate expires.
    #[must_use]
    pub fn expires_at(&self) -> SystemTime {
        self.subject.valid_period.1
    }

    /// Returns when the certificate is due for renewal, which is when a third of its validity period remains.
    #[must_use]
    pub fn renewal_time(&self) -> SystemTime {
        let (not_before, not_after) = self.subject.valid_period;
        not_after - not_after.duration_since(not_before).unwrap_or_default() / 3
    }

    /// Returns the ID of the node that a PEM certificate belongs to.
    ///
    /// # Errors
    /// [`IdentityError::NotNodeCertificate`].
    pub fn id_from_certificate(certificate_pem: &str) -> Result<NodeId, IdentityError> {
        let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
            .map_err(|_| IdentityError::NotNodeCertificate("not in PEM format"))?;
        Ok(NodeCertificate::parse(&certificate)?.id)
    }

    /// Reads what [`NodeIdentity::save`] wrote.
    ///
    /// # Errors
    /// [`IdentityError::Read`], [`IdentityError::InsecureKeyFile`], [`IdentityError::NoKey`],
    /// [`IdentityError::NoCertificate`], [`IdentityError::NotNodeCertificate`] and [`IdentityError::Mismatch`].
    pub fn load(dir: &Path) -> Result<NodeIdentity, IdentityError> {
        let (certificate_pem, certificate) = file::read_certificate(dir, NODE_CERTIFICATE_FILE)?;
        let (trusted_cas_pem, _) = file::read_certificate(dir, CA_CERTIFICATE_FILE)?;
        let trusted_cas = TrustedCas::parse(&trusted_cas_pem)?;
        let key = file::read_key(dir, NODE_KEY_FILE)?;
        let subject = parse_for_key(&certificate, &key)?;
        Ok(NodeIdentity { subject, certificate_pem, certificate, trusted_cas, key: Arc::new(key) })
    }

    /// Writes `node.crt`, `ca.crt` and, readable for its owner only, `node.key`.
    ///
    /// # Errors
    /// [`IdentityError::Write`].
    pub fn save(&self, dir: &Path) -> Result<(), IdentityError> {
        file::write(dir, NODE_KEY_FILE, &self.key.serialize_pem(), Access::Owner)?;
        file::write(dir, CA_CERTIFICATE_FILE, &self.trusted_cas.pem, Access::Everyone)?;
        file::write(dir, NODE_CERTIFICATE_FILE, &self.certificate_pem, Access::Everyone)
    }

    /// The node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.subject.id
    }

    /// The node's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.subject.name
    }

    /// Returns the pin and the expiry time of each trusted CA.
    #[must_use]
    pub fn trusted_cas(&self) -> Vec<(CaPin, SystemTime)> {
        let certificates = self.trusted_cas.certificates.iter();
        certificates
            .map(|certificate| (CaPin::from_certificate(certificate), expiry_time(certificate)))
            .collect()
    }

    /// Returns the node's certificate followed by the CA certificates, among which a joining node finds the one that
    /// its token pins.
    pub(crate) fn chain(&self) -> Vec<CertificateDer<'static>> {
        [std::slice::from_ref(&self.certificate), self.ca_certificates()].concat()
    }

    pub(crate) fn certificate(&self) -> CertificateDer<'static> {
        self.certificate.clone()
    }

    pub(crate) fn ca_certificates(&self) -> &[CertificateDer<'static>] {
        &self.trusted_cas.certificates
    }

    pub(crate) fn private_key(&self) -> PrivateKeyDer<'static> {
        PrivatePkcs8KeyDer::from(self.key.serialize_der()).into()
    }
}

impl JoinerKey {
    /// Builds the node identity from this key and the certificate that the CA has signed.
    ///
    /// # Errors
    /// [`IdentityError::NotNodeCertificate`], also if a certificate cannot be parsed, and [`IdentityError::Mismatch`].
    pub fn complete(
        self,
        certificate_pem: String,
        trusted_cas_pem: &str,
    ) -> Result<NodeIdentity, IdentityError> {
        let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
            .map_err(|_| IdentityError::NotNodeCertificate("not in PEM format"))?;
        let trusted_cas = TrustedCas::parse(trusted_cas_pem)?;
        let subject = parse_for_key(&certificate, &self.0)?;
        Ok(NodeIdentity { subject, certificate_pem, certificate, trusted_cas, key: Arc::new(self.0) })
    }
}

fn signing_request(key: &KeyPair) -> Result<Vec<u8>, IdentityError> {
    let request = CertificateParams::default().serialize_request(key).map_err(IdentityError::Certificate)?;
    Ok(request.der().to_vec())
}

/// Parses the certificate and checks that it belongs to this key.
fn parse_for_key(certificate: &CertificateDer<'_>, key: &KeyPair) -> Result<NodeCertificate, IdentityError> {
    let subject = NodeCertificate::parse(certificate)?;
    if subject.id == NodeId::from_public_key(&key.subject_public_key_info()) {
        Ok(subject)
    } else {
        Err(IdentityError::Mismatch)
    }
}

const NODE_CERTIFICATE_FILE: &str = "node.crt";
const NODE_KEY_FILE: &str = "node.key";
