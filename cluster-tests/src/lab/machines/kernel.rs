//! Fetches the distribution's kernels from its packages.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::super::LabError;

/// A kernel that an emulated machine can boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kernel {
    /// Linux 6.1, the default kernel of Debian 12.
    Linux61,
    /// Linux 6.12, the alternative kernel of Debian 12.
    Linux612,
    /// Linux 6.18, a long-term kernel from the backports for Debian 13.
    Linux618,
}

impl Kernel {
    /// All supported kernels.
    pub const ALL: [Kernel; 3] = [Kernel::Linux61, Kernel::Linux612, Kernel::Linux618];

    /// The kernels of Debian 12, the older one first. The short form of the tests needs no others.
    pub const OF_DEBIAN_12: [Kernel; 2] = [Kernel::Linux61, Kernel::Linux612];

    /// Returns the major and minor version.
    #[must_use]
    pub fn version(self) -> &'static str {
        match self {
            Kernel::Linux61 => "6.1",
            Kernel::Linux612 => "6.12",
            Kernel::Linux618 => "6.18",
        }
    }

    /// Returns the directory with the kernel (`vmlinuz`) and its modules, downloading them if they are not cached.
    ///
    /// # Errors
    /// Returns [`LabError::Kernel`] with the package manager's error output.
    pub(super) fn fetch(self) -> Result<PathBuf, LabError> {
        self.run(script("fetch").arg(self.version())).map(PathBuf::from)
    }

    /// Copies the modules that a machine needs into `directory`, named in the order in which they must be loaded.
    ///
    /// # Errors
    /// See [`Kernel::fetch`].
    pub(super) fn copy_modules(self, has_nfs: bool, directory: &Path) -> Result<(), LabError> {
        let modules = MODULES.iter().chain(NFS_MODULES.iter().filter(|_| has_nfs));
        self.run(script("copy-modules").arg(self.version()).arg(directory).args(modules)).map(drop)
    }

    /// Returns a script's output.
    fn run(self, script: &mut Command) -> Result<String, LabError> {
        let failed = |reason| LabError::Kernel { version: self.version(), reason };
        let output = script.output().map_err(|error| failed(format!("{script:?}: {error}")))?;
        let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(failed(text(&output.stderr))) }
    }
}

fn script(name: &str) -> Command {
    Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("kernels").join(name))
}

/// Kernel modules that a machine needs for its disk, its network and nested nodes.
const MODULES: [&str; 5] = ["virtio_pci", "virtiofs", "virtio_net", "bridge", "veth"];

/// The last two serve automounted homes, and a `/usr` in which packages can be installed.
const NFS_MODULES: [&str; 4] = ["nfsd", "nfsv4", "autofs4", "overlay"];
