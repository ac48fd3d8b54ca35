//! The effects of DDL on deferred triggers and deferrable keys.
//!
//! Invariant: a trigger's event fires on the table definition under which it was recorded.

use crate::statement::StatementContext;
use atoll_model::{Catalog, CatalogCommand, Error, ErrorKind, Index, ObjectCommand, Result, Table};
use atoll_ports::session::Notice;

/// Rejects a command that has changed a table with pending events. `before` is the catalog without the change.
pub(super) fn check_no_pending_events(
    cx: &StatementContext,
    before: &Catalog,
    command: &CatalogCommand,
    tag: &str,
) -> Result<()> {
    let renames =
        matches!(command, CatalogCommand::Object(ObjectCommand::Rename { .. }) | CatalogCommand::ReplaceTexts(_));
    let statement = match tag {
        "TRUNCATE TABLE" => "TRUNCATE",
        "ALTER TABLE" | "DROP TABLE" | "CREATE INDEX" if !renames => tag,
        _ => return Ok(()),
    };
    let after = cx.catalog();
    for table in cx.txn.deferred_trigger_tables().iter().filter_map(|id| before.tables().get(id)) {
        if after.tables().get(&table.id) != Some(table) || !after.has_same_rules(before, table.id) {
            let message = format!("cannot {statement} \"{}\" because it has pending trigger events", table.name);
            return Err(Error::new(ErrorKind::ObjectInUse, message).hint("Use SET CONSTRAINTS ALL IMMEDIATE first."));
        }
    }
    Ok(())
}

/// Warns of the keys that were declared DEFERRABLE, but that a command needs to be immediate.
pub(super) fn warn_of_immediate_keys(cx: &StatementContext, before: &Catalog, command: &CatalogCommand) {
    let was_deferrable = |table: &Table, index: &Index| match (before.tables().get(&table.id), command) {
        (Some(old), _) => old.indexes.iter().any(|own| own.name == index.name && !own.declared().deferral.is_never()),
        (None, CatalogCommand::CreateTable(new)) => {
            let columns = table.new_index(index).columns;
            let mut declared = new.uniques.iter().filter(|own| own.constraint && own.columns == columns).peekable();
            declared.peek().is_some() && declared.all(|own| !own.declared().deferral.is_never())
        }
        _ => false,
    };
    for (_, table) in cx.catalog().tables().updated_since(before.tables()) {
        let immediate = table.indexes.iter().filter(|index| index.constraint && index.declared().deferral.is_never());
        for index in immediate.filter(|index| was_deferrable(table, index)) {
            let message = format!("constraint \"{}\" of relation \"{}\" is not deferrable", index.name, table.name);
            let hint = "A key is always checked at once if a foreign key refers to it, or if its table is adopted.";
            cx.notice(Notice::new("WARNING", "01000", message).hint(hint));
        }
    }
}
