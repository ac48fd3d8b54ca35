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
    #[serde(with = "columns")]
    columns: Vec<Column>,
    next_column: u16,
    next_index: u16,
    key: Vec<ColumnId>,
    primary_key: Option<String>,
    #[serde(with = "indexes")]
    indexes: Vec<Index>,
    #[serde(with = "checks")]
    checks: Vec<Check>,
    #[serde(with = "foreign_keys")]
    foreign_keys: Vec<ForeignKey>,
    #[serde(skip)]
    partition_members: Vec<atoll_model::PartitionMember>,
    fragmentation: Fragmentation,
    fragments: Fragments,
    replication: Replication,
    read_balance: ReadBalance,
    on_replica_down: OnReplicaDown,
    #[serde(skip)]
    repartitioning: RepartitionState,
}

/// Defines a module that encodes a list of structs with only the given fields. The later fields get their defaults.
macro_rules! positional {
    ($module:ident: $ty:ident { $($field:ident),+ } without { $($later:ident),+ }) => {
        mod $module {
            use super::{Deserialize, Deserializer, Serializer, $ty};

            pub(super) fn serialize<S: Serializer>(list: &[$ty], serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_seq(list.iter().map(|item| ($(&item.$field),+)))
            }

            pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<$ty>, D::Error> {
                let complete = |($($field),+)| $ty { $($field,)+ $($later: Default::default()),+ };
                Ok(Vec::deserialize(deserializer)?.into_iter().map(complete).collect())
            }
        }
    };
}

positional!(columns: Column { id, name, ty, not_null, default, missing, generated, hidden }
    without { declared, collation, expression, not_null_name });
positional!(indexes: Index { id, name, columns, unique, constraint } without { definition, hidden, invalid, covering });
positional!(checks: Check { name, expression } without { not_valid });
positional!(foreign_keys: ForeignKey { name, columns, parent, parent_columns, on_delete, on_update }
    without { options, deferral });

pub(super) fn serialize<S: Serializer>(table: &Table, serializer: S) -> Result<S::Ok, S::Error> {
    TableV2::serialize(table, serializer)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Box<Table>, D::Error> {
    TableV2::deserialize(deserializer).map(Box::new)
}
