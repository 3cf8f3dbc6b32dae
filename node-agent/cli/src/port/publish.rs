//! The subcommands of `homing port` that create and remove ports.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt, MetadataExt, symlink};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{self, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use homing_port::Listener;
use machine::exit::{ExitCode, Failure};
use machine::user_files::{Entry, PathFd, reserve_parent};
use ports::names::{HOME_SYMLINK_NAME, NODE_INFO_DIR, PATH_BYTES_MAX, PortName};
use ports::publisher::check_limits;
use ports::servers::tcp;
use rustix::fs::Mode;
use rustix::process::{geteuid, setsid, umask};
use serde::Serialize;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::args::ServeOptions;
use super::{own_ports_dir, port_failure, ports_root};
use crate::args::CommonArgs;
use crate::dev::stop_on_signals;
use crate::output::print_bytes;
use crate::{block_on, print_report, print_versioned, start_logging};

/// Printed by `homing port open`.
#[derive(Serialize)]
struct OpenedJson {
    /// The TCP address on which it listens.
    address: SocketAddr,
}

/// Printed by `homing port share`, `homing port serve` and `homing port queue`.
#[derive(Serialize)]
struct PublishedJson<'a> {
    /// The port's full name, `HOME/NAME`.
    name: &'a str,
    /// The path of its socket on every node.
    path: &'a str,
}

/// Runs `homing port open`: listens on a TCP address and proxies its connections to a port.
pub(super) fn forward_tcp(
    common: &CommonArgs,
    port: &str,
    address: SocketAddr,
    json: bool,
) -> Result<(), Failure> {
    let path = ports_root(common).join(port);
    let path = find_postgres_socket(&path).unwrap_or(path);
    let cannot_open = |error: io::Error| port_failure(format!("cannot open {port}"), &error);
    match Entry::locate_published(&path).and_then(Entry::into_file) {
        Ok(file) if file.metadata().file_type().is_socket() => {}
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Err(cannot_open(error)),
        _ => return Err(cannot_open(io::ErrorKind::NotFound.into())),
    }
    start_logging(common.verbose, common.quiet);
    block_on(async {
        let failed = |error| Failure::new(ExitCode::Failed, format!("cannot listen on {address}"), error);
        let listener = TcpListener::bind(address).await.map_err(failed)?;
        let bound = listener.local_addr().map_err(failed)?;
        print_report(json, &OpenedJson { address: bound }, format!("{bound}\n"))?;
        tcp::proxy_tcp_to_port(listener, path).await;
        Ok(())
    })?
}

pub(super) fn remove_port(common: &CommonArgs, name: &PortName) -> Result<(), Failure> {
    let own_dir = own_ports_dir(common)?;
    if ports_root(common).join(&own_dir).join(name.path()).symlink_metadata().is_err() {
        reject_home_prefix(common, &own_dir, name)?;
    }
    let UserPort { name, path, .. } = UserPort::new(common, name)?;
    remove_port_file(&path).map_err(|error| port_failure(format!("cannot remove {name}"), &error))
}

/// Root's directory contains those of the users, who can replace any part of the path.
fn remove_port_file(path: &Path) -> io::Result<()> {
    let (directory, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::NotFound)?;
    let entry = Entry::in_directory(PathFd::locate(directory)?, name)?;
    let file = entry.file().filter(|file| !file.metadata().is_file()).ok_or(io::ErrorKind::NotFound)?;
    if !file.metadata().is_dir() {
        return fs::remove_file(entry.proc_fd_path());
    }
    fs::remove_file(find_postgres_socket(&file.proc_fd_path()).ok_or(io::ErrorKind::NotFound)?)?;
    fs::remove_dir(entry.proc_fd_path())
}

/// Fails with a hint if `name` has the form `HOME/NAME` that `homing port ls` prints, because `homing port rm` takes a
/// name within the caller's directory `own_dir`.
fn reject_home_prefix(common: &CommonArgs, own_dir: &Path, name: &PortName) -> Result<(), Failure> {
    let path = ports_root(common).join(name.path());
    let port = find_postgres_socket(&path).unwrap_or(path).metadata().ok();
    let Some(port) = port.filter(|file| file.file_type().is_socket() || file.file_type().is_fifo()) else {
        return Ok(());
    };
    let what = format!("cannot remove {name}");
    let next = match name.path().strip_prefix(own_dir) {
        Ok(short) => format!("homing port rm {}", short.display()),
        Err(_) => "run at the port's home, as its owner: homing port rm NAME".into(),
    };
    let why = match port.uid() == geteuid().as_raw() {
        true => "`port rm` takes a name relative to your port directory on this node".to_owned(),
        false => format!("it belongs to {}", machine::accounts::look_up_user_name(port.uid())),
    };
    Err(Failure::new(ExitCode::NotFound, what, why).with_advice(next))
}

/// The name and paths of one of the caller's ports.
pub(super) struct UserPort {
    /// The port's full name, `HOME/NAME`.
    name: String,
    path: PathBuf,
    /// The ports root, which has a directory for each node.
    root: PathBuf,
    /// The port's path relative to this node's ports directory.
    relative_name: PortName,
}

impl UserPort {
    pub(super) fn new(common: &CommonArgs, name: &PortName) -> Result<UserPort, Failure> {
        let (root, full_name) = (ports_root(common), own_ports_dir(common)?.join(name.path()));
        let (path, relative_name) = (root.join(&full_name), full_name.iter().skip(1).collect::<PathBuf>());
        let why = match PortName::try_from(relative_name.display().to_string()) {
            Err(invalid) => invalid.to_string(),
            Ok(_) if relative_name.starts_with(NODE_INFO_DIR) => {
                format!("names below {NODE_INFO_DIR}/ are reserved for the node's own status ports")
            }
            Ok(_) if path.as_os_str().len() > PATH_BYTES_MAX => {
                format!("the path of a socket can have at most {PATH_BYTES_MAX} bytes")
            }
            Ok(relative_name) => {
                return Ok(UserPort { name: full_name.display().to_string(), path, root, relative_name });
            }
        };
        Err(Failure::new(ExitCode::Usage, format!("{} cannot be a port", path.display()), why))
    }

    /// Removes the newly created port file if its directory has too many ports or files, since other nodes would not
    /// mirror it. Checking before creation would let concurrent commands pass together.
    fn remove_if_over_quota(&self, created: &Path) -> Result<(), Failure> {
        check_limits(&self.root.join(HOME_SYMLINK_NAME), &self.relative_name).map_err(|excess| {
            // The owner may have removed the file already.
            let _ = fs::remove_file(created);
            Failure::new(ExitCode::Failed, format!("cannot create {}", self.name), excess)
                .with_advice("remove ports that are not in use: homing port ls, homing port rm NAME")
        })
    }

    /// Serves a seqpacket port by running `serve` on `thread_count` threads, until the first of them finishes. `serve`
    /// gets the ports root and the listener.
    pub(super) fn serve_on_threads(
        &self,
        options: &ServeOptions,
        thread_count: u16,
        serve: impl Fn(&Path, &Listener) -> io::Result<()> + Send + Sync + 'static,
    ) -> Result<(), Failure> {
        let root = self.root.clone();
        self.serve(options, Listener::at, async move |listener| {
            let work = Arc::new(move || serve(&root, &listener));
            let (result_sender, mut results) = mpsc::unbounded_channel();
            for _ in 0..thread_count {
                let (work, result_sender) = (Arc::clone(&work), result_sender.clone());
                std::thread::Builder::new().spawn(move || result_sender.send(work()))?;
            }
            drop(result_sender);
            results.recv().await.unwrap_or(Ok(()))
        })
    }

    /// Runs `homing port share`: publishes `server`, which is a TCP address or the path of a Unix socket, as this port.
    pub(super) fn publish_server(
        &self,
        common: &CommonArgs,
        server: &OsStr,
        options: &ServeOptions,
    ) -> Result<(), Failure> {
        let Some(address) = server.to_str().and_then(|server| server.parse().ok()) else {
            return self.publish_unix_socket(server.as_ref(), options);
        };
        start_logging(common.verbose, common.quiet);
        let work = async |listener: UnixListener| {
            listener.set_nonblocking(true)?;
            tcp::proxy_port_to_tcp(listener.try_into()?, address).await;
            Ok(())
        };
        self.serve(options, |path| homing_port::clear(path).and_then(|()| UnixListener::bind(path)), work)
    }

    /// Publishes an existing Unix socket as this port, by creating a symlink to it.
    fn publish_unix_socket(&self, socket: &Path, options: &ServeOptions) -> Result<(), Failure> {
        let refuse = |code, why: &str| Failure::new(code, format!("cannot share {}", socket.display()), why);
        if geteuid().is_root()
            && let Err(error) = PathFd::locate(socket)
            && error.kind() == io::ErrorKind::PermissionDenied
        {
            return Err(refuse(ExitCode::NotAllowed, &error.to_string()));
        }
        let file = socket.metadata().ok().filter(|file| file.file_type().is_socket());
        let file = file.ok_or_else(|| refuse(ExitCode::NotFound, "it is neither a socket nor IP:PORT"))?;
        if ![0, file.uid()].contains(&geteuid().as_raw()) {
            return Err(refuse(ExitCode::NotAllowed, "only the socket's owner and root can share it"));
        }
        if options.mode.is_some() {
            return Err(refuse(ExitCode::Usage, "an existing socket keeps its own mode on every node")
                .with_advice("change it with chmod, and omit --mode"));
        }
        let postgres_name = socket.file_name().filter(|name| is_postgres_socket(name));
        let link = postgres_name.map_or(self.path.clone(), |name| self.path.join(name));
        let created = create_parent_dirs(&link).and_then(|()| symlink(std::path::absolute(socket)?, &link));
        created.map_err(|error| port_failure(format!("cannot create {}", self.name), &error))?;
        self.remove_if_over_quota(&link)?;
        self.print_name(options)
    }

    fn print_name(&self, options: &ServeOptions) -> Result<(), Failure> {
        if options.json {
            return print_versioned(&PublishedJson { name: &self.name, path: &self.path.to_string_lossy() });
        }
        print_bytes(format!("{}\n", self.name).as_bytes())
    }

    /// Binds the port and prints its name once clients can connect. Then serves it until a signal arrives or its file
    /// is removed.
    fn serve<L>(
        &self,
        options: &ServeOptions,
        bind: impl FnOnce(&Path) -> io::Result<L>,
        work: impl AsyncFnOnce(L) -> io::Result<()>,
    ) -> Result<(), Failure> {
        let failed = |error| port_failure(format!("cannot serve {}", self.name), &error);
        if options.keep {
            return print_bytes(start_in_background().map_err(failed)?.as_bytes());
        }
        block_on(async {
            let stop = stop_on_signals()?;
            create_parent_dirs(&self.path).map_err(failed)?;
            let listener =
                with_creation_mode(options.mode.unwrap_or(0o600), || bind(&self.path)).map_err(failed)?;
            self.remove_if_over_quota(&self.path)?;
            let inode = || self.path.symlink_metadata().map(|file| file.ino()).ok();
            let (own_inode, mut stopped) = (inode(), stop.subscribe());
            self.print_name(options)?;
            options.is_background_child.then(detach_from_terminal).transpose().map_err(failed)?;
            let result = tokio::select! {
                result = work(listener) => result,
                _ = stopped.wait_for(|&stop| stop) => Ok(()),
                () = async { while inode() == own_inode { sleep(REMOVAL_POLL_INTERVAL).await } } => Ok(()),
            };
            let removed = if inode() == own_inode { fs::remove_file(&self.path) } else { Ok(()) };
            result.and(removed).map_err(failed)
        })?
    }
}

/// Reruns this command line as a background process and returns the port name that it prints. If the child fails, it
/// prints its own error and this process exits with its status.
fn start_in_background() -> io::Result<String> {
    let mut args: Vec<OsString> = std::env::args_os().skip(1).collect();
    args.iter_mut().filter(|arg| *arg == "--keep").take(1).for_each(|arg| *arg = "--kept".into());
    let mut command = Command::new(std::env::current_exe()?);
    let mut child = command.args(args).stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    match child.stdout.take().map(io::read_to_string).transpose()? {
        Some(name) if !name.is_empty() => Ok(name),
        _ => process::exit(child.wait()?.code().unwrap_or(ExitCode::Failed as i32)),
    }
}

fn detach_from_terminal() -> io::Result<()> {
    let dev_null = File::create("/dev/null")?;
    setsid()?;
    rustix::stdio::dup2_stderr(&dev_null)?;
    Ok(rustix::stdio::dup2_stdout(&dev_null)?)
}

/// Creates the parent directories with mode 755, so that only the socket's own mode decides who may connect.
fn create_parent_dirs(path: &Path) -> io::Result<()> {
    // A socket is bound and removed by name, so root must stay out of the users' directories.
    if geteuid().is_root() {
        reserve_parent(path)?;
    }
    with_creation_mode(0o755, || path.parent().map_or(Ok(()), fs::create_dir_all))
}

fn with_creation_mode<T>(mode: u32, make: impl FnOnce() -> T) -> T {
    let previous_umask = umask(Mode::from_raw_mode(!mode & 0o777));
    let created = make();
    umask(previous_umask);
    created
}

/// Returns whether this is the name of a PostgreSQL socket. libpq is given a directory and looks for such a name in it.
fn is_postgres_socket(name: &OsStr) -> bool {
    name.as_encoded_bytes().starts_with(b".s.PGSQL.")
        && Path::new(name).extension().is_some_and(|last| last != "lock")
}

fn find_postgres_socket(directory: &Path) -> Option<PathBuf> {
    let mut entries = fs::read_dir(directory).ok()?.flatten();
    entries.find(|entry| is_postgres_socket(&entry.file_name())).map(|entry| entry.path())
}

const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(500);
