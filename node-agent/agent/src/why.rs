//! `homing why`: asks the home warden and every node whether a process could migrate. It changes nothing.

use cluster::queue::RunObstacle;
use futures::future::join_all;
use jobs::capacity::WaitReason;
use machine::exit::{ExitCode, Failure, error_chain};
use machine::procfs::{self, Process};
use machine::reason::{Reason, ReasonCode};
use migration::leave::sharers::{self, HOME_SHARED_PAGES_MAX};
use policy::balance::StayReason;
use protocol::api::{
    Gain, NodeEligibility, Reachability, RefusalReason, Response, SharedMemoryReport, SharedMemoryState,
    WhyReport,
};
use protocol::control::{FromWarden, KernelRequirements, Offer, RecoveryStatus, Sharing, ToWarden};
use protocol::peer::PeerRequest;
use protocol::view::Coverage;
use tokio::join;
use tokio::time::{Instant, timeout_at};
use transport::endpoint::Connection;
use transport::{NodeId, ProcessId};

use crate::access;
use crate::balance::Explanation;
use crate::mover::limits::NodeLimits;
use crate::mover::{INSPECTION_TIMEOUT, Refusal};
use crate::moves::limits;
use crate::peers::probe::{self, probe_node};
use crate::peers::{self, Peers};
use crate::programs::ProcessRegistry;
use crate::supervisor::WardenSupervisor;
use crate::warden_client::{WardenError, fetch_status};

#[derive(Debug)]
pub(crate) struct PlacementQuery {
    report: WhyReport,
    first_process: ProcessId,
    /// Memory of the family at its guest, or 0 at home.
    body_bytes: u64,
    nodes: Vec<CandidateNode>,
    gains: Vec<(String, Gain)>,
    /// The nodes that lack the memory which its task has reserved at a guest.
    without_memory: Vec<(String, WaitReason)>,
}

/// A node that is asked whether it would accept the program.
#[derive(Debug)]
struct CandidateNode {
    id: NodeId,
    name: String,
    connection: Result<Connection, Refusal>,
    supports_echo: bool,
    limits: NodeLimits,
}

impl PlacementQuery {
    /// Collects what the agent itself knows about a process for `homing why`, including the estimated benefit of
    /// migrating it to each node. If `wanted` is set, only that node is considered.
    pub(crate) fn new(
        programs: &ProcessRegistry,
        peers: &Peers,
        process: &Process,
        wanted: Option<NodeId>,
        Explanation { gains, shared_memory, stay_reason, last_failure }: Explanation,
        without_memory: Vec<(String, WaitReason)>,
    ) -> PlacementQuery {
        let (supervisor, pid) = (&programs.supervisor, process.pid);
        let (home, at) = (supervisor.node_name.clone(), programs.current_node(pid));
        let others = peers.members.iter().filter(|member| wanted.is_none_or(|id| id == member.id));
        let nodes = others.filter(|member| member.name != at).map(|member| CandidateNode {
            id: member.id,
            name: member.name.clone(),
            connection: peers.connection(member.id),
            supports_echo: peers.supports(member.id, probe::ECHO_CAPABILITY),
            limits: limits::cached_limits(peers, member.id),
        });
        let nodes = nodes.collect();
        let checks = [
            access::check_not_homing(process, &supervisor.homing_exe, &home),
            access::check_unprivileged(process, programs.is_users_own(process), &home, supervisor.allow_root),
        ];
        let mut obstacles: Vec<RefusalReason> =
            checks.into_iter().filter_map(Result::err).map(RefusalReason::from).collect();
        obstacles.extend(
            programs
                .device_obstacle(pid)
                .map(|text| RefusalReason::new(ReasonCode::Devices.because(text), None)),
        );
        obstacles.extend(supervisor.self_test.get().outgoing.filter(|_| at == home));
        let family = programs.families.by_home_pid(pid);
        let failure = last_failure.map(|failure| ("failed", format!("its last migration failed: {failure}")));
        let stay = stay_reason.and_then(|reason| Some((reason.code(), describe_stay(reason)?)));
        let (stay_code, stays_home) = stay.or(failure).unzip();
        // The balancer's verdict says nothing about a process that cannot migrate.
        let stay_code = stay_code.or(stay_reason.filter(|_| obstacles.is_empty()).map(StayReason::code));
        let mut report = WhyReport {
            pid,
            command: process.comm.clone(),
            home,
            holds: obstacles,
            pinned: programs.is_process_pinned(pid),
            nodes: Vec::new(),
            confined: programs.confinement_of(pid).map(|policy| policy.to_string()),
            refused_calls: family.map(|family| family.status.refused_calls.clone()).unwrap_or_default(),
            memory_bytes: None,
            shared_memory,
            stays_home,
            stay_code: stay_code.map(str::to_owned),
            forwarded_calls: family.map_or(0, |family| family.status.calls),
            frequent_calls: family.map(|family| family.status.frequent_calls.clone()).unwrap_or_default(),
            cached_calls: family.map_or(0, |family| family.status.cached_calls),
            file_cache_off: family
                .and_then(|family| family.status.file_cache_off.as_deref().map(String::from)),
            file_cache_off_code: family.and_then(|family| family.status.file_cache_off_code),
            recovery: family.and_then(|family| family.status.recovery.as_ref()).map(describe_recovery),
            at,
        };
        if report.at != report.home && wanted.is_none_or(|id| id == supervisor.node_id) {
            // A process can always return home unless it is confined.
            let reasons =
                programs.check_may_return_home(process).err().map(RefusalReason::from).into_iter().collect();
            report.nodes.push(NodeEligibility { node: report.home.clone(), reasons, gain: None });
        }
        let body_bytes = programs.family_rss_bytes(pid, peers);
        let first_process = programs.first_process_of(process);
        PlacementQuery { report, first_process, body_bytes, nodes, gains, without_memory }
    }
}

/// Answers `homing why`: asks the home warden whether the family can leave, then all nodes concurrently whether they
/// would accept it.
pub(crate) async fn explain(supervisor: &WardenSupervisor, query: PlacementQuery) -> Response {
    let PlacementQuery { mut report, first_process, body_bytes, nodes, gains, without_memory } = query;
    // Coverage can end with any call, so the agent's last status is too old.
    if report.at != report.home
        && let Ok(status) =
            fetch_status(&supervisor.home_socket(first_process.pid, first_process.start_ticks)).await
    {
        report.recovery = status.recovery.as_ref().map(describe_recovery);
    }
    let all_limits: Vec<NodeLimits> = nodes.iter().map(|node| node.limits).collect();
    let is_alone = report.shared_memory.is_some_and(|memory| {
        use SharedMemoryState::{Alone, BusyMemory, Returned, ShortTasks};
        matches!(memory.state, Alone | ShortTasks | BusyMemory | Returned)
    });
    let inspection = match inspect(supervisor, first_process, is_alone, &all_limits).await {
        Ok(inspection) => inspection,
        Err(error) => return inspection_failure(&report, &error_chain(&error)),
    };
    if let Some(processes) = inspection.move_processes.filter(|_| report.at == report.home) {
        if report.shared_memory.is_none() && processes > 1 {
            report.shared_memory = Some(unevaluated_shared_memory(report.pid).await);
        }
        report.shared_memory.iter_mut().for_each(|memory| memory.move_processes = Some(processes));
    }
    let (mut offer, requirements) = match inspection.offer {
        Ok(prepared) => prepared,
        Err(reasons) => {
            if reasons.iter().any(|reason| reason.code == ReasonCode::SilentGuest) {
                let text = format!("its memory is at {}, which does not answer", report.at);
                let reason = RefusalReason::new(ReasonCode::SilentGuest.because(text), None);
                report.nodes.iter_mut().for_each(|node| node.reasons.push(reason.clone()));
            }
            report.holds.extend(reasons.into_iter().map(|reason| {
                let fix = match reason.code {
                    ReasonCode::HomeSharedCooldown => Some(MOVE_TOGETHER_FIX),
                    ReasonCode::SharedFile => Some(RunObstacle::SharedFile.remedy()),
                    _ => None,
                };
                RefusalReason::new(reason, fix)
            }));
            report.stay_code.take_if(|_| report.stays_home.is_none());
            return Response::Why(Box::new(report));
        }
    };
    offer.needs.memory_bytes = offer.needs.memory_bytes.max(body_bytes);
    report.memory_bytes = Some(offer.needs.memory_bytes);
    let verdicts = nodes.into_iter().map(async |node| {
        let reasons = match &node.connection {
            Err(refusal) => vec![refusal.reason()],
            Ok(connection) => {
                let probe = probe_node(supervisor, node.id, (connection, node.supports_echo));
                let (refusals, (reachability, _)) = join!(fetch_refusals(connection, &offer), probe);
                let blocked = (reachability == Reachability::WardenPortsBlocked)
                    .then(|| probe::blocked_ports_reason(&supervisor.udp_ports));
                let limit_refusals =
                    limits::hosting_refusals(connection, node.limits, &offer.needs, requirements).await;
                refusals.iter().chain(&limit_refusals).map(Refusal::reason).chain(blocked).collect()
            }
        };
        NodeEligibility { node: node.name, reasons, gain: None }
    });
    report.nodes.extend(join_all(verdicts).await);
    for node in &mut report.nodes {
        node.gain = gains.iter().find(|(name, _)| *name == node.node).map(|(_, gain)| *gain);
        let lack = without_memory.iter().find(|(name, _)| *name == node.node);
        node.reasons.extend(
            lack.map(|(_, reason)| RefusalReason::new(ReasonCode::Memory.because(reason.to_string()), None)),
        );
    }
    Response::Why(Box::new(report))
}

/// Asks a node why it would refuse the family that `offer` describes. The list is empty if it would accept it.
async fn fetch_refusals(connection: &Connection, offer: &Offer) -> Vec<Refusal> {
    let response = peers::send_request(connection, &PeerRequest::Check(Box::new(offer.clone()))).await;
    // Bound the list: a well-behaved node never sends more.
    peers::offer_refusals(response).into_iter().take(REFUSALS_PER_NODE_MAX).collect()
}

const MOVE_TOGETHER_FIX: &str =
    "then move it together with its sharers: without --alone, while all are at home";

/// Maximum number of reasons that `homing why` shows for one node's refusal of a family.
const REFUSALS_PER_NODE_MAX: usize = 16;

/// Describes the shared memory of a process that has sharers, but that the balancer has not inspected.
async fn unevaluated_shared_memory(pid: u32) -> SharedMemoryReport {
    let memory = tokio::task::spawn_blocking(move || sharers::writable_shared_memory(pid).ok()).await;
    SharedMemoryReport {
        state: SharedMemoryState::Unevaluated,
        pages: memory.ok().flatten().map(|memory| memory.pages),
        pages_max: HOME_SHARED_PAGES_MAX,
        accesses_per_s: None,
        trip_percent: None,
        sharers_trip_percent: 0.0,
        cooldown_s: None,
        move_processes: None,
    }
}

/// The result of the home warden's inspection of a family.
struct Inspection {
    /// The offer and the family's requirements, or the reasons why it cannot leave.
    offer: Result<(Offer, KernelRequirements), Vec<Reason>>,
    /// Number of processes that a move without `--alone` would take, if it is possible.
    move_processes: Option<u32>,
}

/// Asks the home warden for an offer, for a migration alone if `is_alone`, and for the family's requirements on `nodes`.
async fn inspect(
    supervisor: &WardenSupervisor,
    ProcessId { pid, start_ticks, .. }: ProcessId,
    is_alone: bool,
    nodes: &[NodeLimits],
) -> Result<Inspection, WardenError> {
    let mut deadline = Instant::now() + INSPECTION_TIMEOUT;
    let connecting = supervisor.connect_home_warden(pid, start_ticks, deadline);
    let mut connection = timeout_at(deadline, connecting).await.map_err(|_| WardenError::Timeout)??;
    let (mut sharing, mut move_processes) = (Sharing::Together, None);
    let offer = loop {
        let request = ToWarden::prepare(sharing);
        timeout_at(deadline, connection.send(&request)).await.map_err(|_| WardenError::Timeout)??;
        let offer = loop {
            let reply = timeout_at(deadline, connection.recv()).await.map_err(|_| WardenError::Timeout)??;
            deadline = Instant::now() + INSPECTION_TIMEOUT;
            match reply {
                FromWarden::Progress { .. } => {}
                FromWarden::Offer(offer) => break Ok(offer),
                FromWarden::Refused(reasons) => break Err(reasons),
                FromWarden::Failed { reason, code, .. }
                    if code.or_released(&reason) == ReasonCode::Migrating =>
                {
                    break Err(vec![ReasonCode::Migrating.because("it is migrating at this moment")]);
                }
                FromWarden::Failed { reason, .. } => return Err(WardenError::Exited(reason.into())),
                _ => return Err(WardenError::UnexpectedReply),
            }
        };
        if sharing == Sharing::Together {
            move_processes = offer.as_ref().ok().map(|offer| offer.needs.processes);
        }
        if !is_alone || sharing == Sharing::Alone {
            break offer;
        }
        sharing = Sharing::Alone;
    };
    // The warden keeps running as long as `connection` is open.
    let socket = supervisor.home_socket(pid, start_ticks);
    let offer = match offer {
        Ok(offer) => Ok((offer, limits::fetch_requirements(&socket, nodes).await)),
        Err(reasons) => Err(reasons),
    };
    Ok(Inspection { offer, move_processes })
}

fn inspection_failure(report: &WhyReport, reason: &str) -> Response {
    let what = format!("cannot inspect {} ({}) at {}", report.pid, report.command, report.home);
    if procfs::has_exited(report.pid) {
        return Response::Failed(Failure::new(ExitCode::NotFound, what, "the process has ended"));
    }
    let why = format!("its home warden is not available: {reason}");
    Response::Failed(Failure::new(ExitCode::Failed, what, why).with_advice("homing doctor"))
}

/// Describes the reasons that lie in the program's behaviour. Other parts of the report show the rest.
fn describe_stay(reason: StayReason) -> Option<String> {
    Some(match reason {
        StayReason::Probation(probation) => {
            let (cost, wait_s) = (probation.cost, probation.wait_cpu_s.ceil());
            format!("away from home this program {cost}; it may try again after {wait_s} CPU seconds")
        }
        StayReason::Coordinator => "it starts or serves other processes, which migrate instead".into(),
        StayReason::Loading => "it is still loading its libraries".into(),
        StayReason::TooWide => {
            "its threads or sharers cannot be split, so only a larger or faster node would help; fix: use processes that share little memory".into()
        }
        _ => return None,
    })
}

fn describe_recovery(status: &RecoveryStatus) -> String {
    let summary = Coverage::from(status).describe(machine::clock::unix_ms());
    match status {
        RecoveryStatus::CoveredSince(_) => summary,
        RecoveryStatus::Uncovered(reason) => format!("{summary}, because {reason}"),
    }
}
