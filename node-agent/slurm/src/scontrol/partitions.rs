//! `scontrol show partition`. A setting that homing lacks has Slurm's default, because portals read them all.

use std::collections::BTreeMap;

use cluster::queue::{SubmissionRules, WHOLE_CLUSTER_PARTITION};
use itertools::Itertools;
use machine::exit::Failure;
use protocol::api::details::{ClusterCapacity, NodeDetails};

use super::record;
use crate::columns::one_field;
use crate::values::{format_long_time, format_memory};
use crate::{refusal, sinfo};

/// Returns the records of all partitions, or of the one with this name.
pub(super) fn show(
    capacity: &ClusterCapacity,
    name: Option<&str>,
    is_one_line: bool,
) -> Result<String, Failure> {
    let text: String = sinfo::partitions(capacity)
        .filter(|(partition, _)| name.is_none_or(|name| name == *partition))
        .map(|(partition, nodes)| record(&describe(partition, &nodes, &capacity.rules), is_one_line))
        .collect();
    match name {
        Some(name) if text.is_empty() => Err(refusal(format!("Partition {name} not found"))),
        _ => Ok(text),
    }
}

fn describe(name: &str, nodes: &[&NodeDetails], rules: &SubmissionRules) -> Vec<String> {
    let is_default = if name == WHOLE_CLUSTER_PARTITION { "YES" } else { "NO" };
    let default_time = rules.default_time_limit_ms.map_or("NONE".to_owned(), format_long_time);
    let max_time = rules.longest_time_limit_ms.map_or("UNLIMITED".to_owned(), format_long_time);
    let names = nodes.iter().map(|node| one_field(&node.name, &[' '])).join(",");
    let (count, cores) = (nodes.len(), nodes.iter().map(|node| u64::from(node.cores)).sum::<u64>());
    // Like `sinfo`, count only whole MiB of each node.
    let mebibytes: u64 = nodes.iter().map(|node| node.memory_bytes >> 20).sum();
    let memory = format_memory(mebibytes.saturating_mul(1 << 20));
    let mut devices = BTreeMap::<&str, u64>::new();
    for (resource, amount) in nodes.iter().flat_map(|node| &node.devices) {
        *devices.entry(resource.as_str()).or_default() += u64::from(*amount);
    }
    let devices = devices.iter().map(|(resource, amount)| format!(",gres/{resource}={amount}")).join("");
    vec![
        format!("PartitionName={}", one_field(name, &[' '])),
        "AllowGroups=ALL AllowAccounts=ALL AllowQos=ALL".to_owned(),
        format!("AllocNodes=ALL Default={is_default} QoS=N/A"),
        format!("DefaultTime={default_time} DisableRootJobs=NO ExclusiveUser=NO GraceTime=0 Hidden=NO"),
        format!("MaxNodes=UNLIMITED MaxTime={max_time} MinNodes=0 LLN=NO MaxCPUsPerNode=UNLIMITED"),
        format!("Nodes={}", if nodes.is_empty() { "(null)" } else { names.as_str() }),
        "PriorityJobFactor=1 PriorityTier=1 RootOnly=NO ReqResv=NO OverSubscribe=NO".to_owned(),
        "OverTimeLimit=NONE PreemptMode=OFF".to_owned(),
        format!("State=UP TotalCPUs={cores} TotalNodes={count} SelectTypeParameters=NONE"),
        "JobDefaults=(null)".to_owned(),
        "DefMemPerNode=UNLIMITED MaxMemPerNode=UNLIMITED".to_owned(),
        format!("TRES=cpu={cores},mem={memory},node={count},billing={cores}{devices}"),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_is_a_partition_with_the_sums_of_its_nodes() {
        let node = |name: &str| NodeDetails {
            name: name.to_owned(),
            is_reachable: true,
            is_drained: false,
            cores: 2,
            free_cores: 2,
            memory_bytes: (1 << 30) + 4096,
            devices: [("gpu".to_owned(), 1)].into(),
            devices_held: BTreeMap::new(),
        };
        let rules = SubmissionRules {
            default_time_limit_ms: None,
            longest_time_limit_ms: Some(3_600_000),
            labels: [("big".to_owned(), ["a", "c"].map(String::from).into())].into(),
        };
        let capacity = ClusterCapacity { name: "lab".into(), nodes: ["c", "b", "a"].map(node).into(), rules };
        assert_eq!(show(&capacity, None, true).unwrap().lines().count(), 2);
        let text = show(&capacity, Some("big"), true).unwrap();
        let resources = "TRES=cpu=4,mem=2G,node=2,billing=4,gres/gpu=2";
        for setting in ["Default=NO", "MaxTime=01:00:00", "Nodes=a,c", resources] {
            assert!(text.split_whitespace().any(|word| word == setting), "{setting}: {text}");
        }
        assert!(show(&capacity, Some("small"), true).is_err());
    }
}
