//! Three long jobs go through all that an ordinary lab does to them, on machines with systemd, the package, nscd and automounted
//! NFS homes. `n1` is their home, `n2` a guest, and `n3` the file server, which is no member.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use cluster_tests::lab::machines::{Machine, UNITS};
use cluster_tests::lab::{AGENT_LOG, Backend, Lab, LabNode, Program, User, homing, programs_dir};
use cluster_tests::support::WAIT_TIMEOUT;
use serde_json::Value;
use tempfile::TempDir;

struct Site {
    lab: Lab,
    backend: Backend,
    /// The scripts, and the packages of homing and of another build of the C library, in a directory that the machines see.
    packages: TempDir,
    is_upgraded: bool,
    jobs: Vec<String>,
}

pub(crate) fn long_jobs_survive(backend: Backend) {
    let Backend::Machines(machine) = backend else { panic!("{backend:?} is not an emulated machine") };
    let server = Backend::Machines(Machine { has_systemd: false, ..machine });
    let (packages, lab) = (prepare_packages(), Lab::mixed(&[backend, backend, server]).unwrap());
    let mut site = Site { lab, backend, packages, is_upgraded: false, jobs: Vec::new() };
    site.start();

    site.stage("a lost guest", 1, Site::lose_guest);
    site.stage("a power cut at home", 1, |site| {
        // Nothing may change the disk while it is copied.
        site.root(1, FREEZE);
        site.boot(1);
    });
    site.stage("a drain, an upgrade of the C library and a reboot", 0, |site| {
        for command in update_procedure() {
            match command.as_str() {
                "apt full-upgrade" => site.upgrade(),
                "reboot" => site.reboot(),
                _ if command.ends_with("--dry-run") => {
                    let plan = site.root(1, &command);
                    let survivors = plan.lines().filter(|line| line.ends_with("reboot: it would continue"));
                    assert_eq!(survivors.count(), JOBS.len(), "{plan}");
                }
                _ => drop(site.root(1, &command)),
            }
        }
        assert!(site.is_upgraded);
    });
    site.stage("a shutdown without a drain", 0, Site::reboot);

    site.user("touch hurry");
    for ((name, ..), id) in JOBS.iter().zip(&site.jobs) {
        let output = site.user(&format!("homing wait {id}; homing logs {id}"));
        assert!(output == site.user(&format!("cat native/{name}")), "{name}: {output}");
    }
}

impl Site {
    fn start(&mut self) {
        self.root(3, "$site/server");
        [1, 2].into_iter().for_each(|node| self.set_up(node));
        self.root(1, "homing init --name n1 --servers 1");
        let join = self.root(1, "homing token create");
        self.root(2, &format!("{join} --name n2"));
        for (name, text, command) in JOBS {
            self.lab.node(3).write_file(&format!("/export/worker/{name}"), text.as_bytes()).unwrap();
            self.user(&format!("mkdir -p native; cd native; touch hurry; {command} ../{name} >{name}"));
            let flags = format!("--cpus 0 --checkpoint-every {INTERVAL_S}s");
            self.jobs.push(self.user(&format!("homing submit {flags} -- {command} {name}")));
        }
        self.wait_for_progress();
        self.root(
            1,
            "grep -l /nscd/passwd /proc/$(pgrep -of pool.p[y])/maps /proc/$(pgrep -f 'exec/[R]')/maps",
        );
    }

    /// Gives a machine that has just booted its software. Only its `/var/lib` has outlasted the last boot.
    fn set_up(&self, number: usize) {
        let server = self.lab.node(3).address();
        self.root(number, &format!("$site/set-up {UNITS} {server} {AGENT_LOG}"));
        if self.is_upgraded {
            self.root(number, "$site/upgrade");
        }
    }

    fn upgrade(&mut self) {
        self.root(1, "$site/upgrade");
        self.is_upgraded = true;
    }

    fn reboot(&mut self) {
        self.root(1, SHUT_DOWN);
        self.boot(1);
    }

    fn boot(&mut self, number: u8) {
        self.lab.reboot_machine_into(number, self.backend).unwrap();
        self.set_up(number.into());
        self.root(number.into(), "systemctl start homing");
    }

    /// Runs one event, after which each job must go on. It may repeat an interval for each loss.
    fn stage(&mut self, name: &str, losses: u64, event: impl FnOnce(&mut Site)) {
        let (before, began) = (self.count_steps(), Instant::now());
        event(self);
        self.wait_for_progress();
        let repeated = |(all, distinct): (u64, u64)| all - distinct;
        let repeated: Vec<u64> = self
            .count_steps()
            .into_iter()
            .zip(before)
            .map(|(now, then)| repeated(now) - repeated(then))
            .collect();
        println!("{name}: took {:.0?}; the jobs repeated {repeated:?} steps", began.elapsed());
        assert!(repeated.iter().all(|steps| *steps <= losses * INTERVAL_S * STEPS_PER_S), "{name}");
    }

    /// A checkpoint brings a job home, so the migrations may have to be repeated.
    fn lose_guest(&mut self) {
        self.wait("all jobs to be at the guest", || {
            let all_there =
                || self.jobs.iter().all(|id| self.show(id)["job"]["nodes"].to_string().contains("n2"));
            self.user(&format!("for id in {}; do homing move -j $id n2 & done; wait", self.jobs.join(" ")));
            all_there()
        });
        self.boot(2);
    }

    /// Waits until each job has taken new steps, and has a checkpoint.
    fn wait_for_progress(&self) {
        let before = self.count_steps();
        self.wait("new steps", || {
            self.count_steps().iter().zip(&before).all(|(now, then)| now.1 > then.1 + 4)
        });
        self.wait("checkpoints", || {
            self.jobs.iter().all(|id| self.show(id)["outlook"]["power_cut"]["survives"] == true)
        });
    }

    /// Returns for each job how many steps it has taken, and how many different ones. The job has closed its trace at almost
    /// every instant, so no loss takes that back.
    fn count_steps(&self) -> Vec<(u64, u64)> {
        let count = |(name, ..): (&str, _, _)| {
            let trace = Path::new("/export/worker").join(name).with_extension("trace");
            let text = self.root(3, &format!("cat {}* 2>/dev/null || true", trace.display()));
            let distinct: std::collections::HashSet<&str> = text.split_whitespace().collect();
            (text.split_whitespace().count() as u64, distinct.len() as u64)
        };
        JOBS.map(count).into()
    }

    fn show(&self, id: &str) -> Value {
        serde_json::from_str(&self.root(1, &format!("homing show {id} --json"))).unwrap()
    }

    #[track_caller]
    fn wait(&self, what: &str, is_met: impl Fn() -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        while !is_met() {
            let jobs = self.root(1, "homing jobs --all");
            assert!(!jobs.contains("held;"), "{jobs}");
            assert!(
                Instant::now() < deadline,
                "no {what}: {}",
                self.root(1, "homing jobs --all; homing events")
            );
            std::thread::sleep(Duration::from_secs(2));
        }
    }

    #[track_caller]
    fn root(&self, node: usize, script: &str) -> String {
        run(self.lab.node(node), User::Root, &format!("site={}\n{script}", self.packages.path().display()))
    }

    #[track_caller]
    fn user(&self, script: &str) -> String {
        run(self.lab.node(1), User::Worker, &format!("cd /nfs/worker; {script}"))
    }
}

#[track_caller]
fn run(node: &LabNode, user: User, script: &str) -> String {
    let running = node.exec(&Program::new("sh").args(&["-ec", script]).user(user)).unwrap();
    let finished =
        running.finish(TIMEOUT).unwrap_or_else(|error| panic!("{script}: {error}\n{}", node.logs()));
    let stderr = String::from_utf8_lossy(&finished.stderr);
    assert_eq!(finished.code, 0, "{script}: {}\n{stderr}\n{}", finished.text(), node.logs());
    finished.text()
}

/// Returns the manual's commands for updating a node's operating system.
fn update_procedure() -> Vec<String> {
    let (_, section) =
        include_str!("../../../docs/operation.md").split_once("## Updating the operating system").unwrap();
    let lines = section.split("```").nth(1).unwrap().lines().filter_map(|line| line.strip_prefix("bravo# "));
    lines.map(|line| line.split(" #").next().unwrap().trim().replace("bravo", "n1")).collect()
}

fn prepare_packages() -> TempDir {
    let directory = TempDir::new_in(programs_dir().unwrap()).unwrap();
    let mut script = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("programs/patch_day/prepare"));
    assert!(script.arg(homing().unwrap()).current_dir(&directory).status().unwrap().success());
    directory
}

const JOBS: [(&str, &str, &str); 3] = [
    ("pool.py", include_str!("../../programs/patch_day/pool.py"), "python3"),
    ("walk.R", include_str!("../../programs/patch_day/walk.R"), "Rscript"),
    ("pipeline.sh", include_str!("../../programs/patch_day/pipeline.sh"), "sh"),
];

/// Emulated machines take up to a minute to migrate all jobs.
const INTERVAL_S: u64 = 120;
const STEPS_PER_S: u64 = 2;

const TIMEOUT: Duration = WAIT_TIMEOUT.saturating_mul(6);

const FREEZE: &str = "cd /sys/fs/cgroup/system.slice/homing.service
    echo 1 >cgroup.freeze
    until grep -q 'frozen 1' cgroup.events; do sleep 0.2; done";

/// This stops the services in the order of a reboot, and leaves the disk to be copied.
const SHUT_DOWN: &str = "systemctl start shutdown.target";
