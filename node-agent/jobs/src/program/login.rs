//! Gives a Slurm job the environment of its owner's login shell, as `sbatch --export=NONE` and `--get-user-env` request.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Puts the login environment below the job's own variables, if the job has requested it. `private` is the attempt's
/// directory. The caller is the job's owner.
pub(super) fn add_environment(env: &mut Vec<(OsString, OsString)>, private: &Path) -> io::Result<()> {
    let value = |name: &str| env.iter().rfind(|(key, _)| key == name).map(|(_, value)| value.clone());
    if value(REQUEST_VARIABLE).is_none() {
        return Ok(());
    }
    let shell = value("SHELL").filter(|shell| !shell.is_empty()).unwrap_or_else(|| "/bin/sh".into());
    let (file, mut name) = (private.join("environment"), OsString::from("-"));
    name.push(Path::new(&shell).file_name().unwrap_or_default());
    // A profile can print anything, and leave a daemon with its output.
    let mut command = Command::new(&shell);
    command.arg0(name).args(["-c", &format!(r#"/usr/bin/env -0 >"${FILE_VARIABLE}""#)]).env_clear();
    command.envs(IDENTITY.iter().filter_map(|name| Some((name, value(name)?)))).env("PATH", DEFAULT_PATH);
    command.env(FILE_VARIABLE, &file).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.current_dir(value("HOME").filter(|home| Path::new(home).is_dir()).unwrap_or_else(|| "/".into()));
    wait_for(command.spawn()?)?;
    let text = fs::read(&file)
        .map_err(|_| io::Error::other(format!("{} has ended in its profile", shell.display())))?;
    fs::remove_file(&file)?;

    // The basic variables are only there for a home that lacks this feature.
    let exported = value("SLURM_EXPORT_ENV").map(|list| list.to_string_lossy().into_owned());
    let is_exported = |name: &str| {
        exported.as_ref().is_none_or(|list| {
            list.split(',')
                .any(|item| item.eq_ignore_ascii_case("all") || item.split('=').next() == Some(name))
        })
    };
    env.retain(|(name, _)| name.to_str().is_none_or(|name| !is_basic(name) || is_exported(name)));
    let login = text.split(|byte| *byte == 0).filter_map(|entry| {
        let (name, value) = entry.split_at(entry.iter().position(|byte| *byte == b'=')?);
        let is_wanted =
            ![FILE_VARIABLE, "PWD", "OLDPWD", "SHLVL", "_"].iter().any(|other| name == other.as_bytes());
        is_wanted.then(|| (OsStr::from_bytes(name).to_owned(), OsStr::from_bytes(&value[1..]).to_owned()))
    });
    env.splice(..0, login);
    Ok(())
}

fn wait_for(mut shell: Child) -> io::Result<()> {
    let began = Instant::now();
    while shell.try_wait()?.is_none() {
        if began.elapsed() > TIMEOUT {
            shell.kill().and_then(|()| shell.wait())?;
            return Err(io::Error::other(format!("the login shell has taken over {} s", TIMEOUT.as_secs())));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Returns whether a job inherits this variable from its submitter even if it does not inherit all.
#[must_use]
pub fn is_basic(name: &str) -> bool {
    IDENTITY.contains(&name) || OTHER_BASIC_VARIABLES.contains(&name) || name.starts_with("LC_")
}

/// The variable with which a job requests the login environment, as in Slurm.
pub const REQUEST_VARIABLE: &str = "SLURM_GET_USER_ENV";

const IDENTITY: [&str; 4] = ["HOME", "USER", "LOGNAME", "SHELL"];
const OTHER_BASIC_VARIABLES: [&str; 6] = ["PATH", "LANG", "LANGUAGE", "TZ", "VIRTUAL_ENV", "CONDA_PREFIX"];

const FILE_VARIABLE: &str = "HOMING_ENVIRONMENT_FILE";
const DEFAULT_PATH: &str = "/usr/local/bin:/usr/bin:/bin";
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
