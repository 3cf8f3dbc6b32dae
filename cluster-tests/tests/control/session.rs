//! An interactive shell session whose jobs either stay at home or are migrated as soon as they start.

use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab::{Backend, Lab, LabProcess, Program, Stay, Terminal, User, Work};
use cluster_tests::support::{WAIT_TIMEOUT, cluster, migrate, wait_for};

/// Runs `scenario` once with all jobs at home and once with all jobs away, and asserts that the terminal output is the
/// same.
pub(crate) fn assert_same_as_native(scenario: fn(&mut Session<'_>)) {
    let lab = cluster(Backend::Namespaces, 2);
    let [native, away] = [false, true].map(|is_away| {
        let mut session = Session::new(&lab, is_away);
        scenario(&mut session);
        session
    });
    for ((label, native), (_, away)) in native.timings.iter().zip(&away.timings) {
        println!("{label}: {native:.1?} native, {away:.1?} away");
    }
    if native.transcript != away.transcript {
        lab.nodes().iter().for_each(|node| println!("{}", node.logs()));
    }
    assert_eq!(
        away.transcript, native.transcript,
        "terminal output with jobs away (left) differs from the native run (right)"
    );
}

pub(crate) struct Session<'a> {
    pub(crate) lab: &'a Lab,
    pub(crate) terminal: Terminal,
    pub(crate) is_away: bool,
    stay: Option<Stay>,
    transcript: Vec<String>,
    timings: Vec<(String, Duration)>,
}

impl Session<'_> {
    fn new(lab: &Lab, is_away: bool) -> Session<'_> {
        let terminal = lab.node(1).terminal(User::Worker).unwrap();
        Session { lab, terminal, is_away, stay: None, transcript: Vec::new(), timings: Vec::new() }
    }

    /// Types a command line and records its output.
    pub(crate) fn run(&mut self, line: &str) {
        let shown = self.terminal.run(line).unwrap_or_else(|error| self.fail(&error));
        self.record_output(line, &shown);
    }

    /// Starts a foreground job, waits until it runs and has printed `first_output`, and migrates it.
    pub(crate) fn start(&mut self, line: &str, program: &str, first_output: &str, work: Work) -> LabProcess {
        self.terminal.type_line(line);
        // Wait for the echo, because a key that sends a signal flushes pending terminal output.
        self.wait_text(&format!("{line}\n"));
        let job = self.job(program);
        if !first_output.is_empty() {
            self.wait_text(first_output);
        }
        self.send_away(job, work);
        job
    }

    /// Starts a job in the background.
    pub(crate) fn start_in_background(&mut self, line: &str, program: &str, work: Work) -> LabProcess {
        // Do not record the output: it contains the PID, which differs between runs.
        self.terminal.run(&format!("{line} &")).unwrap_or_else(|error| self.fail(&error));
        let job = self.job(program);
        self.send_away(job, work);
        job
    }

    /// Returns the shell's child that runs `program`.
    pub(crate) fn job(&self, program: &str) -> LabProcess {
        self.terminal
            .shell()
            .child(program, WAIT_TIMEOUT)
            .unwrap_or_else(|| panic!("the shell has not started {program}"))
    }

    /// Migrates a job if this session runs its jobs away.
    pub(crate) fn send_away(&mut self, job: LabProcess, work: Work) {
        self.stay = None;
        if self.is_away {
            migrate(self.lab, job.pid, "n2");
            self.stay = Some(Stay::verify(job.outer_pid, self.lab.node(2), work, WAIT_TIMEOUT).unwrap());
        }
    }

    /// Tries to migrate a job. A refusal is accepted and leaves the job where it is.
    pub(crate) fn try_move(&mut self, job: LabProcess, to: &str) {
        if self.is_away {
            let moved = self.lab.node(1).homing(&["move", &job.pid.to_string(), to]).unwrap();
            let stderr = String::from_utf8_lossy(&moved.stderr).into_owned();
            println!("move to {to}: {} {} {stderr}", moved.code, moved.text());
            match moved.code {
                0 if to == "home" => self.stay = None,
                0 => {
                    self.stay = Some(
                        Stay::verify(job.outer_pid, self.lab.node(2), Work::Waits, WAIT_TIMEOUT).unwrap(),
                    )
                }
                // A process that is stopped at home cannot leave.
                REFUSED if self.stay.is_none() => {}
                code => self.fail(&format!("`homing move` exited with {code}: {stderr}")),
            }
        }
    }

    /// Presses keys, waits for the prompt, and records the elapsed time and the output.
    pub(crate) fn press_and_wait(&mut self, name: &str, keys: &str) {
        let started = Instant::now();
        self.terminal.press(keys);
        let shown = self.terminal.wait_prompt().unwrap_or_else(|error| self.fail(&error));
        self.record_time(name, started);
        self.record_output(name, &shown);
    }

    /// Waits for `text` on the terminal. Earlier output may come in any order and is not recorded.
    pub(crate) fn wait_text(&mut self, text: &str) {
        self.terminal.wait_text(text).unwrap_or_else(|error| self.fail(&error));
        self.record_output("text", text);
    }

    /// Brings a stopped job to the foreground and waits until it continues. A key pressed before the shell has handed
    /// over the terminal would go to the shell.
    pub(crate) fn resume_in_foreground(&mut self, job: LabProcess, work: Work) {
        self.terminal.type_line("fg");
        match work {
            Work::Computes => self.wait_for_cpu_activity("the job to resume computing", job, true),
            Work::Waits => self.wait_text("goes on\n"),
        }
    }

    /// Waits until the job is using CPU time (`computing`) or has stopped using it.
    pub(crate) fn wait_for_cpu_activity(&mut self, name: &str, job: LabProcess, computing: bool) {
        let started = Instant::now();
        wait_for(name, || {
            let before = self.ticks(job);
            thread::sleep(TICKS_WINDOW);
            (self.ticks(job) - before >= BUSY_TICKS_MIN) == computing
        });
        self.record_time(name, started);
    }

    /// Sends a signal as the job's owner, from outside the terminal.
    pub(crate) fn signal(&self, job: LabProcess, signal: &str) {
        let kill = Program::new("kill").args(&[&format!("-{signal}"), &job.pid.to_string()]);
        let finished = self.lab.node(1).exec(&kill).unwrap().finish(WAIT_TIMEOUT).unwrap();
        assert_eq!(finished.code, 0, "{}", String::from_utf8_lossy(&finished.stderr));
    }

    pub(crate) fn record_time(&mut self, name: &str, started: Instant) {
        self.timings.push((name.to_owned(), started.elapsed()));
    }

    pub(crate) fn record_output(&mut self, label: &str, shown: &str) {
        self.transcript.push(format!("{label}: {}", shown.trim()));
    }

    /// Returns the job's user CPU time in clock ticks, at home or at the guest.
    fn ticks(&self, job: LabProcess) -> u64 {
        self.stay.map_or_else(|| job.ticks().user, |stay| stay.away_ticks().user)
    }

    /// Hangs up the terminal, as closing its window would.
    pub(crate) fn hang_up(&mut self) {
        let next = self.lab.node(1).terminal(User::Worker).unwrap();
        std::mem::replace(&mut self.terminal, next).hang_up().unwrap();
    }

    fn fail(&self, error: &str) -> ! {
        self.lab.nodes().iter().for_each(|node| println!("{}", node.logs()));
        let location = if self.is_away { "away" } else { "at home" };
        panic!("{location}, after {:#?}: {error}", self.transcript)
    }
}

/// Sampling interval for deciding whether a job is computing.
const TICKS_WINDOW: Duration = Duration::from_millis(150);

/// Minimum ticks per interval for a computing job. CPU time is sampled; a busy process on a free core gets 15.
const BUSY_TICKS_MIN: u64 = 3;

/// Exit code of `homing move` when the migration is refused.
const REFUSED: i32 = 6;
