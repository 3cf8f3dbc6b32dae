//! Reads and writes files on a lab node.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::super::LabError;
use super::super::exec::{self, Program, User};
use super::{COMMAND_TIMEOUT, ExecMethod, LabNode};

impl LabNode {
    /// Reads a file on the node.
    ///
    /// # Errors
    /// Returns [`LabError::File`] if the file cannot be read.
    pub fn read_file(&self, path: &str) -> Result<Vec<u8>, LabError> {
        if self.is_hidden_from_host(path) {
            return self.run(&["cat", path]).map(|finished| finished.output);
        }
        fs::read(self.host_path(path)).map_err(|source| self.file_error(path, source))
    }

    /// Writes a world-writable file that exists only on this node.
    ///
    /// # Errors
    /// Returns [`LabError::File`] if the file cannot be written.
    pub fn write_file(&self, path: &str, content: &[u8]) -> Result<(), LabError> {
        if self.is_hidden_from_host(path) {
            return self.write_via_command(path, content, "666");
        }
        let destination = self.host_path(path);
        fs::write(&destination, content)
            .and_then(|()| fs::set_permissions(&destination, fs::Permissions::from_mode(0o666)))
            .map_err(|source| self.file_error(path, source))
    }

    /// Copies a program from the host to `path` on this node only.
    ///
    /// # Errors
    /// Returns [`LabError::File`] if the copy fails.
    pub fn install(&self, program: &Path, path: &str) -> Result<(), LabError> {
        if self.is_hidden_from_host(path) {
            let content = fs::read(program).map_err(|source| self.file_error(path, source))?;
            return self.write_via_command(path, &content, "755");
        }
        fs::copy(program, self.host_path(path)).map(drop).map_err(|source| self.file_error(path, source))
    }

    /// Writes a file by running a command on the node.
    pub(super) fn write_via_command(&self, path: &str, content: &[u8], mode: &str) -> Result<(), LabError> {
        let script = "cat >\"$0.new\" && chmod \"$1\" \"$0.new\" && mv \"$0.new\" \"$0\"";
        let program = Program::new("sh").args(&["-c", script, path, mode]).user(User::Root);
        let mut running = self.exec(&program)?;
        running.feed(content.to_owned(), Duration::ZERO);
        let finished = running.finish(COMMAND_TIMEOUT)?;
        let reason = String::from_utf8_lossy(&finished.stderr).trim().to_owned();
        if finished.code == 0 { Ok(()) } else { Err(self.file_error(path, std::io::Error::other(reason))) }
    }

    /// Returns whether `path` is inaccessible from the host, so that only commands on the node can reach it.
    pub(super) fn is_hidden_from_host(&self, path: &str) -> bool {
        matches!(self.exec_method, ExecMethod::Machine(_)) && !path.starts_with(exec::PID_DIRECTORY)
    }

    pub(super) fn file_error(&self, path: &str, source: std::io::Error) -> LabError {
        LabError::File { node: self.name.clone(), path: path.to_owned(), source }
    }

    /// Maps a path on the node to the path under which the host can access it.
    pub(in crate::lab) fn host_path(&self, path: &str) -> PathBuf {
        if let ExecMethod::Machine(machine) = &self.exec_method {
            return machine.host_path(path);
        }
        Path::new("/proc").join(self.init_pid().to_string()).join("root").join(path.trim_start_matches('/'))
    }
}
