//! Migrates a running program along a route and records what happened.

use std::thread;
use std::time::{Duration, Instant};

use crate::lab::{Lab, LabProcess, Stay, Ticks};

use super::load::RunningLoad;
use super::{CheckError, ClientStats, Scenario};

/// The target of one migration on a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination {
    /// Node `n<number>`, which is not the program's home.
    Node(usize),
    /// The home node, `n1`.
    Home,
}

/// Record of a program's migrations during a scenario.
#[derive(Clone, Debug)]
pub struct MigrationLog {
    /// Duration of the native run, without migrations.
    pub native_time: Duration,
    /// Number of migrations completed before the program exited.
    pub moves: usize,
    /// For each migration, the time since the program started and the output of `homing move`.
    pub move_outputs: Vec<(Duration, String)>,
    /// For each stay on a guest, the evidence that the program ran there.
    pub stays: Vec<Stay>,
    /// Sampled CPU time on guests.
    pub away_ticks: Ticks,
    /// Sampled CPU time at home, including that of the deputy.
    pub home_ticks: Ticks,
    /// Statistics of each client, if the scenario has any.
    pub client_stats: Vec<ClientStats>,
    /// The number of their requests that are known to have been served at a guest.
    pub requests_away: u64,
    location: Destination,
    process: LabProcess,
    /// CPU time of the current stay, if that is on a guest.
    current_stay_ticks: Ticks,
    started: Instant,
    next_sample: Instant,
}

impl MigrationLog {
    /// Creates an empty log for `process`, which is at home and has not migrated yet.
    pub(super) fn new(process: LabProcess) -> MigrationLog {
        MigrationLog {
            native_time: Duration::ZERO,
            moves: 0,
            move_outputs: Vec::new(),
            stays: Vec::new(),
            away_ticks: Ticks::default(),
            home_ticks: Ticks::default(),
            client_stats: Vec::new(),
            requests_away: 0,
            location: Destination::Home,
            process,
            current_stay_ticks: Ticks::default(),
            started: Instant::now(),
            next_sample: Instant::now(),
        }
    }

    /// Migrates the program along the route until the route is finished or the program exits.
    pub(super) fn follow_route(
        &mut self,
        lab: &Lab,
        scenario: &Scenario,
        load: Option<&RunningLoad>,
    ) -> Result<(), CheckError> {
        let process = self.process;
        let destinations =
            scenario.route.iter().cycle().take(scenario.route.len().saturating_mul(scenario.rounds));
        for &destination in destinations {
            let dwell = if self.location == Destination::Home { scenario.dwell_home } else { scenario.dwell };
            let until = Instant::now() + dwell;
            self.sample_while(|| Instant::now() < until);
            if process.has_exited() || !self.migrate(lab, destination)? {
                break;
            }
            if let Destination::Node(number) = destination {
                match Stay::verify(process.outer_pid, lab.node(number), scenario.work, scenario.timeout) {
                    Ok(stay) => self.stays.push(stay),
                    // A body that has just exited cannot be verified, which is not a failure.
                    Err(_) if process.has_exited() => break,
                    Err(error) => return Err(error.into()),
                }
                if let Some(load) = load {
                    self.requests_away += load.await_requests(scenario.timeout)?;
                    // The server cannot have come home meanwhile if its body is still there.
                    Stay::verify(process.outer_pid, lab.node(number), scenario.work, scenario.timeout)?;
                }
            }
            self.location = destination;
        }
        Ok(())
    }

    /// Samples the program's CPU time while `condition` holds, or until the program exits.
    pub(super) fn sample_while(&mut self, condition: impl Fn() -> bool) {
        while !self.process.has_exited() && condition() {
            self.sample();
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns the fraction of the sampled CPU time that was spent away, from 0 to 1.
    #[must_use]
    #[allow(clippy::cast_precision_loss, reason = "ticks of a test are far below 2^52")]
    pub fn away_share(&self) -> f64 {
        match (self.away_ticks + self.home_ticks).total() {
            0 => 0.0,
            all => self.away_ticks.total() as f64 / all as f64,
        }
    }

    /// Migrates the program once. Returns false if it exited before the migration finished.
    fn migrate(&mut self, lab: &Lab, destination: Destination) -> Result<bool, CheckError> {
        let to = match destination {
            Destination::Node(number) => lab.node(number).name(),
            Destination::Home => "home",
        };
        let mut moving = lab.node(1).start_homing(&["move", &self.process.pid.to_string(), to])?;
        // The program keeps running during the migration, so keep sampling.
        while !moving.has_exited()? {
            self.sample();
            thread::sleep(POLL_INTERVAL);
        }
        let finished = moving.finish(MOVE_OUTPUT_TIMEOUT)?;
        self.finish_stay();
        if self.process.has_exited() {
            return Ok(false);
        }
        if finished.code != 0 {
            let reason = String::from_utf8_lossy(&finished.stderr).trim().to_owned();
            let (number, to) = (self.moves + 1, to.to_owned());
            return Err(CheckError::Move { number, to, code: finished.code, reason });
        }
        self.moves += 1;
        self.move_outputs.push((self.started.elapsed(), finished.text()));
        Ok(true)
    }

    /// Adds the current stay's CPU time to the total, after the family has left the node.
    pub(super) fn finish_stay(&mut self) {
        self.away_ticks = self.away_ticks + std::mem::take(&mut self.current_stay_ticks);
    }

    /// Samples the CPU times. A process that has exited cannot be sampled, so its last sample is kept.
    fn sample(&mut self) {
        if Instant::now() < self.next_sample {
            return;
        }
        self.next_sample = Instant::now() + SAMPLE_INTERVAL;
        self.home_ticks = max_ticks(self.home_ticks, self.process.ticks());
        if let (Destination::Node(_), Some(stay)) = (self.location, self.stays.last()) {
            self.current_stay_ticks = max_ticks(self.current_stay_ticks, stay.away_ticks());
        }
    }
}

/// Returns the larger of two readings of a counter. The counter drops when a process exits between readings.
fn max_ticks(first: Ticks, second: Ticks) -> Ticks {
    if first.total() < second.total() { second } else { first }
}

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A sample scans all of `/proc`, which takes milliseconds of CPU time from the program under test.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);

/// Timeout for collecting the output of `homing move` after it has exited.
const MOVE_OUTPUT_TIMEOUT: Duration = Duration::from_secs(20);
