//! Builds the initial ramdisk of an emulated machine: a node's root file system and the init script that sets it up.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use dev_cluster::node::spec_to_json;
use dev_cluster::root;
use dev_cluster::spec::NodeSpec;

use super::super::{LabError, homing};
use super::Machine;

/// Writes the file `initrd` into `directory`, for a machine and the node that `spec` describes.
pub(super) fn pack(machine: Machine, spec: &NodeSpec, directory: &Path) -> Result<PathBuf, LabError> {
    let files = directory.join("files");
    let boot = files.join("boot");
    if files.exists() {
        fs::remove_dir_all(&files).map_err(LabError::Directory)?;
    }
    fs::create_dir_all(&boot).map_err(LabError::Directory)?;
    root::populate_root(&files)?;
    let write = || -> io::Result<()> {
        fs::write(files.join("init"), include_str!("start.sh"))?;
        fs::set_permissions(files.join("init"), Permissions::from_mode(0o755))?;
        fs::copy(BUSYBOX, boot.join("busybox"))?;
        fs::write(boot.join("node"), spec_to_json(spec))
    };
    write().map_err(LabError::Directory)?;
    machine.kernel.copy_modules(machine.has_nfs, &boot)?;
    let script = r#"strip -o boot/homing "$0" && find . | cpio --quiet --create --format=newc >../initrd"#;
    let mut archive = Command::new("sh");
    archive.args(["-c", script]).arg(homing()?).current_dir(&files);
    let status = archive.status().map_err(|source| LabError::Run { program: "cpio".into(), source })?;
    let initrd = directory.join("initrd");
    match status.success() {
        true => fs::remove_dir_all(&files).map(|()| initrd).map_err(LabError::Directory),
        false => {
            Err(LabError::Machine { node: spec.name.clone(), reason: format!("strip or cpio: {status}") })
        }
    }
}

/// The binary from the busybox-static package, which runs before any shared libraries are available.
const BUSYBOX: &str = "/bin/busybox";
