//! Load balancing takes no space in `/dev/shm` that the programs would not have used.

use crate::workers::observe::{guest_of, homing_output, wait_until};
use crate::workers::shell::{ONE_CORE, Shell, cluster};

pub(crate) fn sparse_shared_memory_stays_sparse() {
    let lab = cluster(2, ONE_CORE);
    lab.node(1).run(&["mount", "-t", "tmpfs", "-o", "size=64m,mode=1777", "small", "/dev/shm"]).unwrap();
    for (case, event) in [("at-home", "can be reserved in /dev/shm"), ("away", "came home by itself")] {
        let shell = Shell::new(&lab, case);
        shell.write("worker.py", WORKER);
        if case == "at-home" {
            shell.write("map", "");
        }
        let run = shell.start("homing run -- sh -c 'seq 3 | xargs -P3 -n1 python3 worker.py'");
        let workers = ["1", "2", "3"].map(|name| shell.pid(name));
        if case == "away" {
            wait_until(&lab, "a worker to leave", || {
                workers.iter().any(|&pid| guest_of(&lab, pid).is_some())
            });
            shell.write("map", "");
        }
        wait_until(&lab, event, || homing_output(&lab, &["events"]).contains(event));
        shell.run("sh -c 'head -c 60M /dev/zero >/dev/shm/other && rm /dev/shm/other'");
        shell.finish(run);
        shell.wait_for_empty_guests();
    }
}

/// Computes, and maps a sparse file once the file `map` exists.
const WORKER: &str = r#"
import mmap, os, pathlib, sys

def compute_until(name):
    while not os.path.exists(name):
        sum(range(3_000_000))

pathlib.Path(f"{sys.argv[1]}.pid").write_text(f"{os.getpid()}\n")
compute_until("map")
file = os.open("/dev/shm", os.O_RDWR | os.O_TMPFILE)
os.ftruncate(file, 8 << 20)
memory = mmap.mmap(file, 0)
memory[0] = 1
compute_until("stop")
"#;
