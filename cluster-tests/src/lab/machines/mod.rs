//! The emulated machine backend for lab nodes: each node has its own kernel and CPU.
//!
//! A machine sees the host's programs read-only and shares nothing else. The emulator needs no hardware virtualization.
//! It runs in its own namespaces and exits with them. Unlike on other backends, a node's processes and files cannot be
//! inspected from outside; run a command in the machine instead.

mod channel;
mod initrd;
mod kernel;

use std::fs::{self, Permissions};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use dev_cluster::node::DevNode;
use dev_cluster::spec::{CommandSpec, Isolation, NodeSpec};
use dev_cluster::switch::VirtualSwitch;

use super::{LabError, homing, programs_dir};
pub use channel::{ExecRequest, call, serve};
pub use kernel::Kernel;

/// Configuration of an emulated machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Machine {
    /// The kernel to boot.
    pub kernel: Kernel,
    /// The CPU model, which determines the instructions that programs can use.
    pub cpu: CpuModel,
    /// Whether the vDSO is enabled, which lets programs read clocks without a system call.
    pub has_vdso: bool,
    /// Whether the machine runs systemd as PID 1. systemd loads units from [`UNITS`] only.
    pub has_systemd: bool,
    /// Whether the kernel's NFS client and server are loaded.
    pub has_nfs: bool,
    /// Its memory, which also holds its files. The host allocates it on demand.
    pub memory_gib: u8,
}

impl Machine {
    /// Returns a machine with this kernel, a Haswell CPU and a vDSO.
    #[must_use]
    pub fn with_kernel(kernel: Kernel) -> Machine {
        Machine {
            kernel,
            cpu: CpuModel::Haswell,
            has_vdso: true,
            has_systemd: false,
            has_nfs: false,
            memory_gib: 1,
        }
    }
}

/// An emulated CPU model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CpuModel {
    /// Intel, 2013, with AVX2.
    Haswell,
    /// AMD, 2017, with AVX2.
    Epyc,
    /// The minimal x86-64 CPU, without XSAVE.
    Plain,
}

impl CpuModel {
    /// All CPU models.
    pub const ALL: [CpuModel; 3] = [CpuModel::Haswell, CpuModel::Epyc, CpuModel::Plain];

    /// Returns QEMU's name for the model.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            CpuModel::Haswell => "Haswell-noTSX",
            CpuModel::Epyc => "EPYC",
            CpuModel::Plain => "qemu64",
        }
    }
}

/// The lab's handle to a running emulated machine.
#[derive(Debug)]
pub(super) struct EmulatedMachine {
    address: SocketAddr,
    shell: PathBuf,
    /// Directory shared between host and machine, which contains [`super::exec::PID_DIRECTORY`].
    shared: PathBuf,
}

impl EmulatedMachine {
    /// Boots `machine` as the node described by `spec`, using `directory` for its files on the host.
    ///
    /// The returned [`Node`] owns the emulator process.
    pub(super) fn boot(
        machine: Machine,
        spec: NodeSpec,
        switch: &VirtualSwitch,
        directory: &Path,
    ) -> Result<(DevNode, EmulatedMachine), LabError> {
        let (programs, shared) = (programs_dir()?, directory.join("shared"));
        let pid_directory = shared.join(super::exec::PID_DIRECTORY.trim_start_matches('/'));
        let world_writable = Permissions::from_mode(0o1777);
        fs::create_dir_all(&pid_directory)
            .and_then(|()| fs::set_permissions(&pid_directory, world_writable))
            .map_err(LabError::Directory)?;
        let kernel = machine.kernel.fetch()?;
        let address = (spec.address.ip, PORT).into();
        let emulated = EmulatedMachine { address, shell: programs.join("lab-shell"), shared };
        let serve = [emulated.shell.display().to_string(), "serve".to_owned(), PORT.to_string()];
        let log = "/var/log/lab-shell.log".into();
        let command = Some(CommandSpec { args: serve.into(), env: Vec::new(), log });
        let inner = NodeSpec { isolation: Isolation::Container, root: None, command, ..spec.clone() };
        initrd::pack(machine, &inner, directory)?;

        // The newer kernels restrict `/proc/PID/mem` as Linux 7.1 does by default.
        let force_override = if machine.kernel == Kernel::Linux61 { "always" } else { "ptrace" };
        let kernel_line = format!(
            "console=ttyS0 quiet panic=-1 mitigations=off noautogroup tsc=reliable proc_mem.force_override={force_override} vdso={} UNITS={} NAME={} HOMING={} PROGRAMS={} SHARED={}",
            u8::from(machine.has_vdso),
            if machine.has_systemd { UNITS } else { "" },
            spec.name,
            homing()?.display(),
            programs.display(),
            emulated.shared.display(),
        );
        let env = [
            ("DIRECTORY", directory.display().to_string()),
            ("KERNEL", kernel.join("vmlinuz").display().to_string()),
            ("KERNEL_LINE", kernel_line),
            ("PROCESSOR", machine.cpu.name().to_owned()),
            ("MEMORY", format!("{}G", machine.memory_gib)),
            ("HARDWARE_ADDRESS", format!("52:54:00:00:00:{:02x}", spec.address.ip.octets()[3])),
        ];
        let console = directory.join("console");
        let outer = CommandSpec {
            args: ["sh", "-c", include_str!("emulate.sh")].map(str::to_owned).into(),
            env: env.map(|(name, value)| (name.to_owned(), value)).into(),
            log: console.clone(),
        };
        let outer = NodeSpec {
            isolation: Isolation::Namespaces { clock_ahead_s: 0 },
            root: None,
            binds: Vec::new(),
            files: Vec::new(),
            name_port: None,
            command: Some(outer),
            ..spec
        };
        let failed = |source| LabError::Node { name: outer.name.clone(), source: Box::new(source) };
        let node = DevNode::start(&homing()?, &outer, switch).map_err(failed)?;
        emulated.wait_until_booted(&node, &console).map_err(|why| {
            let console_output = fs::read(&console).unwrap_or_default();
            let reason =
                format!("{why}; console output: {}", String::from_utf8_lossy(&console_output).trim());
            LabError::Machine { node: outer.name.clone(), reason }
        })?;
        Ok((node, emulated))
    }

    /// Returns a command that runs its appended arguments in the machine, with `id` as UID and GID.
    pub(super) fn exec_command(&self, id: u32) -> Command {
        let mut command = Command::new(&self.shell);
        command.args(["call", &self.address.to_string(), &id.to_string()]);
        command
    }

    /// Maps a path in the machine to a host path; only files in the shared directory exist there.
    pub(super) fn host_path(&self, path: &str) -> PathBuf {
        self.shared.join(path.trim_start_matches('/'))
    }

    /// Waits until the machine accepts connections.
    fn wait_until_booted(&self, node: &DevNode, console: &Path) -> Result<(), String> {
        let deadline = Instant::now() + BOOT_TIMEOUT;
        // Before the emulator runs, its namespace still has the address, and ARP would cache that answer for half a minute.
        let has_output = || fs::metadata(console).is_ok_and(|file| file.len() > 0);
        while !has_output() || TcpStream::connect_timeout(&self.address, CONNECT_TIMEOUT).is_err() {
            if let Some(code) = node.wait_for_command(POLL_INTERVAL) {
                return Err(format!("the emulator exited with {code}"));
            }
            if Instant::now() > deadline {
                return Err(format!("boot did not finish within {BOOT_TIMEOUT:?}"));
            }
        }
        Ok(())
    }
}

/// The unit directory of a machine with systemd.
pub const UNITS: &str = "/etc/lab-units";

/// TCP port on which machines accept exec requests.
const PORT: u16 = 7000;

/// Generous, because an emulated CPU has a tenth of the host's speed and may share a core with others.
const BOOT_TIMEOUT: Duration = Duration::from_secs(180);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
