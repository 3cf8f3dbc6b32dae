//! A root file system for a node, which shares only this machine's programs.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use machine::sys::namespaces::{self, NamespaceError};
use thiserror::Error;

use super::spec::RootFsSpec;

/// Builds the root file system that `spec` describes and makes it the root of this mount namespace.
///
/// # Errors
/// [`RootFsError`]. The mount namespace is then partly set up and unusable.
pub fn build_and_enter_root(spec: &RootFsSpec) -> Result<(), RootFsError> {
    let root = &spec.at;
    namespaces::mount("tmpfs", root, "mode=755")?;
    populate_root(root)?;
    bind_read_only(Path::new(USR_DIR), root)?;
    spec.shared.iter().try_for_each(|directory| bind_read_only(directory, root))?;
    create_devices(root)?;
    let cgroups = Path::new("/sys/fs/cgroup");
    namespaces::mount("sysfs", &root.join("sys"), "")?;
    if cgroups.exists() {
        namespaces::bind_mount(cgroups, &path_below_root(root, cgroups))?;
    }
    let old_root = root.join("former");
    make_dir(&old_root, 0o700)?;
    namespaces::pivot_root(root, &old_root)?;
    namespaces::mount("proc", Path::new("/proc"), "")?;
    let old_root = Path::new("/former");
    namespaces::umount(old_root)?;
    fs::remove_dir(old_root).map_err(|source| RootFsError::Write { path: old_root.to_owned(), source })
}

/// Fills the empty directory `root` with the standard directories, the symlinks into [`USR_DIR`] and a copy of
/// `/etc`. Container images are built the same way.
///
/// # Errors
/// [`RootFsError`] if a file cannot be read or written.
pub fn populate_root(root: &Path) -> Result<(), RootFsError> {
    for (directory, mode) in STANDARD_DIRECTORIES {
        make_dir(&root.join(directory), *mode)?;
    }
    for name in ["bin", "sbin", "lib", "lib32", "lib64", "libx32"] {
        // These are symlinks on merged-/usr systems, which are the only supported ones.
        if let Ok(target) = fs::read_link(Path::new("/").join(name)) {
            create_symlink(&target, &root.join(name))?;
        }
    }
    copy_tree(Path::new("/etc"), &root.join("etc"))?;
    // The settings of this machine's agent are not meant for another node.
    let path = root.join("etc/homing");
    match fs::remove_dir_all(&path) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => Err(RootFsError::Write { path, source }),
        _ => Ok(()),
    }
}

/// A failure to build the root file system of a dev node.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum RootFsError {
    #[error("a mount failed while building the dev node's root file system")]
    Mount(#[from] NamespaceError),
    #[error("cannot read {path} to build the dev node's root file system")]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot write {path} in the dev node's root file system")]
    Write { path: PathBuf, source: io::Error },
}

/// Bind-mounts a directory of this machine read-only at the same path below `root`.
fn bind_read_only(directory: &Path, root: &Path) -> Result<(), RootFsError> {
    let at = path_below_root(root, directory);
    fs::create_dir_all(&at).map_err(|source| RootFsError::Write { path: at.clone(), source })?;
    namespaces::bind_mount(directory, &at)?;
    Ok(namespaces::make_read_only(&at)?)
}

/// Creates the devices that any container has, with private terminals, shared memory and message queues.
fn create_devices(root: &Path) -> Result<(), RootFsError> {
    let dev = root.join("dev");
    namespaces::mount("tmpfs", &dev, "mode=755")?;
    for name in ["null", "zero", "full", "random", "urandom", "tty"] {
        let at = dev.join(name);
        File::create(&at).map_err(|source| RootFsError::Write { path: at.clone(), source })?;
        namespaces::bind_mount(&Path::new("/dev").join(name), &at)?;
    }
    for (name, target) in [
        ("fd", "/proc/self/fd"),
        ("stdin", "/proc/self/fd/0"),
        ("stdout", "/proc/self/fd/1"),
        ("stderr", "/proc/self/fd/2"),
        ("ptmx", "pts/ptmx"),
    ] {
        create_symlink(Path::new(target), &dev.join(name))?;
    }
    for (name, kind, options) in [
        ("pts", "devpts", "newinstance,ptmxmode=0666,mode=0620,gid=5"),
        ("shm", "tmpfs", "mode=1777"),
        ("mqueue", "mqueue", ""),
    ] {
        let at = dev.join(name);
        make_dir(&at, 0o755)?;
        namespaces::mount(kind, &at, options)?;
    }
    Ok(())
}

fn copy_tree(from: &Path, to: &Path) -> Result<(), RootFsError> {
    let unreadable = |source| RootFsError::Read { path: from.to_owned(), source };
    for entry in fs::read_dir(from).map_err(unreadable)? {
        let entry = entry.map_err(unreadable)?;
        let (path, kind) = (entry.path(), entry.file_type().map_err(unreadable)?);
        let at = to.join(entry.file_name());
        if kind.is_dir() {
            let mode = entry.metadata().map_err(unreadable)?.permissions().mode();
            make_dir(&at, mode)?;
            copy_tree(&path, &at)?;
        } else if kind.is_symlink() {
            create_symlink(&fs::read_link(&path).map_err(unreadable)?, &at)?;
        } else if kind.is_file() {
            match fs::copy(&path, &at) {
                // A lock file of useradd(8) can be gone by now.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                copied => _ = copied.map_err(|source| RootFsError::Write { path: at, source })?,
            }
        }
    }
    Ok(())
}

fn make_dir(path: &Path, mode: u32) -> Result<(), RootFsError> {
    let failed = |source| RootFsError::Write { path: path.to_owned(), source };
    fs::create_dir_all(path).map_err(failed)?;
    // Set the mode separately, because the umask applies to the mode of mkdir.
    fs::set_permissions(path, Permissions::from_mode(mode)).map_err(failed)
}

fn create_symlink(target: &Path, at: &Path) -> Result<(), RootFsError> {
    symlink(target, at).map_err(|source| RootFsError::Write { path: at.to_owned(), source })
}

fn path_below_root(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

/// The directory with this machine's programs and libraries.
pub const USR_DIR: &str = "/usr";

const STANDARD_DIRECTORIES: &[(&str, u32)] = &[
    ("usr", 0o755),
    ("etc", 0o755),
    ("dev", 0o755),
    ("proc", 0o555),
    ("sys", 0o555),
    ("root", 0o700),
    ("home", 0o755),
    ("run", 0o755),
    ("tmp", 0o1777),
    ("var/lib", 0o755),
    ("var/log", 0o755),
    ("var/tmp", 0o1777),
];
