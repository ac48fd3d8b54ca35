//! Implementations of Atoll's ports, the traits through which it reaches external systems: sites, object stores and
//! other services, and the transport between nodes.
//!
//! Invariant: adapters only translate. They make no decisions that a port's contract leaves open.

mod http;
pub mod identity;
mod kafka;
pub mod logs;
pub mod objects;
mod per_event_loop;
mod redis;
pub mod services;
pub mod site;
pub mod transport;

#[cfg(test)]
use atoll_defects as _;
