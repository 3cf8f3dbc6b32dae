//! Fetches the distribution's kernels from its packages.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use super::super::LabError;

/// A kernel that an emulated machine can boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kernel {
    /// Linux 6.1, the default kernel of Debian 12.
    Linux61,
    /// Linux 6.12, the alternative kernel of Debian 12.
    Linux612,
}

impl Kernel {
    /// All supported kernels.
    pub const ALL: [Kernel; 2] = [Kernel::Linux61, Kernel::Linux612];

    /// Returns the major and minor version.
    #[must_use]
    pub fn version(self) -> &'static str {
        match self {
            Kernel::Linux61 => "6.1",
            Kernel::Linux612 => "6.12",
        }
    }

    /// Returns the metapackage that depends on the latest kernel of this version.
    fn package(self) -> &'static str {
        match self {
            Kernel::Linux61 => "linux-image-cloud-amd64",
            Kernel::Linux612 => "linux-image-6.12-cloud-amd64",
        }
    }

    /// Returns the directory with the kernel (`vmlinuz`) and all its [`modules`], downloading them if they are not cached.
    ///
    /// # Errors
    /// Returns [`LabError::Kernel`] with the package manager's error output.
    pub(super) fn fetch(self) -> Result<PathBuf, LabError> {
        let cached = Path::new(CACHE).join(self.package());
        let is_complete =
            || fs::read_to_string(cached.join(MODULE_LIST_FILE)).is_ok_and(|list| list == modules_list(true));
        if is_complete() {
            return Ok(cached);
        }
        let failed = |reason| LabError::Kernel { package: self.package(), reason };
        // Remove any cache entry from an older version of these tests that needed fewer modules.
        let _ = fs::remove_dir_all(&cached);
        fs::create_dir_all(CACHE).map_err(|error| failed(format!("{CACHE}: {error}")))?;
        let unpacked = TempDir::new_in(CACHE).map_err(|error| failed(error.to_string()))?;
        // The package lists may be missing or out of date.
        let downloaded = download(self.package(), unpacked.path()).or_else(|_| {
            run(Command::new("apt-get").args(["update", "-q"]))?;
            download(self.package(), unpacked.path())
        });
        downloaded.and_then(|()| extract_boot_files(unpacked.path())).map_err(failed)?;
        match fs::rename(unpacked.path().join(EXTRACTED_DIR), &cached) {
            // Another test has filled the cache first.
            Err(_) if is_complete() => Ok(cached),
            renamed => renamed.map(|()| cached).map_err(|error| failed(error.to_string())),
        }
    }
}

/// Downloads the kernel package that `package` depends on and unpacks it into `directory`.
fn download(package: &str, directory: &Path) -> Result<(), String> {
    let dependency = run(Command::new("apt-cache").args(["depends", package]))
        .map_err(|error| format!("{error}; apt's sources must include bookworm-security"))?;
    let dependency =
        dependency.lines().find_map(|line| line.trim().strip_prefix("Depends: ")).map(str::to_owned);
    let dependency = dependency.ok_or_else(|| format!("unknown package {package}"))?;
    run(Command::new("apt-get").args(["download", "-q", &dependency]).current_dir(directory))?;
    let archive = files(directory)?.into_iter().find(|path| path.extension().is_some_and(|end| end == "deb"));
    let archive = archive.ok_or_else(|| format!("{dependency} was not downloaded"))?;
    run(Command::new("dpkg").arg("-x").arg(archive).arg(directory)).map(drop)
}

/// Copies the kernel and the required modules from an unpacked package into its subdirectory [`EXTRACTED_DIR`].
fn extract_boot_files(package: &Path) -> Result<(), String> {
    let extracted = package.join(EXTRACTED_DIR);
    let failed = |error: io::Error| error.to_string();
    fs::create_dir(&extracted).map_err(failed)?;
    let is_kernel = |path: &PathBuf| {
        path.file_name().is_some_and(|name| name.display().to_string().starts_with("vmlinuz"))
    };
    let kernel = files(&package.join("boot"))?.into_iter().rfind(is_kernel);
    let kernel = kernel.ok_or("the package has no kernel")?;
    fs::copy(kernel, extracted.join("vmlinuz")).map_err(failed)?;
    let paths = run(Command::new("find").arg(package.join("lib/modules")).args(["-name", "*.ko*"]))?;
    for module in modules(true) {
        let file = paths.lines().find(|path| path.contains(&format!("/{module}.ko")));
        let destination = extracted.join(module).with_extension("ko");
        match file {
            Some(file) if file.ends_with(".xz") => {
                let unpacked = Command::new("xz").args(["-dc", file]).output().map_err(failed)?;
                fs::write(destination, unpacked.stdout).map_err(failed)?;
            }
            Some(file) => drop(fs::copy(file, destination).map_err(failed)?),
            // Built into this kernel.
            None => {}
        }
    }
    fs::write(extracted.join(MODULE_LIST_FILE), modules_list(true)).map_err(failed)
}

fn files(directory: &Path) -> Result<Vec<PathBuf>, String> {
    let entries = fs::read_dir(directory).map_err(|error| format!("{}: {error}", directory.display()))?;
    Ok(entries.flatten().map(|entry| entry.path()).collect())
}

/// Runs a command and returns its stdout on success, or its stderr as the error.
fn run(command: &mut Command) -> Result<String, String> {
    let name = command.get_program().display().to_string();
    let output = command.env("LC_ALL", "C").output().map_err(|error| format!("{name}: {error}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(format!("{name}: {}", String::from_utf8_lossy(&output.stderr).trim()))
}

/// Returns the module names, one per line.
pub(super) fn modules_list(has_nfs: bool) -> String {
    modules(has_nfs).flat_map(|module| [module, "\n"]).collect()
}

/// Returns the modules that a machine loads, in dependency order.
pub(super) fn modules(has_nfs: bool) -> impl Iterator<Item = &'static str> {
    MODULES.into_iter().chain(NFS_MODULES.into_iter().filter(move |_| has_nfs))
}

/// Kernel modules that a machine needs for its disk, its network and nested nodes.
const MODULES: [&str; 14] = [
    "virtio_ring",
    "virtio",
    "virtio_pci_legacy_dev",
    "virtio_pci_modern_dev",
    "virtio_pci",
    "fuse",
    "virtiofs",
    "failover",
    "net_failover",
    "virtio_net",
    "llc",
    "stp",
    "bridge",
    "veth",
];

const NFS_MODULES: [&str; 10] =
    ["sunrpc", "grace", "lockd", "auth_rpcgss", "nfs_acl", "nfsd", "netfs", "dns_resolver", "nfs", "nfsv4"];

/// File in a cached kernel's directory that lists the modules it was prepared with.
const MODULE_LIST_FILE: &str = "modules";

/// Directory in which kernels are cached between test runs.
const CACHE: &str = "/var/cache/homing-lab";

const EXTRACTED_DIR: &str = "kept";
