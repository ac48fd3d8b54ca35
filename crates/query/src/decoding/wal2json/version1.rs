//! The first format of `wal2json`: one object for each transaction, which is sent whole or in chunks.

use super::json::{Object, Style, quoted};
use super::source::{self, Cell, LOCAL_ORIGIN, Leaf, Source};
use crate::decoding::plugin::{Behavior, LeafChange, Piece, Plugin, Truncation};
use atoll_model::memory::Reservation;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::slots::{ChangedTable, LogicalMessage, Lsn, SlotTransaction};

/// The size of a transaction that is sent whole. PostgreSQL has the same limit.
const MAX_MESSAGE_BYTES: usize = 1 << 30;

const SIZE_HINT: &str = "Read the slot with the option write-in-chunks, or with format-version 2.";

/// The indentation of the objects in the array `change`.
const CHANGE_DEPTH: usize = 2;

pub(super) struct Version1 {
    source: Source,
    style: Style,
    /// The part of the open transaction that has not been sent.
    pending: String,
    memory: Reservation,
    has_changes: bool,
}

impl Version1 {
    pub(super) fn new(source: Source) -> Self {
        let style = if source.options.is_pretty { Style::PRETTY } else { Style::COMPACT };
        Version1 { source, style, pending: String::new(), memory: Reservation::default(), has_changes: false }
    }

    fn take_pending(&mut self) -> Vec<u8> {
        self.memory.resize(0);
        std::mem::take(&mut self.pending).into_bytes()
    }

    /// Starts a line of the transaction's object. A chunk begins without a line break.
    fn start_line(&mut self, depth: usize) {
        if !self.source.options.writes_in_chunks {
            self.pending.push_str(self.style.newline);
        }
        self.pending.push_str(&self.style.indent(depth));
    }

    /// Adds a change to the transaction. Returns its chunk, if there are chunks.
    fn append(&mut self, change: Object) -> Result<Option<Vec<u8>>> {
        self.start_line(CHANGE_DEPTH);
        if std::mem::replace(&mut self.has_changes, true) {
            self.pending.push(',');
        }
        self.pending.push_str(&change.close());
        if self.source.options.writes_in_chunks {
            return Ok(Some(self.take_pending()));
        }
        if self.pending.len() > MAX_MESSAGE_BYTES {
            return Err(Error::new(ErrorKind::ProgramLimit, "transaction is too large for one message").hint(SIZE_HINT));
        }
        self.memory.try_resize(self.pending.len()).map_err(|error| error.hint(SIZE_HINT))?;
        Ok(None)
    }

    fn open_change(&self, kind: &str) -> Object {
        let mut change = Object::new(self.style, CHANGE_DEPTH);
        change.member("kind", quoted(kind));
        change
    }

    /// Adds the names and the types of some cells, as members that begin with `prefix`.
    fn write_types(&self, object: &mut Object, prefix: &str, cells: &[Cell<'_>]) {
        object.array(&format!("{prefix}names"), cells.iter().map(|cell| &cell.column.name));
        if self.source.options.includes_types {
            object.array(&format!("{prefix}types"), cells.iter().map(|cell| &cell.column.type_name));
        }
        if self.source.options.includes_type_oids {
            object.array(&format!("{prefix}typeoids"), cells.iter().map(|cell| cell.column.type_oid));
        }
    }

    fn write_columns(&self, change: &mut Object, cells: &[Cell<'_>]) {
        let options = &self.source.options;
        self.write_types(change, "column", cells);
        if options.includes_positions {
            change.array("columnpositions", cells.iter().map(|cell| cell.column.position));
        }
        if options.includes_not_null {
            // The original leaves this array empty without the types.
            let typed = cells.iter().filter(|_| options.includes_types);
            change.array("columnoptionals", typed.map(|cell| cell.column.is_optional));
        }
        if options.includes_defaults {
            change.array("columndefaults", cells.iter().map(|cell| &cell.column.default));
        }
        change.array("columnvalues", cells.iter().map(|cell| &cell.json));
    }

    fn write_primary_key(&self, change: &mut Object, leaf: &Leaf) {
        let columns = leaf.primary_key();
        if columns.is_empty() {
            return;
        }
        let typed = columns.iter().filter(|_| self.source.options.includes_types);
        let mut key = change.child();
        key.array("pknames", columns.iter().map(|column| &column.name));
        key.array("pktypes", typed.map(|column| &column.type_name));
        change.member("pk", key.close());
    }

    fn write_old_keys(&self, change: &mut Object, mut cells: Vec<Cell<'_>>) {
        cells.retain(|cell| !cell.is_null);
        let mut keys = change.child();
        self.write_types(&mut keys, "key", &cells);
        keys.array("keyvalues", cells.iter().map(|cell| &cell.json));
        change.member("oldkeys", keys.close());
    }
}

impl Plugin for Version1 {
    fn behavior(&self) -> Behavior {
        self.source.behavior()
    }

    fn begin(&mut self, transaction: &SlotTransaction) -> Option<Vec<u8>> {
        let options = &self.source.options;
        let mut object = Object::new(self.style, 0);
        if options.includes_xids {
            object.member("xid", transaction.xid);
        }
        if options.includes_lsn {
            object.member("nextlsn", quoted(&transaction.end_lsn.to_string()));
        }
        if options.includes_timestamp {
            object.member("timestamp", self.source.timestamp(transaction));
        }
        if options.includes_origin {
            object.member("origin", LOCAL_ORIGIN);
        }
        object.member("change", '[');
        self.pending = object.into_unclosed();
        self.has_changes = false;
        if self.source.options.writes_in_chunks { Some(self.take_pending()) } else { None }
    }

    fn commit(&mut self, _: &SlotTransaction) -> Option<Vec<u8>> {
        self.start_line(1);
        self.pending.extend(["]", self.style.newline, "}"]);
        Some(self.take_pending())
    }

    fn row(
        &mut self,
        _: Lsn,
        table: &ChangedTable,
        position: Option<usize>,
        change: LeafChange<'_>,
        out: &mut Vec<Piece>,
    ) -> Result<()> {
        let Some(leaf) = self.source.select(table, position, change, out)? else { return Ok(()) };
        let (kind, old, new) = match change {
            LeafChange::Insert(new) => ("insert", None, Some(new)),
            LeafChange::Update { old, new } => ("update", Some(old), Some(new)),
            LeafChange::Delete(old) => ("delete", Some(old), None),
        };
        let mut object = self.open_change(kind);
        self.source.write_name(&mut object, table, position);
        if let Some(new) = new {
            self.write_columns(&mut object, &self.source.cells(&leaf, new)?);
        }
        if self.source.options.includes_primary_key {
            self.write_primary_key(&mut object, &leaf);
        }
        if let Some(old) = old {
            self.write_old_keys(&mut object, self.source.key_cells(&leaf, old)?);
        }
        out.extend(self.append(object)?.map(Piece::Change));
        Ok(())
    }

    /// This format has no object for TRUNCATE.
    fn truncate(&mut self, _: &Truncation, _: &mut Vec<Piece>) -> Result<()> {
        Ok(())
    }

    fn message(&mut self, _: Lsn, message: &LogicalMessage) -> Result<Option<Vec<u8>>> {
        if !self.source.options.selects_message(&message.prefix) {
            return Ok(None);
        }
        let mut change = self.open_change("message");
        source::write_message(&mut change, message);
        if message.is_transactional {
            return self.append(change);
        }
        let newline = self.style.newline;
        let line = self.style.indent(CHANGE_DEPTH) + &change.close();
        let mut object = Object::new(self.style, 0);
        object.member("change", format!("[{newline}{line}{newline}{}]", self.style.indent(1)));
        Ok(Some(object.close().into_bytes()))
    }
}
