//! Compares saving and restoring a program with writing and reading as many bytes.

use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab::{Program, RunningProgram, User, homing, programs_dir};
use cluster_tests::programs::BenchProgram;
use machine::procfs;
use tempfile::TempDir;

use crate::fixture::{Bench, Result, prefault_memory};
use crate::sample::Sample;
use crate::table::{Goal, Row, Section, Unit};

pub(crate) fn section(bench: &Bench) -> Result<Section> {
    // A node's own files are in memory, but it sees this directory of the disk.
    let (home, disk) = (bench.lab.node(1), TempDir::new_in(programs_dir()?)?);
    let mount = format!(
        "mkdir /disk && mount --bind {} /disk && mount -o remount,bind,rw /disk",
        disk.path().display()
    );
    home.run(&["sh", "-c", &mount])?;
    let (sizes_mib, mut costs) =
        (bench.pick([128, 1280], [1024, 10_240]), [Cost::default(), Cost::default()]);
    // The large size takes minutes, so it is measured once, next to the first run of the small one.
    let order = bench.pick(&[0, 1][..], &[0, 1, 0, 0, 0, 0]);
    let measured = order.iter().try_for_each(|index: &usize| costs[*index].measure(bench, sizes_mib[*index]));
    home.run(&["sh", "-c", "umount /disk && rmdir /disk"])?;
    measured?;
    let [small, large] = costs;
    let row = |index: usize, what: &str, unit, sample: &Sample| {
        Row::new(format!("{} MiB, {what}", sizes_mib[index]), unit, sample.clone())
    };
    let rows = vec![
        row(0, "save", Unit::Millis, &small.save)
            .against("a synced write", &small.write)
            .goal(Goal::AtMost(1.5)),
        row(0, "restore", Unit::Millis, &small.restore)
            .against("a read", &small.read)
            .goal(Goal::AtMost(1.5)),
        row(1, "save", Unit::Millis, &large.save).against(TENTH, &small.save).goal(Goal::AtMost(11.0)),
        row(1, "restore", Unit::Millis, &large.restore)
            .against(TENTH, &small.restore)
            .goal(Goal::AtMost(11.0)),
        row(1, "a synced write", Unit::Millis, &large.write).against(TENTH, &small.write),
        row(1, "a read", Unit::Millis, &large.read).against(TENTH, &small.read),
        row(1, "homing's largest process", Unit::Mebibytes, &large.own_mib).against(TENTH, &small.own_mib),
    ];
    Ok(Section { name: "Checkpoints", rows })
}

#[derive(Default)]
struct Cost {
    write: Sample,
    read: Sample,
    save: Sample,
    restore: Sample,
    own_mib: Sample,
}

impl Cost {
    fn measure(&mut self, bench: &Bench, mebibytes: usize) -> Result<()> {
        let home = bench.lab.node(1);
        let timed = |script: &str| -> Result<f64> {
            let started = Instant::now();
            home.exec(&Program::new("sh").user(User::Root).args(&["-ec", script]))?
                .finish(TIMEOUT)?
                .code
                .eq(&0)
                .then_some(())
                .ok_or(script)?;
            Ok(started.elapsed().as_secs_f64() * 1e3)
        };
        let start_cold = || {
            prefault_memory(mebibytes);
            timed("sync; [ ! -e /disk/file ] || dd if=/disk/file iflag=nocache count=0")
        };
        start_cold()?;
        self.write.push(timed(&format!("dd if=/dev/zero of=/disk/file bs=1M count={mebibytes} conv=fsync"))?);
        start_cold()?;
        self.read.push(time_read(bench, mebibytes)?);
        timed("rm /disk/file")?;

        start_cold()?;
        let program = bench.start_managed(BenchProgram::Ticks, &[&mebibytes.to_string(), "0"])?;
        let command = |args: &[&str]| {
            Ok::<_, Box<dyn std::error::Error>>(
                home.exec(&Program::new(homing()?).user(User::Root).args(args))?,
            )
        };
        let mut saving = command(&["checkpoint", "--stop", &program.pid().to_string(), "/disk/file"])?;
        let (save_ms, saver_bytes) = watch(&mut saving, |saving| Ok(saving.has_exited()?))?;
        let saved = saving.finish(TIMEOUT)?;
        if saved.code != 0 {
            return Err(String::from_utf8_lossy(&saved.stderr).into());
        }
        start_cold()?;
        // The program reports the pause as soon as it runs.
        let (restore_ms, restorer_bytes) =
            watch(&mut command(&["restore", "--stdin", "/disk/file"])?, |restoring| {
                match restoring.has_exited()? {
                    true => Err(restoring.stderr_so_far().into()),
                    false => Ok(!restoring.output_so_far().is_empty()),
                }
            })?;
        timed("rm /disk/file; while pgrep -x ticks; do sleep 0.1; done")?;
        self.save.push(save_ms);
        self.restore.push(restore_ms);
        self.own_mib.push(saver_bytes.max(restorer_bytes) as f64 / f64::from(1 << 20));
        Ok(())
    }
}

/// Returns the time until a program has the file in new memory. Freeing that memory does not count.
fn time_read(bench: &Bench, mebibytes: usize) -> Result<f64> {
    let script =
        format!("dd if=/disk/file bs={mebibytes}M count=1 iflag=fullblock | {{ head -c1; cat >/dev/null; }}");
    let reading = bench.lab.node(1).exec(&Program::new("sh").user(User::Root).args(&["-c", &script]))?;
    let started = Instant::now();
    reading.wait_for_output(TIMEOUT, |output| !output.is_empty())?;
    let elapsed = started.elapsed();
    reading.finish(TIMEOUT)?;
    Ok(elapsed.as_secs_f64() * 1e3)
}

/// Returns the milliseconds until a command `is_done`, and the largest private memory that it or a helper has had.
fn watch(
    command: &mut RunningProgram,
    is_done: impl Fn(&mut RunningProgram) -> Result<bool>,
) -> Result<(f64, u64)> {
    let (started, mut peak_bytes) = (Instant::now(), 0);
    for poll in 0.. {
        if is_done(command)? {
            break;
        }
        if poll % POLLS_PER_SCAN == 0 {
            let is_own = |pid| {
                procfs::arguments(pid)
                    .iter()
                    .any(|word| word.starts_with(b"checkpoint") || word == b"restore")
            };
            let own = procfs::processes()
                .into_iter()
                .filter(|process| process.comm.contains("homing") && is_own(process.pid));
            peak_bytes = own.map(|process| process.anon_bytes).fold(peak_bytes, u64::max);
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok((started.elapsed().as_secs_f64() * 1e3, peak_bytes))
}

const TENTH: &str = "a tenth of the size";
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const POLLS_PER_SCAN: u32 = 40;
const TIMEOUT: Duration = Duration::from_secs(900);
