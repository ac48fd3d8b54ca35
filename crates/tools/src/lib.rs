//! The client subcommands of `atoll`: the SQL shell, the loader, the application runner and the admin commands.
//!
//! Invariant: the tools reach a database only through its PostgreSQL and HTTP interfaces, like any other client. From
//! `atoll-server` they use only the configuration.

pub mod application;
pub mod backup;
pub mod dump;
pub mod load;
pub mod migrate;
pub mod placement;
pub mod sql;
pub mod status;
pub mod txn;
pub mod verify;
