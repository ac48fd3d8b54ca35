//! CREATE TABLE with its columns, constraints and partitioning.
//!
//! Invariant: column constraints and table constraints share one type. A column constraint has no list of columns.

use crate::syntax::tree::{
    Execute, Expr, ForeignOption, Identifier, IndexElement, Name, ObjectKind, Persistence, Position, QualifiedName,
    Query, SequenceOption, StorageOption, TypeName,
};

#[derive(Clone, PartialEq, Debug)]
pub struct CreateTable {
    /// `Table`, `MaterializedView` or `Topic`. A materialized view always has a query.
    pub kind: ObjectKind,
    pub name: QualifiedName,
    pub persistence: Persistence,
    pub if_not_exists: bool,
    /// `OF type`
    pub of_type: Option<QualifiedName>,
    pub partition_of: Option<Partition>,
    pub elements: Vec<TableElement>,
    pub inherits: Vec<QualifiedName>,
    pub partition_by: Option<PartitionBy>,
    pub access_method: Option<Name>,
    pub options: Vec<StorageOption>,
    pub on_commit: Option<OnCommit>,
    pub tablespace: Option<Name>,
    /// `OPTIONS (table 'schema.name')`, which adopts an existing table of a site.
    pub site_options: Vec<ForeignOption>,
    pub query: Option<TableQuery>,
}

impl CreateTable {
    pub fn new(kind: ObjectKind, name: QualifiedName, persistence: Persistence) -> Self {
        CreateTable {
            kind,
            name,
            persistence,
            if_not_exists: false,
            of_type: None,
            partition_of: None,
            elements: Vec::new(),
            inherits: Vec::new(),
            partition_by: None,
            access_method: None,
            options: Vec::new(),
            on_commit: None,
            tablespace: None,
            site_options: Vec::new(),
            query: None,
        }
    }
}

/// The AS clause of CREATE TABLE.
#[derive(Clone, PartialEq, Debug)]
pub struct TableQuery {
    pub columns: Vec<Name>,
    pub source: TableSource,
    pub with_data: bool,
}

#[derive(Clone, PartialEq, Debug)]
pub enum TableSource {
    Query(Box<Query>),
    Execute(Execute),
}

phrases! {
    OnCommit {
        PreserveRows = "PRESERVE ROWS",
        DeleteRows = "DELETE ROWS",
        Drop = "DROP",
    }
}

#[derive(Clone, PartialEq, Debug)]
pub enum TableElement {
    Column(Box<ColumnDefinition>),
    Constraint(Box<Constraint>),
    /// Each option is INCLUDING if its flag is true, else EXCLUDING. Later options override earlier ones.
    Like {
        table: QualifiedName,
        options: Vec<(LikeOption, bool)>,
    },
}

phrases! {
    LikeOption {
        Comments = "COMMENTS",
        Compression = "COMPRESSION",
        Constraints = "CONSTRAINTS",
        Defaults = "DEFAULTS",
        Generated = "GENERATED",
        Identity = "IDENTITY",
        Indexes = "INDEXES",
        Statistics = "STATISTICS",
        Storage = "STORAGE",
        All = "ALL",
    }
}

#[derive(Clone, PartialEq, Debug)]
pub struct ColumnDefinition {
    pub name: Identifier,
    /// `None` in a partition or typed table, where the column already has a type.
    pub ty: Option<TypeName>,
    pub compression: Option<Name>,
    pub foreign_options: Vec<ForeignOption>,
    pub collation: Option<QualifiedName>,
    pub constraints: Vec<Constraint>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct Constraint {
    pub name: Option<Name>,
    pub kind: ConstraintKind,
    pub attributes: ConstraintAttributes,
    pub position: Position,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ConstraintAttributes {
    /// Also true if only INITIALLY DEFERRED was written.
    pub deferrable: bool,
    pub initially_deferred: bool,
    pub not_valid: bool,
    pub no_inherit: bool,
}

#[derive(Clone, PartialEq, Debug)]
pub enum ConstraintKind {
    Null,
    NotNull,
    /// The table constraint `NOT NULL column`.
    NotNullColumn(Name),
    Default(Expr),
    Identity(Identity),
    /// `GENERATED ALWAYS AS (…) [STORED | VIRTUAL]`. The expression is immutable, so both kinds are stored.
    Generated(Expr),
    Check(Expr),
    Unique(Box<UniqueKey>),
    PrimaryKey(Box<UniqueKey>),
    Exclude(Box<Exclusion>),
    ForeignKey(Box<ForeignKey>),
}

#[derive(Clone, PartialEq, Debug)]
pub struct Identity {
    /// ALWAYS, as opposed to BY DEFAULT.
    pub always: bool,
    pub options: Vec<SequenceOption>,
}

#[derive(Clone, PartialEq, Debug, Default)]
pub struct UniqueKey {
    pub columns: Vec<Name>,
    /// True if WITHOUT OVERLAPS follows the last column.
    pub without_overlaps: bool,
    pub nulls_not_distinct: bool,
    pub index: IndexParameters,
    /// `USING INDEX name`, which excludes all other fields.
    pub existing_index: Option<Name>,
}

#[derive(Clone, PartialEq, Debug, Default)]
pub struct IndexParameters {
    pub include: Vec<Name>,
    pub options: Vec<StorageOption>,
    pub tablespace: Option<Name>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct Exclusion {
    pub access_method: Option<Name>,
    /// Each key with its operator.
    pub elements: Vec<(IndexElement, QualifiedName)>,
    pub index: IndexParameters,
    pub filter: Option<Expr>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct ForeignKey {
    pub columns: Vec<Name>,
    pub table: QualifiedName,
    /// Empty if the key references the primary key.
    pub referenced_columns: Vec<Name>,
    pub match_full: bool,
    pub on_update: ReferentialAction,
    pub on_delete: ReferentialAction,
    /// The columns after ON DELETE SET NULL or SET DEFAULT.
    pub on_delete_columns: Vec<Name>,
}

phrases! {
    ReferentialAction {
        NoAction = "NO ACTION",
        Restrict = "RESTRICT",
        Cascade = "CASCADE",
        SetNull = "SET NULL",
        SetDefault = "SET DEFAULT",
    }
}

#[derive(Clone, PartialEq, Debug)]
pub struct PartitionBy {
    pub strategy: PartitionStrategy,
    /// The keys have neither a sort order nor options.
    pub keys: Vec<IndexElement>,
}

phrases! {
    PartitionStrategy {
        List = "LIST",
        Range = "RANGE",
        Hash = "HASH",
    }
}

/// A table and a bound: the parent in PARTITION OF, or the partition in ATTACH PARTITION.
#[derive(Clone, PartialEq, Debug)]
pub struct Partition {
    pub table: QualifiedName,
    pub bound: PartitionBound,
}

#[derive(Clone, PartialEq, Debug)]
pub enum PartitionBound {
    List(Vec<Expr>),
    Range { from: Vec<RangeBound>, to: Vec<RangeBound> },
    Hash { modulus: u32, remainder: u32 },
    Default,
}

#[derive(Clone, PartialEq, Debug)]
pub enum RangeBound {
    MinValue,
    MaxValue,
    Value(Expr),
}
