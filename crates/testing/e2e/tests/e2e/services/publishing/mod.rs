//! Logical replication out of Atoll: the output plugins, replication connections, and PostgreSQL's own consumers.

mod consumers;
mod plugins;
