use std::io::Write;
use std::process::{Child, Command, Stdio};

use transport::NodeId;

use super::*;
use machine::proc::processor_time;

fn subject(pids: Vec<u32>) -> Subject {
    let process = ProcessId { home: NodeId([1; 32]), pid: pids[0], start_ticks: 1 };
    Subject { process, pids, calls_per_s: None, told: None, lived: None, rests: false, rested_until: None }
}

struct Program(Child);

impl Drop for Program {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

fn shell(script: &str) -> Program {
    let mut command = Command::new("sh");
    Program(command.args(["-c", script]).stdout(Stdio::null()).stdin(Stdio::piped()).spawn().unwrap())
}

#[test]
fn who_computes_asks_for_a_processor_and_who_sleeps_for_none() {
    let (busy, idle) = (shell("while :; do :; done"), shell("read x"));
    // Wait until the shell is past the reads of its startup, which would count as calls.
    while machine::proc::process(busy.0.id()).is_none_or(|process| process.cpu_ticks < 5) {
        std::thread::sleep(Duration::from_millis(5));
    }
    let subjects = [subject(vec![busy.0.id()]), subject(vec![idle.0.id()])];
    let (mut meter, began) = (Meter::default(), std::time::Instant::now());
    // Run-queue time is accounted only when the wait ends, so on a busy machine it takes a few samples to distinguish
    // it from sleep.
    let [busy, idle] = loop {
        meter.look(began.elapsed(), &subjects);
        let [busy, idle] = subjects.each_ref().map(|subject| *meter.get(&subject.process).unwrap());
        // Preemption by other processes looks like blocking calls.
        let is_busy = busy.demand > 0.6 && busy.calls_per_cpu_s() < 1000.0;
        if is_busy && idle.demand < 0.1 || began.elapsed() > Duration::from_secs(60) {
            break [busy, idle];
        }
        std::thread::sleep(Duration::from_millis(500));
    };
    assert!(busy.demand > 0.6 && busy.age_s > 0.0 && busy.mem_mib > 0.0, "{busy:?}");
    assert!(busy.calls_per_cpu_s() < 1000.0, "{busy:?}");
    assert!(idle.demand < 0.1, "{idle:?}");
    meter.look(began.elapsed(), &[]);
    assert_eq!(meter.demand(), 0.0);
}

#[test]
fn who_has_just_begun_counts_as_it_has_begun() {
    let (busy, idle) = (shell("while :; do :; done"), shell("read x"));
    let ticks =
        |program: &Program| machine::proc::process(program.0.id()).map_or(0, |process| process.cpu_ticks);
    let began = std::time::Instant::now();
    while ticks(&busy) < 20 {
        std::thread::sleep(Duration::from_millis(5));
    }
    let mut meter = Meter::default();
    let lived = Some(began.elapsed());
    let subjects = [&busy, &idle].map(|program| Subject { lived, ..subject(vec![program.0.id()]) });
    meter.look(Duration::from_secs(1), &subjects);
    let [busy, idle] = subjects.map(|subject| meter.get(&subject.process).unwrap().demand);
    assert!(busy > 0.6 && idle < 0.3, "{busy} {idle}");
}

#[test]
fn who_has_just_come_counts_as_its_last_node_said() {
    let idle = shell("read x");
    let told = Some(Appetite::told(1.0, 30.0));
    let subject = Subject { told, ..subject(vec![idle.0.id()]) };
    let mut meter = Meter::default();
    meter.look(Duration::from_secs(1), std::slice::from_ref(&subject));
    assert_eq!(meter.demand(), 1.0);
    assert!(meter.get(&subject.process).unwrap().age_s >= 30.0);
}

#[test]
fn waiting_for_calls_away_from_home_is_no_idleness() {
    let idle = shell("read x");
    let deadline = std::time::Instant::now() + Duration::from_secs(20);
    while !migration::procfs::text(format!("/proc/{}/syscall", idle.0.id())).unwrap().starts_with("0 0x0 ") {
        assert!(std::time::Instant::now() < deadline, "the shell never blocked reading its input");
        std::thread::yield_now();
    }
    let demand = |calls_per_s, told| {
        let told = Some(Appetite::told(told, 30.0));
        let subject = Subject { told, calls_per_s: Some(calls_per_s), ..subject(vec![idle.0.id()]) };
        let mut meter = Meter::default();
        for second in 0..20 {
            meter.look(Duration::from_secs(second), std::slice::from_ref(&subject));
        }
        meter.demand()
    };
    assert!(demand(500.0, 1.0) > 0.99, "a process that was CPU-bound before it arrived must keep its demand");
    assert!(demand(500.0, 0.1) < 0.11, "a process that was mostly idle before must keep a low demand");
    assert!(demand(1.0, 1.0) < 0.02, "a process that has stopped making calls must count as idle");
}

#[test]
fn what_was_done_after_a_rest_is_counted_from_its_end() {
    let busy = shell("read x; while :; do :; done");
    let subject = |rests, rested_until| Subject { rests, rested_until, ..subject(vec![busy.0.id()]) };
    let (mut meter, began) = (Meter::default(), std::time::Instant::now());
    meter.look(Duration::ZERO, &[subject(false, None)]);
    // On the meter's clock the process is idle for a minute, and then computes for as long as it does in real time.
    let rested_until = Duration::from_secs(60);
    (1..=60).for_each(|second| meter.look(Duration::from_secs(second), &[subject(true, None)]));
    busy.0.stdin.as_ref().unwrap().write_all(b"\n").unwrap();
    let woken = began.elapsed();
    std::thread::sleep(Duration::from_millis(500));
    meter.look(rested_until + (began.elapsed() - woken), &[subject(false, Some(rested_until))]);
    let seen = meter.get(&subject(false, None).process).unwrap();
    assert!(seen.asked_s > 0.3 && seen.asked_s < 0.7, "{seen:?}");
}

/// Prints the cost of one measurement, which is taken once a second.
#[test]
fn a_hundred_families_cost_less_than_a_hundredth_of_a_processor() {
    let programs: Vec<Program> = (0..100).map(|_| shell("read x")).collect();
    let subjects: Vec<Subject> = programs.iter().map(|program| subject(vec![program.0.id()])).collect();
    let mut meter = Meter::default();
    let mut costs = Vec::new();
    for second in 0..10 {
        let before = processor_time();
        meter.look(Duration::from_secs(second), &subjects);
        costs.push(processor_time() - before);
    }
    costs.sort_unstable();
    println!("measuring 100 families takes {:.1?}", costs[5]);
    assert!(costs[5] < Duration::from_millis(10), "{costs:.1?}");
}
