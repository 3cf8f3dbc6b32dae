use machine::exit::ExitCode;

use super::*;

fn cpu(flags: &[&str], xsave_bytes: u32, xfeatures: u64) -> CpuFeatures {
    CpuFeatures { flags: flags.iter().map(|&flag| flag.into()).collect(), xsave_bytes, xfeatures }
}

fn needs() -> ResourceNeeds {
    let cpu = cpu(&["avx", "sse"], 832, 7);
    ResourceNeeds { memory_bytes: 100 << 20, processes: 1, threads: 2, uid: 1000, nice: 0, cpu }
}

fn capacity() -> HostingCapacity {
    let cpu = cpu(&["sse", "avx", "avx2"], 2432, 0xe7);
    HostingCapacity { cpu_features: cpu, memory_free_bytes: 164 << 20, hosted_families: 0, allow_root: false }
}

#[test]
fn node_that_meets_all_needs_accepts() {
    assert_eq!(check_admission(&needs(), &capacity()), []);
    let root = ResourceNeeds { uid: 0, ..needs() };
    assert_eq!(check_admission(&root, &HostingCapacity { allow_root: true, ..capacity() }), []);
}

#[test]
fn a_node_takes_the_1024th_family_and_no_more() {
    assert_eq!(check_admission(&needs(), &HostingCapacity { hosted_families: 1023, ..capacity() }), []);
    assert_eq!(
        check_admission(&needs(), &HostingCapacity { hosted_families: 1024, ..capacity() }),
        [Refusal::Families]
    );
}

#[test]
fn each_refusal_has_its_message_and_exit_code() {
    let check = |needs: ResourceNeeds, capacity: HostingCapacity| match check_admission(&needs, &capacity)
        .as_slice()
    {
        [one] => (one.exit_code(), one.to_string()),
        other => panic!("{other:?}"),
    };
    let (code, text) = check(ResourceNeeds { uid: 0, ..needs() }, capacity());
    assert_eq!((code, text.as_str()), (ExitCode::NotAllowed, "the node accepts no processes of uid 0"));
    let (code, text) = check(ResourceNeeds { cpu: cpu(&["amx_tile"], 0, 0), ..needs() }, capacity());
    assert_eq!((code, text.as_str()), (ExitCode::Refused, "the node's CPU lacks amx_tile"));
    let (code, text) = check(ResourceNeeds { cpu: cpu(&[], 0, 0x2_0000), ..needs() }, capacity());
    assert!(code == ExitCode::Refused && text.contains("AMX"), "{text}");
    let (code, text) = check(ResourceNeeds { memory_bytes: (100 << 20) + 1, ..needs() }, capacity());
    assert_eq!(
        (code, text.as_str()),
        (ExitCode::Refused, "the node has 164 MiB free, the program needs 165 MiB")
    );
    let (code, _) = check(ResourceNeeds { threads: 4097, ..needs() }, capacity());
    assert_eq!(code, ExitCode::Refused);
    let (code, _) = check(needs(), HostingCapacity { hosted_families: GUEST_FAMILIES_MAX, ..capacity() });
    assert_eq!(code, ExitCode::Refused);
}

/// Covers every pair of features that a program may use, with the node lacking none, one or both of them.
#[test]
fn compatibility_of_every_pair_of_flags() {
    let all = migration::cpu::CpuFeatures::detect();
    assert!(all.flags.len() > 20, "{:?}", all.flags);
    let pairs = || {
        let flags = all.flags.iter().enumerate();
        flags.flat_map(|(at, one)| all.flags[at + 1..].iter().map(move |other| [one, other]))
    };
    for used in pairs() {
        let cpu = CpuFeatures { flags: used.map(Clone::clone).to_vec(), ..all.clone() };
        let needs = ResourceNeeds { cpu, ..needs() };
        // Two unrelated features represent all the others.
        let others: Vec<&String> = all.flags.iter().filter(|flag| !used.contains(flag)).take(2).collect();
        for absent in [vec![], vec![used[0]], vec![used[1]], used.to_vec(), others.clone()] {
            let flags = used.into_iter().chain(others.iter().copied());
            let flags = flags.filter(|flag| !absent.contains(flag)).cloned().collect();
            let capacity =
                HostingCapacity { cpu_features: CpuFeatures { flags, ..all.clone() }, ..capacity() };
            let missing: Vec<String> =
                used.into_iter().filter(|flag| absent.contains(flag)).cloned().collect();
            let refusals = check_admission(&needs, &capacity);
            match missing.is_empty() {
                true => assert_eq!(refusals, []),
                false => assert_eq!(refusals, [Refusal::CpuFlags { missing }]),
            }
        }
    }
}

/// Covers every combination of XSAVE state components, and a range of XSAVE area sizes.
#[test]
fn compatibility_of_every_pair_of_state_layouts() {
    let capacity = |cpu| {
        check_admission(
            &ResourceNeeds { cpu: self::cpu(&[], 832, 7), ..needs() },
            &HostingCapacity { cpu_features: cpu, ..capacity() },
        )
    };
    for bits in 0..1 << 10 {
        let missing = 7 & !bits;
        let refusals = capacity(cpu(&[], 832, bits));
        match missing {
            0 => assert_eq!(refusals, []),
            components => assert_eq!(refusals, [Refusal::CpuState { components }]),
        }
    }
    // The size does not matter, because registers are converted to the other CPU's layout.
    for size in (512..1200).step_by(8) {
        assert_eq!(capacity(cpu(&[], size, 7)), []);
    }
}

/// Nodes of older versions also require these kernel-only features, because `/proc/cpuinfo` lists them.
#[test]
fn kernel_only_features_do_not_cause_a_refusal() {
    let flags = ["avx", "cr8_legacy", "hypervisor", "nx", "pti", "sse", "svm", "vmmcall"];
    // The state includes the MPX bounds registers, which kernels have not enabled for years.
    let needs = ResourceNeeds { cpu: cpu(&flags, 2696, 0x1f), ..needs() };
    assert_eq!(check_admission(&needs, &capacity()), []);
}

#[test]
fn fix_suggests_a_cpu_baseline_if_one_would_help() {
    let fix = |flags: &[&str]| {
        let missing = flags.iter().map(|&flag| flag.into()).collect();
        Refusal::CpuFlags { missing }.reason().fix.unwrap_or_default()
    };
    assert!(fix(&["avx512f", "clzero", "sse4a"]).ends_with("--cpu-baseline x86-64-v3"));
    assert!(fix(&["avx2", "avx512f"]).ends_with("--cpu-baseline x86-64-v2"));
    assert!(fix(&["avx2", "popcnt"]).ends_with("newer CPU"));
}

#[test]
fn reserved_resources_are_not_offered() {
    let reserving = |cpu_flags: &[&str], guest_memory_bytes| WithheldResources {
        hidden_cpu_flags: cpu_flags.iter().map(|&flag| flag.into()).collect(),
        memory_limit_bytes: guest_memory_bytes,
    };
    let offered = |reserve: WithheldResources, guests_bytes| {
        check_admission(&needs(), &reserve.capacity_for_guests(capacity(), guests_bytes))
    };
    assert_eq!(offered(reserving(&[], None), u64::MAX), []);
    assert_eq!(offered(reserving(&["avx2", "amx_tile"], Some(100 << 20)), 0), []);
    let missing = vec!["avx".to_owned()];
    assert_eq!(offered(reserving(&["avx"], None), 0), [Refusal::CpuFlags { missing }]);
    for (limit_bytes, guests_bytes) in [(99 << 20, 0), (150 << 20, 51 << 20), (0, u64::MAX)] {
        let refusals = offered(reserving(&[], Some(limit_bytes)), guests_bytes);
        assert!(matches!(refusals.as_slice(), [Refusal::Memory { .. }]), "{refusals:?}");
    }
}

#[test]
fn family_memory_limit_follows_the_guest_limit() {
    let offered = WithheldResources { memory_limit_bytes: Some(100 << 20), ..WithheldResources::default() };
    assert_eq!(offered.family_memory_limit(1 << 40), 164 << 20);
    assert_eq!(WithheldResources::default().family_memory_limit(1000), 900);
}

#[test]
fn huge_memory_need_does_not_overflow() {
    let all = ResourceNeeds { memory_bytes: u64::MAX, ..needs() };
    assert!(matches!(check_admission(&all, &capacity()).as_slice(), [Refusal::Memory { .. }]));
}
