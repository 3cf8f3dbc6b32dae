//! A test harness whose tests declare their prerequisites, for test targets that disable the built-in harness.

use std::env;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::sync::LazyLock;

use libtest_mimic::{Arguments, Trial};

use crate::lab::Backend;

/// The tests of one test target.
#[derive(Default)]
pub struct Tests {
    trials: Vec<Trial>,
}

impl std::fmt::Debug for Tests {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tests").field("count", &self.trials.len()).finish()
    }
}

impl Tests {
    /// Creates an empty list of tests.
    #[must_use]
    pub fn new() -> Tests {
        Tests::default()
    }

    /// Adds a test that any user can run.
    #[must_use]
    pub fn plain(self, name: &str, run: impl FnOnce() + Send + 'static) -> Tests {
        self.add(name.to_owned(), true, run)
    }

    /// Adds a test that runs on both backends, as `namespaces::NAME` and `containers::NAME`.
    #[must_use]
    pub fn on_each_backend(self, name: &str, run: impl FnOnce(Backend) + Send + Clone + 'static) -> Tests {
        let (first, second) = (run.clone(), run);
        self.on_namespaces(name, || first(Backend::Namespaces)).on(Backend::Containers, name, second)
    }

    /// Adds a test that runs only on the namespaces backend.
    #[must_use]
    pub fn on_namespaces(self, name: &str, run: impl FnOnce() + Send + 'static) -> Tests {
        self.on(Backend::Namespaces, name, |_| run())
    }

    /// Adds a test that runs on `backend`, as `BACKEND::NAME`.
    #[must_use]
    pub fn on(self, backend: Backend, name: &str, run: impl FnOnce(Backend) + Send + 'static) -> Tests {
        self.on_if_installed(&[], backend, name, run)
    }

    /// Like [`Tests::on`], but the test is ignored unless `programs` are installed on this machine. `python:NAME`
    /// stands for a module of Debian's Python.
    #[must_use]
    pub fn on_if_installed(
        self,
        programs: &[&str],
        backend: Backend,
        name: &str,
        run: impl FnOnce(Backend) + Send + 'static,
    ) -> Tests {
        let name = format!("{}::{name}", backend.name());
        if env::var(BACKEND_VARIABLE).is_ok_and(|only| only != backend.name()) || is_another_test_named(&name)
        {
            return self;
        }
        let is_runnable =
            is_backend_available(backend) && programs.iter().all(|program| is_installed(program));
        self.add(name, is_runnable, move || run(backend))
    }

    /// Runs the tests selected on the command line; `main` should return the result.
    #[must_use]
    pub fn run(self) -> ExitCode {
        libtest_mimic::run(&ARGUMENTS, self.trials).exit_code()
    }

    fn add(mut self, name: String, is_runnable: bool, run: impl FnOnce() + Send + 'static) -> Tests {
        let trial = Trial::test(name, move || {
            run();
            Ok(())
        });
        self.trials.push(trial.with_ignored_flag(!is_runnable));
        self
    }
}

/// Returns whether the command line names exactly one test, and not this one. nextest starts a process for each test,
/// which should not check the prerequisites of all others.
fn is_another_test_named(name: &str) -> bool {
    ARGUMENTS.exact && ARGUMENTS.filter.as_ref().is_some_and(|named| named != name)
}

fn is_backend_available(backend: Backend) -> bool {
    let is_root = std::fs::metadata("/proc/self").is_ok_and(|own| own.uid() == 0);
    is_root
        && match backend {
            Backend::Namespaces => true,
            Backend::Containers => *HAS_CONTAINER_ENGINE,
            Backend::Machines(_) => EMULATION_PROGRAMS.iter().all(|program| is_installed(program)),
        }
}

fn is_installed(program: &str) -> bool {
    if let Some(module) = program.strip_prefix("python:") {
        return Path::new("/usr/lib/python3/dist-packages").join(module).is_dir();
    }
    let path = env::var_os("PATH").unwrap_or_default();
    let directories = env::split_paths(&path).chain(["/usr/sbin".into()]);
    directories.into_iter().any(|directory| directory.join(program).is_file())
}

fn has_container_engine() -> bool {
    let info = Command::new("docker").arg("info").stdout(Stdio::null()).stderr(Stdio::null()).status();
    info.is_ok_and(|status| status.success())
}

static ARGUMENTS: LazyLock<Arguments> = LazyLock::new(Arguments::from_args);
static HAS_CONTAINER_ENGINE: LazyLock<bool> = LazyLock::new(has_container_engine);

/// Programs needed to build and run emulated machines.
const EMULATION_PROGRAMS: [&str; 5] = ["busybox", "cpio", "ip", "qemu-system-x86_64", "xz"];

/// Environment variable that restricts the tests to one backend.
pub const BACKEND_VARIABLE: &str = "HOMING_LAB";
