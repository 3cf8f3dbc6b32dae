//! Keeps compiled test programs beside cargo's own, so that each is compiled once for all tests.

use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use ring::digest::{Context, SHA256};

use super::ProgramError;
use crate::lab::programs_dir;

/// Writes to `program` what the command `compiler` produces, which must accept `-o FILE` before `sources`. The command
/// runs again only if it has changed, or a file in the directory of a source has, such as a header.
///
/// # Errors
/// Returns a [`ProgramError`] if compilation fails, or a file cannot be read or written.
pub fn compile_once(compiler: Command, sources: &[PathBuf], program: &Path) -> Result<(), ProgramError> {
    compile_with_cache(&programs_dir()?.join(CACHE_DIR), compiler, sources, program)
}

fn compile_with_cache(
    cache: &Path,
    mut compiler: Command,
    sources: &[PathBuf],
    program: &Path,
) -> Result<(), ProgramError> {
    let failed = |source| ProgramError::Files { program: program.to_owned(), source };
    let entry = cache.join(fingerprint(&compiler, sources).map_err(failed)?);
    fs::create_dir_all(&entry).map_err(failed)?;
    // Other tests that need the same program wait here until it is compiled.
    let lock = File::open(&entry).map_err(failed)?;
    lock.lock().map_err(failed)?;
    let (partial, compiled) = (entry.join("partial"), entry.join("program"));
    if !compiled.exists() {
        let status = compiler.arg("-o").arg(&partial).args(sources).status();
        let compiler = compiler.get_program().display().to_string();
        let status = status.map_err(|source| ProgramError::Compiler { compiler, source })?;
        if !status.success() {
            return Err(ProgramError::Compile { program: program.to_owned(), status });
        }
        fs::rename(&partial, &compiled).map_err(failed)?;
    }
    fs::copy(&compiled, program).map(drop).map_err(failed)
}

/// Returns a file name that identifies the command line and the contents of the sources' directories.
fn fingerprint(compiler: &Command, sources: &[PathBuf]) -> io::Result<String> {
    let mut digest = Context::new(&SHA256);
    let mut add = |bytes: &[u8]| {
        digest.update(&bytes.len().to_le_bytes());
        digest.update(bytes);
    };
    add(compiler.get_program().as_bytes());
    compiler.get_args().for_each(|arg| add(arg.as_bytes()));
    sources.iter().for_each(|source| add(source.as_os_str().as_bytes()));
    let mut directories: Vec<&Path> = sources.iter().filter_map(|source| source.parent()).collect();
    directories.dedup();
    for directory in directories {
        let entries = fs::read_dir(directory)?.map(|entry| entry.map(|entry| entry.path()));
        let mut files = entries.collect::<io::Result<Vec<_>>>()?;
        files.sort();
        for file in files.iter().filter(|file| file.is_file()) {
            add(&fs::read(file)?);
        }
    }
    let hex: Vec<String> = digest.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    Ok(hex.concat())
}

const CACHE_DIR: &str = "test-programs";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_compiled_again_only_after_a_change() {
        let directory = tempfile::tempdir().unwrap();
        let [cache, sources, log, program] =
            ["cache", "sources", "log", "program"].map(|name| directory.path().join(name));
        fs::create_dir(&sources).unwrap();
        fs::write(sources.join("main"), "main ").unwrap();
        let compile = |header: &str| {
            fs::write(sources.join("header"), header).unwrap();
            let mut compiler = Command::new("sh");
            compiler.args(["-c", r#"echo >>"$0"; cat "$3" "${3%/*}/header" >"$2""#]).arg(&log);
            compile_with_cache(&cache, compiler, &[sources.join("main")], &program).unwrap();
            (fs::read_to_string(&program).unwrap(), fs::read(&log).unwrap().len())
        };
        assert_eq!(compile("old"), ("main old".to_owned(), 1));
        assert_eq!(compile("old"), ("main old".to_owned(), 1));
        assert_eq!(compile("new"), ("main new".to_owned(), 2));
    }
}
