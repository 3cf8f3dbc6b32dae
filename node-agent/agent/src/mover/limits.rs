//! Limits of a node's kernel and homing version that an offer has no field for. Each node advertises its own, and home
//! compares them with the family's requirements.

use machine::kernel_version::parse_kernel_version;
use machine::procfs;
use protocol::control::{KernelRequirements, ResourceNeeds};
use transport::Capabilities;
use transport::version::{FAMILY_PROTOCOL_VERSION, PROTOCOL_PSEUDO_CPU_FLAG};

use super::Refusal;

/// The properties of a node's kernel and homing version that restrict which families it can host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeLimits {
    /// Guest processes and threads must have IDs below this value.
    pub pid_max: Option<u32>,
    /// Whether the kernel accepts only rseq areas of the original 32 bytes, as before Linux 6.3.
    pub has_fixed_rseq_size: bool,
    /// The version of the protocol that the node's wardens speak. The first releases do not advertise it.
    pub warden_protocol_version: Option<u16>,
}

impl NodeLimits {
    /// Returns the limits of this node.
    #[must_use]
    pub fn local() -> NodeLimits {
        let read = |name| procfs::read_text(format!("/proc/sys/kernel/{name}")).unwrap_or_default();
        NodeLimits::for_kernel(&read("osrelease"), &read("pid_max"))
    }

    /// Returns the limits of a node with this kernel release and `kernel.pid_max`.
    #[must_use]
    pub fn for_kernel(release: &str, pid_max: &str) -> NodeLimits {
        let version = parse_kernel_version(release);
        let pid_max: Option<u32> = pid_max.trim().parse().ok();
        NodeLimits {
            pid_max: pid_max.filter(|max| version < PID_MAX_PER_NAMESPACE_SINCE && *max < PID_MAX_LIMIT),
            has_fixed_rseq_size: version < EXTENSIBLE_RSEQ_SINCE,
            warden_protocol_version: Some(FAMILY_PROTOCOL_VERSION),
        }
    }

    /// Reads the limits that another node has advertised in its capabilities.
    #[must_use]
    pub fn from_capabilities(capabilities: &Capabilities) -> NodeLimits {
        NodeLimits {
            pid_max: capabilities.get(PID_MAX_CAPABILITY).flatten(),
            has_fixed_rseq_size: capabilities.get(FIXED_RSEQ_CAPABILITY) == Some(true),
            warden_protocol_version: capabilities.get(PROTOCOL_CAPABILITY).flatten(),
        }
    }

    /// Adds these limits to the capabilities that this node advertises to its peers.
    #[must_use]
    pub fn add_to_capabilities(self, capabilities: Capabilities) -> Capabilities {
        capabilities
            .with(PID_MAX_CAPABILITY, &self.pid_max)
            .with(FIXED_RSEQ_CAPABILITY, &self.has_fixed_rseq_size)
            .with(PROTOCOL_CAPABILITY, &self.warden_protocol_version)
    }

    /// Returns whether the node's kernel restricts PIDs or the size of rseq areas. Only then does [`NodeLimits::check`]
    /// need to know a family's highest PID and rseq size.
    #[must_use]
    pub fn limits_pids_or_rseq(self) -> bool {
        self.pid_max.is_some() || self.has_fixed_rseq_size
    }

    /// Returns the reasons why the node cannot host a family.
    #[must_use]
    pub fn check(self, needs: &ResourceNeeds, requirements: KernelRequirements) -> Vec<Refusal> {
        let KernelRequirements { highest_id, rseq_bytes } = requirements;
        let mut refusals = Vec::new();
        if let Some(pid_max) = self.pid_max.filter(|pid_max| highest_id >= *pid_max) {
            refusals.push(Refusal::PidMax { id: highest_id, pid_max });
        }
        if self.has_fixed_rseq_size && rseq_bytes > ORIGINAL_RSEQ_BYTES {
            refusals.push(Refusal::Rseq { bytes: rseq_bytes });
        }
        // A node that advertises its protocol checks the offer itself.
        if self.warden_protocol_version.is_none() && uses_our_warden_protocol(needs) {
            let reason = "it runs an older version of homing than the program's wardens".into();
            refusals.insert(0, Refusal::Version { reason });
        }
        refusals
    }
}

/// Returns whether the home warden that made an offer can work with a guest warden of this build.
#[must_use]
pub fn uses_our_warden_protocol(needs: &ResourceNeeds) -> bool {
    needs.cpu.flags.iter().any(|flag| flag == PROTOCOL_PSEUDO_CPU_FLAG)
}

/// Returns whether a C library on this kernel may register a larger rseq area than the original one.
#[must_use]
pub fn kernel_has_large_rseq() -> bool {
    procfs::auxv_entry(std::process::id(), AT_RSEQ_FEATURE_SIZE)
        .is_ok_and(|bytes| bytes > u64::from(ORIGINAL_RSEQ_BYTES))
}

// The names under which a node advertises its limits in its capabilities.
const PID_MAX_CAPABILITY: &str = "pid-max";
const FIXED_RSEQ_CAPABILITY: &str = "fixed-rseq";
const PROTOCOL_CAPABILITY: &str = "family-protocol";

/// The highest possible `kernel.pid_max`. Since Linux 6.14, each new PID namespace has this limit, regardless of the
/// machine's.
const PID_MAX_LIMIT: u32 = 1 << 22;
const PID_MAX_PER_NAMESPACE_SINCE: (u32, u32) = (6, 14);

/// The first Linux version that accepts rseq areas larger than `ORIGINAL_RSEQ_BYTES`.
const EXTENSIBLE_RSEQ_SINCE: (u32, u32) = (6, 3);
const ORIGINAL_RSEQ_BYTES: u32 = 32;
const AT_RSEQ_FEATURE_SIZE: u64 = 27;

#[cfg(test)]
mod tests {
    use migration::cpu::CpuFeatures;

    use super::*;

    fn check(limits: NodeLimits, threads: u32, highest_id: u32, rseq_bytes: u32) -> Vec<Refusal> {
        let cpu = CpuFeatures { flags: vec![PROTOCOL_PSEUDO_CPU_FLAG.into()], ..CpuFeatures::default() };
        let needs = ResourceNeeds { memory_bytes: 0, processes: 1, threads, uid: 1000, nice: 0, cpu };
        limits.check(&needs, KernelRequirements { highest_id, rseq_bytes })
    }

    #[test]
    fn each_limit_refuses_exactly_at_its_boundary() {
        let node = |release, pid_max| {
            NodeLimits::from_capabilities(
                &NodeLimits::for_kernel(release, pid_max).add_to_capabilities(Capabilities::default()),
            )
        };
        let old = node("6.1.0-18-amd64", "32768\n");
        assert_eq!(check(old, 4096, 32_767, 32), []);
        assert_eq!(
            check(old, 1, 32_768, 33),
            [Refusal::PidMax { id: 32_768, pid_max: 32_768 }, Refusal::Rseq { bytes: 33 }]
        );
        assert!(
            !node("6.12.9", "4194304").limits_pids_or_rseq()
                && !node("6.14.0", "32768").limits_pids_or_rseq()
        );
    }

    #[test]
    fn an_older_node_accepts_only_older_wardens() {
        let older = NodeLimits::from_capabilities(&Capabilities::default());
        assert!(matches!(check(older, 1, 100_002, 33)[..], [Refusal::Version { .. }]));
        let needs = ResourceNeeds {
            memory_bytes: 0,
            processes: 1,
            threads: 1,
            uid: 1000,
            nice: 0,
            cpu: CpuFeatures::default(),
        };
        assert_eq!(older.check(&needs, KernelRequirements { highest_id: 100_002, rseq_bytes: 33 }), []);
    }
}
