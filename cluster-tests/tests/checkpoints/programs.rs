//! Real programs are stopped at random instants, and must give their native output after a restore or a resumption.

use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab::RunningProgram;
use cluster_tests::support::{Rng, by_tier, migrate_alone};

use super::attempt;
use super::commands::stands_in;
use crate::workers::observe::{job, wait_timeout, wait_until};
use crate::workers::shell::{NO_BALANCING, Shell, cluster};

/// A program that writes its result to the file `out`.
pub(super) struct RealProgram {
    pub(super) name: &'static str,
    pub(super) needs: &'static str,
    /// The name and the text of the file that it reads.
    source: (&'static str, &'static str),
    command: &'static str,
    /// The nodes to which its workers are migrated before they may start.
    guests: &'static [&'static str],
    /// A command that runs once, before all runs.
    prepare: &'static str,
    /// How often one run is stopped at most.
    stops: u32,
    has_locks: bool,
}

impl RealProgram {
    pub(super) fn stop_and_restore(&self) {
        let lab = cluster(1 + u8::try_from(self.guests.len()).unwrap(), NO_BALANCING);
        let (shell, mut rng) = (Shell::new(&lab, self.name), Rng::new());
        let (native, delay_max) = self.run_natively(&shell);
        let (rounds, mut restored, mut refused) = (by_tier(2, 3, 20), 0, 0);
        while restored < rounds {
            let mut running = self.start(&shell, self.guests);
            for _ in 0..self.stops.min(rounds - restored) {
                thread::sleep(delay_max.mul_f64(rng.fraction()));
                let saved = attempt(&shell, &format!("homing checkpoint --stop {} saved", running.pid()));
                let reason = String::from_utf8_lossy(&saved.stderr);
                match saved.code {
                    0 => (running, restored) = (self.restore(&shell, running), restored + 1),
                    3 | 6 if reason.contains("no such process") || reason.contains("it has exited") => break,
                    6 => {
                        println!("{reason}");
                        refused += 1;
                        assert!(refused * 10 <= rounds);
                    }
                    _ => panic!("{reason}"),
                }
            }
            let finished = running.finish(wait_timeout()).unwrap();
            print!("{}", String::from_utf8_lossy(&finished.stderr));
            assert_eq!((finished.code, shell.read("out")), native, "{}", shell.read("log"));
        }
        println!("{}: restored {restored} times, refused {refused} times", self.name);
    }

    pub(super) fn suspend_and_resume(&self) {
        let lab = cluster(1, NO_BALANCING);
        let (shell, mut rng) = (Shell::new(&lab, self.name), Rng::new());
        let (native, delay_max) = self.run_natively(&shell);
        shell.write("job", &format!("exec {} >out 2>&1", self.command));
        let (rounds, mut resumed, mut unsaved) = (by_tier(2, 3, 20), 0, 0);
        while resumed < rounds {
            shell.run("rm -rf workers out objects rows");
            let id = shell.submit("-- sh job");
            for _ in 0..self.stops.min(rounds - resumed) {
                thread::sleep(delay_max.mul_f64(rng.fraction()));
                let suspended = attempt(&shell, &format!("homing suspend {id}"));
                let (row, reason) = (job(&lab, &id), String::from_utf8_lossy(&suspended.stderr));
                if suspended.code != 0 {
                    assert!(reason.contains("finished"), "{reason}");
                    break;
                }
                resumed += u32::from(row["state"] == "suspended");
                unsaved += row["unsaved"].as_u64().unwrap();
                shell.run(&format!("homing resume {id}"));
            }
            assert_eq!((shell.wait(&id), shell.read("out")), native, "{}", shell.read("log"));
        }
        println!("{}: resumed {resumed} times, {unsaved} of them unsaved", self.name);
    }

    /// Returns the status and the output, and the longest time between two stops.
    fn run_natively(&self, shell: &Shell<'_>) -> ((i32, String), Duration) {
        shell.write(self.source.0, self.source.1);
        shell.run("sh -c 'seq 400000 | rev >input'");
        shell.run(self.prepare);
        let (native, started) = (self.start(shell, &[]), Instant::now());
        let native = (native.finish(wait_timeout()).unwrap().code, shell.read("out"));
        assert!(native.0 == 0 && !native.1.is_empty(), "{native:?}");
        // The last stop of a run comes on average after half of its time or later.
        (native, started.elapsed() * 2 / (self.stops + 1))
    }

    fn start(&self, shell: &Shell<'_>, guests: &[&str]) -> RunningProgram {
        shell.run("rm -rf go workers out saved objects rows");
        let running = shell.start(&format!("homing run -- {} >out 2>&1", self.command));
        let workers = || attempt(shell, "ls workers").text();
        wait_until(shell.lab, "the workers", || workers().lines().count() >= guests.len());
        for (pid, guest) in workers().lines().zip(guests) {
            migrate_alone(shell.lab, pid.parse().unwrap(), guest);
        }
        shell.write("go", "");
        running
    }

    /// Starts a restore, and waits until the command stands in for its program, or that has ended.
    fn restore(&self, shell: &Shell<'_>, stopped: RunningProgram) -> RunningProgram {
        assert_ne!(stopped.finish(wait_timeout()).unwrap().code, 0);
        let consent = if self.has_locks { "--ignore-missing" } else { "" };
        let mut restoring = shell.start(&format!("homing restore --stdin {consent} saved"));
        let pid = restoring.pid();
        wait_until(shell.lab, "the restore", || {
            let has_exited = restoring.has_exited().unwrap();
            // A restore that has failed must not count as one whose program has ended.
            assert!(
                !has_exited || !restoring.stderr_so_far().contains("cannot restore"),
                "{}",
                restoring.stderr_so_far()
            );
            has_exited || stands_in(shell, pid)
        });
        restoring
    }
}

pub(super) const POOL: &str = include_str!("../../programs/checkpoints/pool.py");

const ONCE: RealProgram = RealProgram {
    name: "",
    needs: "",
    source: ("", ""),
    command: "",
    guests: &[],
    prepare: "true",
    stops: 1,
    has_locks: false,
};

/// A program whose restored copies are stopped again.
const REPEATEDLY: RealProgram = RealProgram { stops: 10, ..ONCE };

const WRITER: (&str, &str) = ("writer.py", include_str!("../../programs/checkpoints/writer.py"));

pub(super) static PROGRAMS: [RealProgram; 12] = [
    RealProgram {
        name: "a_pipeline",
        needs: "bash",
        source: ("script", include_str!("../../programs/checkpoints/pipeline.sh")),
        command: "bash script",
        ..ONCE
    },
    RealProgram {
        name: "a_spread_pool",
        needs: "python3",
        source: ("pool.py", POOL),
        command: "python3 pool.py",
        guests: &["n2", "n3"],
        ..ONCE
    },
    RealProgram {
        name: "r",
        needs: "Rscript",
        source: ("script.R", include_str!("../../programs/checkpoints/bootstrap.R")),
        command: "Rscript script.R",
        ..ONCE
    },
    RealProgram {
        name: "a_jvm",
        needs: "javac",
        source: ("Sums.java", include_str!("../../programs/checkpoints/Sums.java")),
        command: "java Sums.java",
        ..ONCE
    },
    RealProgram {
        name: "xz",
        needs: "xz",
        source: ("script", "xz -T2 --block-size=500K <input >input.xz && cksum input.xz"),
        command: "sh script",
        ..ONCE
    },
    RealProgram {
        name: "make",
        needs: "make",
        source: ("Makefile", include_str!("../../programs/checkpoints/objects.mk")),
        command: "make -s -j3",
        ..ONCE
    },
    RealProgram {
        name: "dask",
        needs: "python:distributed",
        source: ("cluster.py", include_str!("../../programs/checkpoints/local_cluster.py")),
        command: "sh -c 'exec python3 cluster.py 2>log'",
        has_locks: true,
        ..REPEATEDLY
    },
    RealProgram {
        name: "mpirun",
        needs: "mpicc",
        source: ("sums.c", include_str!("../../programs/checkpoints/sums.c")),
        prepare: "mpicc -o sums sums.c",
        command: "mpirun --oversubscribe -n 2 ./sums",
        ..REPEATEDLY
    },
    RealProgram {
        name: "a_psock_cluster",
        needs: "Rscript",
        source: ("script.R", include_str!("../../programs/checkpoints/psock.R")),
        command: "Rscript script.R",
        ..REPEATEDLY
    },
    RealProgram {
        name: "h5py",
        needs: "python:h5py",
        source: WRITER,
        command: "sh -c 'mkdir rows && exec python3 writer.py h5py rows/file 2000'",
        has_locks: true,
        ..REPEATEDLY
    },
    RealProgram {
        name: "sqlite",
        needs: "python3",
        source: WRITER,
        command: "sh -c 'mkdir rows && exec python3 writer.py sqlite rows/file 2000'",
        has_locks: true,
        ..REPEATEDLY
    },
    RealProgram {
        name: "tail",
        needs: "bash",
        source: ("script", include_str!("../../programs/checkpoints/follow.sh")),
        command: "bash script",
        ..REPEATEDLY
    },
];
