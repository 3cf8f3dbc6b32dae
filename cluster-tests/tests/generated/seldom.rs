//! What only one program in ten does, since it is likely to bring the program home, where the rest of it shows nothing.

/// A call, an odd argument, both as `CALL/ODDITY`, or a scene.
pub(crate) const SELDOM: &[&str] = &[
    // Buffers that can be used in part.
    "edge",
    "end",
    "constant",
    "count",
    // `mremap` of memory that is a file's.
    "file_mappings",
    // A message that is longer than a slot.
    "sendmmsg",
    // Commands that may be newer than homing.
    "prctl/number",
    "ioctl/number",
    "fcntl/number",
    // Clocks of processor time.
    "timer_create",
    "setitimer",
    "clock_nanosleep",
];
