//! The second tables: calls that are many calls, keyed by a command among their arguments.

use super::at_home::Reach;
use super::table::can_be_forwarded;
use super::vocabulary::{Arg, Class, Command, Row, Special};

mod fcntl;
mod ioctl;
mod ipc;
mod prctl;
pub mod sockopt;

/// How one call looks up its command.
#[derive(Debug)]
pub struct Commands {
    /// The argument that holds the command.
    pub key: usize,
    /// The argument whose meaning depends on it.
    pub operand: usize,
    /// A command without a row comes home, where the kernel may know it; this is what the kernel says of one that it does not
    /// know, for programs that may not come.
    pub unknown: i32,
    table: &'static [Command],
    guess: fn(u32) -> Option<Arg>,
}

impl Commands {
    /// The class of a command and what its operand is.
    #[must_use]
    pub fn look_up(&self, args: &[u64; 6]) -> (Class, Arg) {
        if let Some(command) = self.row(args) {
            return (command.class, command.arg);
        }
        let guessed = (self.guess)(low(args[self.key]));
        guessed.map_or((Class::ComesHome(self.unknown), Arg::Val), |arg| (Class::Home, arg))
    }

    /// How far a command reaches at home; one without a row may do anything.
    #[must_use]
    pub fn reach(&self, args: &[u64; 6]) -> Reach {
        self.row(args).and_then(|command| command.reach).unwrap_or(Reach::World)
    }

    /// The kernel's name of a command, or its number in words.
    #[must_use]
    pub fn name(&self, args: &[u64; 6]) -> String {
        self.row(args)
            .map_or_else(|| format!("command {:#x}", low(args[self.key])), |row| row.name.to_owned())
    }

    fn row(&self, args: &[u64; 6]) -> Option<&'static Command> {
        let code = low(args[self.key]);
        let at = self.table.binary_search_by_key(&code, |command| command.code).ok()?;
        Some(&self.table[at])
    }
}

/// The commands of a row, for a call that has them.
#[must_use]
pub fn of(row: &Row) -> Option<&'static Commands> {
    match row.class {
        Class::Special(Special::Ioctl) => Some(&IOCTL),
        Class::Special(Special::Fcntl) => Some(&FCNTL),
        Class::Special(Special::Prctl) => Some(&PRCTL),
        Class::Special(Special::SemControl) => Some(&SEMCTL),
        Class::Special(Special::MsgControl) => Some(&MSGCTL),
        _ => None,
    }
}

/// Whether this is an `ioctl` of whose operand only its number tells. The guess serves programs that may not come home.
#[must_use]
pub fn is_guessed(nr: u32, args: &[u64; 6]) -> bool {
    i64::from(nr) == libc::SYS_ioctl
        && IOCTL.row(args).is_none()
        && !ioctl::is_as_encoded(low(args[IOCTL.key]))
}

/// The name of this `ioctl` command; `None` for any other call, and for a command without a row.
#[must_use]
pub fn ioctl_name(nr: u32, args: &[u64; 6]) -> Option<&'static str> {
    (i64::from(nr) == libc::SYS_ioctl).then(|| IOCTL.row(args)).flatten().map(|command| command.name)
}

static IOCTL: Commands =
    Commands { key: 1, operand: 2, unknown: libc::ENOTTY, table: ioctl::COMMANDS, guess: ioctl::by_encoding };
static FCNTL: Commands =
    Commands { key: 1, operand: 2, unknown: libc::EINVAL, table: fcntl::COMMANDS, guess: of_no_file };
static PRCTL: Commands =
    Commands { key: 0, operand: 1, unknown: libc::EINVAL, table: prctl::COMMANDS, guess: of_no_process };
static SEMCTL: Commands =
    Commands { key: 2, operand: 3, unknown: libc::EINVAL, table: ipc::SEMCTL, guess: closed };
static MSGCTL: Commands =
    Commands { key: 1, operand: 2, unknown: libc::EINVAL, table: ipc::MSGCTL, guess: closed };

/// Writes a table of commands as `code name class => reach, argument;`, without a reach for what is never forwarded.
macro_rules! commands {
    ($table:ident: $($code:literal $name:ident $class:expr $(=> $reach:ident)?, $arg:expr;)*) => {
        pub(super) const $table: &[$crate::vocabulary::Command] = {
            #[allow(unused_imports, reason = "not every table of commands uses every word")]
            use $crate::{
                at_home::Reach,
                vocabulary::{Arg::*, Class::*, Len::*, Special::*},
            };
            #[allow(unused_imports, reason = "not every table of commands refuses in every way")]
            use libc::{EINVAL, ENOSYS, ENOTTY, EOPNOTSUPP, EPERM};
            &[$($crate::vocabulary::Command {
                code: $code,
                name: stringify!($name),
                class: $class,
                reach: {
                    let column: &[Reach] = &[$(Reach::$reach)?];
                    column.first().copied()
                },
                arg: $arg,
            }),*]
        };
        const _: () = $crate::commands::check($table);
    };
}
use commands;

const fn check(table: &[Command]) {
    let mut at = 0;
    while at < table.len() {
        let Command { class, reach, .. } = table[at];
        assert!(
            can_be_forwarded(class) == reach.is_some(),
            "a command that is forwarded has no reach, or the reverse"
        );
        at += 1;
    }
    let mut at = 1;
    while at < table.len() {
        assert!(
            table[at - 1].code < table[at].code,
            "commands are not sorted by code, or one is listed twice"
        );
        at += 1;
    }
}

/// The kernel takes commands as `unsigned int`.
#[expect(clippy::cast_possible_truncation, reason = "the kernel looks at the low half only")]
fn low(arg: u64) -> u32 {
    arg as u32
}

/// No kernel will get another command of an interface as old as these.
fn closed(_: u32) -> Option<Arg> {
    Some(Arg::Val)
}

/// New commands get the next numbers. Far from these there is none: home's kernel refuses it before it looks at the operand.
fn of_no_file(code: u32) -> Option<Arg> {
    (!matches!(code, 0..64 | 1024..1088)).then_some(Arg::Val)
}

/// The same; some options spell a word.
fn of_no_process(code: u32) -> Option<Arg> {
    (!matches!(code, 0..256 | 0x1000_0000..0x8000_0000)).then_some(Arg::Val)
}
