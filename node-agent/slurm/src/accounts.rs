//! `sacctmgr` and `sshare`: homing has no accounts, so each list of them is empty. Snakemake then accepts any account.

use std::ffi::OsString;

use machine::exit::Failure;

use crate::interface::SSHARE;
use crate::refusal;

pub(crate) fn run_sacctmgr(args: &[OsString]) -> Result<(), Failure> {
    let words = args.iter().map(|word| word.to_string_lossy().to_ascii_lowercase());
    let words: Vec<String> = words.filter(|word| !word.starts_with('-')).collect();
    let is_listed =
        |entity: &str| ["user", "account", "assoc", "qos"].iter().any(|name| entity.starts_with(name));
    match &words[..] {
        [verb, entity, ..] if ["list", "show"].contains(&verb.as_str()) && is_listed(entity) => Ok(()),
        _ => Err(refusal("homing has no accounts; to limit a user, see `homing queue cap`")),
    }
}

/// Accepts only the form that scripts use. A person would take an empty list for the usage.
pub(crate) fn run_sshare(args: Vec<OsString>) -> Result<(), Failure> {
    let options = SSHARE.options(args)?;
    match options.iter().any(|given| given.name == "noheader") {
        true => Ok(()),
        false => Err(refusal("homing has no accounts; for the usage of each user, see `homing queue show`")),
    }
}
