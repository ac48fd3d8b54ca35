//! The second format of `wal2json`: one object for each change, and optionally for each start and commit.

use super::json::{Object, Style, quoted};
use super::source::{self, Cell, ColumnInfo, LOCAL_ORIGIN, NULL, Source};
use crate::decoding::plugin::{Behavior, LeafChange, Piece, Plugin, Truncation};
use crate::decoding::relations;
use atoll_model::{PublishedAction, Result};
use atoll_ports::slots::{ChangedTable, LogicalMessage, Lsn, SlotTransaction};

pub(super) struct Version2 {
    source: Source,
    /// The open transaction.
    transaction: Option<SlotTransaction>,
}

impl Version2 {
    pub(super) fn new(source: Source) -> Self {
        Version2 { source, transaction: None }
    }

    /// Opens an object with the members that all have. Those of the transaction are null outside one.
    fn open(&self, action: &str, lsn: Lsn) -> Object {
        let options = &self.source.options;
        let transaction = self.transaction.as_ref();
        let mut object = Object::new(Style::COMPACT, 0);
        object.member("action", quoted(action));
        if options.includes_xids {
            object.member("xid", transaction.map(|own| own.xid.to_string()).as_deref().unwrap_or(NULL));
        }
        if options.includes_timestamp {
            object.member("timestamp", transaction.map(|own| self.source.timestamp(own)).as_deref().unwrap_or(NULL));
        }
        if options.includes_origin {
            object.member("origin", if transaction.is_some() { LOCAL_ORIGIN } else { NULL });
        }
        if options.includes_lsn {
            object.member("lsn", quoted(&lsn.to_string()));
        }
        object
    }

    /// Returns the message for the start or the commit of the open transaction.
    fn boundary(&self, action: &str, transaction: &SlotTransaction) -> Option<Vec<u8>> {
        if !self.source.options.includes_transaction {
            return None;
        }
        let mut object = self.open(action, transaction.commit_lsn);
        if self.source.options.includes_lsn {
            object.member("nextlsn", quoted(&transaction.end_lsn.to_string()));
        }
        Some(object.close().into_bytes())
    }

    fn open_column(&self, column: &ColumnInfo) -> Object {
        let mut object = Object::new(Style::COMPACT, 0);
        object.member("name", &column.name);
        if self.source.options.includes_types {
            object.member("type", &column.type_name);
        }
        if self.source.options.includes_type_oids {
            object.member("typeoid", column.type_oid);
        }
        object
    }

    fn open_cell(&self, cell: &Cell<'_>) -> Object {
        let mut object = self.open_column(cell.column);
        object.member("value", &cell.json);
        object
    }

    fn describe_new_cell(&self, cell: &Cell<'_>) -> String {
        let options = &self.source.options;
        let mut object = self.open_cell(cell);
        if options.includes_not_null {
            object.member("optional", cell.column.is_optional);
        }
        if options.includes_positions {
            object.member("position", cell.column.position);
        }
        if options.includes_defaults {
            object.member("default", &cell.column.default);
        }
        object.close()
    }
}

impl Plugin for Version2 {
    fn behavior(&self) -> Behavior {
        self.source.behavior()
    }

    fn begin(&mut self, transaction: &SlotTransaction) -> Option<Vec<u8>> {
        self.transaction = Some(*transaction);
        self.boundary("B", transaction)
    }

    fn commit(&mut self, transaction: &SlotTransaction) -> Option<Vec<u8>> {
        let message = self.boundary("C", transaction);
        self.transaction = None;
        message
    }

    fn row(
        &mut self,
        lsn: Lsn,
        table: &ChangedTable,
        position: Option<usize>,
        change: LeafChange<'_>,
        out: &mut Vec<Piece>,
    ) -> Result<()> {
        let Some(leaf) = self.source.select(table, position, change, out)? else { return Ok(()) };
        let (action, old, new) = match change {
            LeafChange::Insert(new) => ("I", None, Some(new)),
            LeafChange::Update { old, new } => ("U", Some(old), Some(new)),
            LeafChange::Delete(old) => ("D", Some(old), None),
        };
        let mut object = self.open(action, lsn);
        self.source.write_name(&mut object, table, position);
        if let Some(new) = new {
            let cells = self.source.cells(&leaf, new)?;
            object.array("columns", cells.iter().map(|cell| self.describe_new_cell(cell)));
        }
        if let Some(old) = old {
            let cells = self.source.key_cells(&leaf, old)?;
            object.array("identity", cells.iter().map(|cell| self.open_cell(cell).close()));
        }
        if self.source.options.includes_primary_key {
            object.array("pk", leaf.primary_key().into_iter().map(|column| self.open_column(column).close()));
        }
        out.push(Piece::Change(object.close().into_bytes()));
        Ok(())
    }

    fn truncate(&mut self, truncation: &Truncation, out: &mut Vec<Piece>) -> Result<()> {
        if !self.source.options.actions.contains(&PublishedAction::Truncate) {
            return Ok(());
        }
        for (table, relation) in relations::truncated(truncation) {
            let (schema, name) = relations::name_of(table, relation);
            if self.source.options.selects_table(schema, name) {
                let mut object = self.open("T", truncation.lsn);
                self.source.write_name(&mut object, table, relation);
                out.push(Piece::Change(object.close().into_bytes()));
            }
        }
        Ok(())
    }

    fn message(&mut self, lsn: Lsn, message: &LogicalMessage) -> Result<Option<Vec<u8>>> {
        if !self.source.options.selects_message(&message.prefix) {
            return Ok(None);
        }
        let mut object = self.open("M", lsn);
        source::write_message(&mut object, message);
        Ok(Some(object.close().into_bytes()))
    }
}
