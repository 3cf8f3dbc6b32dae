//! `homing config sample`: the agent's flags, as the comments of a configuration file.

use clap::{Arg, ArgAction};
use itertools::Itertools;
use machine::exit::Failure;

use super::{agent_command, configurable_flags};
use crate::print;

pub(crate) fn print_sample() -> Result<(), Failure> {
    let command = agent_command();
    let settings = configurable_flags(&command).map(|(name, flag)| describe(name, flag)).join("\n");
    print(&format!(
        "# The settings of homing's agent. Check them with `homing config show`, and restart the agent.\n\n{settings}"
    ))
}

fn describe(name: &str, flag: &Arg) -> String {
    let default = flag.get_default_values().first().map(|value| value.to_string_lossy().into_owned());
    let value = default.or_else(|| Some(flag.get_value_names()?.first()?.to_string())).unwrap_or_default();
    let value = match flag.get_action() {
        ArgAction::SetTrue => "false".to_owned(),
        ArgAction::Append => format!("[\"{value}\"]"),
        _ => format!("\"{value}\""),
    };
    let help = flag.get_help().map(ToString::to_string).unwrap_or_default();
    let lines = help.split_whitespace().map(str::to_owned).coalesce(|line, word| {
        match line.len() + word.len() < LINE_WIDTH {
            true => Ok(format!("{line} {word}")),
            false => Err((line, word)),
        }
    });
    lines.map(|line| format!("# {line}\n")).join("") + &format!("#{name} = {value}\n")
}

const LINE_WIDTH: usize = 78;
