//! `#HOMING` lines, which hold flags of `homing submit`.

use std::ffi::OsString;

use clap::{Args, Command, FromArgMatches};
use cluster::queue::{GPU_RESOURCE, limits};
use slurm::batch::{Directive, DirectiveError};

use crate::jobs::args::SubmitArgs;
use crate::tilde;

/// Fills in the settings that `args` lacks. A later line overrides an earlier one, and adds to its lists.
pub(super) fn apply(args: &mut SubmitArgs, directives: &[Directive]) -> Result<(), DirectiveError> {
    if directives.is_empty() {
        return Ok(());
    }
    let mut parser =
        SubmitArgs::augment_args(Command::new("submit")).no_binary_name(true).disable_help_flag(true);
    let mut merged = SubmitArgs::default();
    let (mut options, mut indices) = (0, 0);
    for directive in directives {
        let words = directive.words()?;
        options += words.iter().filter(|word| word.as_encoded_bytes().starts_with(b"-")).count().max(1);
        let checked = limits::OPTIONS.check(options).and(limits::OVERRIDDEN_INDICES.check(indices));
        checked.map_err(|error| directive.error(error))?;
        let mut line = parse_line(&mut parser, directive, words)?;
        indices += line.array.as_ref().map_or(0, |array| array.task_count() as usize);
        line.after.append(&mut merged.after);
        line.after_any.append(&mut merged.after_any);
        line.node.append(&mut merged.node);
        line.not_node.append(&mut merged.not_node);
        fill_unset(&mut line, merged);
        merged = line;
    }
    fill_unset(args, merged);
    Ok(())
}

fn parse_line(
    parser: &mut Command,
    directive: &Directive,
    words: Vec<OsString>,
) -> Result<SubmitArgs, DirectiveError> {
    // The parser requires a command.
    let matches =
        parser.try_get_matches_from_mut(words.into_iter().chain(["--", "script"].map(OsString::from)));
    let mut line = matches.and_then(|matches| SubmitArgs::from_arg_matches(&matches)).map_err(|error| {
        let text = error.to_string();
        directive.error(text.lines().next().unwrap_or_default().trim_start_matches("error: "))
    })?;
    if let [word, _, ..] = line.command.as_slice() {
        return Err(directive.error(format!("`{}` is not a flag of homing submit", word.display())));
    }
    if line.json || line.wait || line.interactive {
        return Err(directive.error("--interactive, --json and --wait belong on the command line"));
    }
    line.time_limit = line.time_limit.or(line.time.map(Into::into));
    for path in [&mut line.workdir, &mut line.stdin, &mut line.stdout, &mut line.stderr].into_iter().flatten()
    {
        if let Some(text) = path.to_str() {
            *path = tilde::expand(text).map_err(|error| directive.error(error))?.into();
        }
    }
    Ok(line)
}

/// Copies from `defaults` each setting of the job that `args` lacks.
pub(super) fn fill_unset(args: &mut SubmitArgs, defaults: SubmitArgs) {
    // Every field is named, so that a new flag cannot be forgotten here.
    let SubmitArgs {
        name,
        array,
        priority,
        after,
        after_any,
        cpus,
        mem,
        mem_limit,
        gpus,
        mut resource,
        home,
        node,
        not_node,
        time_limit,
        retries,
        restart,
        workdir,
        stdin,
        stdout,
        stderr,
        mut env,
        env_all,
        no_file_cache,
        no_recovery,
        cpu_baseline,
        options,
        sbatch,
        time: _,
        batch: _,
        at_most: _,
        interactive: _,
        wait: _,
        json: _,
        command: _,
    } = defaults;
    args.name = args.name.take().or(name);
    args.array = args.array.take().or(array);
    args.priority = args.priority.or(priority);
    args.cpus = args.cpus.or(cpus);
    args.mem = args.mem.or(mem);
    args.mem_limit = args.mem_limit.or(mem_limit);
    // `--gpus` and `--resource gpu=N` are one setting.
    let has_gpu_resource = args.resource.iter().any(|(name, _)| name == GPU_RESOURCE);
    args.gpus = args.gpus.or(gpus.filter(|_| !has_gpu_resource));
    args.home = args.home.take().or(home);
    args.time_limit = args.time_limit.or(time_limit);
    args.retries = args.retries.or(retries);
    args.restart = args.restart.or(restart);
    args.workdir = args.workdir.take().or(workdir);
    args.stdin = args.stdin.take().or(stdin);
    args.stdout = args.stdout.take().or(stdout);
    args.stderr = args.stderr.take().or(stderr);
    args.env_all |= env_all;
    args.no_file_cache |= no_file_cache;
    args.no_recovery |= no_recovery;
    args.cpu_baseline = args.cpu_baseline.or(cpu_baseline);
    args.sbatch |= sbatch;
    args.options.fill_unset(options);
    for (list, default) in [
        (&mut args.after, after),
        (&mut args.after_any, after_any),
        (&mut args.node, node),
        (&mut args.not_node, not_node),
    ] {
        if list.is_empty() {
            *list = default;
        }
    }
    // The last request for a resource and the last definition of a variable count.
    resource.append(&mut args.resource);
    args.resource = resource;
    env.append(&mut args.env);
    args.env = env;
}
