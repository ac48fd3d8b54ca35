//! Tests of the wire protocol, COPY, HTTP, and the clients that use them.

mod binary_results;
mod client_signals;
pub(crate) mod clients;
mod copy_files;
mod copy_options;
mod cors;
mod driver;
mod idempotency;
mod malformed_input;
mod messages;
mod notifications;
mod parameters;
mod parquet_limits;
mod prepared_names;
mod rest;
mod row_addresses;
mod sign_on;
mod suspended_portals;
