//! A test harness whose tests declare their prerequisites, for test targets that disable the built-in harness.
//!
//! A test that lacks a prerequisite is reported as ignored. If it is run nevertheless, as `cluster-tests/run` does, it
//! fails and names the prerequisite.

use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::LazyLock;

use libtest_mimic::{Arguments, Trial};

use crate::lab::Backend;

/// The tests of one test target.
#[derive(Default)]
pub struct Tests {
    trials: Vec<Trial>,
    /// The start of the names of the tests that are being added.
    prefix: String,
}

impl std::fmt::Debug for Tests {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tests").field("count", &self.trials.len()).finish()
    }
}

impl Tests {
    /// Adds the tests of a group, as `GROUP::NAME`.
    #[must_use]
    pub fn group(mut self, group: &str, add_tests: fn(Tests) -> Tests) -> Tests {
        self.prefix = format!("{group}::");
        let is_excluded = only_test().is_some_and(|name| !name.starts_with(&self.prefix));
        if is_excluded { self } else { add_tests(self) }
    }

    /// Adds a test that any user can run.
    #[must_use]
    pub fn plain(self, name: &str, run: impl FnOnce() + Send + 'static) -> Tests {
        self.add(name, || None, run)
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
        let missing = || programs.iter().find(|program| !is_installed(program)).map(ToString::to_string);
        self.add_on_backend(backend, name, missing, run)
    }

    /// Adds a test that gets the path of another release's binary, from [`ANOTHER_VERSION_VARIABLE`]. Its name must
    /// contain `another_version`.
    #[must_use]
    pub fn with_another_version(
        self,
        backend: Backend,
        name: &str,
        run: impl FnOnce(&Path) + Send + 'static,
    ) -> Tests {
        let binary = another_version();
        let missing = binary.is_none().then(|| format!("a binary in {ANOTHER_VERSION_VARIABLE}"));
        self.add_on_backend(backend, name, || missing, |_| run(&binary.unwrap_or_default()))
    }

    /// Repeats a test of this group that runs on namespaces, with the file cache in check mode.
    #[must_use]
    pub fn repeat_in_check_mode(self, name: &str) -> Tests {
        let original = format!("{}{}::{name}", self.prefix, Backend::Namespaces.name());
        self.on_namespaces(&format!("{name}::in_check_mode"), move || {
            // Agents inherit the variable, which a process cannot safely set for itself.
            let mut test = Command::new(env::current_exe().expect("cannot find the test binary"));
            test.env("HOMING_FILE_CACHE", "check").args(["--exact", &original]).stderr(Stdio::inherit());
            let output = test.output().expect("cannot start the test binary");
            let report = String::from_utf8_lossy(&output.stdout);
            assert!(output.status.success() && report.contains(" 1 passed"), "{report}");
        })
    }

    /// Runs the tests selected on the command line; `main` should return the result.
    #[must_use]
    pub fn run(self) -> ExitCode {
        libtest_mimic::run(&ARGUMENTS, self.trials).exit_code()
    }

    fn add_on_backend(
        self,
        backend: Backend,
        name: &str,
        missing: impl FnOnce() -> Option<String>,
        run: impl FnOnce(Backend) + Send + 'static,
    ) -> Tests {
        if env::var(BACKEND_VARIABLE).is_ok_and(|only| only != backend.name()) {
            return self;
        }
        let missing = || missing_for_backend(backend).map(String::from).or_else(missing);
        self.add(&format!("{}::{name}", backend.name()), missing, move || run(backend))
    }

    /// Adds a test. `missing` returns a prerequisite that this machine lacks.
    fn add(
        mut self,
        name: &str,
        missing: impl FnOnce() -> Option<String>,
        run: impl FnOnce() + Send + 'static,
    ) -> Tests {
        let name = format!("{}{name}", self.prefix);
        if only_test().is_some_and(|only| only != name) {
            return self;
        }
        let missing = missing();
        let is_ignored = missing.is_some();
        let trial = Trial::test(name, move || match missing {
            Some(prerequisite) => Err(format!("this test needs {prerequisite}").into()),
            None => {
                crate::lab::reset_test_settings();
                run();
                Ok(())
            }
        });
        self.trials.push(trial.with_ignored_flag(is_ignored));
        self
    }
}

/// Returns the path of another release's binary, if one is given.
#[must_use]
pub fn another_version() -> Option<PathBuf> {
    env::var_os(ANOTHER_VERSION_VARIABLE).filter(|path| !path.is_empty()).map(PathBuf::from)
}

/// Returns the name of the test to run, if the command line selects exactly one. nextest starts a process for each
/// test, which should not check the prerequisites of all others.
fn only_test() -> Option<&'static str> {
    ARGUMENTS.filter.as_deref().filter(|_| ARGUMENTS.exact)
}

fn missing_for_backend(backend: Backend) -> Option<&'static str> {
    if !rustix::process::geteuid().is_root() {
        return Some("root");
    }
    match backend {
        Backend::Namespaces => None,
        Backend::Containers => (!*HAS_CONTAINER_ENGINE).then_some("a running Docker daemon"),
        Backend::Machines(_) => EMULATION_PROGRAMS.into_iter().find(|program| !is_installed(program)),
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

/// Environment variable with the path of another `homing` version, typically the previous release.
pub const ANOTHER_VERSION_VARIABLE: &str = "HOMING_ANOTHER_VERSION";
