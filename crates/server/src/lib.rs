//! A running Atoll server: its configuration, and the runtime of a standalone server or a cluster node.
//!
//! [`wiring::start`] builds a server from a [`config::ServeConfig`]. `cluster` runs a node: it joins the cluster, opens
//! a new [`atoll_node::Node`] for each term, and falls back to minority mode when the majority is unreachable.
//!
//! Invariant: only this crate combines the concrete types of `adapters`, `node`, `peers`, `query` and `front`.

mod clock;
mod cluster;
pub mod config;
mod directory;
mod gauges;
pub mod memory;
pub mod password;
mod process;
pub mod systemd;
pub mod text_file;
pub mod units;
pub mod wiring;
