//! Each kind of program under each kind of failure: it gives its native output, or it reports the loss. It never hangs.

use cluster_tests::lab::{Lab, Limit, RunningProgram, tighten, turn_off_recovery};
use cluster_tests::support::{WAIT_TIMEOUT, is_full, migrate_alone, wait_for};
use machine::sys::signal;

use crate::workers::observe::{homing_output, job, note, report, wait_until};
use crate::workers::programs;
use crate::workers::shell::{Shell, cluster};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    GuestPowerLoss,
    /// The guest's processes get SIGTERM without having been evicted.
    GuestShutdown,
    LinkOutage,
    GuestReboot,
    OutOfMemory,
    /// Memory runs out at a limit that homing does not know.
    OomKill,
    HomeReboot,
}

/// Returns the rows of the table that are to be tested.
pub(crate) fn events() -> impl Iterator<Item = (&'static str, Event)> {
    let all = [
        ("a_guest_loses_power", Event::GuestPowerLoss),
        ("a_guest_shuts_down", Event::GuestShutdown),
        ("the_link_is_down", Event::LinkOutage),
        ("a_guest_reboots", Event::GuestReboot),
        ("a_body_exceeds_its_memory", Event::OutOfMemory),
        ("a_body_is_oom_killed", Event::OomKill),
        ("home_reboots", Event::HomeReboot),
    ];
    all.into_iter().take(if is_full() { all.len() } else { 2 })
}

/// The columns: a name, the arguments of `homing`, and the status after a loss.
const PROGRAMS: [(&str, &str, i32); 9] = [
    ("pool-run", "run -- python3 pool.py Pool", 75),
    ("pool-job", "submit -- python3 pool.py Pool", 75),
    ("pool-together", "run -- python3 pool.py Pool", 75),
    ("pool-of-pipes", "run -- python3 pool.py Pipes", 1),
    ("xargs", "run -- xargs -a tasks -P2 -n1 perl worker.pl", 123),
    ("pipeline-run", "run -- sh pipeline.sh", 0),
    ("pipeline-fail-fast", "run --fail-fast -- sh pipeline.sh", 75),
    ("pipeline-job", "submit -- sh pipeline.sh", 75),
    ("restart", "submit --restart always -- perl worker.pl 1 2 3 4", 0),
];

enum Started {
    Run(Box<RunningProgram>),
    Job(String),
}

/// Runs all programs side by side, each with one worker at `n2`, and lets `event` happen.
pub(crate) fn check_row(event: Event) {
    turn_off_recovery();
    let mut lab = cluster(2, &[&["--no-balance"], agent_flags(event)].concat());
    let started = PROGRAMS.map(|(name, arguments, _)| {
        let (shell, line) = (prepare(&lab, name), format!("homing {arguments}"));
        match arguments.starts_with("run") {
            true => Started::Run(Box::new(shell.start(&line))),
            false => Started::Job(shell.run(&line)),
        }
    });
    for (name, ..) in PROGRAMS {
        let shell = Shell::reopen(&lab, name);
        match name {
            "pool-together" => shell.migrate(shell.pid("1"), "n2"),
            _ => migrate_alone(&lab, shell.pid("1"), "n2"),
        }
    }
    inject(&mut lab, event);
    let mut wrong = Vec::new();
    for ((name, _, lost_status), started) in PROGRAMS.into_iter().zip(started) {
        let shell = Shell::reopen(&lab, name);
        shell.stop();
        let (is_right, outcome) = match started {
            Started::Run(running) => judge_run(*running, event, lost_status),
            Started::Job(id) => judge_job(&shell, &id, event, lost_status),
        };
        println!("cell {event:?}, {name}: {outcome}");
        wrong.extend((!is_right).then_some(name));
    }
    assert!(wrong.is_empty(), "{wrong:?}\n{}\n{}", report(&lab), lab.node(1).logs());
    if event == Event::OutOfMemory {
        wait_until(&lab, "a worker that has come home in time", || {
            homing_output(&lab, &["events"]).contains("for more memory than its guest has left")
        });
    }
}

fn agent_flags(event: Event) -> &'static [&'static str] {
    match event {
        Event::GuestPowerLoss | Event::GuestShutdown => &["--cpus", "8", "--lease", "5"],
        Event::OutOfMemory => &["--cpus", "8", "--guest-memory", "200M"],
        _ => &["--cpus", "8"],
    }
}

fn prepare<'a>(lab: &'a Lab, name: &str) -> Shell<'a> {
    let shell = Shell::new(lab, name);
    shell.write("tasks", "1\n2\n3\n4\n");
    shell.write("pipeline.sh", "seq 4 | xargs -P2 -n1 perl worker.pl | sort -n");
    shell.write("worker.pl", WORKER);
    shell.write("pool.py", POOL);
    shell
}

fn inject(lab: &mut Lab, event: Event) {
    let guest = lab.node(2);
    match event {
        Event::GuestPowerLoss => lab.power_off(2).unwrap(),
        Event::GuestShutdown => {
            signal::kill(guest.agent_pid().unwrap(), libc::SIGTERM).unwrap();
            wait_for("the guest's agent to exit", || guest.agent_pid().is_none());
            for body in guest.bodies().unwrap() {
                // A body may have ended with another of its family.
                let _ = signal::kill(body, libc::SIGTERM);
            }
            wait_until(lab, "the bodies to exit", || guest.bodies().unwrap().is_empty());
            lab.power_off(2).unwrap();
        }
        Event::LinkOutage => {
            guest.run(&["ip", "link", "set", "eth0", "down"]).unwrap();
            wait_until(lab, "30 s of silence", || {
                let table = homing_output(lab, &["ps"]);
                let seconds = |rest: &str| rest.split(' ').next()?.parse::<u32>().ok();
                table.split("silent for ").skip(1).any(|rest| seconds(rest) >= Some(30))
            });
            guest.run(&["ip", "link", "set", "eth0", "up"]).unwrap();
        }
        Event::GuestReboot => {
            lab.power_off(2).unwrap();
            lab.power_on(2).unwrap();
            lab.node(2).start_agent().unwrap();
        }
        Event::OutOfMemory => {
            PROGRAMS.iter().for_each(|(name, ..)| Shell::reopen(lab, name).write("grow", ""))
        }
        Event::OomKill => {
            guest
                .bodies()
                .unwrap()
                .into_iter()
                .for_each(|body| tighten(body, Limit::Memory(64 << 20)).unwrap());
            inject(lab, Event::OutOfMemory);
        }
        Event::HomeReboot => {
            lab.power_off(1).unwrap();
            lab.power_on(1).unwrap();
            // A lab node keeps only homing's state.
            programs::install(lab.node(1));
            PROGRAMS.iter().for_each(|(name, ..)| prepare(lab, name).stop());
            lab.node(1).start_agent_with(agent_flags(event), &[]).unwrap();
        }
    }
}

/// Returns whether an outcome that is native, or a reported loss, is right after `event`.
fn is_allowed(event: Event, is_native: bool, is_reported_loss: bool) -> bool {
    match event {
        Event::LinkOutage => is_native,
        // The guest may send the worker home in time.
        Event::OutOfMemory => is_native || is_reported_loss,
        _ => is_reported_loss,
    }
}

fn judge_run(running: RunningProgram, event: Event, lost_status: i32) -> (bool, String) {
    let Ok(finished) = running.finish(WAIT_TIMEOUT) else { return (false, "hangs".into()) };
    let (code, output, errors) = (finished.code, finished.text(), String::from_utf8_lossy(&finished.stderr));
    let reason = errors.lines().find(|line| line.starts_with("homing: ") && line.contains("n2"));
    let is_native = code == 0 && is_complete(&output) && errors.is_empty();
    let is_reported =
        if event == Event::HomeReboot { code != 0 } else { code == lost_status && reason.is_some() };
    (
        is_allowed(event, is_native, is_reported),
        format!("status {code}, {} lines, {reason:?}", output.lines().count()),
    )
}

fn judge_job(shell: &Shell<'_>, id: &str, event: Event, lost_status: i32) -> (bool, String) {
    let Ok(finished) = shell.start(&format!("homing wait {id}")).finish(WAIT_TIMEOUT) else {
        return (false, "hangs".into());
    };
    let (code, row, note) = (finished.code, job(shell.lab, id), note(shell.lab, id));
    let (state, attempt, output) = (&row["state"], &row["attempt"], homing_output(shell.lab, &["logs", id]));
    let is_done = code == 0 && state == "done" && is_complete(&output);
    let is_reported = match lost_status {
        0 => is_done && attempt == 1,
        _ => code == lost_status && state == "lost" && !note.is_empty(),
    };
    let outcome =
        format!("{state}, status {code}, attempt {attempt}, {} lines, {note:?}", output.lines().count());
    (is_allowed(event, is_done && attempt == 0, is_reported), outcome)
}

fn is_complete(output: &str) -> bool {
    let mut lines: Vec<&str> = output.lines().collect();
    lines.sort_unstable();
    lines == ["1", "2", "3", "4"]
}

/// Prints the numbers of its tasks. Task 1 waits for the file `stop`, and then allocates much memory if `grow` exists.
const WORKER: &str = r#"
if ($ARGV[0] == 1) {
    open my $file, '>', '1.pid' or die "1.pid: $!";
    print $file "$$\n";
    close $file;
    select undef, undef, undef, 0.2 until -e 'stop';
    my $memory = 'x';
    $memory x= 400 << 20 if -e 'grow';
}
print "$_\n" for @ARGV;
"#;

/// The same tasks in a `Pool`, or in workers that share no memory and answer through `Pipes`.
const POOL: &str = r#"
import multiprocessing, os, pathlib, sys, time

def task(number):
    if number == 1:
        pathlib.Path("1.pid").write_text(f"{os.getpid()}\n")
        while not os.path.exists("stop"):
            time.sleep(0.2)
        memory = b"x" * (os.path.exists("grow") * 400 << 20)
    return number

def start(number):
    reader, writer = context.Pipe(False)
    with writer:
        context.Process(target=lambda: writer.send(task(number))).start()
    return reader

context = multiprocessing.get_context("fork")
if sys.argv[1] == "Pool":
    with context.Pool(2) as pool:
        results = pool.map(task, range(1, 5), 1)
else:
    results = [reader.recv() for reader in list(map(start, range(1, 5)))]
print(*results, sep="\n")
"#;
