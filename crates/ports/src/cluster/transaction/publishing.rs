//! What a commit announces to replication slots, listeners and the consumers of topics.

use crate::change_log::LogicalMessage;
use crate::mailbox::ChannelCommand;
use atoll_macros::dyn_async;
use atoll_model::{RelationId, Result, Row, Table};
use std::sync::Arc;

/// Collects the messages that a transaction sends when it commits.
#[dyn_async]
pub trait Publishing: Send + Sync {
    /// Declares the tables whose rows DDL copies or removes, until the next call. Replication slots skip such rows.
    fn set_copy_targets(&self, tables: Vec<RelationId>);

    /// Adds a message to the change stream when the transaction commits, if a replication slot exists.
    ///
    /// # Errors
    /// As `write`.
    async fn log_message(&self, message: LogicalMessage) -> Result<()>;

    /// Records a LISTEN, UNLISTEN or NOTIFY, which takes effect at commit. A rollback to a savepoint discards it.
    ///
    /// # Errors
    /// `ProgramLimit`, or `CannotConnectNow` for a notification that could not reach the other nodes.
    fn queue_channel_command(&self, command: ChannelCommand) -> Result<()>;

    /// Returns the number of recorded channel commands.
    fn channel_command_count(&self) -> usize;

    /// Discards all but the first `count` channel commands. Unlike a rollback to a savepoint, it releases no locks.
    fn truncate_channel_commands(&self, count: usize);

    /// Returns true if the transaction has written events to a topic that has consumers.
    fn has_events(&self) -> bool;

    /// Takes the rows written to a broker-backed topic. They do not count as
    /// [writes](super::TransactionActivity::has_writes), and the caller must send them before committing.
    fn take_broker_rows(&self) -> Option<(Arc<Table>, Vec<Row>)>;
}
