//! The CPU features that user programs can use, and the `cpuid` bits that report them.
//!
//! The table omits kernel-only and hypervisor-only features, bug and speed flags, and hints that execute as no-ops
//! elsewhere (`prefetchw`, `xacquire`, `endbr64`), because no program depends on those.

use std::arch::x86_64::{__cpuid, __cpuid_count, CpuidResult};
use std::fs;

use machine::sys::xcr0;

use super::registers::{AMX, APX, AVX, AVX_512};

/// The feature bits in one output register of one `cpuid` leaf.
struct CpuidRegister {
    leaf: u32,
    subleaf: u32,
    register: fn(CpuidResult) -> u32,
    features: &'static [Feature],
}

/// A CPU feature: its `cpuid` bit, its name in `/proc/cpuinfo` (or in the kernel source, if it is not listed there),
/// and the XSAVE state components that it uses.
type Feature = (u32, &'static str, u64);

/// The `cpuid` registers that report features which user programs can use.
const FEATURE_TABLE: [CpuidRegister; 11] = [
    CpuidRegister { leaf: 1, subleaf: 0, register: |out| out.edx, features: LEAF_1_EDX },
    CpuidRegister { leaf: 1, subleaf: 0, register: |out| out.ecx, features: LEAF_1_ECX },
    CpuidRegister { leaf: 7, subleaf: 0, register: |out| out.ebx, features: LEAF_7_0_EBX },
    CpuidRegister { leaf: 7, subleaf: 0, register: |out| out.ecx, features: LEAF_7_0_ECX },
    CpuidRegister { leaf: 7, subleaf: 0, register: |out| out.edx, features: LEAF_7_0_EDX },
    CpuidRegister { leaf: 7, subleaf: 1, register: |out| out.eax, features: LEAF_7_1_EAX },
    CpuidRegister { leaf: 7, subleaf: 1, register: |out| out.edx, features: LEAF_7_1_EDX },
    CpuidRegister { leaf: 0xd, subleaf: 1, register: |out| out.eax, features: LEAF_D_1_EAX },
    CpuidRegister { leaf: 0x8000_0001, subleaf: 0, register: |out| out.ecx, features: EXTENDED_1_ECX },
    CpuidRegister { leaf: 0x8000_0001, subleaf: 0, register: |out| out.edx, features: EXTENDED_1_EDX },
    CpuidRegister { leaf: 0x8000_0008, subleaf: 0, register: |out| out.ebx, features: EXTENDED_8_EBX },
];

const LEAF_1_EDX: &[Feature] = &[
    (0, "fpu", 0),
    (4, "tsc", 0),
    (8, "cx8", 0),
    (15, "cmov", 0),
    (19, "clflush", 0),
    (23, "mmx", 0),
    (24, "fxsr", 0),
    (25, "sse", 0),
    (26, "sse2", 0),
];

const LEAF_1_ECX: &[Feature] = &[
    (0, "pni", 0),
    (1, "pclmulqdq", 0),
    (9, "ssse3", 0),
    (12, "fma", AVX),
    (13, "cx16", 0),
    (19, "sse4_1", 0),
    (20, "sse4_2", 0),
    (22, "movbe", 0),
    (23, "popcnt", 0),
    (25, "aes", 0),
    // This is the OSXSAVE bit, which also shows that the kernel has enabled the feature.
    (27, "xsave", 0),
    (28, "avx", AVX),
    (29, "f16c", AVX),
    (30, "rdrand", 0),
];

const LEAF_7_0_EBX: &[Feature] = &[
    (0, FSGSBASE, 0),
    (3, "bmi1", 0),
    (5, "avx2", AVX),
    (8, "bmi2", 0),
    (11, "rtm", 0),
    (16, "avx512f", AVX_512),
    (17, "avx512dq", AVX_512),
    (18, "rdseed", 0),
    (19, "adx", 0),
    (21, "avx512ifma", AVX_512),
    (23, "clflushopt", 0),
    (24, "clwb", 0),
    (26, "avx512pf", AVX_512),
    (27, "avx512er", AVX_512),
    (28, "avx512cd", AVX_512),
    (29, "sha_ni", 0),
    (30, "avx512bw", AVX_512),
    (31, "avx512vl", AVX_512),
];

const LEAF_7_0_ECX: &[Feature] = &[
    (1, "avx512vbmi", AVX_512),
    // This is the `ospke` bit, which also shows that the kernel has enabled the feature.
    (4, "pku", 0),
    (5, "waitpkg", 0),
    (6, "avx512_vbmi2", AVX_512),
    (8, "gfni", 0),
    (9, "vaes", AVX),
    (10, "vpclmulqdq", AVX),
    (11, "avx512_vnni", AVX_512),
    (12, "avx512_bitalg", AVX_512),
    (14, "avx512_vpopcntdq", AVX_512),
    (22, "rdpid", 0),
    (27, "movdiri", 0),
    (28, "movdir64b", 0),
];

const LEAF_7_0_EDX: &[Feature] = &[
    (2, "avx512_4vnniw", AVX_512),
    (3, "avx512_4fmaps", AVX_512),
    (8, "avx512_vp2intersect", AVX_512),
    (14, "serialize", 0),
    (16, "tsxldtrk", 0),
    (22, "amx_bf16", AMX),
    (23, "avx512_fp16", AVX_512),
    (24, "amx_tile", AMX),
    (25, "amx_int8", AMX),
];

const LEAF_7_1_EAX: &[Feature] = &[
    (0, "sha512", AVX),
    (1, "sm3", AVX),
    (2, "sm4", AVX),
    (3, "rao_int", 0),
    (4, "avx_vnni", AVX),
    (5, "avx512_bf16", AVX_512),
    (7, "cmpccxadd", 0),
    (21, "amx_fp16", AMX),
    (23, "avx_ifma", AVX),
    (31, "movrs", 0),
];

const LEAF_7_1_EDX: &[Feature] = &[
    (4, "avx_vnni_int8", AVX),
    (5, "avx_ne_convert", AVX),
    (8, "amx_complex", AMX),
    (10, "avx_vnni_int16", AVX),
    (19, "avx10", AVX_512),
    (21, "apx", APX),
];

const LEAF_D_1_EAX: &[Feature] = &[(0, "xsaveopt", 0), (1, "xsavec", 0), (2, "xgetbv1", 0)];

const EXTENDED_1_ECX: &[Feature] = &[
    (0, "lahf_lm", 0),
    (5, "abm", 0),
    (6, "sse4a", 0),
    (7, "misalignsse", 0),
    (11, "xop", AVX),
    (16, "fma4", AVX),
    (21, "tbm", 0),
    (29, "mwaitx", 0),
];

const EXTENDED_1_EDX: &[Feature] = &[(27, "rdtscp", 0), (30, "3dnowext", 0), (31, "3dnow", 0)];

const EXTENDED_8_EBX: &[Feature] = &[(0, "clzero", 0), (4, "rdpru", 0)];

/// A feature that the kernel must confirm, because its instructions fault if it is disabled in the kernel.
const FSGSBASE: &str = "fsgsbase";

/// Returns the sorted names of the features that programs can use here, given the state components that the kernel has
/// enabled.
pub(super) fn usable_features(enabled: u64) -> Vec<String> {
    let is_usable = |name: &str| name != FSGSBASE || xcr0::is_fsgsbase_enabled();
    let mut names = Vec::new();
    for entry in &FEATURE_TABLE {
        let bits = entry.read();
        for (bit, name, state) in entry.features {
            if bits >> bit & 1 == 1 && state & !enabled == 0 && is_usable(name) {
                names.push((*name).to_owned());
            }
        }
    }
    names.sort_unstable();
    names
}

/// Returns whether a `/proc/cpuinfo` flag is a feature that user programs can use.
pub(super) fn is_user_feature(name: &str) -> bool {
    FEATURE_TABLE.iter().flat_map(|entry| entry.features).any(|(_, known, _)| *known == name)
}

/// Returns the selected features as a bit for each row of the table. Nodes compare these sets, so a change of the table
/// needs a new `FAMILY_PROTOCOL_VERSION`.
#[must_use]
pub fn feature_bits(is_selected: impl Fn(&str) -> bool) -> u128 {
    let names = FEATURE_TABLE.iter().flat_map(|entry| entry.features).map(|(_, name, _)| name);
    names.enumerate().map(|(index, name)| u128::from(is_selected(name)) << index).sum()
}

/// Formats a short summary of features: well-known ones first, omitting extensions of a feature that is already named.
#[must_use]
pub fn summarize_features(flags: &[String]) -> String {
    let has = |wanted: &str| flags.iter().any(|flag| flag == wanted);
    let is_extension =
        |flag: &str| EXTENSION_PREFIXES.iter().any(|(first, part)| flag.starts_with(part) && has(first));
    let known = MAIN_FEATURES.into_iter().filter(|flag| has(flag));
    let others =
        flags.iter().map(String::as_str).filter(|flag| !MAIN_FEATURES.contains(flag) && !is_extension(flag));
    let all: Vec<&str> = known.chain(others).collect();
    let shown = all[..all.len().min(SUMMARY_FEATURES_MAX)].join(", ");
    match all.len().saturating_sub(SUMMARY_FEATURES_MAX) {
        0 => shown,
        more => format!("{shown} and {more} more features"),
    }
}

/// Returns the `flags` of `/proc/cpuinfo`, or none if the file cannot be read.
pub(super) fn cpuinfo_flags() -> Vec<String> {
    let text = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("flags")).unwrap_or_default();
    line.trim_start_matches(['\t', ' ', ':']).split_whitespace().map(Into::into).collect()
}

impl CpuidRegister {
    fn read(&self) -> u32 {
        // Check the maximum leaf first: for higher leaves, Intel CPUs return the data of the highest one.
        let max_leaf = __cpuid(self.leaf & EXTENDED_LEAF_BASE).eax;
        if max_leaf < self.leaf
            || self.leaf == STRUCTURED_LEAF && __cpuid_count(STRUCTURED_LEAF, 0).eax < self.subleaf
        {
            return 0;
        }
        (self.register)(__cpuid_count(self.leaf, self.subleaf))
    }
}

/// The best-known CPU features, newest first. A summary of features names these before any others.
const MAIN_FEATURES: [&str; 5] = ["amx_tile", "avx512f", "avx2", "avx", "fma"];

/// Pairs of a base feature and the prefix of its extensions, which a summary omits if it names the base.
const EXTENSION_PREFIXES: [(&str, &str); 2] = [("amx_tile", "amx_"), ("avx512f", "avx512")];

const SUMMARY_FEATURES_MAX: usize = 4;

/// Number of the first extended `cpuid` leaf.
const EXTENDED_LEAF_BASE: u32 = 0x8000_0000;
/// The structured feature leaf, which reports its own number of subleaves.
const STRUCTURED_LEAF: u32 = 7;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cpu::CpuFeatures;

    #[test]
    fn sse2_and_an_xsave_area_are_detected() {
        let cpu = CpuFeatures::detect();
        assert!(cpu.flags.iter().any(|flag| flag == "sse2") && cpu.xsave_bytes >= 512);
    }

    #[test]
    fn detected_features_match_cpuinfo() {
        let (listed, offered) = (cpuinfo_flags(), CpuFeatures::detect().flags);
        let known: Vec<&String> = listed.iter().filter(|flag| is_user_feature(flag)).collect();
        assert!(known.len() > 10, "{listed:?}");
        for flag in known {
            assert!(offered.contains(flag), "{flag} is in /proc/cpuinfo but was not detected: {offered:?}");
        }
        for kernel_only in
            ["pti", "svm", "vmx", "hypervisor", "cr8_legacy", "cpuid_fault", "pcid", "smap", "nx"]
        {
            assert!(!is_user_feature(kernel_only), "{kernel_only}");
        }
    }

    #[test]
    fn flags_that_cpuinfo_does_not_list_can_be_removed() {
        let mut all = CpuFeatures::detect();
        all.flags.push("of_a_later_processor".into());
        let (sent, listed) = (all.only_listed_in_cpuinfo().flags, cpuinfo_flags());
        assert!(!sent.is_empty() && sent.iter().all(|flag| listed.contains(flag)), "{sent:?}");
    }

    #[test]
    fn features_disabled_by_the_kernel_are_not_offered() {
        let without = usable_features(0b11);
        assert!(without.iter().all(|name| !name.starts_with("avx") && name != "fma"), "{without:?}");
    }

    #[test]
    fn well_known_features_come_first() {
        let summary = |flags: &str| summarize_features(&flags.split(' ').map(Into::into).collect::<Vec<_>>());
        assert_eq!(summary("sse2 sse4_2"), "sse2, sse4_2");
        assert_eq!(summary("adx avx2 avx512bw avx512f avx512vl"), "avx512f, avx2, adx");
        assert_eq!(summary("avx512_vp2intersect"), "avx512_vp2intersect");
        assert_eq!(summary("aes avx bmi1 bmi2 fma movbe"), "avx, fma, aes, bmi1 and 2 more features");
    }

    #[test]
    fn each_feature_is_in_the_table_once() {
        let mut names: Vec<&str> =
            FEATURE_TABLE.iter().flat_map(|entry| entry.features).map(|(_, name, _)| *name).collect();
        let all = names.len();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), all);
        assert!(FEATURE_TABLE.iter().all(|entry| entry.features.is_sorted_by_key(|(bit, _, _)| *bit)));
    }
}
