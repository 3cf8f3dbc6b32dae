//! Periodically removes the files of wardens that have exited. A build leaves some for each compiler that has migrated.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use machine::procfs;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use wardens::EPOCH_FILE_EXTENSION;

use super::LOG_EXTENSION;
use super::warden_files::parse_file_name;

/// Sweeps the wardens' directory for as long as the agent runs.
pub(crate) async fn sweep_periodically(wardens_dir: PathBuf) {
    loop {
        let dir = wardens_dir.clone();
        if let Ok(Err(error)) = spawn_blocking(move || sweep(&dir, SystemTime::now())).await {
            tracing::debug!(%error, "cannot remove the files of earlier wardens");
        }
        sleep(SWEEP_INTERVAL).await;
    }
}

fn sweep(wardens_dir: &Path, now: SystemTime) -> io::Result<()> {
    for entry in fs::read_dir(wardens_dir)? {
        let path = entry?.path();
        if is_obsolete(&path, now) == Some(true) && !path.with_extension("sock").exists() {
            // The agent's event loop may have removed it first.
            let _ = fs::remove_file(path);
        }
    }
    Ok(())
}

/// Returns whether a file is no longer needed unless its warden is running.
fn is_obsolete(path: &Path, now: SystemTime) -> Option<bool> {
    let name = path.file_name()?.to_str()?;
    match path.extension()?.to_str()? {
        // The process's next warden must not repeat an epoch.
        EPOCH_FILE_EXTENSION => parse_file_name(path).map(|(pid, ticks)| !procfs::is_alive(pid, ticks)),
        LOG_EXTENSION if name.starts_with("home-") || name.starts_with("guest-") => {
            let log = fs::metadata(path).ok()?;
            let retention = if log.len() == 0 { EMPTY_LOG_RETENTION } else { LOG_RETENTION };
            Some(now.duration_since(log.modified().ok()?).ok()? > retention)
        }
        // A claim on memory or disk space has one more extension than its warden's socket.
        kind if name.starts_with("home-") && (kind == "returning" || kind.starts_with("point-of-")) => {
            Some(!path.with_extension("").with_extension("sock").exists())
        }
        _ => None,
    }
}

const SWEEP_INTERVAL: Duration = Duration::from_secs(30);

/// A log is created before its warden's socket, and this is longer than any warden may take to start.
const EMPTY_LOG_RETENTION: Duration = Duration::from_secs(60);

/// Time for which a log is kept after its last line.
const LOG_RETENTION: Duration = Duration::from_secs(3600);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_files_of_exited_wardens_and_processes_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let own = procfs::process(std::process::id()).unwrap();
        let own_epoch = format!("home-{}-{}.epoch", own.pid, own.start_ticks);
        let needed = [
            &own_epoch,
            "home-7-5.sock",
            "home-7-5.log",
            "home-7-5.epoch",
            "home-7-5.1.point-of-9",
            "home-8-5.lost",
            "relay.log",
        ];
        // Each file's content, and the first sweep that removes it.
        let obsolete = [
            (format!("home-{}-{}.epoch", own.pid, own.start_ticks + 1), "1 1", 0),
            ("home-8-5.1.point-of-9".to_owned(), "", 0),
            ("home-8-5.recall.returning".to_owned(), "", 0),
            ("home-8-5.log".to_owned(), "", 120),
            ("guest-ab-8-5-1.1.log".to_owned(), "an error", 7200),
        ];
        needed.iter().for_each(|name| fs::write(dir.path().join(name), "").unwrap());
        obsolete.iter().for_each(|(name, text, _)| fs::write(dir.path().join(name), text).unwrap());
        for seconds in [0, 120, 7200] {
            sweep(dir.path(), SystemTime::now() + Duration::from_secs(seconds)).unwrap();
            assert!(needed.iter().all(|name| dir.path().join(name).exists()));
            for (name, _, removed_at) in &obsolete {
                assert_eq!(dir.path().join(name).exists(), seconds < *removed_at, "{name} after {seconds} s");
            }
        }
    }
}
