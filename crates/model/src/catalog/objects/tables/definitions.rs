//! Definitions of tables and their parts in catalog commands. They refer to objects by name because IDs have not been
//! assigned yet.

use crate::{
    CollationRef, DeclaredType, Deferral, ForeignKeyOptions, IndexDefinition, IndexKey, LeaderlessChange, Merge,
    OnReplicaDown, PartitionMember, ReadBalance, ReferentialAction, RelationId, RelationName, Replication,
    SYSTEM_SCHEMA, SequenceTraits, SqlType, Value,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The definition of a new table.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NewTable {
    /// The table's name.
    pub name: RelationName,
    /// The table's columns.
    pub columns: Vec<NewColumn>,
    /// Primary key: constraint name (default `<table>_pkey`) and columns.
    pub primary_key: Option<(Option<String>, Vec<String>)>,
    /// The secondary indexes, which are usually those of UNIQUE constraints.
    pub uniques: Vec<NewIndex>,
    /// CHECK constraints: name (default `<table>_<column>_check`, chosen by the binder) and SQL.
    pub checks: Vec<(String, String)>,
    /// Foreign keys.
    pub foreign_keys: Vec<NewForeignKey>,
    /// The fragmentation scheme.
    pub fragmentation: NewFragmentation,
    /// The sites across which implicit fragments are distributed, or that each hold a replica of an unfragmented table.
    /// Empty means all embedded sites, or the default groups.
    pub sites: Vec<String>,
    /// The number of implicit hash fragments. `None` means one per site in `sites`.
    pub fragments: Option<u32>,
    /// True if the statement leaves the layout to the cluster, so that the table may start unspread instead.
    #[serde(default)]
    pub may_start_unspread: bool,
    /// The number of replicas of each implicit fragment.
    pub replicas: u32,
    /// The replication protocol.
    pub replication: Replication,
    /// True if the statement specifies `replicas` or `replication`, which overrides the cluster's default.
    #[serde(default)]
    pub has_explicit_replication: bool,
    /// Options for the replica groups that are created for the table.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub group: BTreeMap<String, String>,
    /// The policy that selects a replica for reads.
    pub read_balance: ReadBalance,
    /// The behavior of writes while a replica's site is down.
    #[serde(default)]
    pub on_replica_down: OnReplicaDown,
    /// True if fragments are split and merged automatically based on load.
    #[serde(default)]
    pub auto_split: bool,
    /// The result cache TTL in seconds. `None` disables caching for results that read the table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache_ttl: Option<u64>,
    /// The existing external table (`schema.name`) to adopt as the only replica of the only fragment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopted: Option<String>,
    /// The table whose column and index numbers this one takes as far as they match, so that it can be attached to it
    /// or take one of its partitions without a copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub numbered_like: Option<RelationName>,
    /// The regions of the rows.
    #[serde(default, skip_serializing_if = "RegionOptions::is_empty")]
    pub regions: RegionOptions,
}

/// The options `region`, `region_column` and `survive`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionOptions {
    /// What determines the region of a row, unless the statement leaves that open.
    pub source: Option<RegionSource>,
    /// The failure to survive, unless the statement leaves that open.
    pub survive: Option<crate::Survival>,
}

/// What determines the region of a row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RegionSource {
    /// The rows belong to no region.
    None,
    /// All rows belong to this region.
    Fixed(String),
    /// This column names each row's region.
    Column(String),
}

impl RegionOptions {
    /// Returns the options that ask for a locality.
    pub fn of(locality: Option<crate::Locality>) -> Self {
        let survive = locality.as_ref().map(|own| own.survive);
        RegionOptions { source: locality.map(|own| RegionSource::Fixed(own.region)), survive }
    }

    /// Returns true if no option is given.
    pub fn is_empty(&self) -> bool {
        self.source.is_none() && self.survive.is_none()
    }

    /// Returns true if the options put the rows into regions.
    pub fn is_regional(&self) -> bool {
        matches!(self.source, Some(RegionSource::Fixed(_) | RegionSource::Column(_)))
    }
}

/// The fragmentation scheme of a new table.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum NewFragmentation {
    /// No clause. The table is hash-fragmented on its primary key (or hidden key) across the sites.
    Default,
    /// A single fragment with a replica on every site in `sites` (`WITH (sites = …, replication = 'all')`).
    #[serde(rename = "Copies")]
    Replicated,
    /// PARTITION BY LIST (column). Fragments are declared with PARTITION OF.
    List(String),
    /// PARTITION BY RANGE (columns). Fragments are declared with PARTITION OF.
    Range(Vec<String>),
    /// PARTITION BY HASH (columns). Fragments are created implicitly by `WITH (fragments = n)`, or else declared with
    /// PARTITION OF.
    Hash(Vec<String>),
    /// `colocate_with = parent, colocate_on = column`. The column refers to the parent's fragmentation column or
    /// primary key.
    Derived {
        /// The parent.
        parent: RelationName,
        /// The child's column.
        column: String,
    },
}

/// The definition of a new column.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NewColumn {
    /// The collation, unless it is the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub collation: Option<CollationRef>,
    /// The column's name.
    pub name: String,
    /// The type in which sites store the column.
    pub ty: SqlType,
    /// The type in SQL, unless it is `ty`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub declared: Option<DeclaredType>,
    /// NOT NULL.
    pub not_null: bool,
    /// DEFAULT, as SQL.
    pub default: Option<String>,
    /// GENERATED ALWAYS AS (…) STORED, as SQL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expression: Option<String>,
    /// The value for existing rows in ADD COLUMN, which is the evaluated default.
    pub missing: Value,
    /// For an identity or serial column, whether it is GENERATED ALWAYS, and the sequence that it owns.
    pub identity: Option<(bool, NewSequence)>,
    /// How concurrent values are merged, in a leaderless table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub merge: Option<Merge>,
    /// True for the column that holds an expression of a partition key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hidden: bool,
    /// See [`Column::widened_from`](crate::Column::widened_from). A table that has it can become a partition of a
    /// widened table without a rewrite.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub widened_from: Option<SqlType>,
}

impl NewColumn {
    /// Creates a nullable column without a default.
    pub fn new(name: impl Into<String>, ty: SqlType) -> Self {
        NewColumn {
            name: name.into(),
            ty,
            not_null: false,
            default: None,
            expression: None,
            missing: Value::Null,
            declared: None,
            collation: None,
            identity: None,
            merge: None,
            hidden: false,
            widened_from: None,
        }
    }

    /// Creates a NOT NULL column for a system table.
    pub(in crate::catalog) fn required(name: &str, ty: SqlType) -> Self {
        NewColumn { not_null: true, ..NewColumn::new(name, ty) }
    }
}

impl NewTable {
    /// Creates a table definition with the given columns and default settings.
    pub fn new(name: impl Into<RelationName>, columns: Vec<NewColumn>) -> Self {
        NewTable {
            name: name.into(),
            columns,
            primary_key: None,
            uniques: vec![],
            checks: vec![],
            foreign_keys: vec![],
            fragmentation: NewFragmentation::Default,
            sites: vec![],
            fragments: None,
            may_start_unspread: false,
            replicas: 1,
            replication: Replication::All,
            has_explicit_replication: false,
            group: BTreeMap::new(),
            read_balance: ReadBalance::RoundRobin,
            on_replica_down: OnReplicaDown::default(),
            auto_split: false,
            cache_ttl: None,
            adopted: None,
            numbered_like: None,
            regions: RegionOptions::default(),
        }
    }

    /// Creates the definition of a system table.
    pub(in crate::catalog) fn system_table(name: RelationName, columns: Vec<NewColumn>, key: &[&str]) -> Self {
        // The prefix keeps the constraint name from colliding with a table name.
        let key_name = name.replacen(SYSTEM_SCHEMA, &format!("{SYSTEM_SCHEMA}key_"), 1);
        let key = key.iter().map(|&name| name.to_owned()).collect();
        NewTable { primary_key: Some((Some(key_name), key)), ..NewTable::new(name, columns) }
    }
}

/// The definition of a new index.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NewIndex {
    /// The index's name. Defaults to `<table>_<columns>_idx` (or `_key`), with a number appended if that is taken.
    pub name: Option<String>,
    /// The indexed columns.
    pub columns: Vec<String>,
    /// UNIQUE.
    pub unique: bool,
    /// True if the index implements a constraint.
    pub constraint: bool,
    /// The declaration, unless `columns` and `unique` say it all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub definition: Option<Box<IndexDefinition<String>>>,
    /// True if the index starts out [invalid](crate::Index::invalid), and later transactions build it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub concurrently: bool,
    /// True if sites can [derive](crate::derived_values) the hidden values of the existing rows, so that a blocking
    /// build need not store them. For a partition's own index, the caller must have examined the guards.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_derivable: bool,
    /// The [locale](crate::Index::case_locale) that sites need for that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub case_locale: Option<String>,
}

impl NewIndex {
    /// Creates a non-unique index with a generated name.
    pub fn new(columns: Vec<String>) -> Self {
        NewIndex {
            name: None,
            columns,
            unique: false,
            constraint: false,
            definition: None,
            concurrently: false,
            is_derivable: false,
            case_locale: None,
        }
    }

    /// Creates the command's form of a declaration.
    pub fn declare(name: Option<String>, definition: IndexDefinition<String>, constraint: bool) -> Self {
        let columns: Vec<String> = definition.keys.iter().filter_map(IndexKey::column).cloned().collect();
        let unique = definition.unique;
        let definition = (definition != IndexDefinition::plain(&columns, unique)).then(|| Box::new(definition));
        NewIndex { name, unique, constraint, definition, ..NewIndex::new(columns) }
    }

    /// Returns the declaration.
    pub fn declared(&self) -> IndexDefinition<String> {
        self.definition.as_deref().cloned().unwrap_or_else(|| IndexDefinition::plain(&self.columns, self.unique))
    }
}

/// The definition of a new foreign key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NewForeignKey {
    /// The constraint's name. Defaults to `<table>_<columns>_fkey`.
    pub name: Option<String>,
    /// The child's columns.
    pub columns: Vec<String>,
    /// The parent's name.
    pub parent: RelationName,
    /// The parent's columns. Empty means its primary key.
    pub parent_columns: Vec<String>,
    /// Further clauses.
    pub options: ForeignKeyOptions,
    /// ON DELETE
    pub on_delete: ReferentialAction,
    /// ON UPDATE
    pub on_update: ReferentialAction,
    /// DEFERRABLE
    pub deferral: Deferral,
}

impl NewForeignKey {
    /// Creates a foreign key that references the parent's primary key, with a generated name and no actions.
    pub fn new(columns: Vec<String>, parent: RelationName) -> Self {
        NewForeignKey {
            name: None,
            columns,
            parent,
            parent_columns: vec![],
            options: ForeignKeyOptions::default(),
            on_delete: ReferentialAction::NoAction,
            on_update: ReferentialAction::NoAction,
            deferral: Deferral::Never,
        }
    }
}

/// The definition of a new sequence.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NewSequence {
    /// The sequence's name.
    pub name: RelationName,
    /// First value.
    pub start: i64,
    /// The step between consecutive values.
    pub increment: i64,
    /// Minimum value.
    pub min: i64,
    /// Maximum value.
    pub max: i64,
    /// True if the sequence wraps around when it reaches its limit.
    pub cycle: bool,
    /// Further declared properties.
    pub traits: SequenceTraits,
}

/// The definition of a declared fragment.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NewFragment {
    /// The fragment's name.
    pub name: String,
    /// The fragment's bounds. List and range values have the type of the fragmentation column.
    pub bounds: crate::FragmentBounds,
    /// The sites of its replicas. If empty, they are chosen round-robin from the table's `sites`.
    pub sites: Vec<String>,
    /// The existing external table (`schema.name`) to adopt as the fragment's only replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopted: Option<String>,
    /// The fragment of which this is a partition, unless it is one of the table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
    /// The key by which the fragment is partitioned itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<NewFragmentation>,
    /// The region of the fragment.
    #[serde(default, skip_serializing_if = "RegionOptions::is_empty")]
    pub regions: RegionOptions,
}

impl NewFragment {
    /// Defines a direct partition of a table, without subpartitions.
    pub fn new(name: &str, bounds: crate::FragmentBounds, sites: Vec<String>) -> Self {
        let regions = RegionOptions::default();
        NewFragment { name: name.to_owned(), bounds, sites, adopted: None, parent: None, key: None, regions }
    }
}

/// The definition of a table's [`Shadows`](crate::Shadows). It refers to shadow columns by their final names.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NewShadows {
    /// The columns. Only their names, types and collations count.
    pub columns: Vec<NewColumn>,
    /// The indexes, which must have names.
    pub indexes: Vec<NewIndex>,
    /// The foreign keys that the shadow values must satisfy.
    pub foreign_keys: Vec<NewForeignKey>,
    /// See [`crate::Shadows::inputs`].
    pub inputs: Vec<String>,
}

/// A change of a table's [`Shadows`](crate::Shadows).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ShadowStep {
    /// Adds shadow columns, with invalid indexes and NOT VALID foreign keys.
    Declare(NewShadows),
    /// Makes the index of the outdated rows valid. It needs no build, because there are none yet.
    Track,
    /// Makes shadow columns visible. No row may be outdated.
    Publish {
        /// The new columns, and the new types of the replaced ones.
        columns: Vec<NewColumn>,
        /// The visible indexes that are replaced too. Their hidden counterparts must be valid.
        indexes: Vec<String>,
        /// True if the step takes the place of a rewrite. Otherwise it adds a column with a constant value.
        is_rewrite: bool,
    },
}

/// An ALTER TABLE action.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum TableChange {
    /// ADD COLUMN
    AddColumn(NewColumn),
    /// DROP COLUMN. Fails for primary key and fragmentation columns.
    DropColumn {
        /// The column's name.
        name: String,
        /// True if the foreign keys that reference the column are dropped too.
        cascade: bool,
    },

    /// Gives the column with the same name a type that has the same stored values, or a wider integer type.
    SetType(NewColumn),
    /// ALTER COLUMN DROP EXPRESSION
    DropExpression(String),
    /// ALTER COLUMN SET GENERATED
    SetIdentity {
        /// The identity column.
        column: String,
        /// ALWAYS, rather than BY DEFAULT.
        always: bool,
    },
    /// Records whether all rows are known to satisfy a CHECK constraint or foreign key.
    SetValid {
        /// The constraint's name.
        name: String,
        /// False for NOT VALID.
        valid: bool,
    },
    /// ADD UNIQUE USING INDEX. The named index becomes a constraint.
    PromoteIndex(String),
    /// Ends the current phase of an index's concurrent build.
    AdvanceIndex(crate::IndexId),
    /// Changes the hidden parts of an online schema change.
    Preparation(crate::PreparationStep),
    /// Changes the shadow columns of an online schema change.
    Shadows(ShadowStep),
    /// Changes the target fragments of an online schema change.
    Rekey(crate::RekeyStep),
    /// Ends the first phase like `AdvanceIndex`, but makes no row pending if sorted entries can fill the index.
    MaintainIndex {
        /// The index.
        index: crate::IndexId,
        /// True if sites can [derive](crate::derived_values) its hidden values.
        is_derivable: bool,
        /// The [locale](crate::Index::case_locale) that they need for that.
        case_locale: Option<String>,
    },
    /// Replaces the entry table of a global index with an empty one. `None` stands for the primary key.
    RebuildGlobalIndex(Option<crate::IndexId>),
    /// Completes or invalidates the entry table with this ID.
    SetGlobalIndexState(RelationId, crate::GlobalIndexState),
    /// ALTER CONSTRAINT
    SetDeferral {
        /// The foreign key's name.
        name: String,
        /// The time at which it is checked.
        deferral: Deferral,
    },
    /// Replaces the table's storage parameters.
    SetParameters(Vec<(String, String)>),
    /// Replaces the storage parameters of an index.
    SetIndexParameters {
        /// The index's name.
        index: String,
        /// The names and values.
        parameters: Vec<(String, String)>,
    },
    /// Assigns an index or constraint to one declared fragment.
    AddPartitionMember(PartitionMember),
    /// RENAME TO
    Rename(String),
    /// ALTER COLUMN SET/DROP DEFAULT
    SetDefault {
        /// The column.
        column: String,
        /// The default expression as SQL, or `None` to drop it.
        default: Option<String>,
    },
    /// ALTER COLUMN SET/DROP NOT NULL. For SET, the caller must have validated the existing rows.
    SetNotNull {
        /// The column.
        column: String,
        /// True for SET, false for DROP.
        not_null: bool,
    },
    /// SET (on_replica_down = …)
    SetOnReplicaDown(OnReplicaDown),
    /// SET (auto_split = …)
    SetAutoSplit(bool),
    /// SET (cache_ttl = …), in seconds
    SetCacheTtl(Option<u64>),
    /// Sets leaderless options, such as `SET (write_quorum = …)`.
    SetLeaderless(LeaderlessChange),
    /// ADD CONSTRAINT … CHECK. The caller must have validated the existing rows.
    AddCheck {
        /// The constraint's name.
        name: String,
        /// The expression, as SQL.
        expression: String,
    },
    /// ADD CONSTRAINT … FOREIGN KEY. The caller must have validated the existing rows.
    AddForeignKey(NewForeignKey),
    /// DROP CONSTRAINT (check, unique, foreign key).
    DropConstraint {
        /// The constraint's name.
        name: String,
    },
    /// ALTER SEQUENCE … OWNED BY. Dropping the column then drops the sequence.
    OwnSequence {
        /// The column.
        column: String,
        /// The sequence.
        sequence: RelationName,
    },
    /// ALTER COLUMN ADD GENERATED … AS IDENTITY
    AddIdentity {
        /// The column.
        column: String,
        /// ALWAYS, rather than BY DEFAULT.
        always: bool,
        /// The column's sequence.
        sequence: NewSequence,
    },
    /// Names the NOT NULL constraint of a column.
    NameNotNull {
        /// The column.
        column: String,
        /// The name of the constraint.
        name: String,
    },
    /// ALTER COLUMN SET EXPRESSION, after the rows have been rewritten.
    SetExpression {
        /// The generated column.
        column: String,
        /// The expression, as SQL.
        expression: String,
    },
    /// Adds the hidden column that stores `xmin`. The existing rows have this value.
    AddRowVersion(u32),
    /// Drops a declared fragment. The caller must validate the foreign keys that reference the table.
    DetachFragment(String),
    /// Adds an index or a collated order of another table, with the same numbers. It is valid, so the caller must
    /// build it.
    CopyIndex {
        /// The other table.
        from: RelationName,
        /// The index.
        index: crate::IndexId,
    },
    /// Makes the next columns and indexes take numbers that another table has not used either.
    SkipNumbersOf(RelationName),
    /// Declares the index with this name that a [transfer](crate::Transfer) has carried, and makes it valid.
    DeclareIndex(String, Box<NewIndex>),
    /// Replaces the properties.
    SetProperties(TableProperties),
    /// Gives an index or the primary key a collated order, in place of any that it has.
    SetCollatedOrder {
        /// The layout.
        order: crate::CollatedOrder,
        /// True if the order is invalid until a concurrent build has finished.
        concurrently: bool,
    },
    /// Drops an index that is not unique. Another one takes its name, and with it its comments and its partition.
    ReplaceIndex {
        /// The index that is dropped.
        old: crate::IndexId,
        /// The index that is renamed.
        new: crate::IndexId,
    },
    /// Gives the index with this name a new ID and new hidden columns, which the caller must fill.
    RenewIndex(String),
    /// Gives a partition the OID of the table or partition that it has replaced.
    SetPartitionOid {
        /// The partition's name.
        fragment: String,
        /// The OID, which no other relation has any more.
        oid: u32,
    },
    /// Sets the order in which a partition lists the columns.
    SetColumnOrder {
        /// The partition's name.
        fragment: String,
        /// The names of all visible columns, each once.
        columns: Vec<String>,
    },
    /// SET (ttl_column = …). The name is empty for RESET.
    SetExpiryColumn(String),
    /// SET (ttl_interval = …)
    SetLifetime(crate::Lifetime),
}

/// The properties of a table that only DDL and the system catalogs use.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TableProperties {
    /// The index that CLUSTER ON has named.
    pub clustered_index: Option<String>,
    /// The CHECK constraints with NO INHERIT.
    pub no_inherit: Vec<String>,
    /// The composite type that defines the columns of a typed table.
    pub of_type: Option<RelationId>,
    /// The names of the INCLUDE columns of the primary key under which the rows are stored.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub key_include: Vec<String>,
}
