use std::io::Write;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use transport::NodeId;

use super::*;

fn metered_family(pids: Vec<u32>) -> FamilyToMeasure {
    let process = ProcessId { home: NodeId([1; 32]), pid: pids[0], start_ticks: 1 };
    FamilyToMeasure {
        process,
        pids,
        calls_per_s: None,
        previous_node_usage: None,
        process_age: None,
        is_idle: false,
        idle_ended_at: None,
        descendants: Descendants::default(),
    }
}

struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

fn shell(script: &str) -> ChildGuard {
    let mut command = Command::new("sh");
    ChildGuard(command.args(["-c", script]).stdout(Stdio::null()).stdin(Stdio::piped()).spawn().unwrap())
}

fn wait_for(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Waits until the shell has used `count` more clock ticks.
fn wait_for_cpu_ticks(shell: &ChildGuard, count: u64) {
    let ticks = || machine::procfs::process(shell.0.id()).map_or(0, |process| process.cpu_ticks);
    let target = ticks() + count;
    wait_for("the shell to compute", || ticks() >= target);
}

fn wait_until_reading(shell: &ChildGuard) {
    wait_for("the shell to block on its input", || {
        machine::procfs::read_text(format!("/proc/{}/syscall", shell.0.id())).unwrap().starts_with("0 0x0 ")
    });
}

#[test]
fn a_process_stops_counting_when_it_exits() {
    let mut busy = shell("while :; do :; done");
    let (families, mut meter) = ([metered_family(vec![busy.0.id()])], Meter::default());
    meter.measure(Duration::ZERO, &families);
    wait_for_cpu_ticks(&busy, 15);
    meter.measure(Duration::from_millis(150), &families);
    assert!(meter.total_demand() > 0.5);
    busy.0.kill().unwrap();
    wait_for("the shell to exit", || procfs::has_exited(busy.0.id()));
    meter.measure(Duration::from_millis(250), &families);
    assert_eq!(meter.iter().count(), 0);
}

#[test]
fn busy_process_demands_a_core_and_idle_process_none() {
    let (busy, idle) = (shell("while :; do :; done"), shell("read x"));
    // Wait until the shell is past the reads of its startup, which would count as calls.
    wait_for_cpu_ticks(&busy, 5);
    let families = [metered_family(vec![busy.0.id()]), metered_family(vec![idle.0.id()])];
    let (mut meter, start) = (Meter::default(), Instant::now());
    // Run-queue time is accounted only when the wait ends, so on a busy machine it takes a few samples to distinguish
    // it from sleep.
    let [busy, idle] = loop {
        meter.measure(start.elapsed(), &families);
        let [busy, idle] = families.each_ref().map(|subject| *meter.get(&subject.process).unwrap());
        // Preemption by other processes looks like blocking calls.
        let is_busy = busy.demand > 0.6 && busy.calls_per_cpu_s() < 1000.0;
        if is_busy && idle.demand < 0.1 || start.elapsed() > Duration::from_secs(60) {
            break [busy, idle];
        }
        std::thread::sleep(Duration::from_millis(500));
    };
    assert!(busy.demand > 0.6 && busy.cpu_age_s > 0.0 && busy.mem_mib > 0.0, "{busy:?}");
    assert!(busy.calls_per_cpu_s() < 1000.0, "{busy:?}");
    assert!(idle.demand < 0.1, "{idle:?}");
    meter.measure(start.elapsed(), &[]);
    assert_eq!(meter.total_demand(), 0.0);
}

#[test]
fn new_process_is_estimated_from_its_lifetime_counters() {
    let (idle_start, idle) = (Instant::now(), shell("read x"));
    wait_until_reading(&idle);
    let (busy, busy_start) = (shell("while :; do :; done"), Instant::now());
    wait_for_cpu_ticks(&busy, 20);
    let mut meter = Meter::default();
    let families = [(&busy, busy_start), (&idle, idle_start)].map(|(program, start)| FamilyToMeasure {
        process_age: Some(start.elapsed()),
        ..metered_family(vec![program.0.id()])
    });
    meter.measure(Duration::from_secs(1), &families);
    let [busy, idle] = families.map(|subject| meter.get(&subject.process).unwrap().demand);
    assert!(busy > 0.6 && idle < 0.3, "{busy} {idle}");
}

#[test]
fn the_start_of_a_waiting_parent_is_no_load() {
    let start = "i=0; while [ $((i += 1)) -lt 5000 ]; do :; done; read x";
    let programs = [format!("exec 3<&0; cat <&3 & {start}"), start.to_owned()].map(|script| shell(&script));
    programs.iter().for_each(wait_until_reading);
    let families = programs.each_ref().map(|program| FamilyToMeasure {
        process_age: Some(Duration::from_millis(100)),
        descendants: Descendants {
            youngest_child: procfs::children(program.0.id()).pop().map(|pid| (1, pid)),
            busy: 0,
        },
        ..metered_family(vec![program.0.id()])
    });
    let mut meter = Meter::default();
    meter.measure(Duration::from_secs(1), &families);
    let [parent, childless] = families.map(|family| meter.get(&family.process).unwrap().demand);
    assert!(parent == 0.0 && childless > 0.0, "{parent} {childless}");
}

#[test]
fn a_thread_that_starts_to_compute_is_not_taken_for_other_load() {
    let busy = shell("read x; while :; do :; done");
    wait_until_reading(&busy);
    let previous_node_usage = Some(Measurement::from_report(0.0, 30.0));
    let families = [FamilyToMeasure { previous_node_usage, ..metered_family(vec![busy.0.id()]) }];
    let mut meter = Meter::default();
    meter.measure(Duration::ZERO, &families);
    assert_eq!(meter.runnable_threads_max(2.0), 0.0);
    busy.0.stdin.as_ref().unwrap().write_all(b"\n").unwrap();
    wait_for_cpu_ticks(&busy, 2);
    meter.measure(Duration::from_millis(500), &families);
    assert!(meter.total_demand() < 0.5);
    assert_eq!(meter.runnable_threads_max(2.0), 1.0);
}

#[test]
fn new_arrival_uses_the_reported_demand() {
    let idle = shell("read x");
    let reported = Some(Measurement::from_report(1.0, 30.0));
    let subject = FamilyToMeasure { previous_node_usage: reported, ..metered_family(vec![idle.0.id()]) };
    let mut meter = Meter::default();
    meter.measure(Duration::from_secs(1), std::slice::from_ref(&subject));
    assert_eq!(meter.total_demand(), 1.0);
    assert!(meter.get(&subject.process).unwrap().cpu_age_s >= 30.0);
}

#[test]
fn waiting_for_forwarded_calls_is_not_counted_as_idle() {
    let idle = shell("read x");
    wait_until_reading(&idle);
    let demand = |calls_per_s, reported| {
        let reported = Some(Measurement::from_report(reported, 30.0));
        let subject = FamilyToMeasure {
            previous_node_usage: reported,
            calls_per_s: Some(calls_per_s),
            ..metered_family(vec![idle.0.id()])
        };
        let mut meter = Meter::default();
        for second in 0..20 {
            meter.measure(Duration::from_secs(second), std::slice::from_ref(&subject));
        }
        meter.total_demand()
    };
    assert!(demand(500.0, 1.0) > 0.99, "a process that was CPU-bound before it arrived must keep its demand");
    assert!(demand(500.0, 0.1) < 0.11, "a process that was mostly idle before must keep a low demand");
    assert!(demand(1.0, 1.0) < 0.02, "a process that has stopped making calls must count as idle");
}

#[test]
fn activity_after_idling_is_counted_from_the_wakeup() {
    let busy = shell("read x; while :; do :; done");
    let subject = |is_idle, idle_until| FamilyToMeasure {
        is_idle,
        idle_ended_at: idle_until,
        ..metered_family(vec![busy.0.id()])
    };
    let mut meter = Meter::default();
    meter.measure(Duration::ZERO, &[subject(false, None)]);
    // On the meter's clock the process is idle for a minute, and then computes for as long as it does in real time.
    let idle_until = Duration::from_secs(60);
    (1..=60).for_each(|second| meter.measure(Duration::from_secs(second), &[subject(true, None)]));
    busy.0.stdin.as_ref().unwrap().write_all(b"\n").unwrap();
    let woken = Instant::now();
    wait_for_cpu_ticks(&busy, 30);
    let awake = woken.elapsed();
    meter.measure(idle_until + awake, &[subject(false, Some(idle_until))]);
    let measured = meter.get(&subject(false, None).process).unwrap();
    assert!((0.6..1.4).contains(&(measured.cpu_demanded_s / awake.as_secs_f64())), "{awake:?}: {measured:?}");
}

/// Reading `/proc` is the cost of a measurement, which is taken once a second.
#[test]
fn measuring_a_sleeping_process_takes_at_most_four_reads() {
    let programs: Vec<ChildGuard> = (0..100).map(|_| shell("read x")).collect();
    programs.iter().for_each(wait_until_reading);
    let families: Vec<FamilyToMeasure> =
        programs.iter().map(|program| metered_family(vec![program.0.id()])).collect();
    let reads = || -> usize {
        let counters = procfs::read_small_file("/proc/thread-self/io").unwrap();
        procfs::parse_status(&counters, "syscr").unwrap().parse().unwrap()
    };
    let mut meter = Meter::default();
    meter.measure(Duration::ZERO, &families);
    let before = reads();
    meter.measure(Duration::from_secs(1), &families);
    let per_family = (reads() - before) / families.len();
    assert!((1..=4).contains(&per_family), "{per_family}");
}
