//! The options as flags of `homing submit` and `homing update`.

use clap::builder::{PossibleValuesParser, ValueParser};
use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, Error, FromArgMatches};
use itertools::Itertools;

use crate::{Form, JobOption, OPTIONS, Setting};

/// The options on the command line of `homing submit` or in a `#HOMING` line, or those of `homing update`.
#[derive(Clone, Debug, Default)]
pub struct JobFlags<const IS_UPDATE: bool = false>(pub Vec<Setting>);

impl<const IS_UPDATE: bool> JobFlags<IS_UPDATE> {
    fn options() -> impl Iterator<Item = &'static JobOption> {
        OPTIONS
            .iter()
            .filter_map(|option| if IS_UPDATE { option.update.as_deref() } else { Some(option) })
            .filter(|option| option.is_flag())
    }
}

impl<const IS_UPDATE: bool> Args for JobFlags<IS_UPDATE> {
    fn augment_args(command: Command) -> Command {
        command.args(Self::options().map(|option| {
            let synonyms = OPTIONS.iter().filter(|other| other.synonym_of == Some(option.name));
            match IS_UPDATE {
                true => define(option).group("change").aliases(synonyms.map(|other| other.name)),
                false => define(option).conflicts_with_all(option.synonym_of),
            }
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<const IS_UPDATE: bool> FromArgMatches for JobFlags<IS_UPDATE> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let given =
            Self::options().filter(|option| option.form != Form::Switch || matches.get_flag(option.name));
        let settings = given.flat_map(|option| {
            matches.get_raw(option.name).into_iter().flatten().map(move |value| option.parse(value))
        });
        settings.try_collect().map(Self).map_err(|error| Error::raw(ErrorKind::ValueValidation, error))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        Self::from_arg_matches(matches).map(|flags| self.0.extend(flags.0))
    }
}

fn define(option: &'static JobOption) -> Arg {
    let default = option.default.as_ref().map(|value| format!(" [default: {value}]")).unwrap_or_default();
    let arg =
        Arg::new(option.name).long(option.name).short(option.short).help(option.help.to_owned() + &default);
    let check = move |text: &str| option.parse(text.as_ref()).map(|_| text.to_owned());
    let arg = match option.form {
        Form::Switch => return arg.action(ArgAction::SetTrue),
        Form::Path => arg.value_parser(ValueParser::path_buf()),
        Form::Variables => arg.action(ArgAction::Append).value_parser(ValueParser::os_string()),
        Form::List => arg.action(ArgAction::Append).value_delimiter(',').value_parser(check),
        _ if option.choices.is_empty() => arg.value_parser(check),
        _ => arg.value_parser(PossibleValuesParser::new(option.choices.clone())),
    };
    arg.value_name(option.value_name)
}
