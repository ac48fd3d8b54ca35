//! Implementations of Atoll's ports: sites, object stores and other services, and the transport between nodes.
//!
//! Invariant: adapters only translate. They make no decisions that a port's contract leaves open.

mod http;
mod kafka;
pub mod logs;
mod nearby;
pub mod objects;
mod redis;
pub mod services;
pub mod site;
pub mod transport;
