//! What the functions for replication slots ask of their session.

use atoll_macros::dyn_async;
use atoll_model::Result;
use atoll_ports::replication::{OutputMessages, PluginOption};
use atoll_ports::slots::Lsn;
use atoll_ports::spool::SpillSpace;

/// A call of `pg_logical_slot_get_changes(…)` or one of its relatives.
#[derive(Clone, Debug)]
pub struct SlotRead {
    /// The position before which the transactions must commit.
    pub until: Option<Lsn>,
    /// The number of messages after which no further transaction starts.
    pub limit: Option<usize>,
    /// The options of the output plugin.
    pub options: Vec<PluginOption>,
    /// True if the slot advances past the result.
    pub consumes: bool,
    /// True if the messages need not be text.
    pub accepts_binary: bool,
}

/// The operations on slots. Each checks the privileges of the current role, and can fail as a slot does.
#[dyn_async]
pub trait SlotAccess: Send + Sync {
    /// Implements `pg_create_logical_replication_slot(…)`. Returns the slot's start.
    async fn create_slot(&self, name: &str, plugin: &str, is_temporary: bool) -> Result<Lsn>;
    /// Implements `pg_drop_replication_slot(…)`.
    async fn drop_slot(&self, name: &str) -> Result<()>;
    /// Implements `pg_replication_slot_advance(…)`. Returns the new position.
    async fn advance_slot(&self, name: &str, target: Lsn) -> Result<Lsn>;
    /// Decodes the changes of a slot. Those that do not fit in memory go to `space`.
    async fn read_slot(&self, name: &str, read: SlotRead, space: &dyn SpillSpace) -> Result<OutputMessages>;
    /// Implements `pg_logical_emit_message(…)`.
    async fn emit_message(&self, is_transactional: bool, prefix: &str, content: &[u8]) -> Result<Lsn>;
    /// Implements `pg_current_wal_lsn()`.
    async fn current_lsn(&self) -> Result<Lsn>;
}
