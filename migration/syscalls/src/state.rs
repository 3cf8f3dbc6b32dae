//! The table of the kinds of process state, and what each interruption does with them.
//!
//! Each row of the [system call table](crate::table) and of the [command tables](crate::commands) names the kinds that it
//! sets. Files, System V objects, mounts and clocks belong to the machine, and are not process state.

use crate::{commands, table};

/// A way in which homing interrupts a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interruption {
    /// A stay at a guest, and the return.
    Migration,
    /// `homing suspend` and `homing resume`, within one boot.
    Suspension,
    /// `homing checkpoint` and `homing restore`, or a suspension across a reboot.
    Checkpoint,
    /// The loss of a guest, after which the program continues from its recovery point.
    Recovery,
}

impl Interruption {
    /// All interruptions, in the order of the table's columns.
    pub const ALL: [Interruption; 4] =
        [Interruption::Migration, Interruption::Suspension, Interruption::Checkpoint, Interruption::Recovery];
}

/// What an interruption does with a kind of state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// homing reads the state and creates it again.
    Carried,
    /// The original process keeps the state.
    AtHome,
    /// The interruption is refused, and the program runs on. For a recovery, the program has no point.
    Refused,
    /// The program continues with the default, which changes only its speed and what it reads back about this state.
    Reset,
    /// The program continues without the state. This needs a reason why it can be neither carried nor refused.
    Lost,
}

/// Defines [`State`] from rows `name migration suspension checkpoint recovery description;`.
macro_rules! kinds {
    ($($name:ident $migration:ident $suspension:ident $checkpoint:ident $recovery:ident $text:literal;)*) => {
        /// A kind of process state.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum State {
            $(#[doc = $text] $name,)*
        }

        impl State {
            /// All kinds, in the order of the table.
            pub const ALL: &[State] = &[$(State::$name),*];

            /// Returns the name of the variant.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(State::$name => stringify!($name),)* }
            }

            /// Returns the manual's description, in Markdown.
            #[must_use]
            pub const fn description(self) -> &'static str {
                match self { $(State::$name => $text,)* }
            }

            /// Returns what an interruption does with this kind.
            #[must_use]
            pub const fn fate(self, interruption: Interruption) -> Fate {
                use Fate::*;
                let row = match self { $(State::$name => [$migration, $suspension, $checkpoint, $recovery],)* };
                row[interruption as usize]
            }
        }
    };
}

kinds! {
    PrivateMemory      Carried Carried Carried Carried "private memory, its protection and the program break";
    MappedFiles        Carried AtHome  Carried Carried "private and read-only mappings of files";
    WritableMappings   Refused AtHome  Carried Refused "writable shared mappings of files on a disk";
    SharedMemory       Carried AtHome  Carried Carried "shared memory that only the program uses";
    Segments           Refused AtHome  Refused Refused "System V shared memory that others can attach";
    RemovedSegments    Carried AtHome  Refused Carried "System V shared memory that is marked for removal";
    MemoryAdvice       Carried AtHome  Carried Carried "`madvise` advice";
    GuardPages         Carried AtHome  Carried Carried "guard pages";
    MemoryLocks        Carried AtHome  Carried Carried "locked anonymous memory";
    FileMappingLocks   Carried AtHome  Carried Refused "locked mappings of files";
    FutureLocks        Refused AtHome  Carried Refused "`MCL_FUTURE`";
    DroppableMemory    Reset   AtHome  Carried Reset   "`MAP_DROPPABLE`";
    RangePolicies      Reset   AtHome  Carried Reset   "NUMA policies of mappings";
    MappingNames       Reset   AtHome  Carried Reset   "names of anonymous mappings";
    KeyedCode          Carried AtHome  Carried Carried "protection keys of generated code";
    KeyedData          Refused AtHome  Carried Refused "protection keys of other memory";
    TaggedAddresses    Refused AtHome  Refused Refused "tags in pointers (Intel LAM)";
    SealedMemory       Refused AtHome  Refused Refused "sealed memory";
    HugePagePool       Refused AtHome  Refused Refused "memory from a huge page pool";
    SecretMemory       Refused AtHome  Refused Refused "secret memory";
    Userfaultfd        Refused AtHome  Refused Refused "memory that a userfaultfd watches";
    SharedAddressSpace Refused AtHome  Refused Refused "an address space that is shared with another process";
    MemoryFields       Carried AtHome  Carried Carried "the addresses of the arguments, the environment and the heap";
    WriteExecuteDenial Carried AtHome  Carried Carried "the denial of writable code";
    HugePageSetting    AtHome  AtHome  Carried AtHome  "the process's setting for transparent huge pages";
    MemoryMerge        AtHome  AtHome  Carried AtHome  "the process's setting for merging pages";
    ProtectionKeys     AtHome  AtHome  Carried AtHome  "the allocation of protection keys";
    FutexHash          AtHome  AtHome  Reset   AtHome  "the size of the private futex hash";
    Membarriers        Carried AtHome  Carried Carried "registrations for memory barriers";

    Threads            Carried AtHome  Carried Carried "threads, with their IDs, registers and thread-local storage";
    ThreadAreas        Carried AtHome  Carried Carried "a thread's robust list, rseq area and exit futex";
    UnsharedThreads    AtHome  AtHome  Refused AtHome  "a thread with its own descriptors or working directory";
    TileRegisters      Carried AtHome  Carried Carried "the permission to use AMX";
    ShadowStack        Refused AtHome  Refused Refused "a shadow stack";
    SegmentTable       Refused AtHome  Refused Refused "a local descriptor table";
    InstructionTraps   Refused AtHome  Carried Refused "traps for `rdtsc` and `cpuid`";
    IoPorts            Refused AtHome  Refused Refused "root's access to I/O ports";
    Executable         AtHome  AtHome  Carried AtHome  "the executable";
    Children           AtHome  AtHome  Carried AtHome  "children and zombies, with their IDs";
    Sessions           AtHome  AtHome  Carried AtHome  "sessions and process groups";
    Reaping            AtHome  AtHome  Carried AtHome  "the subreaper flag, and the parent-death signal of all but the first process";
    Names              AtHome  AtHome  Carried AtHome  "the names of threads";
    Tracer             Refused Refused Refused Refused "a tracer";
    AnyPtracer         AtHome  AtHome  Carried AtHome  "Yama's permission for any process to trace it";
    NamedPtracer       AtHome  AtHome  Carried AtHome  "Yama's permission for other processes of the tree to trace it";

    SignalActions      Carried AtHome  Carried Carried "signal actions";
    SignalMasks        Carried AtHome  Carried Carried "signal masks and alternate stacks";
    PendingSignals     AtHome  AtHome  Carried AtHome  "pending signals";
    Timers             AtHome  AtHome  Carried AtHome  "the alarm and POSIX timers";
    TimerIds           AtHome  AtHome  Carried AtHome  "the choice of the IDs of new timers";
    CpuTimers          Refused AtHome  Refused Refused "timers of CPU time";
    CpuLimit           Refused AtHome  Refused Refused "a limit on CPU time";
    CpuTime            Carried AtHome  Lost    AtHome  "the CPU time that was used at home";

    Limits             AtHome  AtHome  Carried AtHome  "other resource limits";
    Scheduling         AtHome  AtHome  Carried AtHome  "scheduling policy, nice value, CPU affinity, I/O priority and timer slack";
    MemoryPolicy       AtHome  AtHome  Carried AtHome  "a thread's NUMA policy";
    ThreadControls     AtHome  AtHome  Carried AtHome  "personality, speculation controls, the policy for machine checks and the I/O flusher flag";
    ProcSettings       AtHome  AtHome  Carried AtHome  "`oom_score_adj` and `coredump_filter`";
    CoreScheduling     AtHome  AtHome  Refused AtHome  "a cookie for core scheduling";
    SliceExtension     Reset   AtHome  Reset   Reset   "rseq's extension of time slices";
    WorkingDirectory   AtHome  AtHome  Carried AtHome  "working directory and umask";
    RootDirectory      AtHome  AtHome  Refused AtHome  "another root directory";
    Namespaces         AtHome  AtHome  Refused AtHome  "other user, mount, IPC, UTS or cgroup namespaces, in any thread";
    ChildNamespaces    Refused AtHome  Refused Refused "a new network, PID or time namespace";

    Groups             AtHome  AtHome  Carried AtHome  "root's groups";
    MixedIds           AtHome  AtHome  Refused AtHome  "several user or group IDs";
    Capabilities       AtHome  AtHome  Refused AtHome  "capabilities that root has given up";
    PassedCapabilities AtHome  AtHome  Carried AtHome  "root's inheritable and ambient capabilities";
    PrivilegeFlags     AtHome  AtHome  Carried AtHome  "`no_new_privs` and securebits";
    Dumpable           AtHome  AtHome  Carried AtHome  "root's dumpable flag";
    Keys               AtHome  AtHome  Refused AtHome  "keys in the keyring of a thread, a process or a session";
    DefaultKeyring     AtHome  AtHome  Carried AtHome  "the choice of a keyring for requested keys";
    Seccomp            Refused AtHome  Refused Refused "a seccomp filter";
    SyscallDispatch    Refused AtHome  Refused Refused "syscall user dispatch";
    Landlock           AtHome  AtHome  Refused AtHome  "a Landlock domain";
    SecurityLabel      AtHome  AtHome  Refused AtHome  "an AppArmor profile or SELinux context that confines it";
    SemaphoreUndo      AtHome  AtHome  Refused AtHome  "System V semaphores that are held with `SEM_UNDO`";

    Descriptors        AtHome  AtHome  Carried AtHome  "the numbers and flags of descriptors";
    OpenFiles          AtHome  AtHome  Carried AtHome  "open files and directories, with their offsets";
    DeletedFiles       AtHome  AtHome  Carried AtHome  "deleted files and memfds, with their modes, times and seals";
    ProcFiles          AtHome  AtHome  Refused AtHome  "open files in `/proc/PID`";
    OwnMemoryFile      Refused AtHome  Refused Refused "an open `/proc/self/mem`";
    FileLocks          AtHome  AtHome  Carried AtHome  "file locks";
    Leases             AtHome  AtHome  Refused AtHome  "file leases";
    SignalDrivenIo     AtHome  AtHome  Refused AtHome  "`O_ASYNC`";
    Pipes              AtHome  AtHome  Carried AtHome  "pipes and FIFOs within the tree, with their sizes and unread bytes";
    OutsideChannels    AtHome  AtHome  Refused AtHome  "pipes and sockets that leave the tree, other than the standard streams";
    UnixSockets        AtHome  AtHome  Carried AtHome  "Unix sockets within the tree, with their unread bytes, options and owners";
    PassedDescriptors  AtHome  AtHome  Refused AtHome  "descriptors in an unread message";
    SocketFilters      AtHome  AtHome  Refused AtHome  "socket filters";
    TcpSockets         AtHome  AtHome  Carried AtHome  "TCP connections and listeners within the tree, with their options";
    OtherSockets       AtHome  AtHome  Refused AtHome  "other sockets, such as UDP and netlink";
    Terminals          AtHome  AtHome  Carried AtHome  "pseudo-terminals within the tree, with their settings";
    Devices            AtHome  AtHome  Refused AtHome  "other terminals and devices, except `/dev/null` and its kin";
    EventDescriptors   AtHome  AtHome  Carried AtHome  "eventfd and signalfd";
    Epoll              AtHome  AtHome  Carried AtHome  "epoll instances";
    Notifiers          AtHome  AtHome  Carried AtHome  "timerfd, pidfd, and inotify watches of open files";
    DirectoryWatches   AtHome  AtHome  Refused AtHome  "watches of directories, and fanotify";
    MessageQueues      AtHome  AtHome  Refused AtHome  "open POSIX message queues";
    AsynchronousIo     Refused AtHome  Refused Refused "io_uring and `io_setup`";
    OtherDescriptors   AtHome  AtHome  Refused AtHome  "any other descriptor, such as one of perf, BPF, a mount or a namespace";
}

impl State {
    /// Returns the names of the system calls, commands and socket options that set this kind.
    pub fn setters(self) -> impl Iterator<Item = &'static str> {
        let rows = table::calls().map(|row| (row.name, row.sets)).chain(commands::states());
        rows.filter(move |(_, sets)| sets.contains(&self)).map(|(name, _)| name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_cpu_time_is_set_by_no_call() {
        let unset: Vec<_> = State::ALL.iter().filter(|kind| kind.setters().next().is_none()).collect();
        assert_eq!(unset, [&State::CpuTime]);
    }

    #[test]
    fn a_program_that_cannot_leave_has_no_recovery_point() {
        for kind in State::ALL.iter().filter(|kind| kind.fate(Interruption::Migration) == Fate::Refused) {
            assert_eq!(kind.fate(Interruption::Recovery), Fate::Refused, "{kind:?}");
        }
    }

    #[test]
    fn only_the_cpu_time_is_lost() {
        let is_lost = |kind: &&State| Interruption::ALL.iter().any(|by| kind.fate(*by) == Fate::Lost);
        assert_eq!(State::ALL.iter().filter(is_lost).collect::<Vec<_>>(), [&State::CpuTime]);
    }

    #[test]
    fn a_checkpoint_leaves_nothing_at_home() {
        assert!(State::ALL.iter().all(|kind| kind.fate(Interruption::Checkpoint) != Fate::AtHome));
    }
}
