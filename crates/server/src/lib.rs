//! A running Atoll server: its configuration, and the runtime of a standalone server or a cluster node.
//!
//! [`wiring::start`] builds a server from a [`config::ServeConfig`]. `cluster` runs a node: it joins the cluster and
//! opens a new [`atoll_node::Node`] for each term. When the majority is unreachable, the node falls back to minority
//! mode, in which it serves only the data that is stored solely on that node.
//!
//! Invariant: only this crate combines the concrete types of `adapters`, `node`, `peers`, `query` and `front`.

mod allocator;
pub mod audit;
mod cgroups;
pub mod check;
mod clock;
mod cluster;
mod components;
pub mod config;
mod cpu;
mod directory;
mod disk_errors;
mod gauges;
pub mod memory;
mod offline;
pub mod password;
mod process;
mod reclaim;
mod reload;
pub mod resources;
pub mod salvage;
mod scrub;
pub mod systemd;
pub mod text_file;
pub mod units;
pub mod wiring;

#[cfg(test)]
use atoll_defects as _;
