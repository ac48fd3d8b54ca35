//! Implementations of Atoll's ports: the places where rows and objects live, and the ways between nodes.
//!
//! Invariant: nothing here decides anything that the port's contract leaves open; an adapter translates.

mod http;
mod kafka;
pub mod logs;
mod nearby;
pub mod objects;
mod redis;
pub mod services;
pub mod site;
pub mod transport;
