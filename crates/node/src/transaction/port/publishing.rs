//! Implements [`Publishing`]: what a commit announces to replication slots, listeners and the consumers of topics.

use crate::transaction::Txn;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, RelationId, Result, Row, Table};
use atoll_ports::cluster::{CatalogAccess as _, Publishing, Release, StatementShipping as _, TableLock};
use atoll_ports::mailbox::ChannelCommand;
use atoll_ports::slots::LogicalMessage;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The size of the notifications above which a guest leaves its call to the session's node.
const MAX_GUEST_NOTIFICATION_BYTES: usize = 4 << 20;

#[dyn_async]
impl Publishing for Txn {
    fn set_copy_targets(&self, tables: Vec<RelationId>) {
        self.capture_state.lock().copy_targets = tables;
    }

    async fn log_message(&self, message: LogicalMessage) -> Result<()> {
        self.require_own_node()?;
        self.node.catalog.latest().check_primary("execute pg_logical_emit_message()")?;
        let stream = self.latest_catalog().logging().stream().map(|table| table.id);
        if let Some(table) = stream {
            if self.is_read_only() {
                let message = "cannot emit a transactional message in a read-only transaction";
                return Err(Error::new(ErrorKind::ReadOnlyTransaction, message));
            }
            self.locker().acquire_table_lock(table, TableLock::Write).await?;
        }
        self.capture().record_message(stream, message).await
    }

    fn queue_channel_command(&self, command: ChannelCommand) -> Result<()> {
        // A guest returns its notifications to the caller. One of release 0.5.0 would ignore them.
        let can_return = matches!(command, ChannelCommand::Notify(_))
            && self.node.role.all_nodes_run(Release::V0_6)
            && self.channel_commands.lock().bytes() < MAX_GUEST_NOTIFICATION_BYTES;
        if !can_return {
            self.require_own_node()?;
        }
        if !matches!(command, ChannelCommand::Unlisten(..)) {
            self.node.role.check_majority()?;
            // Notifications are not logged, so a listener would wait forever.
            self.node.catalog.latest().check_primary("execute LISTEN or NOTIFY")?;
        }
        self.channel_commands.lock().push(command)
    }

    fn channel_command_count(&self) -> usize {
        self.channel_commands.if_used(|commands| commands.savepoint()).unwrap_or(0)
    }

    fn truncate_channel_commands(&self, count: usize) {
        self.channel_commands.if_used(|commands| commands.rollback_to(count));
    }

    fn has_events(&self) -> bool {
        self.has_events.load(Ordering::Relaxed)
    }

    fn take_broker_rows(&self) -> Option<(Arc<Table>, Vec<Row>)> {
        self.outgoing.if_used(|events| events.take())?
    }
}
