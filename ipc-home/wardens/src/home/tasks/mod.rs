//! The sequences in which the home warden waits for guests, threads and transfers. Between two waits they only call the
//! parts, and pass the outcomes on.

mod end;
mod migration;
mod programs;
mod recovery;
