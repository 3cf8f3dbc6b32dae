//! Control of a traced process: stopping and modifying its threads, injecting system calls, and the memory that homing
//! maps into it.

pub mod batch;
pub(crate) mod breakpoints;
pub(crate) mod call_mask;
pub mod call_site;
pub mod continuation;
pub mod deadline;
pub mod descriptors;
pub(crate) mod kill_guard;
pub mod limits;
pub mod memory;
pub mod remote;
pub mod reserved_region;
pub mod scratch;
pub mod short_count;
pub mod tracee;
