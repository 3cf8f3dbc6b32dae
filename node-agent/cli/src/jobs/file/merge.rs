//! Combines a job file with the flags on the command line.

use cluster::queue::{GPU_RESOURCE, ProgramSpec};

use super::{CommandLine, JobFile};
use crate::jobs::args::SubmitArgs;
use crate::jobs::environment::EnvVars;
use crate::jobs::options::OptionArgs;

/// Fills in the settings that no flag has set from a job file. Returns its program and environment variables.
pub(in crate::jobs) fn merge_job_file(args: &mut SubmitArgs, file: JobFile) -> (ProgramSpec, EnvVars) {
    let command = match file.command {
        CommandLine::Words(words) => words.into_iter().map(String::into_bytes).collect(),
        CommandLine::Line(line) => vec![b"/bin/sh".to_vec(), b"-c".to_vec(), line.into_bytes()],
    };
    args.name = args.name.take().or(file.name.map(|name| name.0));
    args.array = args.array.take().or(file.array.map(|array| array.0));
    args.priority = args.priority.or(file.priority.and_then(|priority| u8::try_from(priority.0).ok()));
    args.cpus = args.cpus.or(file.cpus);
    // The last request for a resource applies, so those of the flags go after those of the file.
    let in_file = file.resource.into_iter().map(|request| request.0);
    let in_file = in_file.chain(file.gpus.map(|count| (GPU_RESOURCE.to_owned(), count)));
    args.resource = in_file.chain(std::mem::take(&mut args.resource)).collect();
    args.mem = args.mem.or(file.mem.map(|mem| mem.0));
    args.mem_limit = args.mem_limit.or(file.mem_limit.map(|limit| limit.0));
    args.home = args.home.take().or(file.home.map(|home| home.0));
    args.time_limit = args.time_limit.or(file
        .time_limit
        .map(|limit| limit.0)
        .or(file.time.map(|limit| limit.0))
        .map(Into::into));
    args.retries = args.retries.or(file.retries.map(|retries| retries.0));
    args.restart = args.restart.or(file.restart.map(|restart| restart.0));
    args.workdir = args.workdir.take().or(file.workdir.map(|path| path.0.into()));
    args.stdin = args.stdin.take().or(file.stdin.map(|path| path.0.into()));
    args.stdout = args.stdout.take().or(file.stdout.map(|path| path.into_inner().0.into()));
    args.stderr = args.stderr.take().or(file.stderr.map(|path| path.into_inner().0.into()));
    args.options.fill_unset(OptionArgs {
        job_name: file.job_name,
        hold: file.hold,
        begin: file.begin.map(|begin| begin.0),
        signal: file.signal.map(|signal| signal.0),
        signal_to: file.signal_to,
        append: file.append,
        preemptible: file.preemptible,
        label: file.label,
        on_end: file.on_end.map(|command| command.0),
    });
    args.env_all |= file.env_all;
    args.no_file_cache |= file.no_file_cache;
    args.no_recovery |= file.no_recovery;
    let fill_if_empty = |flags: &mut Vec<String>, names: Vec<String>| {
        if flags.is_empty() {
            *flags = names;
        }
    };
    fill_if_empty(&mut args.after, file.after.into_iter().map(|job| job.0).collect());
    fill_if_empty(&mut args.after_any, file.after_any.into_iter().map(|job| job.0).collect());
    fill_if_empty(&mut args.node, file.node.into_iter().map(|name| name.0).collect());
    fill_if_empty(&mut args.not_node, file.not_node.into_iter().map(|name| name.into_inner().0).collect());
    let env = file.env.into_iter().map(|(key, value)| (key.0.into(), value.0.into())).collect();
    (ProgramSpec::Command(command), env)
}
