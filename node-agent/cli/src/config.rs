//! Combines the agent's flags with its configuration file, and implements `homing config show`.
//!
//! The file's keys are the flags of [`AgentArgs`]. Its entries become arguments, so a new flag needs no code here.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, CommandFactory, FromArgMatches};
use machine::exit::{ExitCode, Failure};
use protocol::api::{AgentSettings, Request, Setting, SettingSource};
use serde::Serialize;

use super::args::{AgentArgs, CliArgs, CommonArgs};
use super::table::{Table, cell};
use super::{connect, print, print_status, print_versioned, systemd, use_colour};
use file::Entry;

mod file;
mod sample;

pub(super) use sample::print_sample;

/// Returns the arguments of the agent that `command_line` starts, completed from its configuration file, and where each
/// of them comes from.
pub(super) fn resolve(
    common: &CommonArgs,
    command_line: impl IntoIterator<Item = OsString>,
) -> Result<(AgentArgs, AgentSettings), Failure> {
    let mut words: Vec<OsString> = command_line.into_iter().take_while(|word| word != "--").collect();
    let (args, given) = parse_agent(&words)?;
    let path = choose_file(common, &args);
    let mut entries = path.as_deref().map(file::read).transpose()?.unwrap_or_default();
    entries.retain(|entry| source_of(&given, &entry.id) == SettingSource::Default);
    words.extend(entries.iter().flat_map(|entry| &entry.arguments).map(OsString::from));
    let (args, matches) = parse_agent(&words)?;
    let command = agent_command();
    let settings = configurable_flags(&command).map(|(name, flag)| describe(name, flag, &matches, &entries));
    Ok((args, AgentSettings { file: path, settings: settings.collect() }))
}

/// Returns the file to read. The machine's file belongs to the machine's node, and not to one with other directories,
/// such as a node of `homing dev`.
fn choose_file(common: &CommonArgs, args: &AgentArgs) -> Option<PathBuf> {
    let is_present = || Path::new(DEFAULT_FILE).symlink_metadata().is_ok();
    let uses_default = !args.no_config && systemd::has_default_paths(common) && is_present();
    args.config.clone().or_else(|| uses_default.then(|| DEFAULT_FILE.into()))
}

fn parse_agent(words: &[OsString]) -> Result<(AgentArgs, ArgMatches), Failure> {
    let invalid = |error: clap::Error| {
        Failure::new(
            ExitCode::Usage,
            "the agent's flags and its configuration file are invalid",
            summarize(&error),
        )
    };
    let mut matches = CliArgs::command().try_get_matches_from(words).map_err(invalid)?;
    let (_, matches) = matches.remove_subcommand().expect("clap requires a verb");
    Ok((AgentArgs::from_arg_matches(&matches).map_err(invalid)?, matches))
}

/// Returns the first paragraph of clap's message as one line, without the usage.
fn summarize(error: &clap::Error) -> String {
    let text = error.render().to_string();
    let paragraph = text.trim_start_matches("error: ").lines().take_while(|line| !line.is_empty());
    paragraph.map(str::trim).collect::<Vec<_>>().join(" ")
}

fn agent_command() -> Command {
    AgentArgs::augment_args(Command::new("agent"))
}

/// Returns the flags that the file may set, with their names.
fn configurable_flags(command: &Command) -> impl Iterator<Item = (&str, &Arg)> {
    let flags = command.get_arguments().filter(|flag| !flag.is_hide_set());
    flags
        .filter_map(|flag| Some((flag.get_long()?, flag)))
        .filter(|(name, _)| !["config", "no-config"].contains(name))
}

fn source_of(matches: &ArgMatches, id: &str) -> SettingSource {
    match matches.value_source(id) {
        Some(ValueSource::CommandLine) => SettingSource::Flag,
        Some(ValueSource::EnvVariable) => SettingSource::Variable,
        _ => SettingSource::Default,
    }
}

fn describe(name: &str, flag: &Arg, matches: &ArgMatches, entries: &[Entry]) -> Setting {
    let id = flag.get_id().as_str();
    let values = matches.get_raw(id).into_iter().flatten().map(|value| value.to_string_lossy().into_owned());
    let line = entries.iter().find(|entry| entry.id == id).map(|entry| entry.line);
    let source = if line.is_some() { SettingSource::File } else { source_of(matches, id) };
    Setting { name: name.to_owned(), values: values.collect(), source, line }
}

/// Prints the settings of the running agent, or else those that an agent without flags would get.
pub(super) async fn show_config(common: &CommonArgs, json: bool) -> Result<(), Failure> {
    let running: Option<AgentSettings> = match connect(common).await {
        Ok(mut client) => Some(client.request(&Request::Settings, |_, _| {}).await?.content()?),
        Err(Failure { code: ExitCode::NoAgent, .. }) => None,
        Err(failure) => return Err(failure),
    };
    let mut next_start: Vec<OsString> = vec!["homing".into(), "agent".into()];
    if let Some(file) = running.as_ref().and_then(|running| running.file.as_ref()) {
        next_start.extend(["--config".into(), OsString::from(file)]);
    }
    let saved = resolve(common, next_start).map(|(_, settings)| settings);
    let Some(running) = running else { return print_settings(common, &saved?, false, json) };
    print_settings(common, &running, true, json)?;
    if differs_from_file(&running, &saved?) {
        print_status(
            common,
            "the configuration file differs from these settings; restart the agent to apply it",
        );
    }
    Ok(())
}

/// Returns whether the file now gives other values to the settings that no flag or variable overrides.
fn differs_from_file(running: &AgentSettings, saved: &AgentSettings) -> bool {
    let is_overridden =
        |setting: &Setting| matches!(setting.source, SettingSource::Flag | SettingSource::Variable);
    running.settings.iter().filter(|old| !is_overridden(old)).any(|old| {
        saved
            .settings
            .iter()
            .any(|new| new.name == old.name && !is_overridden(new) && new.values != old.values)
    })
}

/// Printed by `homing config show`.
#[derive(Serialize)]
struct ConfigJson<'a> {
    /// Whether these are the settings of a running agent.
    running: bool,
    /// The configuration file, if one was read.
    file: Option<String>,
    /// One entry for each flag of `homing agent`.
    settings: &'a [Setting],
}

fn print_settings(
    common: &CommonArgs,
    shown: &AgentSettings,
    is_running: bool,
    json: bool,
) -> Result<(), Failure> {
    let file = shown.file.as_ref().map(|file| file.display().to_string());
    if json {
        return print_versioned(&ConfigJson { running: is_running, file, settings: &shown.settings });
    }
    let command = agent_command();
    let table = Table::new(&shown.settings, use_colour(common.color))
        .left("SETTING", |setting| &setting.name)
        .left("VALUE", |setting| {
            let value = Some(setting.values.join(",")).filter(|value| !value.is_empty());
            cell(value.or_else(|| Some(format!("({})", described_default(&command, &setting.name)?))))
        })
        .left("FROM", |setting| {
            let place = file.as_ref().zip(setting.line).map(|(file, line)| format!("{file}:{line}"));
            place.unwrap_or_else(|| setting.source.to_string())
        });
    print(&table)?;
    if !is_running {
        print_status(common, "no agent is running; one that is started without flags gets these settings");
    }
    Ok(())
}

/// Returns what the help of a flag says about a default that is no fixed value.
fn described_default(command: &Command, name: &str) -> Option<String> {
    let (_, flag) = configurable_flags(command).find(|(known, _)| *known == name)?;
    Some(flag.get_help()?.to_string().split_once("[default: ")?.1.strip_suffix(']')?.to_owned())
}

const DEFAULT_FILE: &str = "/etc/homing/agent.toml";

#[cfg(test)]
mod tests;
