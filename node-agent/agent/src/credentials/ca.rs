//! The cluster's CA keys, on the node that holds them: the current CA and any possible successors.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;
use std::{fs, io};

use cluster::membership::{CaRotation, RotationStep};
use machine::config::NodeDirs;
use parking_lot::Mutex;
use tokio::sync::Notify;
use transport::identity::{CertificateAuthority, IdentityError};

use super::error::SigningError;

/// The CA keys with which this node signs certificates. The replicated [`CaRotation`] determines which one is current.
#[derive(Debug)]
pub(crate) struct CaKeys {
    /// Directory of the cluster's first CA. Each later CA is in a subdirectory.
    dir: PathBuf,
    /// The loaded CAs, starting with the cluster's first one if it still exists.
    authorities: Mutex<Vec<StoredCa>>,
    received: Notify,
}

#[derive(Clone, Debug)]
struct StoredCa {
    dir: PathBuf,
    ca: Arc<CertificateAuthority>,
}

impl CaKeys {
    /// Loads the CA keys, of which most nodes have none.
    pub(crate) fn load(dirs: &NodeDirs) -> Result<CaKeys, IdentityError> {
        let dir = dirs.ca_dir();
        if !dir.exists() {
            return Ok(CaKeys { dir, authorities: Mutex::default(), received: Notify::new() });
        }
        let subdirs =
            fs::read_dir(&dir).map_err(|source| IdentityError::Read { path: dir.clone(), source })?;
        let subdirs = subdirs.flatten().map(|entry| entry.path()).filter(|path| path.is_dir());
        let mut stored = Vec::new();
        for dir in [dir.clone()].into_iter().chain(subdirs) {
            match CertificateAuthority::load(&dir) {
                Ok(ca) => stored.push(StoredCa { dir, ca: Arc::new(ca) }),
                // The CA was only partly written, and so was never announced, or it was being deleted.
                Err(IdentityError::Read { source, .. }) if source.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        // The list may be empty if this node had a copy of a CA that has since been replaced. The node still works.
        Ok(CaKeys { dir, authorities: Mutex::new(stored), received: Notify::new() })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.authorities.lock().is_empty()
    }

    /// Waits until this node has a CA key. Only one task may call this.
    pub(super) async fn wait_for_any(&self) {
        while self.is_empty() {
            self.received.notified().await;
        }
    }

    /// Saves a CA whose key another node has sent. `is_first` is whether it is the cluster's first CA.
    pub(super) fn insert(&self, ca: CertificateAuthority, is_first: bool) -> Result<(), IdentityError> {
        let dir = if is_first { self.dir.clone() } else { self.dir.join(ca.pin().to_string()) };
        ca.save(&dir)?;
        self.authorities.lock().push(StoredCa { dir, ca: Arc::new(ca) });
        self.received.notify_one();
        Ok(())
    }

    /// Returns whether a key may be on disk, even if a crash has left it without its certificate.
    pub(super) fn has_files(&self) -> bool {
        self.dir.exists()
    }

    /// Deletes all CA keys.
    pub(super) fn delete_all(&self) -> Result<(), IdentityError> {
        self.authorities.lock().clear();
        fs::remove_dir_all(&self.dir)
            .map_err(|source| IdentityError::Write { path: self.dir.clone(), source })
    }

    /// Returns the CA that currently signs. A new CA takes over once every node trusts it.
    pub(crate) fn current_ca(
        &self,
        rotation: Option<&CaRotation>,
    ) -> Result<Arc<CertificateAuthority>, SigningError> {
        let pem = match rotation {
            Some(rotation) if rotation.step > RotationStep::Trust => Some(&rotation.authority_pem),
            Some(rotation) => rotation.former_pem.as_ref(),
            None => None,
        };
        let stored = self.authorities.lock();
        let found = stored.iter().find(|stored| self.is_same_ca(stored, pem));
        found.map(|stored| Arc::clone(&stored.ca)).ok_or_else(|| SigningError::KeyMissing(self.dir.clone()))
    }

    /// Returns the CA certificates that a new node must trust, in PEM format.
    pub(crate) fn trusted_pem(&self, rotation: Option<&CaRotation>) -> String {
        let stored = self.authorities.lock();
        let first = stored.iter().find(|stored| self.is_same_ca(stored, None));
        let first = first.map_or_else(String::new, |stored| stored.ca.certificate_pem().to_owned());
        rotation.map_or_else(|| first.clone(), |rotation| rotation.trusted_cas_pem(&first))
    }

    /// Creates and saves a new CA for a CA rotation. CAs created by earlier attempts are kept, because their Raft
    /// proposals may still be committed.
    pub(crate) fn create_successor(&self, cluster: &str) -> Result<Arc<CertificateAuthority>, IdentityError> {
        let ca = Arc::new(CertificateAuthority::create(cluster, SystemTime::now())?);
        let dir = self.dir.join(ca.pin().to_string());
        ca.save(&dir)?;
        self.authorities.lock().push(StoredCa { dir, ca: Arc::clone(&ca) });
        Ok(ca)
    }

    /// Deletes the key of a CA that has been replaced. Calling it again finishes a deletion interrupted by a crash or a
    /// full disk.
    pub(crate) fn delete_replaced(&self, rotation: &CaRotation) -> Result<(), IdentityError> {
        let mut stored = self.authorities.lock();
        let replaced = stored.iter().position(|stored| self.is_same_ca(stored, rotation.former_pem.as_ref()));
        let Some(replaced) = replaced.filter(|_| rotation.is_complete()) else { return Ok(()) };
        CertificateAuthority::remove(&stored[replaced].dir)?;
        stored.remove(replaced);
        Ok(())
    }

    /// Returns whether `stored` is the CA with certificate `pem` or, for `None`, the cluster's first CA, which no
    /// rotation names.
    fn is_same_ca(&self, stored: &StoredCa, pem: Option<&String>) -> bool {
        pem.map_or(stored.dir == self.dir, |pem| stored.ca.certificate_pem() == pem)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::membership::{Command, Node, Role};
    use cluster::{self, Proposal, ProposalId, State};

    /// Returns the rotation state of a one-node cluster after rotating to these CAs, with `steps` steps of the last
    /// rotation done.
    fn rotation(authorities: &[&CertificateAuthority], steps: usize) -> CaRotation {
        let (id, node) =
            (transport::NodeId([1; 32]), Node { name: "a".into(), addr: None, role: Role::Server });
        let mut state = State::bootstrap(vec![(id, node)], Vec::new());
        let commands = (1..).zip(authorities).flat_map(|(number, ca)| {
            let follow = |step| Command::ConfirmRotationStep { id, number, step };
            let rotate = Command::Rotate { authority_pem: ca.certificate_pem().to_owned() };
            [rotate, follow(RotationStep::Trust), follow(RotationStep::PresentNew)]
        });
        for (command, index) in commands.take(3 * authorities.len() - 2 + steps).zip(2..) {
            let command = cluster::Command::Membership(command);
            state
                .apply(index, Proposal { request: ProposalId::from_number(index.into(), index), command })
                .unwrap();
        }
        state.membership.ca_rotation().unwrap().clone()
    }

    #[test]
    fn trusted_ca_signs_even_after_a_crash() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = NodeDirs { state_dir: dir.path().to_owned(), run_dir: dir.path().to_owned() };
        assert!(CaKeys::load(&dirs).unwrap().is_empty());
        let first = CertificateAuthority::create("lab", SystemTime::now()).unwrap();
        first.save(&dirs.ca_dir()).unwrap();
        fs::create_dir(dirs.ca_dir().join("torn")).unwrap();
        let load = || CaKeys::load(&dirs).unwrap();
        // This CA was never announced. Its key may have been stolen since.
        load().create_successor("lab").unwrap();
        let second = load().create_successor("lab").unwrap();
        let third = load().create_successor("lab").unwrap();
        let signing_pin = |authorities: &[&CertificateAuthority], steps| {
            load().current_ca(Some(&rotation(authorities, steps))).unwrap().pin()
        };
        assert_eq!(
            (load().current_ca(None).unwrap().pin(), signing_pin(&[&second], 0)),
            (first.pin(), first.pin())
        );
        assert_eq!((signing_pin(&[&second], 1), signing_pin(&[&second], 2)), (second.pin(), second.pin()));
        // The next rotation may start before this node has seen the previous one finish.
        assert_eq!(
            (signing_pin(&[&second, &third], 0), signing_pin(&[&second, &third], 1)),
            (second.pin(), third.pin())
        );

        load().delete_replaced(&rotation(&[&second], 1)).unwrap();
        let trusted_count =
            |steps| load().trusted_pem(Some(&rotation(&[&second], steps))).matches("BEGIN").count();
        assert_eq!((trusted_count(0), trusted_count(1), trusted_count(2)), (2, 2, 1));
        assert_eq!(
            load().authorities.lock().len(),
            4,
            "no CA key may be deleted before the rotation has finished"
        );
        load().delete_replaced(&rotation(&[&second], 2)).unwrap();
        assert_eq!(signing_pin(&[&second], 2), second.pin());
        assert!(load().current_ca(None).unwrap_err().to_string().contains("is not in"));
        load().delete_replaced(&rotation(&[&second, &third], 2)).unwrap();
        assert_eq!((load().authorities.lock().len(), signing_pin(&[&second, &third], 2)), (2, third.pin()));
    }
}
