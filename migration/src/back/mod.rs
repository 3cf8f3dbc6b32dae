//! Migration back home: the original process becomes the running program again.

pub mod return_home;
pub mod signals;
pub mod staging;
pub mod timeouts;
pub mod truncated;
