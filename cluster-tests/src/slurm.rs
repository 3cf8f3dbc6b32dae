//! A node on which Slurm's commands work: either homing's, or those of Debian's Slurm as a reference.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::time::Duration;

use crate::lab::{LabError, LabNode, Program, ProgramOutput, User, homing, programs_dir};

/// The system that answers Slurm's commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheduler {
    /// An agent, with links to `homing`.
    Homing,
    /// Debian's Slurm with accounting. Its packages are downloaded once, and are visible only on this node.
    Slurm,
}

/// A lab node that is a cluster of its own.
#[derive(Debug)]
pub struct Site<'a> {
    node: &'a LabNode,
}

impl<'a> Site<'a> {
    /// Starts `scheduler` on `node`, and declares these numbers of cores and GPUs. The host name becomes `n1`, so that
    /// output does not depend on the node.
    ///
    /// # Errors
    /// Returns a [`LabError`] if Slurm's packages cannot be downloaded, or the scheduler does not start.
    pub fn start(
        node: &'a LabNode,
        scheduler: Scheduler,
        cores: usize,
        gpus: usize,
    ) -> Result<Self, LabError> {
        let (cores, gpus) = (cores.to_string(), gpus.to_string());
        node.run(&["hostname", "n1"])?;
        match scheduler {
            Scheduler::Homing => {
                let homing = homing()?.display().to_string();
                let links =
                    "for name in sacct sbatch scancel scontrol sinfo squeue srun; do ln -s $0 $1/$name; done";
                node.run(&["sh", "-ec", &format!("mkdir -p $1; {links}"), &homing, LINKS_DIR])?;
                node.run(&[&homing, "init", "--servers", "1"])?;
                node.spawn_agent(
                    &["--no-balance", "--cpus", &cores, "--resource", &format!("gpu={gpus}")],
                    &[],
                )?;
            }
            Scheduler::Slurm => {
                let start = fs::read_to_string(sources().join("start.sh")).map_err(LabError::Directory)?;
                let packages = unpack_slurm()?.display().to_string();
                node.run(&["bash", "-c", &start, "start.sh", &packages, &cores, &gpus])?;
            }
        }
        Ok(Site { node })
    }

    /// Runs a bash script in the home directory of `user`, with Slurm's commands in `PATH`.
    ///
    /// # Errors
    /// Returns [`LabError::Timeout`] if it takes too long. A non-zero exit code is not an error.
    pub fn run(&self, user: User, script: &str) -> Result<ProgramOutput, LabError> {
        let shell = Program::new("bash").args(&["-c", &format!("cd && {script}")]).user(user);
        self.node.exec(&shell.env("PATH", &format!("{LINKS_DIR}:/usr/bin")))?.finish(SCRIPT_TIMEOUT)
    }
}

/// Returns the directory with Slurm's set-up and the cases of the differential test.
#[must_use]
pub fn sources() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("programs/slurm")
}

/// Returns the directory with the files of Slurm's packages, which nodes see at the same path.
///
/// # Errors
/// Fails if the packages cannot be downloaded.
pub fn unpack_slurm() -> Result<PathBuf, LabError> {
    static UNPACKING: Mutex<()> = Mutex::new(());
    let _only_thread = UNPACKING.lock();
    let (directory, script) = (programs_dir()?.join("slurm-packages"), sources().join("unpack.sh"));
    let command = script.display().to_string();
    let output = Command::new(script).arg(&directory).output();
    let output = output.map_err(|source| LabError::Run { program: command.clone(), source })?;
    if output.status.success() {
        return Ok(directory);
    }
    let reason = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(LabError::Command { node: "the host".to_owned(), command, reason })
}

const LINKS_DIR: &str = "/opt/bin";

/// Slurm starts only about one job on each core in a second.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(900);
