//! A job whose options are still being read.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use cluster::queue::{EarlySignal, JobChange, JobOwner, JobSpec, OsBytes};
use itertools::Itertools;
use machine::exit::{ExitCode, Failure};
use migration::cpu::{MicroarchLevel, TUNABLES};
use protocol::api::jobs::NewJob;

use crate::Setting;
use crate::slurm::SlurmRequest;
use crate::values::{Recipients, to_ms};

/// The options that have been read so far. Those that depend on others are kept apart from `spec` until all are known.
#[derive(Clone, Debug, Default)]
pub struct Draft {
    /// The settings that the queue takes as they are. The directory may still be relative or empty.
    pub spec: JobSpec,
    /// The requests that only Slurm's options make.
    pub slurm: SlurmRequest,
    /// The cores of each task, if they were requested as such.
    pub cpus: Option<u32>,
    /// The memory of each task, if it was requested as such.
    pub memory_bytes: Option<u64>,
    /// The only nodes that the job may use.
    pub nodes: Vec<String>,
    /// The nodes that it must not use.
    pub not_nodes: Vec<String>,
    /// Variables as `NAME` or `NAME=VALUE`. The last definition counts.
    pub variables: Vec<OsBytes>,
    /// Whether the job inherits the whole environment of this process.
    pub inherits_all: bool,
    /// A warning for each option whose final value is unlikely.
    pub warnings: BTreeMap<&'static str, Option<String>>,
    /// The changes that the flags of `homing update` request.
    pub changes: Vec<JobChange>,
    pub(crate) has_home: bool,
    pub(crate) memory_limit_bytes: Option<u64>,
    pub(crate) after: Vec<String>,
    pub(crate) after_any: Vec<String>,
    pub(crate) signal: Option<(i32, Duration)>,
    pub(crate) signal_to: Recipients,
    pub(crate) cpu_baseline: Option<MicroarchLevel>,
}

impl Draft {
    /// Applies the settings of one input, which override those of earlier inputs.
    #[must_use]
    pub fn with(mut self, settings: &[Setting]) -> Draft {
        settings.iter().filter_map(|setting| setting.option.list).for_each(|list| list(&mut self).clear());
        for Setting { option, value, action } in settings {
            option.withdraw.iter().for_each(|withdraw| withdraw(&mut self));
            action(&mut self);
            self.warnings
                .insert(option.canonical_name(), option.warning.and_then(|warn| warn(value.to_str()?)));
        }
        self
    }

    /// Returns the working directory as it was given, or an empty path.
    #[must_use]
    pub fn workdir(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.spec.setting.dir))
    }

    /// Returns the cores of each task.
    #[must_use]
    pub fn cpus(&self) -> u32 {
        self.cpus.or(self.slurm.cpus()).unwrap_or(self.spec.cpus)
    }

    /// Returns the memory of each task, however it was requested.
    #[must_use]
    pub fn memory_bytes(&self) -> Option<u64> {
        self.memory_bytes.or_else(|| self.slurm.memory_bytes(self.cpus()))
    }

    /// Returns the devices of each task. A count of 0 has withdrawn a request.
    #[must_use]
    pub fn resources(&self) -> BTreeMap<String, u32> {
        self.slurm.resources().chain(self.spec.resources.clone()).collect()
    }

    /// Returns the variables that the options define. Fails if one is to be copied from this process, which lacks it.
    pub fn defined_variables(&self) -> Result<Vec<(OsString, OsString)>, Failure> {
        let define = |text: &OsBytes| {
            let mut parts = text.splitn(2, |byte| *byte == b'=').map(OsStr::from_bytes);
            let name = parts.next().unwrap_or_default();
            let value = parts.next().map(OsStr::to_owned).or_else(|| std::env::var_os(name));
            value.map(|value| (name.to_owned(), value)).ok_or_else(|| {
                let what = format!("cannot copy the environment variable {}", name.display());
                Failure::new(ExitCode::Usage, what, "the variable is not set")
                    .with_advice("give it as KEY=VALUE")
            })
        };
        // Each repeat of a name would copy its value.
        self.variables.iter().rev().unique().collect_vec().into_iter().rev().map(define).collect()
    }

    /// Completes the job. Its [own variables](Draft::defined_variables) override those of `environment`.
    pub fn into_job(
        self,
        current_dir: &Path,
        environment: impl Iterator<Item = (OsString, OsString)>,
    ) -> Result<NewJob, Failure> {
        let all = environment.chain(self.defined_variables()?).collect_vec();
        let last = all.into_iter().rev().unique_by(|(name, _)| name.clone());
        let mut env = last.map(|(name, value)| (name.into_vec(), value.into_vec())).collect_vec();
        env.reverse();
        if let Some(level) = self.cpu_baseline {
            let earlier =
                env.extract_if(.., |(key, _)| key == TUNABLES.as_bytes()).last().unwrap_or_default();
            env.push((TUNABLES.into(), level.added_to(&earlier.1)));
        }
        let is_current = self.spec.setting.dir.is_empty();
        let dir = if is_current { current_dir.to_owned() } else { current_dir.join(self.workdir()) };
        let mut spec = JobSpec {
            cpus: self.cpus(),
            memory_bytes: self.memory_bytes().unwrap_or(self.spec.memory_bytes),
            resources: self.resources().into_iter().filter(|(_, count)| *count > 0).collect(),
            nodes: self.nodes.into(),
            not_nodes: self.not_nodes.into(),
            ..self.spec
        };
        (spec.setting.dir, spec.setting.env, spec.setting.umask) =
            (dir.into_os_string().into_vec(), env, *UMASK);
        if let Some((signal, before)) = self.signal {
            let target = self.signal_to.into();
            spec.options.early_signal = Some(EarlySignal { signal, before_ms: to_ms(before), target });
        }
        // The agent replaces the owner with the credentials that the kernel reports for this process.
        let owner = JobOwner { uid: 0, gid: 0, groups: Vec::new(), name: None };
        let (after, after_any, memory_limit_bytes) = (self.after, self.after_any, self.memory_limit_bytes);
        Ok(NewJob { owner, spec, uses_default_home: !self.has_home, memory_limit_bytes, after, after_any })
    }
}

/// This process's umask. Reading it clears it briefly for all threads, so that happens only once.
static UMASK: LazyLock<u32> = LazyLock::new(|| {
    let mask = rustix::process::umask(rustix::fs::Mode::empty());
    rustix::process::umask(mask);
    mask.as_raw_mode()
});
