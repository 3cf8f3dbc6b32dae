//! `HOME/node/...`: what a node tells of itself, to calls like any other.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use homing_port::{Listener, Port};
use machine::proc;
use rustix::fs::Mode;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use crate::registrar::directory;

/// Serves them in `directory` for as long as this process runs.
pub(super) fn serve(directory: &Path) -> io::Result<()> {
    directory::make(directory)?;
    let places = Arc::new(Semaphore::new(CLIENTS_MAX));
    for (name, tell) in
        [("time", time as fn() -> Value), ("process", process), ("memory", memory), ("device", device)]
    {
        let (listener, places) = (Listener::at(&directory.join(name))?, Arc::clone(&places));
        rustix::fs::chmod(directory.join(name), Mode::from_raw_mode(0o666))?;
        std::thread::Builder::new().spawn(move || {
            loop {
                match (listener.accept(), Arc::clone(&places).try_acquire_owned()) {
                    (Ok(client), Ok(place)) => {
                        drop(std::thread::Builder::new().spawn(move || (answer(&client, tell), drop(place))))
                    }
                    _ => std::thread::sleep(WHEN_FULL),
                }
            }
        })?;
    }
    Ok(())
}

fn answer(client: &Port, tell: fn() -> Value) -> io::Result<()> {
    client.set_timeout(Some(IDLE_MAX))?;
    // What is asked does not matter, so neither a body nor a right is taken in.
    while rustix::io::read(client, &mut [0])? > 0 {
        client.send(format!("{}\n", tell()).as_bytes(), &[])?;
    }
    Ok(())
}

fn time() -> Value {
    json!({ "unix_ms": proc::unix_ms() })
}

fn process() -> Value {
    let programs: Vec<_> = proc::processes().into_iter().filter(|process| !process.kernel).collect();
    json!({ "processes": programs.len(), "threads": programs.iter().map(|process| process.threads).sum::<u32>() })
}

fn memory() -> Value {
    json!({ "total_bytes": proc::memory_bytes(), "free_bytes": proc::memory_free_bytes() })
}

fn device() -> Value {
    let names = |class: &str| {
        let entries = fs::read_dir(class).into_iter().flatten().flatten();
        let mut names: Vec<String> =
            entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        names.sort();
        names
    };
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    json!({ "processors": processors, "disks": names("/sys/block"), "interfaces": names("/sys/class/net") })
}

const CLIENTS_MAX: usize = 32;
const IDLE_MAX: Duration = Duration::from_secs(60);
const WHEN_FULL: Duration = Duration::from_millis(100);
