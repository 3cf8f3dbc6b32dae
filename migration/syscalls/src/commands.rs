//! Secondary tables for multiplexed system calls such as `ioctl`, keyed by their command argument.

use super::at_home::Scope;
use super::state::State;
use super::table::can_be_forwarded;
use super::vocabulary::{Arg, Command, Route, Special, SyscallSpec};
use crate::abi::low_u32;

mod fcntl;
mod ioctl;
mod ipc;
mod prctl;
pub mod sockopt;

/// The command table of one multiplexed system call.
#[derive(Debug)]
pub struct CommandTable {
    /// Index of the argument that holds the command. The next argument is the operand, whose meaning depends on it.
    pub command_arg_index: usize,
    /// The kernel's errno for an unknown command. A command that is not in the table brings the program home, where the
    /// kernel may support it; a program that is not allowed to come home gets this errno.
    unknown_command_errno: i32,
    table: &'static [Command],
    /// Returns the operand type of a command that is not in the table, if the command can be forwarded anyway.
    guess_operand: fn(u32) -> Option<Arg>,
}

impl CommandTable {
    /// Returns the class of the command and the type of its operand.
    #[must_use]
    pub fn route_and_operand(&self, args: &[u64; 6]) -> (Route, Arg) {
        if let Some(command) = self.find_command(args) {
            return (command.runs_at, command.operand);
        }
        let guessed = (self.guess_operand)(low_u32(args[self.command_arg_index]));
        guessed.map_or((Route::ComesHome(self.unknown_command_errno), Arg::Val), |arg| (Route::Home, arg))
    }

    /// Returns the resources at home that the command in `args` can affect. A command that is not in the table is
    /// assumed to affect anything.
    #[must_use]
    pub fn scope(&self, args: &[u64; 6]) -> Scope {
        self.find_command(args).and_then(|command| command.scope).unwrap_or(Scope::Anything)
    }

    /// Returns the kernel's name of the command, or its number if it is not in the table.
    #[must_use]
    pub fn command_name(&self, args: &[u64; 6]) -> String {
        self.find_command(args).map_or_else(
            || format!("command {:#x}", low_u32(args[self.command_arg_index])),
            |row| row.name.to_owned(),
        )
    }

    fn find_command(&self, args: &[u64; 6]) -> Option<&'static Command> {
        let code = low_u32(args[self.command_arg_index]);
        let at = self.table.binary_search_by_key(&code, |command| command.code).ok()?;
        Some(&self.table[at])
    }
}

/// Returns the command table of a system call, if it has one.
#[must_use]
pub fn command_table_of(row: &SyscallSpec) -> Option<&'static CommandTable> {
    match row.runs_at {
        Route::Special(Special::Ioctl) => Some(&IOCTL),
        Route::Special(Special::Fcntl) => Some(&FCNTL),
        Route::Special(Special::Prctl) => Some(&PRCTL),
        Route::Special(Special::Semctl) => Some(&SEMCTL),
        Route::Special(Special::Msgctl) => Some(&MSGCTL),
        _ => None,
    }
}

/// Returns whether this is an `ioctl` whose operand can only be guessed from its command number. The guess is used for
/// programs that are not allowed to come home.
#[must_use]
pub fn is_operand_guessed(nr: u32, args: &[u64; 6]) -> bool {
    i64::from(nr) == libc::SYS_ioctl
        && IOCTL.find_command(args).is_none()
        && !ioctl::number_describes_operand(low_u32(args[IOCTL.command_arg_index]))
}

/// Returns the name of this `ioctl` command, or `None` for other calls and for commands that are not in the table.
#[must_use]
pub fn ioctl_name(nr: u32, args: &[u64; 6]) -> Option<&'static str> {
    if i64::from(nr) == libc::SYS_ioctl { Some(IOCTL.find_command(args)?.name) } else { None }
}

/// Returns the name of each command and socket option, and the state that it sets.
pub(crate) fn states() -> impl Iterator<Item = (&'static str, &'static [State])> {
    let commands = [&IOCTL, &FCNTL, &PRCTL, &SEMCTL, &MSGCTL].into_iter().flat_map(|commands| commands.table);
    commands.map(|command| (command.name, command.sets)).chain(sockopt::states())
}

static IOCTL: CommandTable = CommandTable {
    command_arg_index: 1,
    unknown_command_errno: libc::ENOTTY,
    table: ioctl::COMMANDS,
    guess_operand: ioctl::decode_operand,
};
static FCNTL: CommandTable = CommandTable {
    command_arg_index: 1,
    unknown_command_errno: libc::EINVAL,
    table: fcntl::COMMANDS,
    guess_operand: guess_fcntl_operand,
};
static PRCTL: CommandTable = CommandTable {
    command_arg_index: 0,
    unknown_command_errno: libc::EINVAL,
    table: prctl::COMMANDS,
    guess_operand: guess_prctl_operand,
};
static SEMCTL: CommandTable = CommandTable {
    command_arg_index: 2,
    unknown_command_errno: libc::EINVAL,
    table: ipc::SEMCTL,
    guess_operand: guess_ipc_operand,
};
static MSGCTL: CommandTable = CommandTable {
    command_arg_index: 1,
    unknown_command_errno: libc::EINVAL,
    table: ipc::MSGCTL,
    guess_operand: guess_ipc_operand,
};

/// Defines the command table of a multiplexed system call from rows `code name class => reach, argument, sets [kinds];`.
/// `reach` names the resources at home that the command can affect; commands that are never forwarded omit it.
macro_rules! commands {
    ($table:ident: $(
        $code:literal $name:ident $class:expr $(=> $reach:ident)?, $arg:expr, sets [$($state:ident),*];
    )*) => {
        pub(super) const $table: &[$crate::vocabulary::Command] = {
            #[allow(unused_imports, reason = "not every command table uses every variant")]
            use $crate::{
                at_home::Scope,
                vocabulary::{Arg::*, Route::*, Len::*, Special::*},
            };
            #[allow(unused_imports, reason = "not every command table uses every errno")]
            use libc::{EINVAL, ENOSYS, ENOTTY, EOPNOTSUPP, EPERM};
            &[$($crate::vocabulary::Command {
                code: $code,
                name: stringify!($name),
                runs_at: $class,
                scope: {
                    let column: &[Scope] = &[$(Scope::$reach)?];
                    column.first().copied()
                },
                operand: $arg,
                sets: &[$($crate::state::State::$state),*],
            }),*]
        };
        const _: () = $crate::commands::check_command_table($table);
    };
}
use commands;

const fn check_command_table(table: &[Command]) {
    let mut at = 0;
    while at < table.len() {
        let Command { code, runs_at: class, scope: reach, .. } = table[at];
        assert!(
            can_be_forwarded(class) == reach.is_some(),
            "a command must list the resources it affects if and only if it can be forwarded"
        );
        assert!(at == 0 || table[at - 1].code < code, "commands are unsorted, or one is listed twice");
        at += 1;
    }
}

/// Guesses the operand for System V IPC, which will never get new commands: an unknown command is invalid, so its
/// operand is unused.
fn guess_ipc_operand(_: u32) -> Option<Arg> {
    Some(Arg::Val)
}

/// Guesses the operand of an unknown `fcntl` command. New commands get the next free numbers, so one far from the known
/// ranges is invalid, and home's kernel rejects it without reading the operand.
fn guess_fcntl_operand(code: u32) -> Option<Arg> {
    (!matches!(code, 0..64 | 1024..1088)).then_some(Arg::Val)
}

/// Guesses the operand of an unknown `prctl` option. One far from the known ranges is invalid, so its operand is
/// unused. The second range covers options that spell an ASCII word.
fn guess_prctl_operand(code: u32) -> Option<Arg> {
    (!matches!(code, 0..256 | 0x1000_0000..0x8000_0000)).then_some(Arg::Val)
}
