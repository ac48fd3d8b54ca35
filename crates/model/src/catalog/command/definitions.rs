//! What commands say of tables and their parts: all by name, as no ids are given out yet.

use crate::catalog::{Deferral, OnReplicaDown, ReadBalance, ReferentialAction, Replication, SYSTEM_SCHEMA};
use crate::{SqlType, Value};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A table to be made.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NewTable {
    /// Its name.
    pub name: String,
    /// Its columns.
    pub columns: Vec<NewColumn>,
    /// Primary key: constraint name (default `<table>_pkey`) and columns.
    pub primary_key: Option<(Option<String>, Vec<String>)>,
    /// UNIQUE constraints.
    pub uniques: Vec<NewIndex>,
    /// CHECK constraints: name (default `<table>_<column>_check`, chosen by the binder) and SQL.
    pub checks: Vec<(String, String)>,
    /// Foreign keys.
    pub foreign_keys: Vec<NewForeignKey>,
    /// How rows are split.
    pub fragmentation: NewFragmentation,
    /// Sites over which implicit fragments are spread, or at which every fragment has a copy; empty: all embedded sites.
    pub sites: Vec<String>,
    /// Number of implicit hash fragments; `None`: one for each site in `sites`.
    pub fragments: Option<u32>,
    /// Copies of each implicit fragment.
    pub replicas: u32,
    /// How copies agree.
    pub replication: Replication,
    /// Options of the replica groups that are made for it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub group: BTreeMap<String, String>,
    /// Which copy is read.
    pub read_balance: ReadBalance,
    /// What becomes of a write while a copy's site is down.
    #[serde(default)]
    pub on_replica_down: OnReplicaDown,
    /// Its fragments are split and merged by their load.
    #[serde(default)]
    pub auto_split: bool,
    /// For how many seconds answers are kept that have read it, at most; `None`: none are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache_ttl: Option<u64>,
    /// Its one fragment is this table, `schema.name`, which is there already at its one site.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopted: Option<String>,
}

/// How a new table's rows are split.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum NewFragmentation {
    /// No clause: hash on the primary key (or hidden key) over the sites.
    Default,
    /// One fragment, of which every site in `sites` holds a full copy (`WITH (sites = …, replication = 'all')`).
    Copies,
    /// PARTITION BY LIST (column): fragments are declared by PARTITION OF.
    List(String),
    /// PARTITION BY RANGE (columns): as above.
    Range(Vec<String>),
    /// PARTITION BY HASH (columns): `WITH (fragments = n)` implicit, without it declared by PARTITION OF.
    Hash(Vec<String>),
    /// `colocate_with = parent, colocate_on = column`; the parent's column is the one that its own fragmentation or key is on.
    Derived {
        /// The parent.
        parent: String,
        /// The child's column.
        column: String,
    },
}

/// A column to be made.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NewColumn {
    /// Its name.
    pub name: String,
    /// Its type.
    pub ty: SqlType,
    /// NOT NULL.
    pub not_null: bool,
    /// DEFAULT, as SQL.
    pub default: Option<String>,
    /// Value for rows that are there already (ADD COLUMN): the default, evaluated.
    pub missing: Value,
    /// An owned sequence: (whether GENERATED ALWAYS, the sequence).
    pub identity: Option<(bool, NewSequence)>,
    /// How concurrent values are merged, in a leaderless table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub merge: Option<crate::Merge>,
}

impl NewColumn {
    /// One of a table that the system keeps.
    pub(in crate::catalog) fn required(name: &str, ty: SqlType) -> Self {
        let (name, missing) = (name.to_owned(), Value::Null);
        NewColumn { name, ty, not_null: true, default: None, missing, identity: None, merge: None }
    }
}

impl NewTable {
    /// One with these columns, and nothing else said of it.
    pub fn new(name: impl Into<String>, columns: Vec<NewColumn>) -> Self {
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
            replicas: 1,
            replication: Replication::All,
            group: BTreeMap::new(),
            read_balance: ReadBalance::RoundRobin,
            on_replica_down: OnReplicaDown::default(),
            auto_split: false,
            cache_ttl: None,
            adopted: None,
        }
    }

    /// One that the system keeps.
    pub(in crate::catalog) fn kept(name: String, columns: Vec<NewColumn>, key: &[&str]) -> Self {
        // No table has such a name.
        let key_name = name.replacen(SYSTEM_SCHEMA, &format!("{SYSTEM_SCHEMA}key_"), 1);
        let key = key.iter().map(|&name| name.to_owned()).collect();
        NewTable { primary_key: Some((Some(key_name), key)), ..NewTable::new(name, columns) }
    }
}

/// An index to be made.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NewIndex {
    /// Its name; `None`: `<table>_<columns>_idx` (or `_key`), made unique with a number.
    pub name: Option<String>,
    /// Its columns.
    pub columns: Vec<String>,
    /// UNIQUE.
    pub unique: bool,
    /// Made by a constraint.
    pub constraint: bool,
}

/// A foreign key to be made.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NewForeignKey {
    /// Its name; `None`: `<table>_<columns>_fkey`.
    pub name: Option<String>,
    /// The child's columns.
    pub columns: Vec<String>,
    /// The parent's name.
    pub parent: String,
    /// The parent's columns; empty: its primary key.
    pub parent_columns: Vec<String>,
    /// ON DELETE
    pub on_delete: ReferentialAction,
    /// ON UPDATE
    pub on_update: ReferentialAction,
    /// DEFERRABLE
    pub deferral: Deferral,
}

/// A sequence to be made.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NewSequence {
    /// Its name.
    pub name: String,
    /// First value.
    pub start: i64,
    /// Distance between values.
    pub increment: i64,
    /// Least value.
    pub min: i64,
    /// Greatest value.
    pub max: i64,
    /// Whether it starts anew.
    pub cycle: bool,
}

/// A fragment to be declared.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NewFragment {
    /// Its name.
    pub name: String,
    /// Which rows belong to it. List and range values are of the fragmentation column's type.
    pub bounds: crate::FragmentBounds,
    /// The sites of its copies; empty: the table's `sites` in turn.
    pub sites: Vec<String>,
    /// Its copy is this table, `schema.name`, which is there already at its one site.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopted: Option<String>,
}

/// What ALTER TABLE changes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum TableChange {
    /// ADD COLUMN
    AddColumn(NewColumn),
    /// DROP COLUMN: refused for keys and fragmentation columns.
    DropColumn {
        /// Its name.
        name: String,
        /// Drops views, indexes and constraints that use it as well.
        cascade: bool,
    },
    /// RENAME COLUMN
    RenameColumn {
        /// The old name.
        from: String,
        /// The new name.
        to: String,
    },
    /// RENAME TO
    Rename(String),
    /// ALTER COLUMN SET/DROP DEFAULT
    SetDefault {
        /// The column.
        column: String,
        /// SQL, or none.
        default: Option<String>,
    },
    /// ALTER COLUMN SET/DROP NOT NULL; whoever issues SET has checked the rows.
    SetNotNull {
        /// The column.
        column: String,
        /// Set or drop.
        not_null: bool,
    },
    /// SET (on_replica_down = …)
    SetOnReplicaDown(OnReplicaDown),
    /// SET (auto_split = …)
    SetAutoSplit(bool),
    /// SET (cache_ttl = …), in seconds
    SetCacheTtl(Option<u64>),
    /// `SET (write_quorum = …)` and its like.
    SetLeaderless(crate::LeaderlessChange),
    /// ADD CONSTRAINT … CHECK; whoever issues it has checked the rows.
    AddCheck {
        /// Its name.
        name: String,
        /// SQL.
        expression: String,
    },
    /// ADD CONSTRAINT … FOREIGN KEY; whoever issues it has checked the rows.
    AddForeignKey(NewForeignKey),
    /// DROP CONSTRAINT (check, unique, foreign key).
    DropConstraint {
        /// Its name.
        name: String,
    },
    /// ALTER SEQUENCE … OWNED BY a column: it is dropped with that.
    OwnSequence {
        /// The column.
        column: String,
        /// The sequence.
        sequence: String,
    },
    /// ALTER COLUMN ADD GENERATED … AS IDENTITY
    AddIdentity {
        /// The column.
        column: String,
        /// ALWAYS, rather than BY DEFAULT.
        always: bool,
        /// Its sequence.
        sequence: NewSequence,
    },
}
