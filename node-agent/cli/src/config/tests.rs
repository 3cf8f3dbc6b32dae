//! Tests of the configuration file.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use clap::Parser;

use super::*;

fn resolve_line(line: &str) -> Result<(AgentArgs, AgentSettings), Failure> {
    resolve(&CliArgs::parse_from(line.split_whitespace()).common, line.split_whitespace().map(OsString::from))
}

fn resolve_file(
    text: &str,
    flags: &str,
    [dir_mode, file_mode]: [u32; 2],
) -> Result<(AgentArgs, AgentSettings), Failure> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("agent.toml");
    fs::write(&path, text).unwrap();
    fs::set_permissions(dir.path(), Permissions::from_mode(dir_mode)).unwrap();
    fs::set_permissions(&path, Permissions::from_mode(file_mode)).unwrap();
    resolve_line(&format!("homing agent --config {} {flags}", path.display()))
}

const SAFE: [u32; 2] = [0o755, 0o644];

#[test]
fn a_flag_overrides_the_file_and_the_file_overrides_the_default() {
    let text = "\u{feff}lease = 30\r\nno_balance = true\r\nowner = [\"root\", 2001]\r\ncpus = 0.5\r\nallow-root = false\r\n";
    let (args, shown) = resolve_file(text, "--lease 40", SAFE).unwrap();
    assert_eq!((args.lease, args.balancing.no_balance, args.allow_root), (40, true, false));
    assert_eq!((args.balancing.owner, args.balancing.cpus), (vec![0, 2001], Some(0.5)));
    let setting = |name: &str| {
        let setting = shown.settings.iter().find(|setting| setting.name == name).unwrap();
        (setting.values.join(","), setting.source, setting.line)
    };
    assert_eq!(setting("lease"), ("40".into(), SettingSource::Flag, None));
    assert_eq!(setting("owner"), ("root,2001".into(), SettingSource::File, Some(3)));
    assert_eq!(setting("port-users"), ("people".into(), SettingSource::Default, None));
    assert_eq!(resolve_file(text, "--owner 7", SAFE).unwrap().0.balancing.owner, [7]);
}

#[test]
fn errors_name_the_line_and_the_cause() {
    for (line, cause) in [
        ("leese = 30", "`leese` is not a setting"),
        ("state-dir = '/srv'", "`state-dir` is not a setting"),
        ("config = '/etc/other'", "`config` is not a setting"),
        ("lease = 0", "invalid value '0'"),
        ("lease = [1, 2]", "takes a string or a number"),
        ("owner = 'no-such-user'", "no-such-user"),
        ("allow-root = 'yes'", "must be true or false"),
        ("no_balance = false", "is set twice"),
        ("guest-memory = 2G", "column"),
    ] {
        let failure = resolve_file(&format!("no-balance = true\n{line}\n"), "", SAFE).unwrap_err();
        let why = &failure.why[0];
        assert!(
            failure.code == ExitCode::Usage && why.starts_with("line 2,") && why.contains(cause),
            "{failure}"
        );
    }
}

#[test]
fn a_file_that_others_can_change_or_replace_is_refused() {
    for modes in [[0o755, 0o664], [0o755, 0o646], [0o777, 0o644]] {
        let failure = resolve_file("allow-root = true", "", modes).unwrap_err();
        assert!(failure.why[0].contains("can be written"), "{failure}");
    }
    assert!(resolve_line("homing agent --config /no/such/file").is_err());
}

#[test]
fn only_a_change_that_would_take_effect_asks_for_a_restart() {
    let settings = |text: &str, flags: &str| resolve_file(text, flags, SAFE).unwrap().1;
    let running = settings("lease = 30\ncpus = 2", "--cpus 4");
    assert!(!differs_from_file(&running, &settings("cpus = 3\nlease = 30", "")));
    assert!(differs_from_file(&running, &settings("cpus = 2", "")));
}
