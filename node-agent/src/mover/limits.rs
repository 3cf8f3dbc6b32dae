//! Limits of a node's kernel and homing version that an offer has no field for. Each node advertises its own, and home
//! compares them with the family's requirements.

use machine::procfs;
use protocol::control::{Needs, Requirements};
use transport::Capabilities;

use super::Refusal;

/// The limits of a node's kernel and homing version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Guest processes and threads must have IDs below this value.
    pub pid_max: Option<u32>,
    /// Whether the kernel accepts only rseq areas of the original 32 bytes, as before Linux 6.3.
    pub has_fixed_rseq: bool,
    /// Whether the node accepts a family's image only as a single message.
    pub has_small_images: bool,
}

impl Limits {
    /// Returns the limits of this node.
    #[must_use]
    pub fn local() -> Limits {
        let read = |name| procfs::read_text(format!("/proc/sys/kernel/{name}")).unwrap_or_default();
        Limits::for_kernel(&read("osrelease"), &read("pid_max"))
    }

    /// Returns the limits of a node with this kernel release and `kernel.pid_max`.
    #[must_use]
    pub fn for_kernel(release: &str, pid_max: &str) -> Limits {
        let mut numbers =
            release.split(|c: char| !c.is_ascii_digit()).map_while(|part| part.parse::<u32>().ok());
        let version = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
        let pid_max =
            pid_max.trim().parse().ok().filter(|max| version < PID_MAX_PER_NAMESPACE && *max < PID_MAX_LIMIT);
        Limits { pid_max, has_fixed_rseq: version < EXTENSIBLE_RSEQ, has_small_images: false }
    }

    /// Reads the limits that another node has advertised in its capabilities.
    #[must_use]
    pub fn from_capabilities(capabilities: &Capabilities) -> Limits {
        Limits {
            pid_max: capabilities.get(PID_MAX).flatten(),
            has_fixed_rseq: capabilities.get(FIXED_RSEQ) == Some(true),
            has_small_images: capabilities.get(LARGE_IMAGES) != Some(true),
        }
    }

    /// Adds the limits to a node's capabilities.
    #[must_use]
    pub fn publish(self, capabilities: Capabilities) -> Capabilities {
        capabilities
            .with(PID_MAX, &self.pid_max)
            .with(FIXED_RSEQ, &self.has_fixed_rseq)
            .with(LARGE_IMAGES, &!self.has_small_images)
    }

    /// Returns whether [`Limits::check`] needs the family's kernel requirements.
    #[must_use]
    pub fn has_kernel_limits(self) -> bool {
        self.pid_max.is_some() || self.has_fixed_rseq
    }

    /// Returns the reasons why the node cannot host a family.
    #[must_use]
    pub fn check(self, needs: &Needs, Requirements { highest_id, rseq_bytes }: Requirements) -> Vec<Refusal> {
        let mut refusals = Vec::new();
        if let Some(pid_max) = self.pid_max.filter(|pid_max| highest_id >= *pid_max) {
            refusals.push(Refusal::PidMax { id: highest_id, pid_max });
        }
        if self.has_fixed_rseq && rseq_bytes > ORIGINAL_RSEQ_BYTES {
            refusals.push(Refusal::Rseq { bytes: rseq_bytes });
        }
        let image_bytes = u64::from(needs.threads) * (u64::from(needs.cpu.xsave_bytes) + THREAD_BYTES);
        if self.has_small_images && image_bytes > transport::wire::MESSAGE_BYTES_MAX as u64 {
            refusals.push(Refusal::ImageSize { threads: needs.threads });
        }
        refusals
    }
}

/// Returns whether a C library on this kernel may register a larger rseq area than the original one.
#[must_use]
pub fn has_large_rseq() -> bool {
    let auxv = std::fs::read("/proc/self/auxv").unwrap_or_default();
    let words: Vec<u64> = auxv.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)).collect();
    words
        .as_chunks()
        .0
        .iter()
        .any(|[key, value]| *key == AT_RSEQ_FEATURE_SIZE && *value > ORIGINAL_RSEQ_BYTES.into())
}

const PID_MAX: &str = "pid-max";
const FIXED_RSEQ: &str = "fixed-rseq";
const LARGE_IMAGES: &str = "large-images";

/// The highest possible `kernel.pid_max`. Since Linux 6.14, each new PID namespace has this limit, regardless of the
/// machine's.
const PID_MAX_LIMIT: u32 = 1 << 22;
const PID_MAX_PER_NAMESPACE: (u32, u32) = (6, 14);

const EXTENSIBLE_RSEQ: (u32, u32) = (6, 3);
const ORIGINAL_RSEQ_BYTES: u32 = 32;
const AT_RSEQ_FEATURE_SIZE: u64 = 27;

/// Bytes that each thread adds to an image besides its XSAVE area: its registers, and the mappings of its stack and
/// guard page.
const THREAD_BYTES: u64 = 400;

#[cfg(test)]
mod tests {
    use migration::cpu::CpuFeatures;

    use super::*;

    fn check(limits: Limits, threads: u32, highest_id: u32, rseq_bytes: u32) -> Vec<Refusal> {
        let cpu = CpuFeatures { xsave_bytes: 2440, ..CpuFeatures::default() };
        let needs = Needs { memory_bytes: 0, processes: 1, threads, uid: 1000, nice: 0, cpu };
        limits.check(&needs, Requirements { highest_id, rseq_bytes })
    }

    #[test]
    fn each_limit_refuses_exactly_at_its_boundary() {
        let node = |release, pid_max| {
            Limits::from_capabilities(&Limits::for_kernel(release, pid_max).publish(Capabilities::default()))
        };
        let old = node("6.1.0-18-amd64", "32768\n");
        assert_eq!(check(old, 4096, 32_767, 32), []);
        assert_eq!(
            check(old, 1, 32_768, 33),
            [Refusal::PidMax { id: 32_768, pid_max: 32_768 }, Refusal::Rseq { bytes: 33 }]
        );
        assert!(
            !node("6.12.9", "4194304").has_kernel_limits() && !node("6.14.0", "32768").has_kernel_limits()
        );
        let previous_release = Limits::from_capabilities(&Capabilities::default());
        assert_eq!(check(previous_release, 351, 100_002, 33), []);
        assert_eq!(check(previous_release, 381, 7, 32), [Refusal::ImageSize { threads: 381 }]);
    }
}
