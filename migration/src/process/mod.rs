//! Control of a traced process: stopping and modifying its threads, injecting system calls, and the memory that homing
//! maps into it.

pub(crate) mod batch;
pub mod deadline;
pub mod foothold;
pub mod landing;
pub mod limits;
pub mod remote;
pub(crate) mod scratch;
pub mod tracee;
