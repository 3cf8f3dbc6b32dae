//! The inherited state that Rust's runtime changes before `main`: it ignores SIGPIPE, and opens `/dev/null` on closed
//! standard descriptors.

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::OnceLock;

#[derive(Clone, Copy, Debug)]
struct CallerState {
    ignores_sigpipe: bool,
    is_closed: [bool; 3],
}

static CALLER_STATE: OnceLock<CallerState> = OnceLock::new();

// SAFETY: the section holds pointers to C functions, and this one needs nothing of Rust's runtime.
#[unsafe(link_section = ".init_array")]
#[used]
static RECORD_BEFORE_MAIN: extern "C" fn() = record;

extern "C" fn record() {
    // SAFETY: all zeros are a valid `sigaction`, which the call only overwrites. `F_GETFD` passes no memory.
    CALLER_STATE.get_or_init(|| unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(libc::SIGPIPE, std::ptr::null(), &raw mut action);
        let is_closed = [0, 1, 2].map(|fd| libc::fcntl(fd, libc::F_GETFD) < 0);
        CallerState { ignores_sigpipe: action.sa_sigaction == libc::SIG_IGN, is_closed }
    });
}

/// Makes a command inherit that state as if this process's caller had executed it.
pub fn pass_on(command: &mut Command) {
    let Some(&CallerState { ignores_sigpipe, is_closed }) = CALLER_STATE.get() else { return };
    // SAFETY: the closure makes only async-signal-safe calls, which pass no memory. The descriptors stay open if `execve` fails.
    unsafe {
        command.pre_exec(move || {
            libc::signal(libc::SIGPIPE, if ignores_sigpipe { libc::SIG_IGN } else { libc::SIG_DFL });
            for (fd, _) in (0..).zip(is_closed).filter(|(_, is_closed)| *is_closed) {
                libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC);
            }
            Ok(())
        });
    }
}
