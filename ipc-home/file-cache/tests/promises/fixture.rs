//! A process of an ordinary user, with a promiser and a cache that are connected without a network.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, thread};

use file_cache::{Answer, Cache, Call, Output, Promiser, Want};
use machine::pid::HomePid;
use machine::sys::stat::fstat_bytes;
use machine::user_files::Credentials;
use rustix::fs::{Access, AtFlags, CWD, Dir, FileType, Mode, OFlags};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

pub(crate) const USER: u32 = 64_321;

/// A call with a path.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Question {
    Stat,
    Lstat,
    ReadLink,
    Access(Access),
    /// An `open` that can be answered only if it fails.
    Open,
    /// Opens, reads or lists, and closes. The output of a directory describes its entries.
    Content,
}

/// A call's result and output.
pub(crate) type Outcome = (i64, Vec<u8>);

pub(crate) struct Fixture {
    /// The process's working directory, which belongs to its user.
    pub(crate) dir: PathBuf,
    pub(crate) process: Child,
    promiser: Promiser,
    cache: Cache,
    /// The attachment that an unanswered call has requested since the last round trip.
    wants: Option<Want>,
    /// The descriptors that the guest has given out and sent home.
    pub(crate) at_home: HashMap<i32, File>,
    /// The guest's clock stands still, so that a slow machine gets the same answers.
    now: Instant,
}

/// Runs the calling test in a new mount namespace, on each file system with promises about files.
pub(crate) fn on_each_file_system(test: impl Fn(&Path)) {
    on_file_systems(&["tmpfs", "ext4", "xfs", "btrfs"], test);
}

pub(crate) fn on_tmpfs(test: impl Fn(&Path)) {
    on_file_systems(&["tmpfs"], test);
}

fn on_file_systems(kinds: &[&str], test: impl Fn(&Path)) {
    let Some(base) = env::var_os(BASE_VARIABLE).map(PathBuf::from) else {
        let base = tempfile::tempdir_in("/var/tmp").unwrap();
        chown(base.path(), Some(USER), Some(USER)).unwrap();
        let mut command = Command::new("unshare");
        command.arg("--mount").arg(env::current_exe().unwrap()).env(BASE_VARIABLE, base.path());
        let status =
            command.args(["--exact", "--ignored", "--nocapture", thread::current().name().unwrap()]).status();
        return assert!(status.unwrap().success());
    };
    detach_mounts_of_containers();
    fs::create_dir(wardens_dir()).unwrap();
    let missing = env::var("HOMING_MISSING_FILE_SYSTEMS").unwrap_or_default();
    for &kind in kinds.iter().filter(|kind| !missing.contains(*kind)) {
        println!("on {kind}");
        let dir = base.join(kind);
        fs::create_dir(&dir).unwrap();
        if kind == "tmpfs" {
            mount_tmpfs(&dir)
        } else {
            mount_image(&dir, kind)
        }
        test(&dir);
        unmount(&dir, UnmountFlags::DETACH).unwrap();
    }
}

/// Detaches this namespace's copies of Docker's mounts. When another test's container ends, the removal of its mount
/// points changes every mount table that has them, which withdraws all promises.
fn detach_mounts_of_containers() {
    let table = fs::read_to_string("/proc/self/mounts").unwrap();
    let points = table.lines().rev().filter_map(|line| line.split(' ').nth(1));
    for point in points.filter(|point| point.contains("/docker/")) {
        // The container may have ended already.
        let _ = unmount(point, UnmountFlags::DETACH);
    }
}

fn mount_image(path: &Path, kind: &str) {
    let script = r#"PATH=$PATH:/usr/sbin; truncate -s 400M "$0.img"; "mkfs.$1" -q "$0.img"; mount -o loop "$0.img" "$0""#;
    assert!(Command::new("sh").args(["-ec", script]).arg(path).arg(kind).status().unwrap().success());
}

fn wardens_dir() -> PathBuf {
    Path::new(&env::var_os(BASE_VARIABLE).unwrap()).join("wardens")
}

fn mount_tmpfs(path: &Path) {
    mount("tmpfs", path, "tmpfs", MountFlags::RELATIME, c"mode=755").unwrap();
}

impl Fixture {
    /// Starts the process in a new directory.
    pub(crate) fn new(dir: PathBuf) -> Fixture {
        Fixture::of_user(dir, USER)
    }

    pub(crate) fn of_user(dir: PathBuf, uid: u32) -> Fixture {
        Fixture::of_command(dir, uid, &["sh"])
    }

    /// Starts a command that becomes `sh`, or at least answers its input.
    pub(crate) fn of_command(dir: PathBuf, uid: u32, words: &[&str]) -> Fixture {
        fs::create_dir_all(&dir).unwrap();
        chown(&dir, Some(uid), Some(uid)).unwrap();
        let mut command = Command::new(words[0]);
        command
            .args(&words[1..])
            .uid(uid)
            .gid(uid)
            .current_dir(&dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut process = command.spawn().unwrap();
        // Home reads the descriptor table as that of a stopped process, so it must have finished opening files.
        execute(&mut process, ":");
        let (promiser, cache) = (Promiser::new(&wardens_dir(), uid == 0, || ()), Cache::default());
        Fixture { dir, process, promiser, cache, wants: None, at_home: HashMap::new(), now: Instant::now() }
    }

    fn tid(&self) -> HomePid {
        HomePid::new(self.process.id())
    }

    /// Does what the wardens do for a forwarded call.
    pub(crate) fn round_trip(&mut self) {
        let (tid, call) = (self.tid(), decode(libc::SYS_uname, [0; 3], ""));
        self.cache.flush_for_call(tid, &call);
        self.cache.on_call_sent(tid, &call, self.now);
        while let Some(output) = self.cache.next_output() {
            match output {
                Output::Lookup(lookup) => self.promiser.look_up(lookup),
                Output::Open(_, open) => {
                    let file = self.promiser.held_file(open.file).unwrap().open_again(open).unwrap();
                    self.at_home.insert(open.fd, file);
                }
                Output::Release(files) => files.into_iter().for_each(|file| self.promiser.release_file(file)),
                _ => {}
            }
        }
        if self.wants.take() == Some(Want::DescriptorTable)
            && let Some(table) = self.promiser.read_descriptor_table(tid)
        {
            self.cache.add_descriptor_table(tid, table);
        }
        self.cache.on_changes_confirmed(tid);
        self.promiser.take_updates().into_iter().for_each(|update| self.cache.apply(update));
        self.cache.announce_withdrawal(self.promiser.last_withdrawal());
        self.cache.on_reply(self.tid());
    }

    /// Like [`Fixture::serve`], for a question.
    pub(crate) fn cached(&mut self, question: Question, path: &str) -> Option<Outcome> {
        let (nr, args) = match question {
            Question::Stat => (libc::SYS_stat, [0; 3]),
            Question::Lstat => (libc::SYS_lstat, [0; 3]),
            Question::ReadLink => (libc::SYS_readlink, [0, 0, 4096]),
            Question::Access(mode) => (libc::SYS_access, [0, mode.bits().into(), 0]),
            Question::Open => (libc::SYS_open, [0, libc::O_SYNC as u64, 0]),
            Question::Content => return self.cached_content(path),
        };
        self.serve(nr, args, path)
    }

    fn cached_content(&mut self, path: &str) -> Option<Outcome> {
        let (result, _) = self.serve(libc::SYS_open, [0; 3], path)?;
        let Ok(fd) = u64::try_from(result) else { return Some((result, Vec::new())) };
        let stat = self.answer(libc::SYS_fstat, [fd, 0, 0], "").unwrap().1;
        let mode = u32::from_le_bytes(*stat[MODE_OFFSET..].first_chunk().unwrap());
        let content = if FileType::from_raw_mode(mode) == FileType::Directory {
            describe_records(&self.answer(libc::SYS_getdents64, [fd, 4096, 1 << 15], "").unwrap().1)
        } else {
            self.answer(libc::SYS_read, [fd, 4096, 1 << 20], "").unwrap().1
        };
        self.answer(libc::SYS_close, [fd, 0, 0], "").unwrap();
        Some((0, content))
    }

    /// Returns the cache's answer to a call that follows a forwarded one.
    pub(crate) fn serve(&mut self, nr: i64, args: [u64; 3], path: &str) -> Option<Outcome> {
        self.round_trip();
        self.answer(nr, args, path)
    }

    /// Returns the cache's answer to a call. An `open` without one counts as failed at home.
    pub(crate) fn answer(&mut self, nr: i64, args: [u64; 3], path: &str) -> Option<Outcome> {
        let (tid, call) = (self.tid(), decode(nr, args, path));
        let answer = self.cache.answer(tid, &call, self.now);
        if let Some(answer) = &answer {
            self.cache.on_answered(tid, &call, answer);
        } else {
            self.wants = self.cache.on_unanswered(tid, &call, self.now).or(self.wants);
            if nr == libc::SYS_open {
                self.cache.on_completed(tid, &call, -i64::from(libc::ENFILE));
            }
        }
        answer.map(|Answer { result, output, .. }| (result, output.to_vec()))
    }

    /// Repeats a call until the cache answers it.
    pub(crate) fn wait_until_cached(&mut self, question: Question, path: &str) -> Outcome {
        wait_for(&format!("an answer to {question:?} of {path}"), || self.cached(question, path))
    }

    /// Repeats a call until home has refused the family.
    pub(crate) fn wait_until_refused(&mut self) {
        wait_for("the refusal", || {
            (self.cached(Question::Stat, "/").is_none() && !self.cache.is_enabled()).then_some(())
        });
    }

    /// Returns the kernel's answer to a call of the process.
    pub(crate) fn native(&self, question: Question, path: &str) -> Outcome {
        let cwd =
            rustix::fs::open(format!("/proc/{}/cwd", self.tid().get()), OFlags::PATH, Mode::empty()).unwrap();
        let stat = |flags| {
            let file = rustix::fs::openat(&cwd, path, OFlags::PATH | flags, Mode::empty())?;
            Ok((0, fstat_bytes(file.as_fd()).unwrap().to_vec()))
        };
        let call = || match question {
            Question::Stat => stat(OFlags::empty()),
            Question::Lstat => stat(OFlags::NOFOLLOW),
            Question::ReadLink => rustix::fs::readlinkat(&cwd, path, Vec::new())
                .map(|target| (target.count_bytes().try_into().unwrap(), target.into_bytes())),
            Question::Access(mode) => {
                rustix::fs::accessat(&cwd, path, mode, AtFlags::EACCESS).map(|()| (0, Vec::new()))
            }
            Question::Content => {
                let mut file = File::from(rustix::fs::openat(&cwd, path, OFlags::RDONLY, Mode::empty())?);
                Ok((0, read_content(&mut file)))
            }
            Question::Open => {
                rustix::fs::openat(&cwd, path, OFlags::RDONLY | OFlags::NONBLOCK, Mode::empty())
                    .map(|file| (file.as_raw_fd().into(), Vec::new()))
            }
        };
        let outcome = Credentials { uid: USER, gid: USER, groups: Vec::new() }.run_as(|| Ok(call())).unwrap();
        outcome.unwrap_or_else(|errno: rustix::io::Errno| (-i64::from(errno.raw_os_error()), Vec::new()))
    }

    /// Opens a file as descriptor 3 of the process. Returns whether home has promised a snapshot.
    pub(crate) fn open(&mut self, path: &str) -> bool {
        execute(&mut self.process, &format!("exec 3<{path}"));
        let file = File::open(format!("/proc/{}/fd/3", self.process.id())).unwrap();
        let Some((snapshot, content)) = self.promiser.take_snapshot(self.tid(), 3, &file) else {
            // Like the warden, start a new session if the last one has ended.
            if !self.promiser.serves_thread(self.tid()) {
                self.promiser.start_serving(self.tid());
            }
            return false;
        };
        self.round_trip();
        self.cache.add_snapshot(self.tid(), snapshot, content, true);
        true
    }

    /// Returns the content of descriptor 3, if the cache has it.
    pub(crate) fn read(&mut self) -> Option<Vec<u8>> {
        self.serve(libc::SYS_pread64, [3, 4096, 1 << 20], "").map(|(_, content)| content)
    }

    /// Creates a file whose access time no read will update.
    pub(crate) fn write(&self, path: &str, content: &[u8]) {
        fs::write(self.dir.join(path), content).unwrap();
        settle_access_time(&self.dir.join(path));
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

/// Makes a shell execute a command, and waits for that.
fn execute(shell: &mut Child, command: &str) {
    shell.stdin.as_mut().unwrap().write_all(format!("{command}; echo\n").as_bytes()).unwrap();
    shell.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
}

fn decode(nr: i64, [first, second, third]: [u64; 3], path: &str) -> Call {
    Call::decode(nr.try_into().unwrap(), &[first, second, third, 0, 0, 0], |_, _| Some(path.into()))
}

/// Reads the rest of a file, or describes the remaining entries of a directory.
pub(crate) fn read_content(file: &mut File) -> Vec<u8> {
    let mut content = Vec::new();
    if !file.metadata().unwrap().is_dir() {
        file.read_to_end(&mut content).unwrap();
        return content;
    }
    for entry in Dir::new(file.try_clone().unwrap()).unwrap().map(Result::unwrap) {
        let file_type = u8::try_from(entry.file_type().as_raw_mode() >> 12).unwrap();
        content.extend([entry.ino().to_le_bytes(), entry.offset().to_le_bytes()].concat());
        content.extend([&[file_type], entry.file_name().to_bytes_with_nul()].concat());
    }
    content
}

/// Describes the output of getdents64(2) as [`read_content`] does: without lengths and padding.
fn describe_records(mut records: &[u8]) -> Vec<u8> {
    let mut content = Vec::new();
    while let Some((header, _)) = records.split_first_chunk::<19>() {
        let (record, rest) = records.split_at(u16::from_le_bytes([header[16], header[17]]).into());
        let name = record[19..].split_inclusive(|byte| *byte == 0).next().unwrap();
        content.extend([&header[..16], &header[18..], name].concat());
        records = rest;
    }
    content
}

/// Sets an access time in the future, which `relatime` leaves alone.
pub(crate) fn settle_access_time(path: &Path) {
    let later = rustix::fs::Timespec { tv_sec: 4_000_000_000, tv_nsec: 0 };
    let unchanged = rustix::fs::Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_OMIT };
    let times = rustix::fs::Timestamps { last_access: later, last_modification: unchanged };
    rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW).unwrap();
}

pub(crate) fn wait_for<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        thread::sleep(Duration::from_micros(100));
    }
}

/// Offset of `st_mode` in a `struct stat`.
const MODE_OFFSET: usize = 24;

const BASE_VARIABLE: &str = "HOMING_TEST_DIRECTORY";
