//! The subcommands of ALTER TABLE, which other kinds of relations share.
//!
//! Invariant: as in PostgreSQL, the parser does not check that a subcommand suits the kind of relation.

use crate::syntax::tree::{
    ColumnDefinition, Constraint, ConstraintAttributes, Expr, ForeignOptionChange, Identifier, Identity, Name,
    ObjectKind, Partition, QualifiedName, RoleName, SequenceOption, StorageOption, TableReference, TypeName,
};

#[derive(Clone, PartialEq, Debug)]
pub struct AlterTable {
    pub kind: ObjectKind,
    pub table: TableReference,
    pub if_exists: bool,
    pub actions: Vec<TableAction>,
}

/// The flag `cascade` of ADD and ALTER is only for the attributes of a composite type.
#[derive(Clone, PartialEq, Debug)]
pub enum TableAction {
    AddColumn {
        column: Box<ColumnDefinition>,
        if_not_exists: bool,
        cascade: bool,
    },
    DropColumn {
        name: Name,
        if_exists: bool,
        cascade: bool,
    },
    AlterColumn {
        name: Identifier,
        action: Box<ColumnAction>,
        cascade: bool,
    },
    /// `ALTER COLUMN number SET STATISTICS target`, for an expression of an index.
    SetKeyStatistics {
        number: i32,
        target: i32,
    },
    AddConstraint(Box<Constraint>),
    AlterConstraint {
        name: Name,
        attributes: ConstraintAttributes,
    },
    ValidateConstraint(Name),
    DropConstraint {
        name: Name,
        if_exists: bool,
        cascade: bool,
    },
    OwnerTo(RoleName),
    SetOptions(Vec<StorageOption>),
    ResetOptions(Vec<StorageOption>),
    SetTablespace(Name),
    SetAccessMethod(Name),
    ClusterOn(Name),
    Toggle(TableToggle),
    SetTrigger {
        mode: FiringMode,
        triggers: TriggerSelection,
    },
    SetRule {
        mode: FiringMode,
        name: Name,
    },
    Inherit(QualifiedName),
    NoInherit(QualifiedName),
    OfType(QualifiedName),
    /// `REPLICA IDENTITY USING INDEX name`
    ReplicaIdentityIndex(Name),
    ForeignOptions(Vec<ForeignOptionChange>),
    AttachPartition(Box<Partition>),
    /// ALTER INDEX … ATTACH PARTITION
    AttachIndex(QualifiedName),
    DetachPartition {
        name: QualifiedName,
        mode: Option<DetachMode>,
    },
}

phrases! {
    /// A subcommand without arguments.
    TableToggle {
        SetLogged = "SET LOGGED",
        SetUnlogged = "SET UNLOGGED",
        SetWithoutCluster = "SET WITHOUT CLUSTER",
        SetWithoutOids = "SET WITHOUT OIDS",
        NotOf = "NOT OF",
        EnableRowSecurity = "ENABLE ROW LEVEL SECURITY",
        DisableRowSecurity = "DISABLE ROW LEVEL SECURITY",
        ForceRowSecurity = "FORCE ROW LEVEL SECURITY",
        NoForceRowSecurity = "NO FORCE ROW LEVEL SECURITY",
        ReplicaIdentityDefault = "REPLICA IDENTITY DEFAULT",
        ReplicaIdentityFull = "REPLICA IDENTITY FULL",
        ReplicaIdentityNothing = "REPLICA IDENTITY NOTHING",
    }
}

phrases! {
    FiringMode {
        Always = "ENABLE ALWAYS",
        Replica = "ENABLE REPLICA",
        Enabled = "ENABLE",
        Disabled = "DISABLE",
    }
}

#[derive(Clone, PartialEq, Debug)]
pub enum TriggerSelection {
    Named(Name),
    All,
    User,
}

phrases! {
    DetachMode {
        Concurrently = "CONCURRENTLY",
        Finalize = "FINALIZE",
    }
}

#[derive(Clone, PartialEq, Debug)]
pub enum ColumnAction {
    SetType { ty: Box<TypeName>, collation: Option<QualifiedName>, using: Option<Box<Expr>> },
    SetDefault(Expr),
    DropDefault,
    SetNotNull,
    DropNotNull,
    SetExpression(Expr),
    DropExpression { if_exists: bool },
    AddIdentity(Identity),
    AlterIdentity(Vec<IdentityChange>),
    DropIdentity { if_exists: bool },
    SetStatistics(i32),
    SetOptions(Vec<StorageOption>),
    ResetOptions(Vec<StorageOption>),
    SetStorage(Name),
    SetCompression(Name),
    ForeignOptions(Vec<ForeignOptionChange>),
}

#[derive(Clone, PartialEq, Debug)]
pub enum IdentityChange {
    /// SET GENERATED ALWAYS or BY DEFAULT.
    Generated { always: bool },
    /// RESTART, or SET with another option.
    Sequence(SequenceOption),
}
