//! A node's private key and the certificate that the cluster's CA issued for it.

use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use rcgen::{CertificateParams, KeyPair, PublicKeyData};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

use super::authority::AUTHORITY_CERTIFICATE;
use super::certificate::{NodeCertificate, end};
use super::file::{self, Access};
use super::{AuthorityPin, IdentityError, generate};
use crate::addr::NodeId;

/// A node's key and certificate, and the CAs that it trusts.
#[derive(Clone, Debug)]
pub struct NodeIdentity {
    subject: NodeCertificate,
    certificate_pem: String,
    certificate: CertificateDer<'static>,
    authorities: Authorities,
    key: Arc<KeyPair>,
}

/// The CA certificates with which a node verifies its peers.
#[derive(Clone, Debug)]
struct Authorities {
    pem: String,
    certificates: Vec<CertificateDer<'static>>,
}

impl Authorities {
    fn parse(pem: &str) -> Result<Authorities, IdentityError> {
        let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
        match parsed {
            Ok(certificates) if !certificates.is_empty() => {
                Ok(Authorities { pem: pem.to_owned(), certificates })
            }
            _ => Err(IdentityError::NotANode("no CA certificate found")),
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
    pub fn for_joiner() -> Result<(JoinerKey, Vec<u8>), IdentityError> {
        let key = generate()?;
        let request = request(&key)?;
        Ok((JoinerKey(key), request))
    }

    /// Creates a signing request (DER) to renew the certificate for this node's key.
    ///
    /// # Errors
    /// [`IdentityError::Certificate`].
    pub fn request(&self) -> Result<Vec<u8>, IdentityError> {
        request(&self.key)
    }

    /// Returns this identity with a new certificate. The CA's signature is not checked here but by the
    /// [endpoint](crate::endpoint::AgentEndpoint::renew).
    ///
    /// # Errors
    /// [`IdentityError::NotNodeCertificate`], also if the certificate cannot be parsed, and
    /// [`IdentityError::Mismatch`].
    pub fn renewed(&self, certificate_pem: String) -> Result<NodeIdentity, IdentityError> {
        let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
            .map_err(|_| IdentityError::NotANode("not in PEM format"))?;
        let subject = subject(&certificate, &self.key)?;
        Ok(NodeIdentity { subject, certificate_pem, certificate, ..self.clone() })
    }

    /// Returns this identity with new trusted CAs, given as PEM certificates: one, or two during a CA rotation.
    ///
    /// # Errors
    /// [`IdentityError::NotNodeCertificate`] if the PEM text contains no certificate.
    pub fn trusting(&self, authorities_pem: &str) -> Result<NodeIdentity, IdentityError> {
        Ok(NodeIdentity { authorities: Authorities::parse(authorities_pem)?, ..self.clone() })
    }

    /// Returns the trusted CA certificates in PEM.
    #[must_use]
    pub fn authorities_pem(&self) -> &str {
        &self.authorities.pem
    }

    /// Returns whether the node's certificate names this CA (a PEM certificate) as its issuer.
    #[must_use]
    pub fn is_from(&self, authority_pem: &str) -> bool {
        self.subject.is_from(authority_pem)
    }

    /// Returns when the node's certificate expires.
    #[must_use]
    pub fn ends(&self) -> SystemTime {
        self.subject.holds.1
    }

    /// Returns when the certificate is due for renewal, which is when a third of its validity period remains.
    #[must_use]
    pub fn renew_from(&self) -> SystemTime {
        let (begins, ends) = self.subject.holds;
        ends - ends.duration_since(begins).unwrap_or_default() / 3
    }

    /// Returns the ID of the node that a PEM certificate belongs to.
    ///
    /// # Errors
    /// [`IdentityError::NotANode`].
    pub fn certified(certificate_pem: &str) -> Result<NodeId, IdentityError> {
        let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
            .map_err(|_| IdentityError::NotANode("not in PEM format"))?;
        Ok(NodeCertificate::parse(&certificate)?.id)
    }

    /// Reads what [`NodeIdentity::save`] wrote.
    ///
    /// # Errors
    /// [`IdentityError::Read`], [`IdentityError::Exposed`], [`IdentityError::NoKey`],
    /// [`IdentityError::NoCertificate`], [`IdentityError::NotANode`] and [`IdentityError::Mismatch`].
    pub fn load(dir: &Path) -> Result<NodeIdentity, IdentityError> {
        let (certificate_pem, certificate) = file::read_certificate(dir, NODE_CERTIFICATE)?;
        let (authorities_pem, _) = file::read_certificate(dir, AUTHORITY_CERTIFICATE)?;
        let authorities = Authorities::parse(&authorities_pem)?;
        let key = file::read_key(dir, NODE_KEY)?;
        let subject = subject(&certificate, &key)?;
        Ok(NodeIdentity { subject, certificate_pem, certificate, authorities, key: Arc::new(key) })
    }

    /// Writes `node.crt`, `ca.crt` and, readable for its owner only, `node.key`.
    ///
    /// # Errors
    /// [`IdentityError::Write`].
    pub fn save(&self, dir: &Path) -> Result<(), IdentityError> {
        file::write(dir, NODE_KEY, &self.key.serialize_pem(), Access::Owner)?;
        file::write(dir, AUTHORITY_CERTIFICATE, &self.authorities.pem, Access::Everyone)?;
        file::write(dir, NODE_CERTIFICATE, &self.certificate_pem, Access::Everyone)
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
    pub fn authorities(&self) -> Vec<(AuthorityPin, SystemTime)> {
        let certificates = self.authorities.certificates.iter();
        certificates
            .map(|certificate| (AuthorityPin::of_certificate(certificate), end(certificate)))
            .collect()
    }

    /// Returns the node's certificate followed by the CA certificates, among which a joining node finds the one that
    /// its token pins.
    pub(crate) fn chain(&self) -> Vec<CertificateDer<'static>> {
        [std::slice::from_ref(&self.certificate), self.authority_certificates()].concat()
    }

    pub(crate) fn certificate(&self) -> CertificateDer<'static> {
        self.certificate.clone()
    }

    pub(crate) fn authority_certificates(&self) -> &[CertificateDer<'static>] {
        &self.authorities.certificates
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
        authorities_pem: &str,
    ) -> Result<NodeIdentity, IdentityError> {
        let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
            .map_err(|_| IdentityError::NotANode("not in PEM format"))?;
        let authorities = Authorities::parse(authorities_pem)?;
        let subject = subject(&certificate, &self.0)?;
        Ok(NodeIdentity { subject, certificate_pem, certificate, authorities, key: Arc::new(self.0) })
    }
}

fn request(key: &KeyPair) -> Result<Vec<u8>, IdentityError> {
    let request = CertificateParams::default().serialize_request(key).map_err(IdentityError::Certificate)?;
    Ok(request.der().to_vec())
}

/// Parses the certificate and checks that it belongs to this key.
fn subject(certificate: &CertificateDer<'_>, key: &KeyPair) -> Result<NodeCertificate, IdentityError> {
    let subject = NodeCertificate::parse(certificate)?;
    if subject.id == NodeId::of_public_key(&key.subject_public_key_info()) {
        Ok(subject)
    } else {
        Err(IdentityError::Mismatch)
    }
}

const NODE_CERTIFICATE: &str = "node.crt";
const NODE_KEY: &str = "node.key";
