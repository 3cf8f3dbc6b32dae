//! Detects a machine's GPUs, and builds the environment variables that give a task its devices.

use std::fs;
use std::path::Path;

use cluster::queue::{Devices, GPU_RESOURCE, OsBytes};

/// The GPUs that a machine's drivers list.
#[derive(Debug, PartialEq, Eq)]
pub enum Gpus {
    /// NVIDIA GPUs.
    Nvidia {
        /// Their UUIDs, which stay valid when a card is added, in the order of the PCI bus. If the driver does not know
        /// all of them yet, their indices.
        ids: Vec<String>,
        /// Whether a GPU is partitioned with MIG, so that CUDA's indices do not count whole GPUs.
        has_partitions: bool,
        /// Whether the machine has AMD GPUs too, which declared IDs may mean.
        has_amd: bool,
    },
    /// This number of AMD GPUs.
    Amd(usize),
    /// No driver lists a GPU.
    Unknown,
}

impl Gpus {
    /// Finds the machine's NVIDIA GPUs or, if it has none, its AMD GPUs. `root` is normally `/`.
    #[must_use]
    pub fn detect(root: &Path) -> Gpus {
        let amd = read_each(&root.join("sys/class/kfd/kfd/topology/nodes"), "properties");
        let amd =
            amd.iter().filter(|text| value_of(text, "simd_count ").is_some_and(|count| count != "0")).count();
        let mut nvidia = read_each(&root.join("proc/driver/nvidia/gpus"), "information");
        nvidia.retain(|text| value_of(text, "GPU Excluded:") != Some("Yes"));
        if !nvidia.is_empty() {
            // The driver prints question marks for a GPU that it has not initialised.
            let uuid =
                |text| value_of(text, "GPU UUID:").filter(|uuid| !uuid.contains('?')).map(str::to_owned);
            let uuids: Option<Vec<String>> = nvidia.iter().map(|text| uuid(text)).collect();
            let gpus =
                fs::read_dir(root.join("proc/driver/nvidia/capabilities")).into_iter().flatten().flatten();
            let has_partitions =
                gpus.into_iter().any(|gpu| !read_each(&gpu.path().join("mig"), "access").is_empty());
            return Gpus::Nvidia {
                ids: uuids.unwrap_or_else(|| indices(nvidia.len())),
                has_partitions,
                has_amd: amd > 0,
            };
        }
        if amd == 0 { Gpus::Unknown } else { Gpus::Amd(amd) }
    }

    /// Returns the IDs under which the queue assigns these GPUs.
    #[must_use]
    pub fn ids(&self) -> Vec<String> {
        match self {
            Gpus::Nvidia { ids, .. } => ids.clone(),
            Gpus::Amd(count) => indices(*count),
            Gpus::Unknown => Vec::new(),
        }
    }

    /// Returns the variables that select the `assigned` GPUs, of which the first lists them. Frameworks refuse those of
    /// two vendors side by side.
    fn variables(&self, assigned: &[String]) -> Vec<(&'static str, String)> {
        let list = assigned.join(",");
        match self {
            Gpus::Nvidia { ids, has_partitions, has_amd }
                if !has_amd || assigned.iter().all(|id| ids.contains(id)) =>
            {
                // Some frameworks accept only numbers.
                let index = |id| ids.iter().position(|known| known == id).map(|index| index.to_string());
                let numbers: Option<Vec<String>> = assigned.iter().map(index).collect();
                let list = numbers.filter(|_| !has_partitions).map_or(list, |numbers| numbers.join(","));
                vec![(CUDA_DEVICES, list), ("CUDA_DEVICE_ORDER", "PCI_BUS_ID".into())]
            }
            Gpus::Amd(_) => vec![(ROCR_DEVICES, list)],
            // Without the last one, HIP would apply CUDA's list to the devices that ROCr has selected and renumbered.
            Gpus::Nvidia { .. } | Gpus::Unknown => {
                vec![
                    (CUDA_DEVICES, list.clone()),
                    (ROCR_DEVICES, list),
                    (HIP_DEVICES, indices(assigned.len()).join(",")),
                ]
            }
        }
    }
}

fn indices(count: usize) -> Vec<String> {
    (0..count).map(|index| index.to_string()).collect()
}

/// Reads the file `name` in each subdirectory of `dir`, in the order of their names.
fn read_each(dir: &Path, name: &str) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut paths: Vec<_> = entries.map(|entry| entry.path().join(name)).collect();
    paths.sort();
    paths.iter().filter_map(|path| fs::read_to_string(path).ok()).collect()
}

fn value_of<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(key)).map(str::trim)
}

/// Changes a task's environment so that it uses the `devices` that it holds. `gpus` is called if they include any.
pub(crate) fn select(env: &mut Vec<(OsBytes, OsBytes)>, devices: &Devices, gpus: impl Fn() -> Gpus) {
    for (name, ids) in devices {
        set(env, &format!("HOMING_RESOURCE_{}", name.to_ascii_uppercase()), &ids.join(","));
        if name == GPU_RESOURCE {
            env.retain(|(key, _)| {
                [CUDA_DEVICES, ROCR_DEVICES, HIP_DEVICES].iter().all(|name| name.as_bytes() != key)
            });
            let variables = gpus().variables(ids);
            variables.iter().for_each(|(name, value)| set(env, name, value));
            if env.iter().any(|(key, _)| key == b"SLURM_JOB_ID")
                && let Some((_, list)) = variables.first()
            {
                set(env, "SLURM_JOB_GPUS", list);
            }
        }
    }
}

/// Changes the environment of a task that holds no GPU, so that it does not use another task's.
pub(crate) fn hide_gpus(env: &mut Vec<(OsBytes, OsBytes)>) {
    set(env, CUDA_DEVICES, "");
    set(env, ROCR_DEVICES, "");
}

fn set(env: &mut Vec<(OsBytes, OsBytes)>, name: &str, value: &str) {
    env.retain(|(key, _)| key != name.as_bytes());
    env.push((name.into(), value.into()));
}

const CUDA_DEVICES: &str = "CUDA_VISIBLE_DEVICES";
const ROCR_DEVICES: &str = "ROCR_VISIBLE_DEVICES";
const HIP_DEVICES: &str = "HIP_VISIBLE_DEVICES";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpus_are_detected_from_the_files_of_their_drivers() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        assert!(Gpus::detect(root.path()).ids().is_empty());
        for (node, simds) in [(0, 0), (1, 440), (2, 440)] {
            let text = format!("cpu_cores_count 0\nsimd_count {simds}\n");
            write(&format!("sys/class/kfd/kfd/topology/nodes/{node}/properties"), &text);
        }
        assert_eq!(Gpus::detect(root.path()).ids(), ["0", "1"]);
        let variables = |id: &str| {
            let mut env = vec![(HIP_DEVICES.into(), "7".into())];
            select(&mut env, &Devices::from([("gpu".into(), vec![id.into()])]), || Gpus::detect(root.path()));
            let pairs = env.into_iter().map(|(key, value)| [key, value].join(&b'='));
            String::from_utf8(pairs.collect::<Vec<_>>().join(&b' ')).unwrap()
        };
        assert_eq!(variables("1"), "HOMING_RESOURCE_GPU=1 ROCR_VISIBLE_DEVICES=1");
        let nvidia = |bus: &str, uuid: &str| {
            let text = format!("Model: \t\t Tesla\nGPU UUID: \t {uuid}\n");
            write(&format!("proc/driver/nvidia/gpus/0000:{bus}:00.0/information"), &text);
        };
        nvidia("3b", "GPU-b2");
        nvidia("1a", "GPU-a1");
        nvidia("2c", "GPU-c3\nGPU Excluded:\t Yes");
        assert_eq!(Gpus::detect(root.path()).ids(), ["GPU-a1", "GPU-b2"]);
        assert_eq!(
            variables("GPU-b2"),
            "HOMING_RESOURCE_GPU=GPU-b2 CUDA_VISIBLE_DEVICES=1 CUDA_DEVICE_ORDER=PCI_BUS_ID"
        );
        assert!(variables("1").contains(" ROCR_VISIBLE_DEVICES=1 "));
        assert!(variables("MIG-9").contains("CUDA_VISIBLE_DEVICES=MIG-9 "));
        write("proc/driver/nvidia/capabilities/gpu0/mig/gi1/access", "");
        assert!(variables("GPU-b2").contains("CUDA_VISIBLE_DEVICES=GPU-b2 "));
        nvidia("5e", "GPU-????");
        assert_eq!(Gpus::detect(root.path()).ids(), ["0", "1", "2"]);
    }
}
