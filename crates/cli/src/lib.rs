//! Code that the subcommands of `atoll` share with the benchmarks.
//!
//! Invariant: this crate depends on no part of the server, so a change to the server does not rebuild the benchmarks.

pub mod client;
pub mod free_port;
pub mod news;
pub mod random;
pub mod signals;
pub mod term;
