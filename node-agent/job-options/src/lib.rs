//! The options of a job. Each is one row of [`OPTIONS`].
//!
//! The command line, a job file and a script's `#HOMING` lines each give a list of [`Setting`]s. They are applied to one
//! [`Draft`] in the order of rising precedence, after any options in [Slurm's spelling](slurm).

#![forbid(unsafe_code)]

mod draft;
mod flags;
mod option;
pub mod slurm;
mod table;
pub mod values;

pub use draft::Draft;
pub use flags::JobFlags;
pub use option::{Form, JobOption, Setting, ShownJob, Units};
pub use table::OPTIONS;
