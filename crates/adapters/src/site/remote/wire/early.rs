//! The encoding of a table definition for nodes of protocol version 2: its fields in order, without names.
//!
//! Invariant: these are exactly the fields that [`Table`] had in that version, in the same order. A replica needs none
//! of the later fields.

use atoll_model::{
    Check, Column, ColumnId, ForeignKey, Fragmentation, Fragments, Index, OnReplicaDown, ReadBalance, RelationId,
    RepartitionState, Replication, Table,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[derive(Serialize, Deserialize)]
#[serde(remote = "Table")]
struct Early {
    id: RelationId,
    name: String,
    columns: Vec<Column>,
    next_column: u16,
    next_index: u16,
    key: Vec<ColumnId>,
    primary_key: Option<String>,
    indexes: Vec<Index>,
    checks: Vec<Check>,
    foreign_keys: Vec<ForeignKey>,
    fragmentation: Fragmentation,
    fragments: Fragments,
    replication: Replication,
    read_balance: ReadBalance,
    on_replica_down: OnReplicaDown,
    #[serde(skip)]
    splitting: RepartitionState,
}

pub(super) fn serialize<S: Serializer>(table: &Table, to: S) -> Result<S::Ok, S::Error> {
    Early::serialize(table, to)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Box<Table>, D::Error> {
    Early::deserialize(from).map(Box::new)
}
