//! The rules that every change of rows obeys, whatever its route and on whichever node it runs.
//!
//! To add a rule, call it from [`Entrance::check_rules`]. That runs before the table is locked, and several times for
//! each statement, so a rule must be cheap and have no effect.

use super::{Changes, Entrance};
use atoll_model::{Error, ErrorKind, Result, Table};
use atoll_ports::site::RowChange;

impl Entrance<'_> {
    /// Returns the error of the first rule that rejects changes to a table. For a partition, `table` is the root.
    pub(in crate::transaction) fn check_rules(&self, table: &Table, changes: Changes<'_>) -> Result<()> {
        check_not_entry_table(table)?;
        self.check_not_standby(table)?;
        self.check_not_read_only(table)?;
        self.check_supports_request_id(table)?;
        self.check_events_unchanged(table, changes)?;
        check_leaderless_keys_unchanged(table, changes)
    }

    fn is_temporary(&self, table: &Table) -> bool {
        self.catalog().definitions().schemas().is_temporary(table.name.schema())
    }

    fn check_not_read_only(&self, table: &Table) -> Result<()> {
        if !self.is_read_only || self.is_temporary(table) {
            return Ok(());
        }
        let message = format!("cannot write to \"{}\" in a read-only transaction", table.name);
        Err(Error::new(ErrorKind::ReadOnlyTransaction, message))
    }

    /// Only leaderless tables record request IDs. A temporary table needs none, because a client that has lost a
    /// response retries in a new session.
    fn check_supports_request_id(&self, table: &Table) -> Result<()> {
        if !self.has_request_id || table.leaderless().is_some() || self.is_temporary(table) {
            return Ok(());
        }
        Err(Error::unsupported(format!("table \"{}\" is not leaderless and does not support request IDs", table.name))
            .detail("If the write were retried, it would be applied twice.")
            .hint("Run RESET atoll.request_id first.")
            .table(&table.name))
    }

    /// Consumers may already have processed the events of a topic. The actions of its own foreign keys still apply.
    fn check_events_unchanged(&self, table: &Table, changes: Changes<'_>) -> Result<()> {
        let updates = match changes {
            Changes::Rows(rows) => rows.iter().any(|change| matches!(change, RowChange::Update { .. })),
            Changes::UpdateAtSite(_) => true,
            Changes::Expected | Changes::Cascade(_) | Changes::Physical | Changes::Command => false,
        };
        if !updates || !self.catalog().with_definitions(|own| own.topics().contains_key(&table.id)) {
            return Ok(());
        }
        Err(Error::new(ErrorKind::WrongObjectType, format!("cannot change events of topic \"{}\"", table.name))
            .hint("Insert new events instead. Use DELETE to remove events.")
            .table(&table.name))
    }
}

fn check_not_entry_table(table: &Table) -> Result<()> {
    if !table.is_entry_table() {
        return Ok(());
    }
    Err(Error::new(ErrorKind::WrongObjectType, format!("cannot change table \"{}\"", table.name))
        .detail("It stores the entries of a global index."))
}

/// An update of the key amounts to a DELETE and an INSERT, whose conflicts would be resolved independently.
fn check_leaderless_keys_unchanged(table: &Table, changes: Changes<'_>) -> Result<()> {
    if table.leaderless().is_none() {
        return Ok(());
    }
    let key = table.key_positions();
    let changes_key = |change: &RowChange| match change {
        RowChange::Update { old, new } => key.iter().any(|position| !old[*position].matches(&new[*position])),
        RowChange::Insert(_) | RowChange::Delete(_) => false,
    };
    if !changes.rows().any(changes_key) {
        return Ok(());
    }
    Err(Error::unsupported(format!("UPDATE of the key of leaderless table \"{}\" is not supported", table.name))
        .detail("Replicas identify rows by their key.")
        .hint("Delete the row and insert a new one."))
}
