//! The statement that changes the fragmentation, allocation or replication of a table.
//!
//! Invariant: without `partitioning`, at least one option is about the layout.

use crate::syntax::tree::{Name, ObjectKind, PartitionBound, PartitionBy, QualifiedName, StorageOption};

/// `ALTER TABLE table SET (options)`, or `ALTER TABLE table PARTITION BY … [WITH (options)]`
#[derive(Clone, PartialEq, Debug)]
pub struct ChangeLayout {
    pub kind: ObjectKind,
    pub table: QualifiedName,
    pub if_exists: bool,
    pub partitioning: Option<Partitioning>,
    pub options: Vec<StorageOption>,
}

#[derive(Clone, PartialEq, Debug)]
pub enum Partitioning {
    /// `PARTITION BY NONE`
    None,
    /// `PARTITION BY strategy (keys) [(partitions)]`
    By(PartitionBy, Vec<PartitionDefinition>),
}

/// `PARTITION name bound [WITH (options)] [TABLESPACE site]`
#[derive(Clone, PartialEq, Debug)]
pub struct PartitionDefinition {
    pub name: Name,
    pub bound: PartitionBound,
    pub options: Vec<StorageOption>,
    pub tablespace: Option<Name>,
}
