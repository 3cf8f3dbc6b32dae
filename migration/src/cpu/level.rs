//! The x86-64 microarchitecture levels to which a program can be restricted at start.

use std::fs;
use std::io;

use machine::pid::LocalPid;
use machine::procfs;

use super::CpuFeatures;
use super::registers::{self, AVX, PKRU, SSE};

/// An x86-64 microarchitecture level, as compilers and distributions define them. A program can be started so that it
/// uses no features above it.
///
/// Only the C library is restricted, through [`MicroarchLevel::glibc_tunables`]. Code that calls `cpuid` itself is not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MicroarchLevel {
    /// Up to SSE 4.2: CPUs since 2011.
    V2,
    /// Adds AVX2 and FMA: most CPUs since 2013.
    V3,
}

impl MicroarchLevel {
    /// All levels in ascending order.
    pub const ALL: [MicroarchLevel; 2] = [MicroarchLevel::V2, MicroarchLevel::V3];

    /// Returns the name that GCC uses for the level.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            MicroarchLevel::V2 => "x86-64-v2",
            MicroarchLevel::V3 => "x86-64-v3",
        }
    }

    /// Returns the value of [`TUNABLES`] that restricts glibc 2.33 and later to this level.
    #[must_use]
    pub fn glibc_tunables(self) -> &'static str {
        match self {
            MicroarchLevel::V2 => V2_TUNABLES,
            MicroarchLevel::V3 => V3_TUNABLES,
        }
    }

    /// Returns a value of [`TUNABLES`] with this level's setting appended.
    #[must_use]
    pub fn added_to(self, tunables: &[u8]) -> Vec<u8> {
        let separator: &[u8] = if tunables.is_empty() { b"" } else { b":" };
        [tunables, separator, self.glibc_tunables().as_bytes()].concat()
    }

    /// Returns the level that a value of [`TUNABLES`] selects.
    #[must_use]
    pub fn from_tunables(tunables: &[u8]) -> Option<MicroarchLevel> {
        MicroarchLevel::from_settings(tunables.split(|byte| *byte == b':'))
    }

    /// Returns the level that a running program was started with, if its C library honours it.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn for_process(pid: LocalPid) -> io::Result<Option<MicroarchLevel>> {
        let requested = MicroarchLevel::requested_by(pid)?;
        let uses_glibc =
            || procfs::maps(pid).map(|maps| maps.iter().any(|map| map.name.ends_with(GLIBC_PATH_SUFFIX)));
        Ok(if requested.is_some() && uses_glibc()? { requested } else { None })
    }

    /// Returns the level that the processes were started with, if it is the same for all.
    ///
    /// # Errors
    /// Fails if one of them has exited.
    pub fn common_to(pids: &[LocalPid]) -> io::Result<Option<MicroarchLevel>> {
        let mut levels = pids.iter().map(|pid| MicroarchLevel::for_process(*pid));
        let first = levels.next().transpose()?.flatten();
        for level in levels {
            if level? != first {
                return Ok(None);
            }
        }
        Ok(first)
    }

    /// Returns the level that the environment of a process asks glibc to keep to.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn requested_by(pid: LocalPid) -> io::Result<Option<MicroarchLevel>> {
        Ok(MicroarchLevel::from_environment(&fs::read(format!("/proc/{pid}/environ"))?))
    }

    /// Restricts a set of CPU features to those that a program of this level uses.
    #[must_use]
    pub fn restrict(self, cpu: CpuFeatures) -> CpuFeatures {
        let CpuFeatures { mut flags, xsave_bytes, xfeatures } = cpu;
        flags.retain(|flag| self.includes(flag));
        let level_bytes = if self == MicroarchLevel::V2 { SSE_XSAVE_BYTES } else { AVX_XSAVE_BYTES };
        let (xsave_bytes, xfeatures) = (xsave_bytes.min(level_bytes), xfeatures & self.xfeatures());
        CpuFeatures { flags, xsave_bytes, xfeatures }
    }

    /// Returns whether a thread currently uses registers above this level. `area` is its XSAVE area.
    #[must_use]
    pub fn is_exceeded_by(self, area: &[u8]) -> bool {
        // Ignore protection keys, which are always in use on CPUs that have them.
        registers::components_in_use(area) & !(self.xfeatures() | PKRU) != 0
    }

    /// Returns whether this level includes a feature, named as in `/proc/cpuinfo`.
    #[must_use]
    pub fn includes(self, flag: &str) -> bool {
        V2_FLAGS.contains(&flag) || self == MicroarchLevel::V3 && V3_FLAGS.contains(&flag)
    }

    /// Returns the state components of this level as XCR0 bits.
    fn xfeatures(self) -> u64 {
        if self == MicroarchLevel::V2 { SSE } else { SSE | AVX }
    }

    fn from_environment(environment: &[u8]) -> Option<MicroarchLevel> {
        let mut variables = environment.split(|byte| *byte == 0);
        let first =
            variables.find_map(|variable| variable.strip_prefix(TUNABLES.as_bytes())?.strip_prefix(b"="))?;
        // When glibc parses the variable, it replaces each separator with a NUL, so the parts look like separate
        // variables.
        let others = variables.take_while(|variable| variable.starts_with(b"glibc."));
        let words = std::iter::once(first).chain(others).flat_map(|part| part.split(|byte| *byte == b':'));
        MicroarchLevel::from_settings(words)
    }

    fn from_settings<'a>(words: impl Iterator<Item = &'a [u8]>) -> Option<MicroarchLevel> {
        // The last setting takes effect.
        let setting = words.filter(|word| word.starts_with(HWCAPS_PREFIX)).last()?;
        MicroarchLevel::ALL.into_iter().find(|level| level.glibc_tunables().as_bytes() == setting)
    }
}

/// The environment variable that glibc reads when a program starts.
pub const TUNABLES: &str = "GLIBC_TUNABLES";

const HWCAPS_PREFIX: &[u8] = b"glibc.cpu.hwcaps=";

/// The library that a program dynamically linked with glibc has mapped.
const GLIBC_PATH_SUFFIX: &str = "/libc.so.6";

/// The `GLIBC_TUNABLES` value that restricts glibc to x86-64-v2. XSAVE stays enabled: without it, lazy binding would
/// lose the vector arguments of a program that uses AVX anyway.
const V2_TUNABLES: &str = "glibc.cpu.hwcaps=-AVX,-AVX2,-FMA,-FMA4,-BMI1,-BMI2,-LZCNT,-MOVBE,-RTM,-XSAVEC,-AVX512F,\
    -AVX512CD,-AVX512BW,-AVX512DQ,-AVX512ER,-AVX512PF,-AVX512VL,-AVX_Fast_Unaligned_Load";
const V3_TUNABLES: &str = "glibc.cpu.hwcaps=-FMA4,-RTM,-XSAVEC,-AVX512F,-AVX512CD,-AVX512BW,-AVX512DQ,-AVX512ER,\
    -AVX512PF,-AVX512VL";

/// The `/proc/cpuinfo` flags of x86-64-v2, plus those that the dynamic linker needs.
const V2_FLAGS: [&str; 17] = [
    "fpu", "tsc", "cx8", "cmov", "clflush", "mmx", "fxsr", "sse", "sse2", "cx16", "lahf_lm", "popcnt", "pni",
    "ssse3", "sse4_1", "sse4_2", "xsave",
];
const V3_FLAGS: [&str; 8] = ["avx", "avx2", "bmi1", "bmi2", "f16c", "fma", "abm", "movbe"];

// Sizes of the XSAVE area for the two levels.
const SSE_XSAVE_BYTES: u32 = 576;
const AVX_XSAVE_BYTES: u32 = 832;

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_program_has_the_level_that_it_was_started_with() {
        for level in MicroarchLevel::ALL {
            let tunables = format!("glibc.malloc.check=1:{}", level.glibc_tunables());
            let mut child = Command::new("sleep").arg("60").env(TUNABLES, tunables).spawn().unwrap();
            let mut found = MicroarchLevel::for_process(LocalPid::new(child.id()));
            // Wait until the child has executed the program and mapped its C library.
            while matches!(found, Ok(None)) && matches!(child.try_wait(), Ok(None)) {
                found = MicroarchLevel::for_process(LocalPid::new(child.id()));
            }
            child.kill().unwrap();
            child.wait().unwrap();
            assert_eq!(found.unwrap(), Some(level));
        }
        assert_eq!(MicroarchLevel::for_process(LocalPid::own()).unwrap(), None);
        let overruled = format!("{TUNABLES}={}:glibc.cpu.hwcaps=-AVX\0", MicroarchLevel::V2.glibc_tunables());
        assert_eq!(MicroarchLevel::from_environment(overruled.as_bytes()), None);
    }

    #[test]
    fn a_level_restricts_the_required_cpu_features() {
        let flags = ["aes", "avx", "avx2", "avx512f", "pku", "sse2", "xsave", "xsavec"];
        let cpu = CpuFeatures { flags: flags.map(Into::into).to_vec(), xsave_bytes: 2696, xfeatures: 0x2e7 };
        let part = MicroarchLevel::V2.restrict(cpu.clone());
        assert_eq!((part.flags.join(" ").as_str(), part.xsave_bytes, part.xfeatures), ("sse2 xsave", 576, 3));
        let part = MicroarchLevel::V3.restrict(cpu);
        let flags = part.flags.join(" ");
        assert_eq!((flags.as_str(), part.xsave_bytes, part.xfeatures), ("avx avx2 sse2 xsave", 832, 7));
    }

    #[test]
    fn registers_above_the_level_are_detected() {
        let area = |bytes, enabled, in_use, changed: usize| {
            let mut area = registers::new_xsave_area(bytes, enabled, in_use);
            area[changed] = 1;
            area
        };
        assert!(
            !MicroarchLevel::V2.is_exceeded_by(&area(832, 7, 3, 200))
                && MicroarchLevel::V2.is_exceeded_by(&area(832, 7, 7, 600))
        );
        assert!(
            !MicroarchLevel::V2.is_exceeded_by(&area(832, 7, 7, 200)),
            "an emulated CPU marks all components as in use"
        );
        assert!(!MicroarchLevel::V3.is_exceeded_by(&area(2688, 0xe7, 0xe7, 600)));
        assert!(MicroarchLevel::V3.is_exceeded_by(&area(2688, 0xe7, 0x47, 1200)));
    }
}
