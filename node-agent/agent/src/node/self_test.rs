//! Migration self-test: a separate process, the hidden verb `trial`, tests whether migration really works on this
//! machine.
//!
//! An agent runs it in the background at startup, so that a node that cannot restore bodies refuses migrations to it
//! immediately.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use ipc_home::syscall::filter::seccomp_filter;
use itertools::Itertools;
use machine::exit::{Failure, OrFail, error_chain};
use machine::reason::ReasonCode;
use machine::sys::kernel;
use migration::arrive::cgroups::FamilyCgroups;
use migration::leave::capture::CaptureError;
use migration::self_test::{self, SelfTestError, SelfTestReport};
use protocol::api::RefusalReason;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use transport::NodeId;

use super::hardening;
use crate::doctor::Check;

/// The problems that the migration self-test found, with their fixes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelfTestObstacles {
    /// Why programs cannot migrate away from this machine, if they cannot.
    #[serde(rename = "leaving")]
    pub outgoing: Option<RefusalReason>,
    /// Why bodies cannot be restored on this machine, if they cannot.
    #[serde(rename = "coming")]
    pub incoming: Option<RefusalReason>,
}

/// The agent's latest self-test result. Until there is one, only missing kernel features are known.
#[derive(Debug)]
pub struct SelfTestStatus(watch::Sender<SelfTestObstacles>);

impl Default for SelfTestStatus {
    fn default() -> SelfTestStatus {
        SelfTestStatus(watch::Sender::new(probe_kernel()))
    }
}

/// Returns the obstacles that can be found without starting a process.
fn probe_kernel() -> SelfTestObstacles {
    let outgoing = (!kernel::can_discard_locked_pages()).then(|| RefusalReason {
        text: format!("{CANNOT_RETURN}: the kernel lacks MADV_DONTNEED_LOCKED (Linux 5.18)"),
        fix: Some(NEWER_KERNEL_FIX.into()),
        code: ReasonCode::Kernel,
    });
    SelfTestObstacles { outgoing, incoming: None }
}

/// Runs the self-test for a user who waits for it, and returns what it has found. It needs root.
pub async fn find_obstacles(program: &Path) -> Vec<RefusalReason> {
    let mut command = self_test_command(program);
    command.arg("--foreground");
    let is_root = rustix::process::geteuid().is_root();
    let result = if is_root { run_self_test(command.into()).await } else { None };
    let SelfTestObstacles { outgoing, incoming } = result.unwrap_or_else(probe_kernel);
    outgoing.into_iter().chain(incoming).dedup().collect()
}

impl SelfTestStatus {
    /// Returns the result of the last self-test.
    #[must_use]
    pub fn get(&self) -> SelfTestObstacles {
        self.0.borrow().clone()
    }

    /// Runs the migration self-test in the `homing` binary at `program`, and repeats it as long as it finds obstacles,
    /// since they may get fixed.
    pub async fn repeat_until_passed(&self, program: &Path) {
        let mut logged = SelfTestObstacles::default();
        while let Some(result) = run_self_test(self_test_command(program).into()).await {
            self.0.send_replace(result.clone());
            if std::mem::replace(&mut logged, result.clone()) != result {
                for RefusalReason { text, .. } in result.outgoing.iter().chain(&result.incoming) {
                    tracing::warn!("{text}");
                }
            }
            if result == SelfTestObstacles::default() {
                return;
            }
            tokio::time::sleep(SELF_TEST_RETRY_DELAY).await;
        }
    }
}

/// Runs the self-test process and parses its output. Returns `None` if it cannot start or prints no result; only real
/// migrations will then reveal problems.
async fn run_self_test(mut command: tokio::process::Command) -> Option<SelfTestObstacles> {
    let output = command.kill_on_drop(true).output();
    let output = tokio::time::timeout(SELF_TEST_TIMEOUT, output).await.ok()?.ok()?;
    serde_json::from_slice(&output.stdout).ok()
}

fn self_test_command(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.arg(SELF_TEST_VERB).current_dir("/").stdin(Stdio::null()).stderr(Stdio::null());
    command
}

/// Runs the self-test for `homing doctor`. It needs root, so other users get no checks. `program` is the `homing`
/// binary.
#[must_use]
pub fn doctor_checks(program: &Path) -> Vec<Check> {
    if !rustix::process::geteuid().is_root() {
        return Vec::new();
    }
    let output = self_test_command(program).output().ok();
    let result = output.and_then(|output| serde_json::from_slice::<SelfTestObstacles>(&output.stdout).ok());
    let Some(SelfTestObstacles { outgoing, incoming }) = result else {
        let fix = "run `homing trial` as root and check its output";
        return vec![Check::fail("trial", "the migration self-test produced no result", fix)];
    };
    let check = |name, obstacle, ok_detail| match obstacle {
        None => Check::ok(name, ok_detail),
        Some(RefusalReason { text, fix, .. }) => Check::fail(name, text, fix.unwrap_or_default()),
    };
    vec![
        check("leaving", outgoing, "programs can migrate away from this machine"),
        check("coming", incoming, "guest processes can be restored on this machine"),
    ]
}

/// Runs the verb `trial`: performs the self-test and prints the obstacles as JSON.
///
/// # Errors
/// If this process cannot apply a warden's hardening.
pub fn main(is_foreground: bool) -> Result<(), Failure> {
    if !is_foreground {
        // Run at the lowest priority, so as not to slow down the node's programs.
        let _ = rustix::process::setpriority_process(None, NICE_MAX);
    }
    hardening::harden_warden().or_fail("cannot run the migration self-test")?;
    let groups = FamilyCgroups::for_family(NodeId([0; 32]), CGROUP_MEMORY_BYTES, 0);
    let result = report_to_obstacles(self_test::run_self_test(&groups, &seccomp_filter()));
    println!("{}", serde_json::to_string(&result).unwrap_or_default());
    Ok(())
}

/// Converts the self-test's results into reasons with fixes, for the user.
fn report_to_obstacles(report: SelfTestReport) -> SelfTestObstacles {
    let hardened = report.is_code_unwritable.then(|| RefusalReason {
        text: "the kernel forbids writing to the code of other processes, which migration requires".into(),
        fix: Some("boot with proc_mem.force_override=ptrace".into()),
        code: ReasonCode::Kernel,
    });
    let reason = |result: Result<(), SelfTestError>, what: &str| {
        let error = result.err()?;
        Some(RefusalReason {
            text: format!("{what}: {}", error_chain(&error)),
            fix: Some(suggest_fix(&error).into()),
            code: ReasonCode::Kernel,
        })
    };
    SelfTestObstacles {
        outgoing: hardened
            .clone()
            .or(probe_kernel().outgoing)
            .or(reason(report.capture_result, "programs cannot leave this machine"))
            .or(reason(report.return_result, CANNOT_RETURN)),
        incoming: hardened.or(reason(report.restore_result, "this machine cannot restore guest processes")),
    }
}

/// Returns the advice to show when the self-test fails at an operation that some kernels and containers forbid.
fn suggest_fix(error: &SelfTestError) -> &'static str {
    if matches!(error, SelfTestError::Capture(CaptureError::RseqUnknown)) {
        return NEWER_KERNEL_FIX;
    }
    // This file exists only in kernels with `CONFIG_CHECKPOINT_RESTORE`.
    if !Path::new("/proc/sys/kernel/ns_last_pid").exists() {
        return "use a kernel with CONFIG_CHECKPOINT_RESTORE";
    }
    if fs::read_to_string("/proc/sys/user/max_user_namespaces").is_ok_and(|max| max.trim() == "0") {
        return "sysctl -w user.max_user_namespaces=15000";
    }
    "see the other checks of `homing doctor` on that machine"
}

const CANNOT_RETURN: &str = "programs cannot leave this machine, because they could not return";

const NEWER_KERNEL_FIX: &str = "install Linux 6.1 or newer; on Ubuntu 22.04, the HWE kernel";

/// The hidden verb that runs the self-test.
pub const SELF_TEST_VERB: &str = "trial";

/// Timeout for the self-test, which takes a tenth of a second on an idle machine.
const SELF_TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Delay before a failed self-test is repeated.
const SELF_TEST_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Memory limit of the self-test's cgroup; more than its minimal program needs.
const CGROUP_MEMORY_BYTES: u64 = 64 << 20;

/// The lowest scheduling priority, as a nice value.
const NICE_MAX: i32 = 19;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_failure_is_reported_with_a_fix() {
        let passed = || SelfTestReport {
            capture_result: Ok(()),
            return_result: Ok(()),
            restore_result: Ok(()),
            is_code_unwritable: false,
        };
        assert_eq!(report_to_obstacles(passed()), SelfTestObstacles::default());
        let hardened = report_to_obstacles(SelfTestReport { is_code_unwritable: true, ..passed() });
        assert!(hardened.incoming.unwrap().fix.unwrap().ends_with("force_override=ptrace"));
        let result = report_to_obstacles(SelfTestReport {
            restore_result: Err(std::io::Error::other("cannot make /proc the root").into()),
            ..passed()
        });
        assert_eq!(result.outgoing, None);
        let RefusalReason { text, fix, .. } = result.incoming.unwrap();
        assert_eq!(text, "this machine cannot restore guest processes: cannot make /proc the root");
        assert!(fix.is_some());
        let result = report_to_obstacles(SelfTestReport {
            return_result: Err(SelfTestError::AddressSpaceFull),
            ..passed()
        });
        assert!(result.incoming.is_none() && result.outgoing.unwrap().text.starts_with(CANNOT_RETURN));
    }

    #[tokio::test]
    async fn only_valid_output_yields_obstacles() {
        let run_printing = |text: &str| {
            let mut command = tokio::process::Command::new("echo");
            command.arg(text).stdout(Stdio::piped());
            run_self_test(command)
        };
        let json = r#"{"leaving":null,"coming":{"text":"it cannot build bodies","fix":null}}"#;
        let result = run_printing(json).await.unwrap();
        assert!(result.outgoing.is_none() && result.incoming.is_some());
        assert_eq!(run_printing("homing: unknown verb").await, None);
        assert_eq!(run_self_test(tokio::process::Command::new("/nowhere/at/all")).await, None);
    }
}
