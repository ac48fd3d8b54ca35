//! The encoding of a table definition for nodes of protocol version 2: its fields in order, without names.
//!
//! Invariant: the encoded fields are exactly those that [`Table`] had in that version, in the same order. A replica
//! needs none of the fields that were added later.

use atoll_model::{
    Check, Column, ColumnId, ForeignKey, Fragmentation, Fragments, Index, OnReplicaDown, ReadBalance, RelationId,
    RelationName, RepartitionState, Replication, Table,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[derive(Serialize, Deserialize)]
#[serde(remote = "Table")]
struct TableV2 {
    id: RelationId,
    name: RelationName,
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
    repartitioning: RepartitionState,
}

pub(super) fn serialize<S: Serializer>(table: &Table, serializer: S) -> Result<S::Ok, S::Error> {
    TableV2::serialize(table, serializer)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Box<Table>, D::Error> {
    TableV2::deserialize(deserializer).map(Box::new)
}
