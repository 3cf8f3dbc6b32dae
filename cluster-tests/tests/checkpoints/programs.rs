//! Real programs are stopped at random instants, and must give their native output after a restore.

use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab::RunningProgram;
use cluster_tests::support::{Rng, by_tier, migrate_alone};

use super::attempt;
use crate::workers::observe::{wait_timeout, wait_until};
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
}

impl RealProgram {
    pub(super) fn stop_and_restore(&self) {
        let lab = cluster(1 + u8::try_from(self.guests.len()).unwrap(), NO_BALANCING);
        let (shell, mut rng) = (Shell::new(&lab, self.name), Rng::new());
        shell.write(self.source.0, self.source.1);
        shell.run("sh -c 'seq 400000 | rev >input'");
        let (native, started) = (self.start(&shell, &[]), Instant::now());
        let native = (native.finish(wait_timeout()).unwrap().code, shell.read("out"));
        assert!(native.0 == 0 && !native.1.is_empty(), "{native:?}");
        let (native_time, rounds, mut refused) = (started.elapsed(), by_tier(2, 3, 20), 0);
        for _ in 0..rounds {
            let code = loop {
                if let Some(code) =
                    self.run_with_a_stop(&shell, native_time.mul_f64(rng.fraction()), &mut refused)
                {
                    break code;
                }
            };
            assert_eq!((code, shell.read("out")), native);
        }
        println!("{}: restored {} of {rounds} times", self.name, rounds - refused);
        assert!(refused * 10 <= rounds);
    }

    fn start(&self, shell: &Shell<'_>, guests: &[&str]) -> RunningProgram {
        shell.run("rm -rf go workers out saved objects");
        let running = shell.start(&format!("homing run -- {} >out 2>&1", self.command));
        let workers = || attempt(shell, "ls workers").text();
        wait_until(shell.lab, "the workers", || workers().lines().count() >= guests.len());
        for (pid, guest) in workers().lines().zip(guests) {
            migrate_alone(shell.lab, pid.parse().unwrap(), guest);
        }
        shell.write("go", "");
        running
    }

    /// Returns the program's status, unless it has ended before the checkpoint.
    fn run_with_a_stop(&self, shell: &Shell<'_>, delay: Duration, refused: &mut usize) -> Option<i32> {
        let running = self.start(shell, self.guests);
        thread::sleep(delay);
        let saved = attempt(shell, &format!("homing checkpoint --stop {} saved", running.pid()));
        let (code, reason) =
            (running.finish(wait_timeout()).unwrap().code, String::from_utf8_lossy(&saved.stderr));
        match saved.code {
            0 => {
                let restored = attempt(shell, "homing restore --stdin saved");
                print!("{}", String::from_utf8_lossy(&restored.stderr));
                Some(restored.code)
            }
            3 | 6 if reason.contains("no such process") || reason.contains("it has exited") => None,
            6 => {
                println!("{reason}");
                *refused += 1;
                Some(code)
            }
            _ => panic!("{reason}"),
        }
    }
}

pub(super) const POOL: &str = include_str!("../../programs/checkpoints/pool.py");

pub(super) static PROGRAMS: [RealProgram; 6] = [
    RealProgram {
        name: "a_pipeline",
        needs: "bash",
        source: ("script", include_str!("../../programs/checkpoints/pipeline.sh")),
        command: "bash script",
        guests: &[],
    },
    RealProgram {
        name: "a_spread_pool",
        needs: "python3",
        source: ("pool.py", POOL),
        command: "python3 pool.py",
        guests: &["n2", "n3"],
    },
    RealProgram {
        name: "r",
        needs: "Rscript",
        source: ("script.R", include_str!("../../programs/checkpoints/bootstrap.R")),
        command: "Rscript script.R",
        guests: &[],
    },
    RealProgram {
        name: "a_jvm",
        needs: "javac",
        source: ("Sums.java", include_str!("../../programs/checkpoints/Sums.java")),
        command: "java Sums.java",
        guests: &[],
    },
    RealProgram {
        name: "xz",
        needs: "xz",
        source: ("script", "xz -T2 --block-size=500K <input >input.xz && cksum input.xz"),
        command: "sh script",
        guests: &[],
    },
    RealProgram {
        name: "make",
        needs: "make",
        source: ("Makefile", include_str!("../../programs/checkpoints/objects.mk")),
        command: "make -s -j3",
        guests: &[],
    },
];
