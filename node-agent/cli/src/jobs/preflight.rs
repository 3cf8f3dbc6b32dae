//! Warns at submission of files that would keep a job from starting. The job is still submitted, because its home may
//! have other files, and an earlier job may create them.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use cluster::queue::{JobSpec, ProgramSpec};
use itertools::Itertools;
use machine::user_files::Entry;
use rustix::fs::{Access, access};

/// Returns a warning for each file or directory that the job needs and this machine lacks.
pub(super) fn warnings(spec: &JobSpec) -> Vec<String> {
    let warn = |problem: String| format!("the job may fail to start: {problem} on this machine");
    let setting = &spec.setting;
    let dir = as_path(&setting.dir);
    if !dir.is_dir() {
        return vec![warn(format!("there is no directory {}", dir.display()))];
    }
    let (mut warnings, mut problems) = (Vec::new(), Vec::new());
    if let ProgramSpec::Command(words) = &spec.program
        && let Some(program) = words.first()
    {
        let search_path = setting.env.iter().find(|(name, _)| name == b"PATH");
        let search_path = search_path.map(|(_, value)| OsStr::from_bytes(value));
        let problem = program_problem(as_path(program), search_path, dir);
        warnings.extend(problem.map(|(problem, advice)| format!("{}{advice}", warn(problem))));
    }
    // A name with a placeholder is not known yet.
    let is_missing = |path: &&Path| !path.as_os_str().as_bytes().contains(&b'%') && !dir.join(path).exists();
    let input = setting.stdin.as_deref().map(as_path).filter(is_missing);
    problems.extend(input.map(|path| format!("there is no file {}", path.display())));
    for output in [&setting.stdout, &setting.stderr].into_iter().flatten() {
        let parent = as_path(output).parent().filter(is_missing);
        problems.extend(parent.map(|path| format!("there is no directory {}", path.display())));
    }
    let outputs =
        [&setting.stdout, &setting.stderr].into_iter().flatten().map(|output| dir.join(as_path(output)));
    let refusals = outputs.chain([dir.to_owned()]).filter_map(|path| Entry::locate(&path).err());
    // The kernel's own errors have a number, and the job's home may not share them.
    let refusals = refusals.filter(|error| error.raw_os_error().is_none()).map(|error| error.to_string());
    warnings.extend(refusals.unique().map(|why| format!("the job may fail to start: {why}")));
    problems.dedup();
    warnings.extend(problems.into_iter().map(warn));
    warnings
}

/// Returns why the program cannot be run, and advice to append.
fn program_problem(
    program: &Path,
    search_path: Option<&OsStr>,
    dir: &Path,
) -> Option<(String, &'static str)> {
    let (name, file) = (program.display(), dir.join(program));
    if !has_slash(program) {
        if find_in_path(program, search_path, dir).is_some() {
            return None;
        }
        if !file.is_file() || is_executable(&file) {
            return Some((format!("there is no program {name} in PATH"), ""));
        }
    }
    if !file.exists() {
        return Some((format!("there is no program {name}"), ""));
    }
    let advice = "; put its interpreter, such as python3, before its name, or give it a `#!` line and run `chmod +x` on it";
    (!is_executable(&file)).then(|| (format!("{name} is not executable"), advice))
}

/// Returns the program that execvp(3) finds for `name`, in a process whose working directory is `dir`.
pub(super) fn find_in_path(name: &Path, search_path: Option<&OsStr>, dir: &Path) -> Option<PathBuf> {
    let entries = std::env::split_paths(search_path.unwrap_or(OsStr::new(DEFAULT_SEARCH_PATH)));
    entries.map(|entry| dir.join(entry).join(name)).find(|file| is_executable(file))
}

/// Returns whether a program is named by a path, and is therefore not searched for.
pub(super) fn has_slash(program: &Path) -> bool {
    program.as_os_str().as_bytes().contains(&b'/')
}

pub(super) fn is_executable(file: &Path) -> bool {
    file.is_file() && access(file, Access::EXEC_OK).is_ok()
}

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// The directories that glibc searches if `PATH` is not set.
const DEFAULT_SEARCH_PATH: &str = "/bin:/usr/bin";

#[cfg(test)]
mod tests {
    use cluster::queue::Home;

    use super::*;

    #[test]
    fn missing_files_are_named() {
        let spec = |program: &str, dir: &str| JobSpec::new(vec![program.into()], dir.into(), Home::Any);
        let mut redirected = spec("sh", "/");
        redirected.setting.stdout = Some("%j/out".into());
        assert_eq!(warnings(&redirected), Vec::<String>::new());
        redirected.setting.stderr = Some("no-such/err.%j".into());
        for (spec, expected) in [
            (spec("no-such", "/"), "no program no-such in PATH"),
            (spec("./no-such", "/"), "no program ./no-such"),
            (spec("etc/passwd", "/"), "etc/passwd is not executable"),
            (spec("group", "/etc"), "group is not executable on this machine; put its interpreter"),
            (spec("sh", "/no-such"), "no directory /no-such"),
            (redirected, "no directory no-such"),
        ] {
            let found = warnings(&spec);
            assert!(found.len() == 1 && found[0].contains(expected), "{expected}: {found:?}");
        }
    }
}
