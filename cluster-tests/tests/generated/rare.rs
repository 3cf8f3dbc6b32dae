//! Operations that only one program in ten uses, because they tend to bring it home, where the rest of the program
//! tests nothing.

/// Each entry names a system call, a kind of unusual argument, both as `CALL/ODDITY`, or a scenario.
pub(crate) const RARE_OPERATIONS: &[&str] = &[
    // Buffers that are only partly accessible.
    "edge",
    "end",
    "constant",
    "count",
    // `mremap` of a file mapping.
    "file_mappings",
    // A message that is longer than a call's buffer slot.
    "sendmmsg",
    // Command numbers that homing may not know yet.
    "prctl/number",
    "ioctl/number",
    "fcntl/number",
    // CPU-time clocks.
    "timer_create",
    "setitimer",
    "clock_nanosleep",
];
