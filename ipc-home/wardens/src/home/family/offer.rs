//! Finds out what the family needs at a guest, or why it cannot migrate.

use std::io;
use std::time::{Duration, Instant};

use ipc_home::deputy::changing_file_obstacle;
use machine::pid::LocalPid;
use machine::procfs;
use machine::reason::{Reason, ReasonCode};
use migration::cpu::{CpuFeatures, MicroarchLevel};
use migration::leave::sharers::MemorySharers;
use migration::leave::{cpu_number, obstacles};
use migration::travel::home_shared;
use migration::travel::layout::{self, InspectedAt};
use migration::travel::shared_space::Allowance;
use rustix::process::{Pid, getpriority_process};
use transport::Epoch;

use super::Family;
use super::claims;
use super::footprint::Footprint;
use super::mapped_files::mapped_file_obstacle;
use super::shared_opens::named_shm_obstacle;
use crate::control::{FromWarden, Offer, ResourceNeeds, Sharing};
use crate::home::error::MoveError;
use crate::home::status::explain_failure;
use crate::{cooldown, describe};

/// Why the family cannot be offered to another node for migration.
#[derive(Debug, thiserror::Error)]
enum OfferError {
    #[error(transparent)]
    ProcessUnreadable(#[from] io::Error),
    #[error(transparent)]
    AlreadyMigrating(#[from] claims::AlreadyMigrating),
    #[error("the family cannot migrate")]
    Obstacles(Vec<Reason>),
}

impl OfferError {
    fn is_transient(&self) -> bool {
        matches!(self, OfferError::Obstacles(all) if all.iter().all(|reason| reason.code == ReasonCode::Vfork))
    }
}

impl Family {
    /// Builds the offer that describes the family to a prospective guest. `epoch` is the epoch that the migration would
    /// begin.
    pub(in crate::home) async fn make_offer(&mut self, epoch: Epoch, sharing: Sharing) -> FromWarden {
        let deadline = Instant::now() + VFORK_TIMEOUT;
        let mut needs = self.inspect_resource_needs(sharing).await;
        while needs.as_ref().is_err_and(OfferError::is_transient) && Instant::now() < deadline {
            tokio::time::sleep(VFORK_POLL_INTERVAL).await;
            needs = self.inspect_resource_needs(sharing).await;
        }
        self.program_uid = needs.as_ref().ok().map(|needs| needs.uid).or(self.program_uid);
        match needs {
            Ok(_) if let Some(reason) = self.cpu_timer_obstacle() => FromWarden::Refused(vec![reason]),
            Ok(needs) => FromWarden::Offer(Offer {
                process: self.context.first_process,
                home_name: self.context.settings.node_name.clone(),
                command: procfs::command(self.representative_pid()).unwrap_or_default(),
                epoch,
                home_key: self.context.key.hash(),
                needs,
            }),
            Err(refusal) => FromWarden::Refused(match refusal {
                OfferError::ProcessUnreadable(error) => {
                    vec![
                        ReasonCode::Other
                            .because(explain_failure(self.representative_pid(), describe(error))),
                    ]
                }
                OfferError::AlreadyMigrating(busy) => vec![MoveError::from(busy).into_reason()],
                OfferError::Obstacles(reasons) => reasons,
            }),
        }
    }

    /// Returns the family's resource needs, or the reasons why it cannot migrate. No process is stopped for this.
    async fn inspect_resource_needs(&mut self, sharing: Sharing) -> Result<ResourceNeeds, OfferError> {
        let pid = self.representative_pid();
        let uid = procfs::real_uid(pid)?;
        let mut needs = ResourceNeeds {
            memory_bytes: Footprint::read(pid)?.total_bytes,
            processes: 1,
            threads: u32::try_from(procfs::threads(pid)?.len()).unwrap_or(u32::MAX),
            uid,
            nice: guest_nice_value(pid),
            cpu: self.required_cpu_features(),
        };
        needs.cpu.flags.push(transport::version::PROTOCOL_PSEUDO_CPU_FLAG.to_owned());
        if let Some(deputy) = &self.deputy {
            needs.processes = u32::try_from(deputy.pids().count()).unwrap_or(u32::MAX);
            needs.threads = u32::try_from(deputy.threads.count()).unwrap_or(u32::MAX);
            return Ok(needs);
        }
        let sharers = self.find_departing(sharing)?;
        claims::check_unlocked(&sharers.pids)?;
        let mut reasons = self.process_obstacles(pid).await?;
        reasons.extend(cooldown::describe_remaining(self.context.wardens_dir(), self.context.pid));
        for other in sharers.pids.iter().copied().filter(|other| *other != pid) {
            let found = match self.process_obstacles(other).await {
                Ok(found) => found,
                Err(error) if error.kind() == io::ErrorKind::TimedOut => return Err(error.into()),
                // A process that has exited no longer shares anything.
                Err(_) => continue,
            };
            if !found.is_empty() && self.context.is_exiting_memory_sharer(other) {
                continue;
            }
            reasons
                .extend(found.into_iter().map(|reason| self.context.name_process_in_obstacle(other, reason)));
            needs.processes += 1;
            needs.threads +=
                procfs::threads(other).map_or(0, |threads| u32::try_from(threads.len()).unwrap_or(0));
            needs.memory_bytes += Footprint::read(other).unwrap_or_default().total_bytes;
        }
        let shared = |text: String| ReasonCode::SharedMemory.because(text);
        reasons.extend(sharers.obstacles().into_iter().map(shared));
        if sharers.shares_memory() {
            let is_confined = self.context.confinement()?.is_some();
            // A process that has exited no longer shares anything.
            reasons.extend(
                sharers.pids.iter().find_map(|pid| named_shm_obstacle(*pid, is_confined).ok()?).map(shared),
            );
        }
        if reasons.is_empty() && self.detaches_new_processes {
            reasons.extend(sharers.space_obstacle(Allowance::Balanced { reserved: 0 }).map(shared));
        }
        if sharers.is_alone() {
            reasons.extend(self.obstacle_to_leaving_alone(&sharers)?);
        }
        if sharers.shares_memory() || sharers.is_alone() {
            // Each process's footprint includes the shared pages that it touched. Those that migrate count once, and
            // those that stay at home not at all.
            let counted: u64 =
                sharers.pids.iter().map(|pid| Footprint::read(*pid).unwrap_or_default().shared_bytes).sum();
            let at_guest = sharers.shared_bytes() + sharers.read_only_file_bytes().min(counted);
            needs.memory_bytes = needs.memory_bytes.saturating_sub(counted) + at_guest;
        }
        if !reasons.is_empty() {
            // The tracer or userfaultfd that was found may belong to a migration that has started in the meantime.
            claims::check_unlocked(&sharers.pids)?;
        }
        self.memory_sharers = sharers;
        if reasons.is_empty() { Ok(needs) } else { Err(OfferError::Obstacles(reasons)) }
    }

    /// Returns why the first process cannot leave its shared memory at home. Its threads are checked when it is frozen.
    fn obstacle_to_leaving_alone(&self, sharers: &MemorySharers) -> io::Result<Option<Reason>> {
        if self.context.confinement()?.is_some() {
            return Ok(Some(MoveError::ConfinedCannotLeaveAlone.into_reason()));
        }
        let (layout, _) = layout::read(self.context.pid, &InspectedAt::HomeWriteTracked(sharers.plan()))?;
        Ok(home_shared::check_layout(&layout)
            .err()
            .map(|error| ReasonCode::SharedMemory.because(error.to_string())))
    }

    /// Returns the reasons why one process cannot leave home.
    async fn process_obstacles(&self, pid: LocalPid) -> io::Result<Vec<Reason>> {
        // Inspect on another thread, so that progress reports to the agent continue for a large family.
        let is_balanced = self.detaches_new_processes;
        let inspection = tokio::task::spawn_blocking(move || inspect_obstacles(pid, is_balanced));
        let mut reasons = tokio::time::timeout(INSPECTION_TIMEOUT, inspection).await???;
        if let Some(policy) = self.context.confinement()? {
            reasons.extend(policy.obstacles(pid)?.into_iter().map(|text| ReasonCode::Confined.because(text)));
        }
        reasons.extend(
            self.context
                .obstacles_to_joining_family(pid)?
                .into_iter()
                .map(|text| ReasonCode::SharedMemory.because(text)),
        );
        Ok(reasons)
    }

    /// Returns the CPU features that the family needs: those of its CPU level, or else all that home has.
    fn required_cpu_features(&self) -> CpuFeatures {
        let all = CpuFeatures::detect().only_listed_in_cpuinfo();
        // If the level is unknown, the program needs all of home's features.
        let level_at_home = || MicroarchLevel::common_to(&self.pids()).unwrap_or_default();
        let level = if self.deputy.is_some() { self.cpu_level } else { level_at_home() };
        if let Some(level) = level { level.restrict(all) } else { all }
    }
}

fn inspect_obstacles(pid: LocalPid, is_balanced: bool) -> io::Result<Vec<Reason>> {
    let mut reasons = obstacles::find(pid)?;
    reasons.extend(layout::read(pid, &InspectedAt::Home)?.1);
    // A file with a writable shared mapping has already been reported above.
    if reasons.is_empty() {
        reasons.extend(mapped_file_obstacle(pid)?.map(|text| ReasonCode::Mapping.because(text)));
    }
    if is_balanced && reasons.is_empty() {
        let cpu_number = || cpu_number::obstacle(pid, false).map(|text| ReasonCode::Cpu.because(text));
        reasons.extend(
            changing_file_obstacle(pid).map(|text| ReasonCode::Mapping.because(text)).or_else(cpu_number),
        );
    }
    Ok(reasons)
}

/// How long to wait for a vfork(2) child to call `execve`. One that takes longer may never do so.
const VFORK_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for inspecting one process, whose mapped files may be on an unresponsive file system.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval between checks of a vfork child.
const VFORK_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Returns the nice value of a program's first thread, clamped so that a guest never raises its priority.
pub(super) fn guest_nice_value(pid: LocalPid) -> u8 {
    let process = i32::try_from(pid.get()).ok().and_then(Pid::from_raw);
    let nice = process.and_then(|process| getpriority_process(Some(process)).ok());
    nice.and_then(|nice| u8::try_from(nice).ok()).unwrap_or(0).min(GUEST_NICE_MAX)
}

/// Highest nice value for a guest process. Nice 19 is reserved for when the node's owner wants the machine back.
const GUEST_NICE_MAX: u8 = 18;
