//! Workers that see the changes of a file through a mapping stay at home, or come back.

use cluster_tests::lab::{Backend, Lab};
use cluster_tests::support::restart_agents;

use crate::workers::observe::{guest_of, homing_output, wait_until};
use crate::workers::programs;
use crate::workers::shell::{NO_BALANCING, ONE_CORE, Shell, cluster};

pub(crate) fn private_mappings_of_changing_files_stay_current() {
    let lab = cluster(2, ONE_CORE);
    for case in ["grows", "mapped-early", "mapped-late"] {
        let shell = Shell::new(&lab, case);
        shell.write("workers.py", WORKERS);
        let run = shell.start(&format!("homing run -- python3 workers.py {case}"));
        let workers = ["1", "2", "3"].map(|name| shell.pid(name));
        wait_until(&lab, "a worker to leave", || workers.iter().any(|&pid| guest_of(&lab, pid).is_some()));
        assert_eq!(shell.finish(run), "[0, 0, 0]");
        shell.wait_for_empty_guests();
    }

    let shell = Shell::new(&lab, "not-spread");
    shell.write("workers.py", WORKERS);
    let run =
        shell.start("sh -c 'for n in 1 2 3; do homing run --alone -- python3 workers.py $n & done; wait'");
    let workers = ["1", "2", "3"].map(|name| shell.pid(name));
    wait_until(&lab, "a program to leave", || workers.iter().any(|&pid| guest_of(&lab, pid).is_some()));
    assert_eq!(shell.finish(run), "...");
    shell.wait_for_empty_guests();

    let shell = Shell::new(&lab, "mapped-at-home");
    shell.write("workers.py", WORKERS);
    let run = shell.start("homing run -- python3 workers.py written");
    wait_until(&lab, "a refusal", || {
        homing_output(&lab, &["events"]).contains("a private mapping of a file")
    });
    assert_eq!(shell.finish(run), "[0, 0, 0]");
    shell.wait_for_empty_guests();
}

/// Root has no CAP_LEASE in a container. The writer keeps the file's size and time, so only a lease can reveal it.
pub(crate) fn a_writer_waits_for_the_reader_of_a_mapping(backend: Backend) {
    let lab = Lab::new(backend, 2).unwrap();
    lab.start_balancing(NO_BALANCING).unwrap();
    programs::install(lab.node(1));
    let shell = Shell::new(&lab, "leased");
    shell.write("reader.py", READER);
    let run = shell.start("homing run -- python3 reader.py");
    shell.migrate(shell.pid("reader"), "n2");
    shell.write("moved", "");
    shell.pid("fetched");
    shell.run("sh -c 'touch -r data time; printf b 1<>data; touch -r time data'");
    assert_eq!(shell.finish(run), "a b");
}

/// A manual move accepts stale pages in a private mapping, but only until the user leaves the family to load balancing.
pub(crate) fn an_unpinned_reader_sees_the_changes_of_its_private_mapping() {
    let lab = cluster(2, ONE_CORE);
    change_the_file_of_an_unpinned_reader(&lab, "unpinned");
    restart_agents(&lab, 2..=2, &[], &[("HOMING_FAIL", "kernel:old")]);
    change_the_file_of_an_unpinned_reader(&lab, "old-kernel");
}

fn change_the_file_of_an_unpinned_reader(lab: &Lab, name: &str) {
    let shell = Shell::new(lab, name);
    shell.write("reader.py", &READER.replace("ACCESS_READ", "ACCESS_COPY"));
    let run = shell.start("homing run -- python3 reader.py");
    shell.migrate(shell.pid("reader"), "n2");
    shell.write("moved", "");
    shell.run(&format!("homing unpin {}", shell.pid("fetched")));
    let locks = r#"sh -c 'grep "LEASE.*:$(stat -c %i data) " /proc/locks; true'"#;
    wait_until(lab, "a lease on the file", || !shell.run(locks).is_empty());
    shell.run("sh -c 'printf b 1<>data'");
    assert_eq!(shell.finish(run), "a b");
}

const READER: &str = r"
import mmap, os, pathlib, time

def read_after(step, awaited):
    pathlib.Path(f'{step}.pid').write_text(f'{os.getpid()}\n')
    while not os.path.exists(awaited):
        time.sleep(0.02)
    return chr(mapped[0])

pathlib.Path('data').write_text('a')
mapped = mmap.mmap(os.open('data', os.O_RDONLY), 0, access=mmap.ACCESS_READ)
print(read_after('reader', 'moved'), read_after('fetched', 'stop'))
";

const WORKERS: &str = r"
import ctypes, mmap, multiprocessing, os, pathlib, sys

libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.POINTER(ctypes.c_char)

def map_file(number, flags, length):
    pathlib.Path(f'{number}.data').write_text('a')
    file = os.open(f'{number}.data', flags)
    return libc.mmap(None, ctypes.c_long(length), mmap.PROT_READ, mmap.MAP_PRIVATE, file, ctypes.c_long(0))

def work(number):
    pathlib.Path(f'{number}.pid').write_text(f'{os.getpid()}\n')
    while not os.path.exists('stop'):
        sum(range(3_000_000))
    mapped = early.get(number) or map_file(number, os.O_RDONLY, 4096 if sys.argv[1] == 'mapped-late' else 65536)
    assert mapped[0] == b'a'
    with open(f'{number}.data', 'a') as file:
        file.write('b')
    assert mapped[1] == b'b'

early_flags = {'written': os.O_RDWR, 'mapped-early': os.O_RDONLY}.get(sys.argv[1])
early = {n: map_file(n, early_flags, 4096) for n in (1, 2, 3) if early_flags is not None}
if sys.argv[1].isdigit():
    work(sys.argv[1])
    sys.exit(print(end='.'))
workers = [multiprocessing.get_context('fork').Process(target=work, args=[n]) for n in (1, 2, 3)]
for worker in workers:
    worker.start()
for worker in workers:
    worker.join()
print([worker.exitcode for worker in workers])
";
