//! The PostgreSQL wire protocol, version 3.0.
//!
//! Invariant: each connection has one task, on one of the [`threads`], that drives one
//! [`atoll_ports::session::Session`] and communicates through one [`channel::Channel`]. Connections share only limits,
//! counters and the table of cancel keys. Messages are decoded and encoded here rather than by a library, so that
//! malformed input yields an error with a SQLSTATE and rows are encoded directly from Arrow columns into the send
//! buffer.

mod authentication;
mod backend;
mod channel;
mod connection;
mod copy_files;
mod copy_pipeline;
mod cursor;
mod extended;
mod frontend;
mod function_call;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod listener;
mod oauth;
mod portal;
mod replication;
mod results;
mod scram;
mod server;
mod startup;
mod stop;
mod stream;
mod threads;
mod workers;

pub(crate) use listener::serve;
pub(crate) use server::Server;
