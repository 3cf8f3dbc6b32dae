//! Migrates a running program along a route and records what happened.

use std::thread;
use std::time::{Duration, Instant};

use crate::lab::{Lab, Part, Stay, Ticks};

use super::{CheckError, Scenario, Served};

/// The target of one migration on a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// Node `n<number>`, which is not the program's home.
    Node(usize),
    /// The home node, `n1`.
    Home,
}

/// Record of a program's migrations during a scenario.
#[derive(Clone, Debug)]
pub struct Journey {
    /// Duration of the native run, without migrations.
    pub native_time: Duration,
    /// Number of migrations completed before the program exited.
    pub moves: usize,
    /// For each migration, the time since the program started and the output of `homing move`.
    pub diary: Vec<(Duration, String)>,
    /// For each stay on a guest, the evidence that the program ran there.
    pub stays: Vec<Stay>,
    /// Sampled CPU time on guests.
    pub away_ticks: Ticks,
    /// Sampled CPU time at home, including that of the deputy.
    pub home_ticks: Ticks,
    /// Statistics of each client, if the scenario has any.
    pub served: Vec<Served>,
    at: Stop,
    part: Part,
    /// CPU time of the current stay, if that is on a guest.
    here_ticks: Ticks,
    started: Instant,
}

impl Journey {
    /// Creates an empty log for `process`, which is at home and has not migrated yet.
    pub(super) fn new(part: Part) -> Journey {
        Journey {
            native_time: Duration::ZERO,
            moves: 0,
            diary: Vec::new(),
            stays: Vec::new(),
            away_ticks: Ticks::default(),
            home_ticks: Ticks::default(),
            served: Vec::new(),
            at: Stop::Home,
            part,
            here_ticks: Ticks::default(),
            started: Instant::now(),
        }
    }

    /// Migrates the program along the route until the route is finished or the program exits.
    pub(super) fn take(&mut self, lab: &Lab, scenario: &Scenario) -> Result<(), CheckError> {
        let part = self.part;
        let stops = scenario.route.iter().cycle().take(scenario.route.len().saturating_mul(scenario.rounds));
        for &stop in stops {
            let dwell = if self.at == Stop::Home { scenario.dwell_home } else { scenario.dwell };
            let until = Instant::now() + dwell;
            self.stay_while(|| Instant::now() < until);
            if part.has_ended() || !self.go(lab, stop)? {
                break;
            }
            if let Stop::Node(number) = stop {
                match Stay::prove(part.outer_pid, lab.node(number), scenario.work, scenario.patience) {
                    Ok(stay) => self.stays.push(stay),
                    // A body that has just exited cannot be verified, which is not a failure.
                    Err(_) if part.has_ended() => break,
                    Err(error) => return Err(error.into()),
                }
            }
            self.at = stop;
        }
        Ok(())
    }

    /// Samples the program's CPU time while `condition` holds, or until the program exits.
    pub(super) fn stay_while(&mut self, condition: impl Fn() -> bool) {
        while !self.part.has_ended() && condition() {
            self.sample();
            thread::sleep(SAMPLE_INTERVAL);
        }
    }

    /// Returns the fraction of the sampled CPU time that was spent away, from 0 to 1.
    #[must_use]
    #[allow(clippy::cast_precision_loss, reason = "ticks of a test are far below 2^52")]
    pub fn away_share(&self) -> f64 {
        match (self.away_ticks + self.home_ticks).all() {
            0 => 0.0,
            all => self.away_ticks.all() as f64 / all as f64,
        }
    }

    /// Migrates the program once. Returns false if it exited before the migration finished.
    fn go(&mut self, lab: &Lab, stop: Stop) -> Result<bool, CheckError> {
        let to = match stop {
            Stop::Node(number) => lab.node(number).name(),
            Stop::Home => "home",
        };
        let mut moving = lab.node(1).start_homing(&["move", &self.part.pid.to_string(), to])?;
        // The program keeps running during the migration, so keep sampling.
        while !moving.has_ended()? {
            self.sample();
            thread::sleep(SAMPLE_INTERVAL);
        }
        let finished = moving.finish(MOVE_PATIENCE)?;
        self.leave();
        if self.part.has_ended() {
            return Ok(false);
        }
        if finished.code != 0 {
            let reason = String::from_utf8_lossy(&finished.errors).trim().to_owned();
            let (number, to) = (self.moves + 1, to.to_owned());
            return Err(CheckError::Move { number, to, code: finished.code, reason });
        }
        self.moves += 1;
        self.diary.push((self.started.elapsed(), finished.text()));
        Ok(true)
    }

    /// Adds the current stay's CPU time to the total, after the family has left the node.
    pub(super) fn leave(&mut self) {
        self.away_ticks = self.away_ticks + std::mem::take(&mut self.here_ticks);
    }

    /// Samples the CPU times. A process that has exited cannot be sampled, so its last sample is kept.
    fn sample(&mut self) {
        self.home_ticks = later(self.home_ticks, self.part.ticks());
        if let (Stop::Node(_), Some(stay)) = (self.at, self.stays.last()) {
            self.here_ticks = later(self.here_ticks, stay.away_ticks());
        }
    }
}

/// Returns the larger of two readings of a counter. The counter drops when a process exits between readings.
fn later(one: Ticks, other: Ticks) -> Ticks {
    if one.all() < other.all() { other } else { one }
}

const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// Timeout for collecting the output of `homing move` after it has exited.
const MOVE_PATIENCE: Duration = Duration::from_secs(20);
