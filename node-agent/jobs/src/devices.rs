//! Detects a machine's GPUs, and builds the environment variables that give a task its devices.

use std::fs;
use std::path::Path;

use cluster::queue::{Devices, GPU_RESOURCE, OsBytes};

/// Returns the IDs of the machine's NVIDIA GPUs or, if it has none, of its AMD GPUs. `root` is normally `/`.
#[must_use]
pub fn detect_gpus(root: &Path) -> Vec<String> {
    // CUDA does not number devices in the driver's order, and a UUID also stays valid when a card is added.
    let nvidia = read_each(&root.join("proc/driver/nvidia/gpus"), "information");
    let uuids = nvidia.iter().filter_map(|text| value_of(text, "GPU UUID:"));
    // The driver prints question marks for a GPU that it has not initialised.
    let uuids: Vec<String> = uuids.filter(|uuid| !uuid.contains('?')).map(str::to_owned).collect();
    if !nvidia.is_empty() && uuids.len() == nvidia.len() {
        return uuids;
    }
    let amd = read_each(&root.join("sys/class/kfd/kfd/topology/nodes"), "properties");
    let amd = amd.iter().filter(|text| value_of(text, "simd_count ").is_some_and(|count| count != "0"));
    let count = if nvidia.is_empty() { amd.count() } else { nvidia.len() };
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

/// Returns the environment variables of a task that holds `devices`.
pub(crate) fn environment(devices: &Devices) -> Vec<(OsBytes, OsBytes)> {
    let mut variables = Vec::new();
    for (name, ids) in devices {
        variables.push((format!("HOMING_RESOURCE_{}", name.to_ascii_uppercase()), ids.join(",")));
        if name == GPU_RESOURCE {
            variables.push(("CUDA_VISIBLE_DEVICES".into(), ids.join(",")));
            variables.push(("ROCR_VISIBLE_DEVICES".into(), ids.join(",")));
            // Without this, HIP would apply CUDA's list to the devices that ROCr has already selected and renumbered.
            let renumbered: Vec<String> = (0..ids.len()).map(|index| index.to_string()).collect();
            variables.push(("HIP_VISIBLE_DEVICES".into(), renumbered.join(",")));
        }
    }
    variables.into_iter().map(|(key, value)| (key.into_bytes(), value.into_bytes())).collect()
}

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
        assert!(detect_gpus(root.path()).is_empty());
        for (node, simds) in [(0, 0), (1, 440), (2, 440)] {
            let text = format!("cpu_cores_count 0\nsimd_count {simds}\n");
            write(&format!("sys/class/kfd/kfd/topology/nodes/{node}/properties"), &text);
        }
        assert_eq!(detect_gpus(root.path()), ["0", "1"]);
        let nvidia = |bus: &str, uuid: &str| {
            let text = format!("Model: \t\t Tesla\nGPU UUID: \t {uuid}\n");
            write(&format!("proc/driver/nvidia/gpus/0000:{bus}:00.0/information"), &text);
        };
        nvidia("3b", "GPU-b2");
        nvidia("1a", "GPU-a1");
        assert_eq!(detect_gpus(root.path()), ["GPU-a1", "GPU-b2"]);
        nvidia("5e", "GPU-????");
        assert_eq!(detect_gpus(root.path()), ["0", "1", "2"]);
    }
}
