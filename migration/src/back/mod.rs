//! Migration back home: the original process becomes the running program again.

pub mod homecoming;
pub mod signals;
pub mod staging;
pub mod timeouts;
pub mod truncated;
