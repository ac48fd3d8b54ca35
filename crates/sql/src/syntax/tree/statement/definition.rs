//! Definitions of schema objects other than tables and functions.
//!
//! Invariant: a list of options keeps its order and its duplicates, so that the caller can report conflicts.

use crate::syntax::tree::{
    ColumnType, Constraint, Expr, IndexElement, Name, Persistence, QualifiedName, Query, RoleName, SettingChange,
    Statement, StorageOption, TableReference, TypeName, UtilityOption,
};
use smol_str::SmolStr;

#[derive(Clone, PartialEq, Debug)]
pub struct CreateIndex {
    pub name: Option<Name>,
    pub unique: bool,
    pub concurrently: bool,
    pub if_not_exists: bool,
    pub table: TableReference,
    pub access_method: Option<Name>,
    pub keys: Vec<IndexElement>,
    pub include: Vec<IndexElement>,
    pub nulls_not_distinct: bool,
    pub options: Vec<StorageOption>,
    pub tablespace: Option<Name>,
    pub filter: Option<Expr>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct CreateView {
    pub name: QualifiedName,
    pub or_replace: bool,
    pub persistence: Persistence,
    pub if_not_exists: bool,
    /// The query may refer to the view itself.
    pub recursive: bool,
    pub columns: Vec<Name>,
    pub options: Vec<StorageOption>,
    pub query: Query,
    pub check_option: Option<CheckOption>,
}

phrases! {
    CheckOption {
        Local = "LOCAL",
        Cascaded = "CASCADED",
    }
}

#[derive(Clone, PartialEq, Debug)]
pub struct CreateSequence {
    pub name: QualifiedName,
    pub persistence: Persistence,
    pub if_not_exists: bool,
    pub options: Vec<SequenceOption>,
}

#[derive(Clone, PartialEq, Debug)]
pub enum SequenceOption {
    As(Box<TypeName>),
    Increment(i64),
    /// `None` for NO MINVALUE.
    MinValue(Option<i64>),
    /// `None` for NO MAXVALUE.
    MaxValue(Option<i64>),
    Start(i64),
    Restart(Option<i64>),
    Cache(i64),
    Cycle(bool),
    /// A column, qualified by its table. `None` for OWNED BY NONE.
    OwnedBy(Option<QualifiedName>),
    /// SEQUENCE NAME, for an identity column.
    Name(QualifiedName),
    /// LOGGED or UNLOGGED, for an identity column.
    Logged(bool),
}

#[derive(Clone, PartialEq, Debug)]
pub struct CreateSchema {
    /// `None` if the schema is named after its owner.
    pub name: Option<Name>,
    pub if_not_exists: bool,
    pub owner: Option<RoleName>,
    pub elements: Vec<Statement>,
}

#[derive(Clone, PartialEq, Debug)]
pub enum DatabaseAction {
    /// `CONNECTION LIMIT` is `connection_limit`, and `SET TABLESPACE` is `tablespace`. DEFAULT is stored as no value.
    Options(Vec<UtilityOption>),
    Setting(Box<SettingChange>),
    RefreshCollationVersion,
}

#[derive(Clone, PartialEq, Debug)]
pub enum TypeDefinition {
    Enum(Vec<SmolStr>),
    Composite(Vec<ColumnType>),
    Range(Vec<StorageOption>),
    /// A base type, or a shell type if there are no options.
    Base(Vec<StorageOption>),
}

#[derive(Clone, PartialEq, Debug)]
pub enum TypeAction {
    AddValue { label: SmolStr, if_not_exists: bool, neighbor: Option<(LabelPlacement, SmolStr)> },
    RenameValue { from: SmolStr, to: SmolStr },
    SetOptions(Vec<StorageOption>),
}

phrases! {
    LabelPlacement {
        Before = "BEFORE",
        After = "AFTER",
    }
}

#[derive(Clone, PartialEq, Debug)]
pub struct CreateDomain {
    pub name: QualifiedName,
    pub ty: TypeName,
    pub collation: Option<QualifiedName>,
    /// Column constraints, including the default.
    pub constraints: Vec<Constraint>,
}

#[derive(Clone, PartialEq, Debug)]
pub enum DomainAction {
    SetDefault(Expr),
    DropDefault,
    SetNotNull,
    DropNotNull,
    AddConstraint(Box<Constraint>),
    DropConstraint { name: Name, if_exists: bool, cascade: bool },
    ValidateConstraint(Name),
}

/// The clauses that CREATE POLICY and ALTER POLICY share.
#[derive(Clone, PartialEq, Debug)]
pub struct Policy {
    pub name: Name,
    pub table: QualifiedName,
    /// Empty without TO.
    pub roles: Vec<RoleName>,
    pub using: Option<Expr>,
    pub check: Option<Expr>,
}

phrases! {
    PolicyCommand {
        All = "ALL",
        Select = "SELECT",
        Insert = "INSERT",
        Update = "UPDATE",
        Delete = "DELETE",
    }
}

#[derive(Clone, PartialEq, Debug)]
pub struct CreateExtension {
    pub name: Name,
    pub if_not_exists: bool,
    pub schema: Option<Name>,
    pub version: Option<SmolStr>,
    pub cascade: bool,
}
