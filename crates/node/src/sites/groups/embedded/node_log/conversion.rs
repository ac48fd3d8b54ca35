//! A member's part in the [upgrade](crate::sites::groups::upgrade): its node log takes the place of its log table.
//!
//! While a member has both, the table is in force if the node log is incomplete, or if a later driver has used the table.
//!
//! Invariant: a member's log table is dropped only after the node log has taken its place.
//! Test: `conversion_survives_crash_at_any_step`.

use super::{Metadata, NodeLog, has_state, restore_count_of, without_log};
use crate::sites::groups::log::log_store::{Inspection, LogStore};
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::group::{Blob, LogCommand, LogRequest, LogState};
use atoll_protocol::group::{Epoch, Index, MemberLog, MemberRole};

impl NodeLog {
    /// Returns true if the member has left the log table, or has never had one.
    pub(crate) async fn is_in_use(&self) -> Result<bool> {
        let state = self.state(LogRequest::Inspect).await?;
        Ok(has_state(&state) && !self.is_table_in_force(&state).await?)
    }

    /// Starts an incomplete node log on a voter that has applied its whole table, which ends with the batch `last`.
    pub(crate) async fn begin_conversion(&self, epoch: Epoch, last: Index) -> Result<()> {
        let state = self.begin_session(epoch).await?;
        let found = self.table.inspect().await?;
        if !is_current(&found) || found.epoch != epoch || found.log.role != MemberRole::Voter || found.log.last != last
        {
            return Err(Error::new(ErrorKind::SiteUnavailable, "the member has changed since it applied the log"));
        }
        // The log of an earlier attempt must not look complete beside the new position.
        self.execute(epoch, LogCommand::Update { metadata: Blob::default(), keep: None }).await?;
        let definitions = LogStore::definitions(&*self.table).await?;
        self.replace_log(epoch, without_log(&found), definitions, Blob::default()).await?;
        let MemberLog { role, history, .. } = found.log;
        let restore_count = Some(restore_count_of(&state));
        *self.metadata.lock() = Metadata { role, history, restore_count, discarded_through: None };
        Ok(())
    }

    /// Marks the node log as complete, by storing its metadata.
    pub(crate) async fn finish_conversion(&self, epoch: Epoch) -> Result<()> {
        self.update(epoch, self.metadata(), None).await?;
        self.confirm(epoch).await?;
        self.report_conversion();
        Ok(())
    }

    /// Starts the node log where the rows are, on a member that has missed the conversion of its group.
    pub(super) async fn convert_late(&self, epoch: Epoch, restore_count: u64) -> Result<()> {
        self.table.seal(epoch).await?;
        let found = self.table.inspect().await?;
        let definitions = LogStore::definitions(&*self.table).await?;
        // A member loses the batches that it has not applied, so it is then stale.
        let restore_count = is_current(&found).then_some(restore_count);
        let applied = without_log(&found);
        let MemberLog { role, history, .. } = found.log;
        let metadata = Metadata { role, history, restore_count, discarded_through: None };
        self.restart(epoch, applied, definitions, metadata).await?;
        self.report_conversion();
        Ok(())
    }

    /// Returns true if the log table, and not the node log, describes the member's rows.
    pub(super) async fn is_table_in_force(&self, state: &LogState) -> Result<bool> {
        if !state.has_table {
            return Ok(false);
        }
        // An interrupted creation of the group can leave an empty node log beside a table that is then used.
        let is_complete = !state.metadata.0.is_empty() && state.last > 0;
        let Some(applied) = state.applied.filter(|_| is_complete) else { return self.table.exists().await };
        match self.table.inspect().await {
            // A driver that starts from a restored roster creates an empty table.
            Ok(found) => Ok(found.epoch > applied.epoch && found.applied.index >= applied.index.max(1)),
            // The table is partly dropped.
            Err(error) if error.kind() == ErrorKind::DataCorrupted => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn report_conversion(&self) {
        tracing::info!(group = %self.id.group, member = %self.id.site, "moved a member to the node log");
    }
}

/// Returns true if a member's rows have everything that its table has acknowledged.
fn is_current(found: &Inspection) -> bool {
    !found.is_marked_stale && found.applied.index == found.log.last
}
