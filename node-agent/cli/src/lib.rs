//! The command line: parses the arguments, sends requests to the agent and prints the results. Data goes to standard
//! output, and messages go to standard error.
#![forbid(unsafe_code)]

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process;
use std::time::Duration;

use ::cluster::queue::{Devices, GPU_RESOURCE, check_devices};
use clap::Parser;
use futures::future::LocalBoxFuture;
use machine::config::{NodeFile, read_json};
use machine::exit::{ExitCode, Failure};
use machine::{address, cgroup, priority};
use protocol::api::client::{Client, unexpected_reply};
use protocol::api::{Request, Response};
use protocol::view::View;
use transport::version::Versions;
use wardens::WardenKind;

use agent::mover::place::WithheldResources;
use agent::{AgentError, hardening, self_test, service};
use args::{BackupVerb, CaVerb, CliArgs, CommonArgs, ConfigVerb, RaftVerb, Verb};
use dev_cluster::{daemon, init};
use machine::exit::OrFail;
use output::{
    print, print_json, print_report, print_status, print_table, print_versioned, start_logging, use_colour,
};
use table::format_duration;
use warden_args::WardenSubcommand;

pub mod args;
mod backup;
mod ca;
mod checkpoints;
mod cluster;
mod config;
mod dev;
mod doctor;
mod drain;
mod events;
mod flows;
#[cfg(test)]
mod fuzz;
mod help;
pub mod jobs;
mod log_file;
mod members;
mod move_job;
mod move_json;
mod movement;
mod new_file;
pub mod outlook;
mod output;
mod own_dirs;
pub mod port;
mod process_name;
mod process_tree;
mod progress;
mod raft;
mod reboot;
#[cfg(test)]
mod reference;
mod remote;
mod report;
mod run;
mod show;
mod systemd;
mod table;
mod terminal;
mod testload;
mod text_file;
mod tilde;
mod token;
mod top;
mod usage;
mod values;
mod view_pages;
pub mod warden_args;
mod why_shared;

/// Runs `homing` with these arguments, starting with the program name, and returns the exit code. `version`
/// is what `--version` prints.
pub fn main(args: impl IntoIterator<Item = OsString>, version: &'static str) -> process::ExitCode {
    let args = with_slurm_verb(args.into_iter().collect());
    if args.get(1).is_some_and(|verb| verb == "agent") {
        // Parsing may look up users, after which NSS modules hold descriptors. `run_agent` reports a failure.
        let _ = hardening::close_inherited_fds();
    }
    let status = match WardenSubcommand::parse_alone(&args) {
        Some(side) => run_warden(side).map(|()| ExitCode::Done as u8),
        None => match CliArgs::try_parse_from(&args)
            .or_else(|error| jobs::args::KillArgs::parse_with_signal_name(&args).ok_or(error))
        {
            Ok(CliArgs { common, verb }) => dispatch_verb(&common, verb),
            Err(error) => {
                let documented = help::documented_command(version).try_get_matches_from(&args).err();
                return usage::report_parse_error(&documented.unwrap_or(error), &args).into();
            }
        },
    };
    status.inspect_err(output::print_failure).unwrap_or_else(|failure| failure.code as u8).into()
}

/// Rewrites the arguments of a link such as `sbatch` as those of `homing slurm`, so that none is taken for homing's.
fn with_slurm_verb(mut args: Vec<OsString>) -> Vec<OsString> {
    let command = |word: &OsStr| slurm::COMMANDS.into_iter().find(|command| word == *command);
    let linked = args.first().and_then(|program| command(Path::new(program).file_name()?));
    let named = args.get(2).filter(|_| args[1] == "slurm").and_then(|word| command(word));
    if let Some((command, replaced)) =
        linked.map(|command| (command, 1)).or(named.map(|command| (command, 3)))
    {
        args.splice(..replaced, ["homing", "slurm", "--", command].map(OsString::from));
    }
    args
}

/// Runs a verb and returns the exit status. That is a number because it may be a job's, which `ExitCode` cannot
/// represent.
fn dispatch_verb(common: &CommonArgs, verb: Verb) -> Result<u8, Failure> {
    own_dirs::reserve(common, &verb)?;
    let result = match verb {
        Verb::Init(args) => cluster::init_cluster(common, args),
        Verb::Join(args) => run_verb(common, cluster::join_cluster(common, args)),
        Verb::Leave { force } => run_verb(common, cluster::leave_cluster(common, force)),
        Verb::Agent(_) if systemd::is_agent_running(common) => systemd::report_running_agent(common),
        Verb::Agent(_) => run_agent(common),
        Verb::Config(ConfigVerb::Show(args)) => run_verb(common, config::show_config(common, args.json)),
        Verb::Config(ConfigVerb::Sample) => config::print_sample(),
        Verb::Run(args) => return run::run_program(common, &args),
        Verb::Checkpoint(args) => checkpoints::run_checkpoint_verb(common, &args),
        Verb::Restore(args) => return checkpoints::restore::restore_program(common, &args),
        Verb::CheckpointHelper(task) => checkpoints::helper::run_helper(common, task),
        Verb::Nproc(args) => run_verb(common, run::cores::print_usable_cores(common, args.json)),
        Verb::Ps(args) => show::list_processes(common, &args),
        Verb::Nodes(args) => run_verb(common, show::list_nodes(common, args.json)),
        Verb::Move(args) => run_verb(common, movement::migrate(common, &args)),
        Verb::Pin(args) => run_and_report(common, movement::change_pin(common, &args.process, true)),
        Verb::Unpin(args) => run_and_report(common, movement::change_pin(common, &args.process, false)),
        Verb::Drain { node, dry_run: true, json, .. } => {
            run_verb(common, outlook::print_dry_run(common, &node, json))
        }
        Verb::Drain { node, wait: true, suspend, json, .. } => {
            run_verb(common, drain::drain_for_reboot(common, &node, suspend, json))
        }
        Verb::Drain { node, no_wait, json, .. } => {
            run_verb(common, drain::drain_node(common, &node, no_wait, json))
        }
        Verb::Undrain { node } => run_verb(common, drain::undrain_node(common, &node)),
        Verb::Reclaim => run_verb(common, drain::evict_guests(common)),
        Verb::Block => run_and_report(common, drain::request_block(common, true)),
        Verb::Unblock => run_and_report(common, drain::request_block(common, false)),
        Verb::Bring { home, json } => run_verb(common, drain::bring_all_home(common, home.as_deref(), json)),
        Verb::Best { mem, json } => run_verb(common, drain::print_best_node(common, mem, json)),
        Verb::Why(args) => run_verb(common, movement::explain_placement(common, &args)),
        // It applies --timeout itself, because it must cancel the job.
        Verb::Submit(args) if args.interactive => return block_on(jobs::submit_job(common, *args))?,
        Verb::Submit(args) => return run_verb(common, jobs::submit_job(common, *args)),
        Verb::Jobs(args) => jobs::list_jobs(common, &args),
        Verb::Logs(args) => run_verb(common, jobs::print_job_output(common, args)),
        Verb::Attach { job } => return run_verb(common, jobs::attach_to_job(common, &job)),
        Verb::Wait { jobs, json } => return run_verb(common, jobs::wait_for_jobs(common, jobs, json)),
        Verb::Kill(args) => run_verb(common, jobs::signal_jobs(common, args)),
        Verb::Hold(args) => run_verb(common, jobs::hold_jobs(common, args)),
        Verb::Suspend(args) => run_verb(common, jobs::suspend_jobs(common, args)),
        Verb::Resume(args) => run_verb(common, jobs::resume_jobs(common, args)),
        Verb::Cancel(args) => run_verb(common, jobs::cancel_jobs(common, args)),
        Verb::Show { job, json } => run_verb(common, jobs::show_job(common, &job, json)),
        Verb::Requeue(args) => run_verb(common, jobs::requeue_jobs(common, args)),
        Verb::Update(args) => run_verb(common, jobs::update_jobs(common, args)),
        Verb::Slurm { mut command } => {
            let name = command.remove(0);
            let (socket, ports_root) = (common.agent_socket(), port::ports_root(common));
            return block_on(slurm::run(&name.to_string_lossy(), command, &socket, &ports_root));
        }
        Verb::Rerun(args) => return run_verb(common, jobs::rerun_job(common, args)),
        Verb::Queue(verb) => run_verb(common, jobs::queue::run_queue_verb(common, verb)),
        Verb::JobGate { parent_fd } => {
            return ::jobs::program::gate::main(parent_fd)
                .map(|code| code as u8)
                .or_fail("cannot start the job");
        }
        Verb::JobConsole { port, command } => return console::host::main(&port, &command),
        Verb::JobParent { dir, starter, count_memory } => {
            start_logging(false, true);
            priority::reset();
            rustix::process::setsid().or_fail("cannot create a new session (setsid)")?;
            if starter {
                ::jobs::parent::starter::serve(&dir, count_memory, run::notify_task_changed)
                    .or_fail("cannot start the parents of jobs")
            } else {
                ::jobs::parent::main(&dir, run::notify_task_changed)
            }
        }
        Verb::Doctor(args) => doctor::run_doctor(common, args.json),
        Verb::Flows(args) => run_verb(common, flows::list_flows(common, args.json)),
        Verb::Top => top::run_top(common),
        Verb::Dev(args) => dev::run_dev_cluster(common, &args),
        Verb::Events { follow, json } => events::print_events(common, follow, json),
        Verb::Report(args) => run_verb(common, report::print_usage_report(common, args)),
        Verb::Metrics => run_verb(common, report::print_metrics(common)),
        Verb::Testload(args) => testload::run_testload(&args),
        Verb::Token(verb) => run_verb(common, members::run_token_verb(common, verb)),
        Verb::Node(verb) => run_verb(common, members::run_node_verb(common, verb)),
        Verb::Backup(BackupVerb::Create { file, json }) => {
            run_verb(common, backup::create(common, &file, json))
        }
        Verb::Backup(BackupVerb::Restore { file, json }) => {
            run_verb(common, backup::restore(common, &file, json))
        }
        Verb::Ca(CaVerb::Show(args)) => run_verb(common, ca::show_ca(common, args.json)),
        Verb::Ca(CaVerb::Rotate { no_wait, json }) => run_verb(common, ca::rotate_ca(common, no_wait, json)),
        Verb::Raft(RaftVerb::Status(args)) => run_verb(common, raft::show_raft_status(common, args.json)),
        Verb::Port(verb) => port::run_port_verb(common, verb),
        Verb::Completions { shell } => help::print_completions(shell),
        Verb::ManPages { directory } => help::write_man_pages(&directory),
        Verb::Relay { settings } => port::run_relay(&settings),
        Verb::PortWorker => ports::worker::main().or_fail("the relay's port worker failed"),
        Verb::Warden(side) => run_warden(side),
        Verb::EndWaits { waits } => migration::back::timeouts::enforce_deadlines(&waits)
            .or_fail("cannot enforce the timeouts of pending system calls"),
        Verb::GuestCgroup => service::hold_guest_cgroup().or_fail("cannot hold the control group for guests"),
        Verb::RestoreTemporaryFiles => checkpoints::temporary_files::restore(common),
        Verb::SaveTemporaryFiles => checkpoints::temporary_files::save(common),
        Verb::Trial { foreground } => self_test::main(foreground),
        // These verbs report errors to their parent process themselves, because standard error belongs to the parent.
        Verb::NodeInit { spec } => return Ok(init::main(&spec) as u8),
        Verb::DevDaemon { nodes, balance } => {
            return Ok(block_on(daemon::run(&dev::dev_paths(common), nodes, balance))? as u8);
        }
    };
    result.map(|()| ExitCode::Done as u8)
}

fn run_agent(common: &CommonArgs) -> Result<(), Failure> {
    hardening::close_inherited_fds().or_fail("the agent cannot close inherited descriptors")?;
    let (args, settings) = config::resolve(common, std::env::args_os())?;
    start_logging(common.verbose, common.quiet);
    priority::raise();
    hardening::harden_agent().or_fail("the agent cannot protect its memory by becoming non-dumpable")?;

    let saved_listen = read_node_file(common)?.map(|node| node.listen);
    // Check only a new address. The agent waits for its saved address to come up.
    if let Some(listen) = args.listen.filter(|listen| saved_listen.is_some_and(|saved| saved != *listen)) {
        let what = "the agent cannot listen on this address";
        address::check_listen(listen, None).map_err(|error| cluster::address_failure(what, &error))?;
    }
    let homing_exe = std::env::current_exe().unwrap_or_else(|_| PathBuf::from("/proc/self/exe"));
    let options = agent::AgentOptions {
        devices: node_devices(&args.resource, args.balancing.part)?,
        detects_gpus: !args.balancing.part && args.resource.iter().all(|(name, _)| name != GPU_RESOURCE),
        dirs: common.dirs(),
        agent_socket: common.agent_socket(),
        listen_addr: args.listen,
        advertised_addr: args.announce,
        udp_ports: args.ports,
        allow_root: args.allow_root,
        has_file_cache: !args.no_file_cache,
        has_recovery: !args.no_recovery,
        runs_fail_fast: args.fail_fast,
        trusted_port_users: args.port_users,
        lease_s: args.lease,
        shutdown_timeout: std::time::Duration::from_secs(args.shutdown_timeout.into()),
        scratch: std::sync::Arc::new(::jobs::scratch::ScratchSettings {
            base: std::path::absolute(&args.scratch_dir).unwrap_or(args.scratch_dir),
            is_tmpdir: args.scratch_is_tmpdir,
        }),
        boot_patience: std::time::Duration::from_secs(args.boot_patience.into()),
        withheld_resources: WithheldResources {
            hidden_cpu_flags: args.without_cpu,
            memory_limit_bytes: args.guest_memory.map(|memory| values::bytes_with_warning(common, memory)),
        },
        balancing: agent::BalancingOptions {
            enabled: !args.balancing.no_balance,
            cores: args.balancing.cpus,
            cpu_speed: args.balancing.speed,
            shares_machine: args.balancing.part,
            owner_uids: args.balancing.owner,
        },
        protocol_versions: args.speak_version.map_or_else(Versions::for_agents, Versions::simulating_newest),
        homing_exe,
        settings,
        metrics_addr: args.metrics_listen,
    };
    block_on(agent::serve(options))?.map_err(|error| {
        let next = match &error {
            AgentError::NotInCluster { .. } => "create a cluster with `homing init`, or join one with `homing join`",
            AgentError::AlreadyRunning { .. } => "use the running agent, or stop it first",
            AgentError::ClonedDisk { .. } => agent::CLONE_FIX_HINT,
            AgentError::MetricsListen { .. } => "choose another address with --metrics-listen",
            AgentError::UdpListen { .. } => {
                "check what is using the UDP port: homing doctor. If this machine's address has changed: homing agent --listen IP"
            }
            _ => "run `homing doctor`",
        };
        Failure::from_error(ExitCode::Failed, "the agent cannot run", &error).with_advice(next)
    })
}

/// Returns the devices that this node offers: the `declared` ones, and the detected GPUs unless GPUs are declared or
/// several nodes share the machine.
fn node_devices(declared: &[(String, Vec<String>)], shares_machine: bool) -> Result<Devices, Failure> {
    let mut devices: Devices = declared.iter().cloned().collect();
    if !shares_machine {
        devices
            .entry(GPU_RESOURCE.into())
            .or_insert_with(|| ::jobs::devices::Gpus::detect(Path::new("/")).ids());
    }
    devices.retain(|_, ids| !ids.is_empty());
    check_devices(&devices).map_err(|why| {
        Failure::new(ExitCode::Usage, "the agent cannot offer its devices", why)
            .with_advice("declare them with --resource")
    })?;
    Ok(devices)
}

/// Runs this process as a warden, in a separate session and cgroup so that it survives whatever terminates its agent.
fn run_warden(side: WardenSubcommand) -> Result<(), Failure> {
    let (side, settings) = side.into_settings();
    let what = match side {
        WardenKind::Home { pid } => format!("the home warden of process {pid} failed"),
        WardenKind::Guest => "the guest warden failed".to_owned(),
    };
    output::start_bounded_logging();
    rustix::process::setsid().or_fail(&what)?;
    hardening::harden_warden().or_fail(&what)?;
    let _cgroup_guard =
        cgroup::leave_agent_cgroup(settings.control_socket.parent().unwrap_or(Path::new("/")));
    wardens::run(side, settings).or_fail(what)
}

/// Runs a verb until it completes or `--timeout` expires.
fn run_verb<T>(common: &CommonArgs, verb: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    block_on(async {
        let Some(limit) = common.timeout else { return verb.await };
        tokio::time::timeout(limit, verb).await.unwrap_or_else(|_| {
            let why = format!("--timeout of {} has expired", format_duration(limit));
            let failure = Failure::new(ExitCode::UnderWay, "the operation is still under way", why);
            Err(failure.with_advice("check its progress with: homing ps, homing jobs, homing events"))
        })
    })?
}

/// Like [`run_verb`], for a verb that returns its message for the user.
fn run_and_report(
    common: &CommonArgs,
    verb: impl Future<Output = Result<String, Failure>>,
) -> Result<(), Failure> {
    run_verb(common, verb).map(|message| print_status(common, &message))
}

/// Runs a verb that prints something: once, or with an `interval` repeatedly until `--timeout` expires.
fn run_or_repeat_verb(
    common: &CommonArgs,
    interval: Option<Duration>,
    mut verb: impl AsyncFnMut() -> Result<(), Failure>,
) -> Result<(), Failure> {
    let Some(interval) = interval else { return run_verb(common, verb()) };
    let forever = async {
        loop {
            verb().await?;
            tokio::time::sleep(interval).await;
        }
    };
    let Some(limit) = common.timeout else { return block_on(forever)? };
    block_on(async { tokio::time::timeout(limit, forever).await.unwrap_or(Ok(())) })?
}

/// Runs a future to completion on a new single-threaded runtime.
fn block_on<F: Future>(future: F) -> Result<F::Output, Failure> {
    let mut output = None;
    run_to_completion(Box::pin(async { output = Some(future.await) }))?;
    Ok(output.expect("the future has completed"))
}

/// Not generic, so that tokio's scheduler is compiled once instead of for each verb.
fn run_to_completion(future: LocalBoxFuture<'_, ()>) -> Result<(), Failure> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().max_blocking_threads(BLOCKING_THREADS_MAX).build();
    runtime.or_fail("cannot start the event loop")?.block_on(future);
    Ok(())
}

/// Maximum number of threads for blocking disk I/O. An agent may have hundreds of task records to read, but its cgroup
/// may limit the number of threads, which the jobs need.
const BLOCKING_THREADS_MAX: usize = 16;

/// Connects to the agent of this node.
async fn connect(common: &CommonArgs) -> Result<Client, Failure> {
    Client::connect(&common.agent_socket()).await
}

/// Sends one request to the agent, on a new connection.
async fn request_agent(common: &CommonArgs, request: &Request) -> Result<Response, Failure> {
    connect(common).await?.request(request, |_, _| {}).await
}

/// Sends a request whose only valid reply is `Ack`.
async fn request_ack(common: &CommonArgs, request: &Request) -> Result<(), Failure> {
    match request_agent(common, request).await? {
        Response::Ack => Ok(()),
        other => Err(unexpected_reply(&other)),
    }
}

/// Like [`request_ack`], and then prints `message` for the user.
async fn request_and_print(common: &CommonArgs, request: &Request, message: &str) -> Result<(), Failure> {
    request_ack(common, request).await?;
    print_status(common, message);
    Ok(())
}

/// Fetches the nodes and managed processes of the cluster, on a new connection.
async fn fetch_view(common: &CommonArgs) -> Result<View, Failure> {
    view_pages::request_complete_view(&mut connect(common).await?, false).await
}

/// Reads the node's configuration file. Returns `None` if this machine is not a node.
fn read_node_file(common: &CommonArgs) -> Result<Option<NodeFile>, Failure> {
    read_json(&common.dirs().node_file()).or_fail("cannot read this node's configuration")
}

/// Refresh interval of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
