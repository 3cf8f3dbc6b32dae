//! The cluster's CA keys, on the node that holds them: the current CA and any possible successors.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;
use std::{fs, io};

use cluster::membership::{Rotation, Step};
use machine::config::Dirs;
use transport::identity::{Authority, IdentityError};

/// The CA keys with which this node signs certificates. The replicated [`Rotation`] determines which one is current.
#[derive(Debug)]
pub(in crate::agent) struct Signer {
    /// Directory of the cluster's first CA. Each later CA is in a subdirectory.
    dir: PathBuf,
    /// The loaded CAs, starting with the cluster's first one if it still exists.
    held: Mutex<Vec<Held>>,
}

#[derive(Clone, Debug)]
struct Held {
    dir: PathBuf,
    authority: Arc<Authority>,
}

impl Signer {
    /// Loads the CA keys. Returns `None` if this node has no CA directory.
    pub(in crate::agent) fn load(dirs: &Dirs) -> Result<Option<Signer>, IdentityError> {
        let dir = dirs.authority();
        if !dir.exists() {
            return Ok(None);
        }
        let below = fs::read_dir(&dir).map_err(|source| IdentityError::Read { path: dir.clone(), source })?;
        let below = below.flatten().map(|entry| entry.path()).filter(|path| path.is_dir());
        let mut held = Vec::new();
        for dir in [dir.clone()].into_iter().chain(below) {
            match Authority::load(&dir) {
                Ok(authority) => held.push(Held { dir, authority: Arc::new(authority) }),
                // The CA was only partly written, and so was never announced, or it was being deleted.
                Err(IdentityError::Read { source, .. }) if source.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        // The list may be empty if this node had a copy of a CA that has since been replaced. The node still works.
        Ok(Some(Signer { dir, held: Mutex::new(held) }))
    }

    /// Returns the CA that currently signs. A new CA takes over once every node trusts it.
    pub(in crate::agent) fn authority(&self, rotation: Option<&Rotation>) -> Result<Arc<Authority>, String> {
        let pem = match rotation {
            Some(rotation) if rotation.step > Step::Trust => Some(&rotation.authority_pem),
            Some(rotation) => rotation.former_pem.as_ref(),
            None => None,
        };
        let held = self.held();
        let found = held.iter().find(|held| self.is_it(held, pem));
        found
            .map(|held| Arc::clone(&held.authority))
            .ok_or_else(|| format!("the cluster's CA key is not in {}", self.dir.display()))
    }

    /// Returns the CA certificates that a new node must trust, in PEM format.
    pub(in crate::agent) fn trusted_pem(&self, rotation: Option<&Rotation>) -> String {
        let held = self.held();
        let first = held.iter().find(|held| self.is_it(held, None));
        let first = first.map_or_else(String::new, |held| held.authority.certificate_pem().to_owned());
        rotation.map_or_else(|| first.clone(), |rotation| rotation.trusted_pem(&first))
    }

    /// Creates and saves a successor CA. Earlier candidates are kept, because their proposals may still be committed.
    pub(in crate::agent) fn successor(&self, cluster: &str) -> Result<Arc<Authority>, IdentityError> {
        let authority = Arc::new(Authority::create(cluster, SystemTime::now())?);
        let dir = self.dir.join(authority.pin().to_string());
        authority.save(&dir)?;
        self.held().push(Held { dir, authority: Arc::clone(&authority) });
        Ok(authority)
    }

    /// Deletes the key of a CA that has been replaced. Calling it again finishes a deletion interrupted by a crash or a
    /// full disk.
    pub(in crate::agent) fn settle(&self, rotation: &Rotation) -> Result<(), IdentityError> {
        let mut held = self.held();
        let replaced = held.iter().position(|held| self.is_it(held, rotation.former_pem.as_ref()));
        let replaced = replaced.filter(|_| rotation.is_over());
        let Some(replaced) = replaced else { return Ok(()) };
        Authority::remove(&held[replaced].dir)?;
        held.remove(replaced);
        Ok(())
    }

    /// Returns whether `stored` is the CA with certificate `pem` or, for `None`, the cluster's first CA, which no
    /// rotation names.
    fn is_it(&self, held: &Held, pem: Option<&String>) -> bool {
        pem.map_or(held.dir == self.dir, |pem| held.authority.certificate_pem() == pem)
    }

    fn held(&self) -> MutexGuard<'_, Vec<Held>> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::membership::{Command, Node, Role};
    use cluster::{self, Proposal, Request, State};

    /// Returns the rotation state of a one-node cluster after rotating to these CAs, with `steps` steps of the last
    /// rotation done.
    fn rotation(authorities: &[&Authority], steps: usize) -> Rotation {
        let (id, node) =
            (transport::NodeId([1; 32]), Node { name: "a".into(), addr: None, role: Role::Server });
        let mut state = State::founded(vec![(id, node)], Vec::new());
        let commands = (1..).zip(authorities).flat_map(|(number, authority)| {
            let follow = |step| Command::Follow { id, number, step };
            let rotate = Command::Rotate { authority_pem: authority.certificate_pem().to_owned() };
            [rotate, follow(Step::Trust), follow(Step::Show)]
        });
        for (command, index) in commands.take(3 * authorities.len() - 2 + steps).zip(2..) {
            let command = cluster::Command::Membership(command);
            state
                .apply(index, Proposal { request: Request::numbered(index.into(), index), command })
                .unwrap();
        }
        state.membership.rotation().unwrap().clone()
    }

    #[test]
    fn the_one_that_all_trust_signs_also_after_a_crash() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = Dirs { state: dir.path().to_owned(), run: dir.path().to_owned() };
        assert!(Signer::load(&dirs).unwrap().is_none());
        let first = Authority::create("lab", SystemTime::now()).unwrap();
        first.save(&dirs.authority()).unwrap();
        fs::create_dir(dirs.authority().join("torn")).unwrap();
        let load = || Signer::load(&dirs).unwrap().unwrap();
        // This CA was never announced. Its key may have been stolen since.
        load().successor("lab").unwrap();
        let second = load().successor("lab").unwrap();
        let third = load().successor("lab").unwrap();
        let signs = |authorities: &[&Authority], steps| {
            load().authority(Some(&rotation(authorities, steps))).unwrap().pin()
        };
        assert_eq!((load().authority(None).unwrap().pin(), signs(&[&second], 0)), (first.pin(), first.pin()));
        assert_eq!((signs(&[&second], 1), signs(&[&second], 2)), (second.pin(), second.pin()));
        // The next rotation may start before this node has seen the previous one finish.
        assert_eq!((signs(&[&second, &third], 0), signs(&[&second, &third], 1)), (second.pin(), third.pin()));

        load().settle(&rotation(&[&second], 1)).unwrap();
        let known = |steps| load().trusted_pem(Some(&rotation(&[&second], steps))).matches("BEGIN").count();
        assert_eq!((known(0), known(1), known(2)), (2, 2, 1));
        assert_eq!(load().held().len(), 4, "no CA key may be deleted before the rotation has finished");
        load().settle(&rotation(&[&second], 2)).unwrap();
        assert_eq!(signs(&[&second], 2), second.pin());
        assert!(load().authority(None).unwrap_err().contains("is not in"));
        load().settle(&rotation(&[&second, &third], 2)).unwrap();
        assert_eq!((load().held().len(), signs(&[&second, &third], 2)), (2, third.pin()));
    }
}
