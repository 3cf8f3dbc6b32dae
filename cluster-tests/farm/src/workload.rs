//! Generates nodes and jobs from a seed: heavy-tailed work and memory, busy and quiet homes, jobs that forward calls to
//! their home and jobs that communicate with each other. No parameter is tuned to favour a policy.

use policy::balance::Random;

use super::world::RTT_S;

/// Parameters of one simulation.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Scenario {
    /// Number of nodes.
    pub nodes: usize,
    /// Offered load, as a fraction of the cluster's total capacity.
    pub load: f64,
    /// Length of the window in which jobs arrive, in seconds.
    pub window_s: f64,
    /// Time between two rounds of gossip, in seconds.
    pub gossip_s: f64,
    /// Whether jobs forward calls to their home and communicate with each other.
    pub ties: bool,
    /// If set, this many jobs per core arrive at once from a few homes, instead of as a stream.
    pub burst: Option<f64>,
    /// Random seed, which determines the whole run.
    pub seed: u64,
}

impl Scenario {
    /// Returns the reference scenario: jobs arrive for 500 s, or for 100 s if there are more than 1024 nodes.
    #[must_use]
    pub fn reference(nodes: usize, load: f64, seed: u64) -> Scenario {
        let window_s = if nodes > 1024 { 100.0 } else { 500.0 };
        Scenario { nodes, load, window_s, gossip_s: 1.0, ties: true, burst: None, seed }
    }

    /// Returns a scenario in which four jobs per core arrive at once.
    #[must_use]
    pub fn burst(nodes: usize, seed: u64) -> Scenario {
        Scenario { burst: Some(4.0), ..Scenario::reference(nodes, 1.0, seed) }
    }
}

/// Hardware of a simulated node.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct NodeSpec {
    /// Number of cores.
    pub cores: u32,
    /// Relative speed of each core.
    pub speed: f64,
    /// Memory, in MiB.
    pub mem_mib: f64,
}

/// Requirements of a simulated job.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct JobSpec {
    /// Submission time, in seconds.
    pub arrival_s: f64,
    /// The node on which the job is submitted.
    pub home: usize,
    /// Work, in CPU seconds at speed 1.
    pub work_s: f64,
    /// Memory, in MiB.
    pub mem_mib: f64,
    /// System calls per CPU second that must be forwarded to the home.
    pub calls_per_cpu_s: f64,
    /// The job that this one exchanges messages with, and the messages per CPU second.
    pub peer: Option<(usize, f64)>,
}

/// Nodes, and jobs in the order of their arrival.
#[derive(Clone, Debug, PartialEq)]
pub struct Workload {
    /// The nodes of the cluster.
    pub nodes: Vec<NodeSpec>,
    /// The jobs, in order of arrival.
    pub jobs: Vec<JobSpec>,
}

impl Workload {
    /// Generates the nodes and jobs of a scenario.
    #[must_use]
    pub fn generate(scenario: &Scenario) -> Workload {
        let mut random = Random::new(scenario.seed);
        let nodes: Vec<NodeSpec> = (0..scenario.nodes).map(|_| random_node(&mut random)).collect();
        let capacity: f64 = nodes.iter().map(|node| f64::from(node.cores) * node.speed).sum();
        let mut workload = Workload { nodes, jobs: Vec::new() };
        match scenario.burst {
            None => workload.add_job_stream(scenario, capacity, &mut random),
            Some(per_core) => workload.add_job_burst(scenario, per_core, &mut random),
        }
        workload
    }

    /// Returns the speed of the fastest core.
    #[must_use]
    pub fn speed_max(&self) -> f64 {
        self.nodes.iter().map(|node| node.speed).fold(0.0, f64::max)
    }

    /// Returns a lower bound on the makespan of any schedule: the larger of the time with all cores busy and the time
    /// of the longest job on its best node, which is either the fastest node or its home.
    #[must_use]
    pub fn makespan_min_s(&self) -> f64 {
        let capacity: f64 = self.nodes.iter().map(|node| f64::from(node.cores) * node.speed).sum();
        let work: f64 = self.jobs.iter().map(|job| job.work_s).sum();
        let alone_s = |job: &JobSpec| {
            let away = self.speed_max() / (1.0 + job.calls_per_cpu_s * RTT_S);
            job.work_s / away.max(self.nodes[job.home].speed)
        };
        (work / capacity).max(self.jobs.iter().map(alone_s).fold(0.0, f64::max))
    }

    fn add_job_stream(&mut self, scenario: &Scenario, capacity: f64, random: &mut Random) {
        let batches_per_s = scenario.load * capacity / WORK.mean() / BATCH_MEAN;
        // Some homes are much busier than others.
        let mut bounds = Vec::with_capacity(scenario.nodes);
        let mut sum = 0.0;
        for _ in 0..scenario.nodes {
            sum += normal(random).exp();
            bounds.push(sum);
        }
        let mut now_s = 0.0;
        loop {
            now_s += exponential(random) / batches_per_s;
            if now_s >= scenario.window_s {
                break;
            }
            let at = random.next_fraction() * sum;
            let home = bounds.partition_point(|bound| *bound <= at).min(scenario.nodes - 1);
            let first = self.jobs.len();
            loop {
                self.jobs.push(random_job(WARM_UP_S + now_s, home, scenario.ties, random));
                if random.next_fraction() < 1.0 / BATCH_MEAN {
                    break;
                }
            }
            if scenario.ties {
                self.pair_up_jobs(first, random);
            }
        }
    }

    fn add_job_burst(&mut self, scenario: &Scenario, per_core: f64, random: &mut Random) {
        let cores: u32 = self.nodes.iter().map(|node| node.cores).sum();
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "the job count is small and positive"
        )]
        let jobs = (f64::from(cores) * per_core) as usize;
        let homes = (scenario.nodes / NODES_PER_BURST_HOME).max(1);
        for number in 0..jobs {
            #[expect(clippy::cast_precision_loss, reason = "the count is far below 2^52")]
            let after_s = (number / homes) as f64 * START_S;
            let home = (number % homes) * NODES_PER_BURST_HOME.min(scenario.nodes);
            self.jobs.push(random_job(WARM_UP_S + after_s, home, scenario.ties, random));
        }
    }

    /// Makes some adjacent jobs of a batch communicate with each other.
    fn pair_up_jobs(&mut self, first: usize, random: &mut Random) {
        let mut index = first;
        while index + 1 < self.jobs.len() {
            if random.next_fraction() < PAIR_PROBABILITY {
                let per_cpu_s =
                    MESSAGES_PER_S.0 + random.next_fraction() * (MESSAGES_PER_S.1 - MESSAGES_PER_S.0);
                self.jobs[index].peer = Some((index + 1, per_cpu_s));
                self.jobs[index + 1].peer = Some((index, per_cpu_s));
            }
            index += 2;
        }
    }
}

fn random_node(random: &mut Random) -> NodeSpec {
    let cores = [4, 8, 16][random.below(3)];
    let speed = [0.7, 1.0, 1.0, 1.5][random.below(4)];
    let per_core_mib = [2048.0, 4096.0, 8192.0][random.below(3)];
    NodeSpec { cores, speed, mem_mib: f64::from(cores) * per_core_mib }
}

fn random_job(arrival_s: f64, home: usize, ties: bool, random: &mut Random) -> JobSpec {
    let work_s = WORK.draw(random);
    let mem_mib = MEMORY.draw(random);
    let kind = random.next_fraction();
    let calls = CALLS_PER_S.iter().find(|(below, _)| kind < *below).map_or(0.0, |(_, calls)| *calls);
    let calls_per_cpu_s = if ties { calls } else { 0.0 };
    JobSpec { arrival_s, home, work_s, mem_mib, calls_per_cpu_s, peer: None }
}

/// A bounded Pareto distribution.
struct Pareto {
    alpha: f64,
    min: f64,
    max: f64,
}

impl Pareto {
    fn draw(&self, random: &mut Random) -> f64 {
        let tail = (self.min / self.max).powf(self.alpha);
        self.min / (1.0 - random.next_fraction() * (1.0 - tail)).powf(1.0 / self.alpha)
    }

    fn mean(&self) -> f64 {
        let (alpha, min, max) = (self.alpha, self.min, self.max);
        let tail = (min / max).powf(alpha);
        if alpha == 1.0 {
            return min * (max / min).ln() / (1.0 - tail);
        }
        let powers = max.powf(1.0 - alpha) - min.powf(1.0 - alpha);
        alpha * min.powf(alpha) / (1.0 - tail) * powers / (1.0 - alpha)
    }
}

/// Samples an exponential distribution with mean 1.
fn exponential(random: &mut Random) -> f64 {
    -(1.0 - random.next_fraction()).ln()
}

/// Samples the standard normal distribution with the Box-Muller transform.
fn normal(random: &mut Random) -> f64 {
    let radius = (2.0 * exponential(random)).sqrt();
    radius * (2.0 * std::f64::consts::PI * random.next_fraction()).cos()
}

/// Distribution of a job's CPU seconds; lifetimes of UNIX processes have a Pareto index of 1.
const WORK: Pareto = Pareto { alpha: 1.0, min: 1.0, max: 1000.0 };

/// Distribution of a job's memory, in MiB; the mean is 305.
const MEMORY: Pareto = Pareto { alpha: 0.8, min: 30.0, max: 16384.0 };

/// Mean number of jobs that are submitted together.
const BATCH_MEAN: f64 = 4.0;

/// Pairs of cumulative job fraction and calls per CPU second: three quarters of the jobs are CPU-bound, and a tenth do
/// almost nothing but I/O.
const CALLS_PER_S: [(f64, f64); 3] = [(0.75, 20.0), (0.9, 2000.0), (1.0, 20_000.0)];

/// Probability that two adjacent jobs communicate, chosen so that a fifth of all jobs do.
const PAIR_PROBABILITY: f64 = 0.233;

/// Minimum and maximum messages per CPU second between paired jobs.
const MESSAGES_PER_S: (f64, f64) = (1000.0, 10_000.0);

/// One in this many nodes submits jobs in a burst.
const NODES_PER_BURST_HOME: usize = 32;

/// Time that a home takes to start one job of a burst, in seconds.
const START_S: f64 = 0.001;

/// Time for which nodes gossip before the first job arrives, in seconds.
pub const WARM_UP_S: f64 = 5.0;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_generated_load_matches_the_scenario() {
        let scenario = Scenario::reference(256, 0.7, 1);
        let workload = Workload::generate(&scenario);
        let capacity: f64 = workload.nodes.iter().map(|node| f64::from(node.cores) * node.speed).sum();
        let work: f64 = workload.jobs.iter().map(|job| job.work_s).sum();
        let load = work / capacity / scenario.window_s;
        assert!((0.65..0.75).contains(&load), "{load}");
        #[expect(clippy::cast_precision_loss, reason = "the counts are far below 2^52")]
        let share = |count: usize| count as f64 / workload.jobs.len() as f64;
        let paired = share(workload.jobs.iter().filter(|job| job.peer.is_some()).count());
        assert!((0.18..0.22).contains(&paired), "{paired}");
        let calling = share(workload.jobs.iter().filter(|job| job.calls_per_cpu_s > 1000.0).count());
        assert!((0.24..0.26).contains(&calling), "{calling}");
        let memory = workload.jobs.iter().map(|job| job.mem_mib).sum::<f64>() * share(1);
        assert!((290.0..320.0).contains(&memory), "{memory}");
        assert!((6.90..6.92).contains(&WORK.mean()) && (304.0..307.0).contains(&MEMORY.mean()));
    }

    #[test]
    fn peers_know_each_other_and_share_a_home() {
        let workload = Workload::generate(&Scenario::reference(16, 0.7, 2));
        for (number, job) in workload.jobs.iter().enumerate() {
            if let Some((peer, per_cpu_s)) = job.peer {
                assert_eq!(workload.jobs[peer].peer, Some((number, per_cpu_s)));
                assert_eq!(workload.jobs[peer].home, job.home);
            }
        }
    }
}
