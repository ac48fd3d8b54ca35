//! Tests of isolation, snapshots and locks, and of DDL that runs alongside other transactions.

mod anomalies;
mod as_of;
mod colocated_rows;
mod column_changes;
mod concurrent_ddl;
mod implicit_blocks;
mod index_builds;
pub(crate) mod isolation;
mod key_changes;
mod large_changes;
mod large_constraints;
mod list_append;
mod lock_queues;
mod online_ddl;
mod partition_locks;
mod partitions;
mod rewrites;
mod row_locks;
mod row_versions;
mod schedules;
pub(crate) mod schema_changes;
mod snapshots;
mod spilled_writes;
mod staleness;
mod transaction_ids;
mod write_rules;
