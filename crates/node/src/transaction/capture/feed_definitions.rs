//! Records for changefeeds how a transaction alters the names, columns and keys of their tables.
//!
//! A changefeed otherwise describes all changes of a transaction by the catalog after it.
//!
//! Invariant: if a table has a record, its first one precedes all changes of the transaction. Checked in `record`.
//! Test: `later_ddl_of_a_transaction_does_not_alter_its_events`.

use crate::shared::change_log::records::SchemaEffects;
use atoll_model::{Column, Error, Result, Table, costly_invariant};
use atoll_ports::change_log::{LoggedAction, LoggedChange};

/// Records that a table has the definition `new` after the entry with this number, unless events would not show that.
/// If it `is_rewrite`, the definition also describes the rows that the table's last rewrite has logged.
pub(super) fn record(
    effects: &mut SchemaEffects,
    old: &Table,
    new: &Table,
    number: u64,
    is_rewrite: bool,
) -> Result<()> {
    let is_record = |own: &LoggedChange| own.table == new.id && matches!(own.action, LoggedAction::Definition(_));
    let has_record = effects.changes.iter().any(|(_, own)| is_record(own));
    if has_same_events(old, new) && !(is_rewrite && has_record) {
        return Ok(());
    }
    if !has_record {
        effects.changes.push((0, definition(old)?));
    }
    let is_start = |own: &LoggedChange| is_rewrite && own.table == new.id && own.action == LoggedAction::Rewrite;
    let start = effects.changes.iter().rfind(|(_, own)| is_start(own)).map(|(start, _)| *start);
    let number = start.unwrap_or(number);
    effects.changes.retain(|(own_number, own)| *own_number < number || !is_record(own));
    effects.changes.push((number, definition(new)?));
    costly_invariant!(
        effects.changes.iter().find(|(_, own)| is_record(own)).is_some_and(|(first, _)| *first == 0),
        "the first definition of a table precedes all changes"
    );
    Ok(())
}

fn has_same_events(old: &Table, new: &Table) -> bool {
    let visible = |table: &Table| -> Vec<Column> { table.columns.iter().filter(|own| !own.hidden).cloned().collect() };
    old.name == new.name
        && old.key == new.key
        && old.has_hidden_key() == new.has_hidden_key()
        && visible(old) == visible(new)
}

fn definition(table: &Table) -> Result<LoggedChange> {
    Ok(LoggedChange { table: table.id, action: LoggedAction::Definition(encode_outline(table)?) })
}

/// Returns the JSON of a table without its fragments.
pub(super) fn encode_outline(table: &Table) -> Result<String> {
    let outline = Table { fragments: Default::default(), ..table.clone() };
    outline.to_json().map_err(|error| Error::internal(format!("could not encode a table: {error}")))
}
