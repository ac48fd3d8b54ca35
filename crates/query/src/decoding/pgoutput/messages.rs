//! The message formats of PostgreSQL's logical replication protocol.

use crate::decoding::plugin::LeafChange;
use crate::decoding::relations::{self, Layout};
use crate::names;
use crate::system::Reader;
use atoll_model::{Error, ErrorKind, ReplicaIdentity, Result, Value};
use atoll_ports::replication::PROTOCOL_EPOCH;
use atoll_ports::slots::{ChangedTable, LogicalMessage, Lsn, SlotTransaction};
use atoll_sql::types::{Datum, Settings, Type};
use bytes::BufMut;

/// The types from this OID on differ between servers, so a Type message names them.
const FIRST_ASSIGNED_OID: u32 = 10_000;

fn put_name(out: &mut Vec<u8>, name: &str) {
    out.put_slice(name.as_bytes());
    out.put_u8(0);
}

pub(super) fn begin(transaction: &SlotTransaction) -> Vec<u8> {
    let mut out = vec![b'B'];
    out.put_u64(transaction.commit_lsn.0);
    out.put_i64(transaction.committed_at - PROTOCOL_EPOCH);
    out.put_u32(transaction.xid);
    out
}

pub(super) fn commit(transaction: &SlotTransaction) -> Vec<u8> {
    let mut out = vec![b'C', 0];
    out.put_u64(transaction.commit_lsn.0);
    out.put_u64(transaction.end_lsn.0);
    out.put_i64(transaction.committed_at - PROTOCOL_EPOCH);
    out
}

pub(super) fn truncate(oids: &[u32], cascades: bool, restarts_identity: bool) -> Vec<u8> {
    let mut out = vec![b'T'];
    out.put_u32(oids.len() as u32);
    out.put_u8(u8::from(cascades) | (u8::from(restarts_identity) << 1));
    oids.iter().for_each(|oid| out.put_u32(*oid));
    out
}

pub(super) fn message(lsn: Lsn, message: &LogicalMessage) -> Vec<u8> {
    let mut out = vec![b'M', u8::from(message.is_transactional)];
    out.put_u64(lsn.0);
    put_name(&mut out, &message.prefix);
    out.put_u32(message.content.len() as u32);
    out.put_slice(&message.content);
    out
}

/// A table or partition as a subscriber knows it.
#[derive(PartialEq, Eq)]
pub(super) struct Definition {
    pub(super) oid: u32,
    /// The Type messages, and then the Relation message.
    pub(super) messages: Vec<Vec<u8>>,
    /// True if the replica identity is the whole row.
    is_full: bool,
}

impl Definition {
    pub(super) fn new(reader: &Reader<'_>, changed: &ChangedTable, relation: Option<usize>, layout: &Layout) -> Self {
        let table = &*changed.table;
        let oid = relation.map_or(table.id.0, |position| table.fragments[position].oid());
        let identity = changed.catalog.publishing().identity(table, relation);
        let key = changed.catalog.publishing().identity_columns(table, relation).unwrap_or_default();
        let (schema, name) = relations::name_of(changed, relation);
        let mut messages = Vec::new();
        let mut out = vec![b'R'];
        out.put_u32(oid);
        put_name(&mut out, schema);
        put_name(&mut out, name);
        out.put_u8(identity.code() as u8);
        out.put_u16(layout.fields.len() as u16);
        for field in &layout.fields {
            out.put_u8(key.contains(&field.column.id).into());
            put_name(&mut out, &field.column.name);
            out.put_u32(field.ty.oid());
            out.put_i32(field.ty.own_modifier());
            if field.ty.oid() >= FIRST_ASSIGNED_OID {
                messages.push(type_message(reader, &field.ty));
            }
        }
        messages.push(out);
        Definition { oid, messages, is_full: identity == ReplicaIdentity::Full }
    }
}

/// Names a type. A domain gets the name of its base type, and `pg_catalog` is the empty name.
fn type_message(reader: &Reader<'_>, ty: &Type) -> Vec<u8> {
    let base = ty.base().reference();
    let defined = reader.defined_type(base);
    let (schema, name) = match &defined {
        Some(name) => names::qualified(reader.catalog, name),
        None => ("", ty.base().id.info().name),
    };
    let mut out = vec![b'Y'];
    out.put_u32(ty.oid());
    put_name(&mut out, schema);
    if defined.is_some() && base.array {
        out.put_u8(b'_');
    }
    put_name(&mut out, name);
    out
}

/// Encodes the Insert, Update and Delete messages of a relation.
pub(super) struct RowEncoder<'a> {
    pub(super) relation: &'a Definition,
    pub(super) layout: &'a Layout,
    pub(super) settings: &'a Settings,
    pub(super) is_binary: bool,
}

impl RowEncoder<'_> {
    pub(super) fn encode(&self, change: LeafChange<'_>) -> Result<Vec<u8>> {
        let (tag, old, new) = match change {
            LeafChange::Insert(new) => (b'I', None, Some(new)),
            LeafChange::Update { old, new } => (b'U', self.layout.needs_old_row(old, new).then_some(old), Some(new)),
            LeafChange::Delete(old) => (b'D', Some(old), None),
        };
        let mut out = vec![tag];
        out.put_u32(self.relation.oid);
        if let Some(old) = old {
            out.put_u8(if self.relation.is_full { b'O' } else { b'K' });
            self.put_row(&mut out, old, true)?;
        }
        if let Some(new) = new {
            out.put_u8(b'N');
            self.put_row(&mut out, new, false)?;
        }
        Ok(out)
    }

    /// Writes a row. An old one has NULL outside the replica identity.
    fn put_row(&self, out: &mut Vec<u8>, row: &[Value], is_old: bool) -> Result<()> {
        out.put_u16(self.layout.fields.len() as u16);
        for field in &self.layout.fields {
            let value = if is_old && !field.is_key { Datum::Null } else { self.layout.value(field, row)? };
            if value.is_null() {
                out.put_u8(b'n');
                continue;
            }
            out.put_u8(if self.is_binary { b'b' } else { b't' });
            out.put_i32(0);
            let start = out.len();
            if self.is_binary {
                value.encode_as(&field.ty, out);
            } else {
                out.put_slice(value.try_to_text(self.settings)?.as_bytes());
            }
            let too_large = |_| Error::new(ErrorKind::ProgramLimit, "value is too large for a protocol message");
            let length = i32::try_from(out.len() - start).map_err(too_large)?;
            out[start - 4..start].copy_from_slice(&length.to_be_bytes());
        }
        Ok(())
    }
}
