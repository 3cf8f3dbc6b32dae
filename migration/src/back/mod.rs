//! Back home: the original becomes the program again.

pub mod homecoming;
pub mod signals;
pub mod staging;
pub mod timeouts;
pub mod truncated;
