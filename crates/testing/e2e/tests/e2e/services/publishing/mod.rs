//! Logical replication out of Atoll: publications, the output plugins, and PostgreSQL's own consumers.

mod consumers;
mod definitions;
mod plugins;
mod positions;
mod wal2json;
mod writers;
