//! A table's definition as nodes of version 2 read it: field by field, without names.
//!
//! Invariant: these are the fields that [`Table`] had then, in their order; what it has got since is nothing that a copy needs.

use atoll_model::{
    Check, Column, ColumnId, ForeignKey, Fragmentation, Fragments, Index, OnReplicaDown, ReadBalance, RelationId,
    Replication, Splitting, Table,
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
    splitting: Splitting,
}

pub(super) fn serialize<S: Serializer>(table: &Table, to: S) -> Result<S::Ok, S::Error> {
    Early::serialize(table, to)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Box<Table>, D::Error> {
    Early::deserialize(from).map(Box::new)
}
