//! Online checkers for the histories that clients observe. Each reports the first violation as it occurs.

pub mod timestamps;
