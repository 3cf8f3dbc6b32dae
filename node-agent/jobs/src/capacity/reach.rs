//! Decides to which nodes a task could migrate from its home, as far as their machines are concerned.

use std::sync::LazyLock;

use cluster::queue::JobSpec;
use migration::cpu::{MicroarchLevel, TUNABLES, feature_bits};
use transport::NodeId;

use super::NodeCapacity;

/// The needs of one job's tasks with one home.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reach {
    home: NodeId,
    cpu_features: u128,
    cannot_leave: bool,
    runs_other_version: bool,
}

impl Reach {
    pub(super) fn new(home: NodeId, spec: &JobSpec, nodes: &[NodeCapacity]) -> Reach {
        static BY_LEVEL: LazyLock<[(MicroarchLevel, u128); 2]> = LazyLock::new(|| {
            MicroarchLevel::ALL.map(|level| (level, feature_bits(|name| level.includes(name))))
        });
        let home_node = nodes.iter().find(|node| node.id == home);
        let resources = home_node.map(|node| node.resources).unwrap_or_default();
        let baseline = cpu_baseline(spec);
        let allowed =
            BY_LEVEL.iter().find(|(level, _)| Some(*level) == baseline).map_or(u128::MAX, |(_, bits)| *bits);
        Reach {
            home,
            cpu_features: resources.cpu_features & allowed,
            cannot_leave: resources.cannot_send,
            runs_other_version: home_node.is_some_and(|node| node.runs_other_version),
        }
    }

    pub(super) fn includes(&self, node: &NodeCapacity) -> bool {
        self.obstacle(node).is_none()
    }

    /// Returns a sentence to append to a reason for waiting, which names those of `nodes` that are out of reach.
    pub(super) fn describe_others<'a>(&self, nodes: impl Iterator<Item = &'a NodeCapacity>) -> String {
        let others: Vec<_> =
            nodes.filter_map(|node| Some((self.obstacle(node)?, node.name.as_str()))).collect();
        let sentence = |obstacle: &str| {
            let mut names: Vec<&str> =
                others.iter().filter(|(own, _)| *own == obstacle).map(|(_, name)| *name).collect();
            if names.len() > NAMED_NODES_MAX {
                names.splice(NAMED_NODES_MAX.., ["others"]);
            }
            (!names.is_empty()).then(|| format!("; it cannot migrate to {}: {obstacle}", names.join(", ")))
        };
        [VERSION, SELF_TEST, CPU_FEATURES].into_iter().filter_map(sentence).collect()
    }

    fn obstacle(&self, node: &NodeCapacity) -> Option<&'static str> {
        match node.resources {
            _ if node.id == self.home => None,
            _ if node.runs_other_version != self.runs_other_version => Some(VERSION),
            resources if self.cannot_leave || resources.cannot_host => Some(SELF_TEST),
            resources => (self.cpu_features & resources.lacking_cpu_features != 0).then_some(CPU_FEATURES),
        }
    }
}

/// Returns the level that a job was submitted for with `--cpu-baseline`.
pub(crate) fn cpu_baseline(spec: &JobSpec) -> Option<MicroarchLevel> {
    let (_, tunables) = spec.setting.env.iter().rfind(|(key, _)| key == TUNABLES.as_bytes())?;
    MicroarchLevel::from_tunables(tunables)
}

const VERSION: &str = "its home runs another version of homing";
const SELF_TEST: &str = "a self-test has failed there or at its home, see homing doctor";
const CPU_FEATURES: &str = "CPU features are missing, submit with --cpu-baseline or --home any";

const NAMED_NODES_MAX: usize = 4;
