//! A run whose families load balancing has migrated. The test then takes the place of home's agent, so that it chooses
//! the process and the moment of each adoption.

use std::fs;
use std::io::Write;

use cluster_tests::lab::{Lab, resume, suspend};
use cluster_tests::programs::WorkerProgram;
use cluster_tests::support::{WAIT_TIMEOUT, wait_for};
use machine::procfs;
use protocol::control::{AdoptionOutcome, FromWarden, ToWarden, WardenStatus};
use protocol::exchange;
use tokio::net::UnixStream;
use transport::ProcessId;
use transport::frame::{Reader, Writer};

use crate::workers::observe::{processes, wait_until, wait_until_some};
use crate::workers::programs;
use crate::workers::shell::{ONE_CORE, Shell, cluster};

pub(super) fn start_lab(nodes: u8) -> Lab {
    let lab = cluster(nodes, ONE_CORE);
    programs::install_compiled(lab.node(1), WorkerProgram::ShortTask);
    lab
}

/// The shell of a run, which executes the lines that the test writes to the FIFO `lines`.
pub(super) struct Dispatcher<'a> {
    pub(super) shell: Shell<'a>,
    directory: String,
    lines: fs::File,
}

/// A family whose first process waits at `n2`.
pub(super) struct WarmFamily {
    pub(super) founder: String,
    status: WardenStatus,
    /// The root directory of home.
    root: String,
    /// The offset of home's time namespace, in clock ticks.
    tick_offset: u64,
    /// The host's PIDs of the wardens.
    pub(super) home_warden: u32,
    pub(super) guest_warden: u32,
}

impl<'a> Dispatcher<'a> {
    /// Creates the FIFO. The caller starts `sh lines` as a run or a job.
    pub(super) fn new(lab: &'a Lab, name: &str) -> Dispatcher<'a> {
        let shell = Shell::new(lab, name);
        shell.run("mkfifo lines");
        let directory = format!("/proc/{}/root{}", lab.node(1).init_pid(), shell.run("pwd").trim());
        let lines = fs::File::options().read(true).write(true).open(format!("{directory}/lines")).unwrap();
        Dispatcher { shell, directory, lines }
    }

    pub(super) fn execute(&self, line: &str) {
        (&self.lines).write_all(format!("{line}\n").as_bytes()).unwrap();
    }

    /// Starts `short_task` through a wrapper, and returns its PID.
    pub(super) fn start(&self, wrapper: &str, name: &str, mode: &str) -> u32 {
        self.execute(&format!("({wrapper} short_task {name} {mode}; echo $? >{name}.status) &"));
        self.wait_for_line(name, "pid").parse().unwrap()
    }

    /// Lets a task end, and returns its status and its log.
    pub(super) fn finish(&self, name: &str) -> String {
        self.write(name, "go", "");
        self.outcome(name)
    }

    pub(super) fn outcome(&self, name: &str) -> String {
        format!("{} {}", self.wait_for_line(name, "status"), self.read(name, "log")).trim().to_owned()
    }

    pub(super) fn write(&self, name: &str, extension: &str, text: &str) {
        fs::write(format!("{}/{name}.{extension}", self.directory), text).unwrap();
    }

    pub(super) fn wait_for_line(&self, name: &str, extension: &str) -> String {
        wait_for(&format!("a line in {name}.{extension}"), || self.read(name, extension).ends_with('\n'));
        self.read(name, extension).trim().to_owned()
    }

    fn read(&self, name: &str, extension: &str) -> String {
        fs::read_to_string(format!("{}/{name}.{extension}", self.directory)).unwrap_or_default()
    }

    /// Overloads home until `N` processes have left.
    pub(super) fn found_families<const N: usize>(&self) -> [WarmFamily; N] {
        let lab = self.shell.lab;
        // An argument that looks like a file makes each a program of its own, so that the agent adopts none of them.
        let prefix = self.directory.rsplit('/').next().unwrap();
        let names = (0..2 * N + 1).map(|number| format!("{prefix}.founder{number}"));
        let all: Vec<(u32, String)> = names.map(|name| (self.start("", &name, "spin"), name)).collect();
        let away: [_; N] = wait_until_some(lab, "the founders to leave", || {
            let rows = processes(lab);
            let away = all
                .iter()
                .filter(|(pid, _)| rows.iter().any(|row| row["pid"] == *pid && row["state"] == "away"));
            away.take(N).collect::<Vec<_>>().try_into().ok()
        });
        all.iter()
            .filter(|spare| !away.contains(spare))
            .for_each(|(pid, _)| self.execute(&format!("kill -KILL {pid}")));
        wait_until(lab, "the spare families to end", || lab.node(1).home_wardens().len() == N);
        away.map(|(pid, name)| WarmFamily::find(lab, *pid, name))
    }

    /// Runs `steps` while home's agent is stopped.
    pub(super) fn without_agent(&self, steps: impl FnOnce()) {
        let agent = self.shell.lab.node(1).agent_pid().unwrap();
        suspend(agent);
        steps();
        resume(agent);
    }
}

impl WarmFamily {
    pub(super) fn find(lab: &Lab, pid: u32, name: &str) -> WarmFamily {
        let root = format!("/proc/{}/root", lab.node(1).init_pid());
        let start_ticks = procfs::parse_stat_field(
            &lab.node(1).run(&["cat", &format!("/proc/{pid}/stat")]).unwrap().text(),
            22,
        )
        .unwrap();
        let tick_offset = u64::wrapping_sub(start_ticks, host_start_ticks(&root, pid).unwrap());
        let FromWarden::Status(status) = request(&root, (pid, start_ticks), &ToWarden::Status) else {
            panic!("no status")
        };
        let find = |wardens: Vec<u32>| {
            // A guest warden's helper has the same arguments.
            let processes = wardens.iter().filter_map(|warden| procfs::process(*warden));
            let mut parents = processes.filter(|process| !wardens.contains(&process.parent));
            parents
                .find(|process| procfs::command_line(process).contains(&format!("-{pid}-{start_ticks}")))
                .unwrap()
                .pid
        };
        let (home_warden, guest_warden) =
            (find(lab.node(1).home_wardens()), find(lab.node(2).guest_wardens()));
        WarmFamily { founder: name.to_owned(), status, root, tick_offset, home_warden, guest_warden }
    }

    fn pid(&self) -> u32 {
        self.status.process.pid
    }

    pub(super) fn request(&self, message: &ToWarden) -> FromWarden {
        request(&self.root, (self.pid(), self.status.process.start_ticks), message)
    }

    /// Asks the family to adopt a process.
    pub(super) fn adopt(&self, pid: u32) -> Result<(), AdoptionOutcome> {
        let process = ProcessId {
            pid,
            start_ticks: host_start_ticks(&self.root, pid)
                .ok_or(AdoptionOutcome::Inconclusive)?
                .wrapping_add(self.tick_offset),
            ..self.status.process
        };
        self.request(&ToWarden::Linger(true));
        match self.request(&ToWarden::Adopt { process, epoch: self.status.epoch }) {
            FromWarden::Adopted => Ok(()),
            FromWarden::AdoptionEnded(outcome) => Err(outcome),
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn is_traced(&self, pid: u32) -> bool {
        !self.read_proc(&format!("{pid}/status")).unwrap().contains("TracerPid:\t0\n")
    }

    /// Returns whether the home warden has a descriptor of a file with this name.
    pub(super) fn has_open(&self, name: &str) -> bool {
        let mut descriptors = fs::read_dir(format!("/proc/{}/fd", self.home_warden)).unwrap().flatten();
        descriptors.any(|entry| fs::read_link(entry.path()).is_ok_and(|file| file.ends_with(name)))
    }

    /// Reads a file in home's `/proc`.
    pub(super) fn read_proc(&self, path: &str) -> Option<String> {
        fs::read_to_string(format!("{}/proc/{path}", self.root)).ok()
    }
}

fn host_start_ticks(root: &str, pid: u32) -> Option<u64> {
    procfs::parse_stat_field(&fs::read_to_string(format!("{root}/proc/{pid}/stat")).ok()?, 22)
}

/// Returns the first reply of a home warden. Like the agent, it takes a warden that has died for a closed family.
fn request(root: &str, (pid, start_ticks): (u32, u64), message: &ToWarden) -> FromWarden {
    let exchange = async {
        let socket = format!("{root}/run/homing/wardens/home-{pid}-{start_ticks}.sock");
        let (reader, writer) = UnixStream::connect(socket).await.ok()?.into_split();
        let (mut reader, mut writer) = (Reader::new(reader), Writer::new(writer));
        exchange::send_to_warden(&mut writer, message).await.ok()?;
        tokio::time::timeout(WAIT_TIMEOUT, exchange::recv_reply(&mut reader)).await.unwrap().ok()?
    };
    let reply =
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(exchange);
    reply.unwrap_or(FromWarden::AdoptionEnded(AdoptionOutcome::FamilyClosed))
}
