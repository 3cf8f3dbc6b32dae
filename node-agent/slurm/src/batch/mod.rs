//! The options and the environment of a batch script, which `sbatch` and `homing submit --sbatch` share.

mod directives;
pub mod job;
mod pbs;
mod request;
pub mod script;
pub mod variables;

pub use directives::{Directive, DirectiveError, Directives};
pub use request::{Request, skim};
