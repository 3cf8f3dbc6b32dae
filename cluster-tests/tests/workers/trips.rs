//! Workers whose accesses to shared memory would take too much of their time stay at home, or come back.

use cluster_tests::support::migrate_alone;

use crate::workers::families::EVALUATED_TICKS;
use crate::workers::observe::{
    guest_of, home_ticks, homing_output, process, report, wait_until, wait_until_some,
};
use crate::workers::shell::{ONE_CORE, Shell, cluster};

pub(crate) fn workers_with_short_tasks_stay_at_home() {
    let lab = cluster(3, ONE_CORE);
    let shell = Shell::new(&lab, "short-tasks");
    shell.write("pool.py", SHORT_TASKS);
    let run = shell.start("homing run -- python3 pool.py");
    let workers = ["1", "2", "3"].map(|name| shell.pid(name));
    wait_until(&lab, "the balancer to have evaluated the workers", || {
        let events = homing_output(&lab, &["events"]);
        assert!(!events.contains(": moved "), "{events}");
        workers.iter().all(|&pid| home_ticks(&lab, pid) >= EVALUATED_TICKS)
    });

    let memory = &shell.why(workers[0])["shared_memory"];
    assert_eq!(memory["state"], "short_tasks", "{memory}");
    assert_eq!(memory["pages_max"], 64);
    assert!((1..=64).contains(&memory["pages"].as_u64().unwrap()), "{memory}");
    assert!(memory["accesses_per_s"].as_f64().unwrap() > 0.0, "{memory}");
    assert!(memory["trip_percent"].as_f64().unwrap() > 25.0, "{memory}");
    let text = shell.run(&format!("homing why {}", workers[0]));
    for part in ["(at most 64 stay at home)", "accesses/s", "its tasks are too short"] {
        assert!(text.contains(part), "{text}");
    }
    assert_eq!(shell.finish(run), shell.run("python3 pool.py"));
}

/// At home such a loop makes no call that shows its accesses, so the balancer sends a worker away.
pub(crate) fn a_loop_over_a_shared_array_comes_back_unless_moved_manually() {
    let lab = cluster(3, ONE_CORE);
    let shell = Shell::new(&lab, "array-loop");
    shell.write("loop.py", ARRAY_LOOP);
    let run = shell.start("homing run -- python3 loop.py");
    let [pinned, free @ ..] = ["1", "2", "3", "4"].map(|name| shell.pid(name));
    migrate_alone(&lab, pinned, "n2");
    // The trips of the pinned worker would keep the others at home, so it starts later.
    ["2.go", "3.go", "4.go"].into_iter().for_each(|name| shell.write(name, ""));

    let returned = wait_until_some(&lab, "a worker to come home by itself", || {
        let events = homing_output(&lab, &["events"]);
        let has_returned = |pid: &u32| events.contains(&format!("{pid} python3: came home by itself, for "));
        free.into_iter().find(has_returned)
    });
    wait_until(&lab, "the worker to be listed at home", || {
        process(&lab, returned).is_some_and(|process| process["state"] == "home")
    });
    let why = shell.why(returned);
    let memory = &why["shared_memory"];
    assert!(memory["state"] == "returned" && memory["cooldown_s"].as_u64() > Some(0), "{why}");
    assert_eq!(why["holds"].as_array().map(Vec::len), Some(0), "{why}");
    let measured =
        format!("for {:.0} accesses/s to shared memory", memory["accesses_per_s"].as_f64().unwrap());
    assert!(homing_output(&lab, &["events"]).contains(&measured), "{why}");
    migrate_alone(&lab, returned, "n3");
    assert!(shell.run(&format!("homing unpin {returned} 2>&1")).contains("the rest of its run"));

    shell.write("1.go", "");
    wait_until(&lab, "the cost of the pinned worker's trips", || {
        shell.why(pinned)["shared_memory"]["trip_percent"].as_f64().is_some_and(|percent| percent >= 50.0)
    });
    let text = shell.run(&format!("homing why {pinned}"));
    assert!(text.contains("accesses/s") && text.contains("whatever the trips cost"), "{text}");
    assert_eq!(guest_of(&lab, pinned).as_deref(), Some("n2"), "{}", report(&lab));
    assert_eq!(process(&lab, pinned).unwrap()["moves"], 1);

    shell.run(&format!("homing unpin {pinned}"));
    wait_until(&lab, "the unpinned worker to come home", || {
        process(&lab, pinned).is_some_and(|process| process["state"] == "home")
    });
    let events = homing_output(&lab, &["events"]);
    assert!(!events.contains("it came home by itself"), "the balancer ignored a cooldown:\n{events}");
    assert_eq!(shell.finish(run), shell.run("python3 loop.py"));
    shell.wait_for_empty_guests();
}

/// Each task takes about a millisecond.
const SHORT_TASKS: &str = r"
import multiprocessing, os, pathlib

def work(x):
    for _ in range(10_000):
        x = x * 48271 % 2147483647
    return x

with multiprocessing.get_context('fork').Pool(3) as pool:
    for number, worker in enumerate(multiprocessing.active_children(), 1):
        pathlib.Path(f'{number}.pid').write_text(f'{worker.pid}\n')
    results = pool.map(work, range(500), chunksize=1)
    while not os.path.exists('stop'):
        assert pool.map(work, range(500), chunksize=1) == results
    print(sum(results))
";

/// Each worker increments its own 100 bytes, and checks them after every pass.
const ARRAY_LOOP: &str = r"
import mmap, multiprocessing, os, pathlib, time

memory = mmap.mmap(-1, 4096)

def work(number):
    memory[number] = 1
    pathlib.Path(f'{number}.pid').write_text(f'{os.getpid()}\n')
    while not os.path.exists(f'{number}.go'):
        time.sleep(0.05)
    own, passes = range(100 * number, 100 * number + 100), 0
    while not os.path.exists('stop'):
        passes += 1
        for index in own:
            memory[index] = (memory[index] + 1) % 256
        assert all(memory[index] == passes % 256 for index in own)

workers = [multiprocessing.get_context('fork').Process(target=work, args=[n]) for n in range(1, 5)]
for worker in workers:
    worker.start()
for worker in workers:
    worker.join()
assert all(worker.exitcode == 0 for worker in workers)
print(list(memory[:5]))
";
