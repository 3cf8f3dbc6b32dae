//! A foreign process in our hands: its threads stopped and changed, system calls made in it, and what homing puts there.

pub(crate) mod batch;
pub mod deadline;
pub mod foothold;
pub mod landing;
pub mod limits;
pub mod remote;
pub(crate) mod scratch;
pub mod tracee;
