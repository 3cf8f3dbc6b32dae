//! Translates the `#PBS` lines of a script into options of `sbatch`, as Slurm does. It refuses `#BSUB` lines.

use super::{Directive, DirectiveError, Directives};
use crate::getopt::{Arguments, Given, OptionError, OptionTable};

/// Returns the options, and adds warnings about the lines that do not apply.
pub(super) fn options(script: &[u8], warnings: &mut Vec<String>) -> Result<Vec<Given>, DirectiveError> {
    if let Some(first) = Directives::find(script, "#BSUB").lines.first() {
        return Err(first.error(format!("#BSUB lines are not supported; {ADVICE}")));
    }
    let mut directives = Directives::find(script, "#PBS");
    warnings.extend(directives.remove_indented().into_iter().chain(directives.warnings()));
    let mut options = Vec::new();
    for directive in &directives.lines {
        options.extend(translate_line(directive)?);
        cluster::queue::limits::OPTIONS.check(options.len()).map_err(|error| directive.error(error))?;
    }
    Ok(options)
}

fn translate_line(directive: &Directive) -> Result<Vec<Given>, DirectiveError> {
    let failed = |error: OptionError| directive.error(format!("{error}; {ADVICE}"));
    let mut options = Vec::new();
    for given in Arguments::new(OPTIONS, directive.words()?).only_options().map_err(failed)? {
        let written = format!("line {}: #PBS {}", directive.line, given.written);
        let pairs = translate(&given).map_err(failed)?.into_iter();
        options.extend(pairs.map(|(name, value)| Given { name, written: written.clone(), value }));
    }
    Ok(options)
}

/// An option of `sbatch` with its value.
type Translated = (&'static str, Option<String>);

fn translate(given: &Given) -> Result<Vec<Translated>, OptionError> {
    let mut options = Vec::new();
    match given.name {
        "resources" => {
            for item in given.items()? {
                options.extend(
                    resources(item).ok_or_else(|| given.invalid(format!("`{item}` is not supported")))?,
                );
            }
        }
        "attributes" => match given.text()?.split_once('=') {
            Some(("depend", conditions)) => options.push(("dependency", Some(conditions.to_owned()))),
            _ => return Err(given.unsupported("the only attribute is depend")),
        },
        "export" => options.push(("export", Some(format!("ALL,{}", given.text()?)))),
        "mail-type" => options.extend((given.text()? != "n").then(|| ("mail-type", Some("ALL".to_owned())))),
        "start" => return Err(given.unsupported("give the time with --begin")),
        "ignored" => {}
        name => options.push((name, given.value.clone())),
    }
    Ok(options)
}

/// Translates a request such as `walltime=1:00:00` or `nodes=1:ppn=4`.
fn resources(request: &str) -> Option<Vec<Translated>> {
    let (name, value) = request.split_once('=')?;
    let (value, rest) = match name {
        "nodes" | "select" => value.split_once(':').unwrap_or((value, "")),
        _ => (value, ""),
    };
    let size = || {
        let number = value.strip_suffix(['b', 'B']).filter(|rest| rest.ends_with(char::is_alphabetic));
        Some(number.unwrap_or(value).to_owned())
    };
    let own = Some(value.to_owned());
    let mut options = match name {
        "walltime" => vec![("time", own)],
        "nodes" | "select" => vec![("nodes", own)],
        "ppn" | "mpiprocs" => vec![("ntasks-per-node", own)],
        "ncpus" => vec![("cpus-per-task", own)],
        "procs" => vec![("ntasks", own)],
        "mem" => vec![("mem", size())],
        "gpus" | "ngpus" | "naccelerators" => vec![("gpus", own)],
        "file" => vec![("tmp", size())],
        "arch" | "cput" | "host" | "nice" | "opsys" | "other" | "pcput" | "place" | "pmem" | "pvmem"
        | "software" | "vmem" => Vec::new(),
        _ => return None,
    };
    let parts = || rest.split(':').filter(|part| !part.is_empty());
    let count = |name: &str| parts().find_map(|part| part.strip_prefix(name)?.parse::<u32>().ok());
    // The cores of a chunk are divided among its ranks.
    let per_rank =
        count("ncpus=").zip(count("mpiprocs=")).and_then(|(cores, ranks)| cores.checked_div(ranks));
    for part in parts() {
        options.extend(resources(part)?);
    }
    options.extend(per_rank.map(|cores| ("cpus-per-task", Some(cores.max(1).to_string()))));
    Some(options)
}

/// The options of qsub(1), named like those of `sbatch` that they become.
const OPTIONS: OptionTable = "account:A= array:J= array:t= attributes:W= error:e= export:v= hold:h job-name:N= mail-type:m=
    output:o= partition:q= resources:l= start:a=
    ignored:c= ignored:C= ignored:I ignored:j= ignored:k= ignored:M= ignored:p= ignored:r= ignored:S= ignored:u= ignored:V ignored:z";

const ADVICE: &str = "use #SBATCH lines, and --ignore-pbs or no such line";

#[cfg(test)]
mod tests {
    use itertools::Itertools;

    use super::*;

    #[test]
    fn each_line_is_translated_or_refused() {
        let translated = |line: &str| {
            let options = options(format!("#!/bin/sh\n{line}\n").as_bytes(), &mut Vec::new()).ok()?;
            Some(
                options
                    .iter()
                    .map(|given| format!("{}={}", given.name, given.value.as_deref().unwrap_or("")))
                    .join(" "),
            )
        };
        for (line, expected) in [
            ("#PBS -t 1-3 -N a -V -j oe", "array=1-3 job-name=a"),
            (
                "#PBS -l walltime=1:00:00,nodes=1:ppn=2,mem=2gb",
                "time=1:00:00 nodes=1 ntasks-per-node=2 mem=2g",
            ),
            (
                "#PBS -l select=1:ncpus=4:mpiprocs=2",
                "nodes=1 cpus-per-task=4 ntasks-per-node=2 cpus-per-task=2",
            ),
            ("#PBS -W depend=afterok:7", "dependency=afterok:7"),
        ] {
            assert_eq!(translated(line).unwrap(), expected);
        }
        assert_eq!(["#PBS -l matlab=1", "#PBS -d /tmp", "#BSUB -n 2"].map(translated), [None, None, None]);
    }
}
