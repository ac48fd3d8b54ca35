//! Table definitions: columns, keys, constraints, and the three independent settings of fragmentation, allocation and
//! replication.

use crate::{
    Check, CollatedOrder, CollationRef, ColumnId, DeclaredType, ForeignKey, FragmentBounds, FragmentId, Fragmentation,
    Fragments, GlobalIndex, HiddenValue, IndexDefinition, IndexId, LeaderlessOptions, OnReplicaDown, PartitionMember,
    ReadBalance, RelationId, RelationName, RepartitionState, Replication, SORT_KEY_VERSION, SqlType, StoredComparison,
    Value,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Range;

/// The name of the table in which a site stores logged changes. The catalog does not have it.
pub const OUTBOX_NAME: &str = "change log";

/// The system table that holds the changes that replication slots have yet to confirm. It exists while they need it.
pub const CHANGE_STREAM_TABLE: &str = "atoll.change_stream";

/// Name of the hidden key column of a table without a primary key.
pub const ROW_ID_COLUMN: &str = "atoll_row_id";

/// The start of the name of the hidden column that stores `xmin`.
pub(crate) const ROW_VERSION_COLUMN: &str = "atoll_row_version";

/// A table.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Table {
    /// The table's ID.
    pub id: RelationId,
    /// The table's name.
    pub name: RelationName,
    /// Live columns in order. A row holds one value for each.
    pub columns: Vec<Column>,
    /// The next column ID.
    pub next_column: u16,
    /// The next index ID.
    pub next_index: u16,
    /// The earlier IDs that are still free.
    #[serde(default, skip_serializing_if = "SkippedNumbers::is_empty")]
    pub skipped: SkippedNumbers,
    /// The first of the tables from which LIKE or DETACH PARTITION has derived this one. It may no longer exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub numbered_like: Option<RelationId>,
    /// The columns that determine the storage order of rows: the primary key, or the hidden column [`ROW_ID_COLUMN`].
    pub key: Vec<ColumnId>,
    /// The name of the primary key constraint, or `None` if the table is keyed by the hidden column.
    pub primary_key: Option<String>,
    /// Secondary indexes, including those of unique constraints, and [collated orders](Index::collated).
    pub indexes: Vec<Index>,
    /// The indexes that also have an entry table.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub global_indexes: Vec<GlobalIndex>,
    /// CHECK constraints.
    pub checks: Vec<Check>,
    /// The foreign keys in which this table is the referencing table.
    pub foreign_keys: Vec<ForeignKey>,
    /// The indexes and constraints that apply to only one fragment.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub partition_members: Vec<PartitionMember>,
    /// The partitions that have their own order of columns.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub column_orders: Vec<ColumnOrder>,
    /// The fragmentation scheme.
    pub fragmentation: Fragmentation,
    /// The fragments, in the order of declaration.
    pub fragments: Fragments,
    /// The replication protocol.
    pub replication: Replication,
    /// The policy that selects a replica for reads.
    pub read_balance: ReadBalance,
    /// The behavior of writes while a replica's site is down.
    #[serde(default)]
    pub on_replica_down: OnReplicaDown,
    /// The state of fragment splits and merges.
    #[serde(default, skip_serializing_if = "RepartitionState::is_unused")]
    #[serde(rename = "splitting")]
    pub repartitioning: RepartitionState,
    /// The schema change that is being prepared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preparation: Option<Box<crate::Preparation>>,
    /// The columns that this change is filling.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shadows: Option<Box<crate::Shadows>>,
}

/// The numbers that a table has skipped. Unlike the number of a dropped column or index, such a number has no stored
/// values or entries, so the table may still take it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedNumbers {
    /// The numbers of columns.
    pub columns: BTreeSet<ColumnId>,
    /// The numbers of indexes.
    pub indexes: BTreeSet<IndexId>,
}

/// A column.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Column {
    /// The column's ID, which is never reused within the table.
    pub id: ColumnId,
    /// The column's name.
    pub name: String,
    /// The type in which sites store the column.
    pub ty: SqlType,
    /// The type in SQL, unless it is `ty`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub declared: Option<DeclaredType>,
    /// NOT NULL.
    pub not_null: bool,
    /// The name of the NOT NULL constraint, if it was given one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_null_name: Option<String>,
    /// DEFAULT, as SQL.
    pub default: Option<String>,
    /// The value for rows written before the column was added. This is the default at that time, evaluated once.
    pub missing: Value,
    /// The collation, unless it is the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub collation: Option<CollationRef>,
    /// GENERATED ALWAYS AS (…) STORED, as SQL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expression: Option<String>,
    /// Identity or serial.
    pub generated: Option<Generated>,
    /// True for an internal column: [`ROW_ID_COLUMN`], the row version, or [that of an index](Index::hidden).
    pub hidden: bool,
    /// The narrower integer type that the column had at first, unless the table has been rewritten since. It determines
    /// the coding of the column in keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub widened_from: Option<SqlType>,
    /// True if the column was a [shadow column](crate::Shadows). Snapshots from before its publication lack its values.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_backfilled: bool,
    /// Present if rows expire by this column.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lifetime: Option<crate::Lifetime>,
}

impl Column {
    /// Creates a visible, nullable column without a default.
    pub fn new(id: ColumnId, name: impl Into<String>, ty: SqlType) -> Self {
        Column {
            id,
            name: name.into(),
            ty,
            not_null: false,
            not_null_name: None,
            default: None,
            missing: Value::Null,
            collation: None,
            declared: None,
            expression: None,
            generated: None,
            hidden: false,
            widened_from: None,
            is_backfilled: false,
            lifetime: None,
        }
    }

    /// Returns true if the column's type [holds object IDs](crate::TypeRef::holds_object_ids).
    pub fn holds_object_ids(&self) -> bool {
        self.declared.is_some_and(|declared| declared.ty.holds_object_ids())
    }

    /// Returns true if the column's type [holds `bpchar` values](DeclaredType::holds_bpchar).
    pub fn holds_bpchar(&self) -> bool {
        self.declared.is_some_and(|declared| declared.holds_bpchar())
    }

    /// Like [`Column::holds_bpchar`], but false for an array.
    pub fn is_bpchar(&self) -> bool {
        self.declared.is_some_and(|declared| declared.holds_bpchar() && !declared.ty.array)
    }

    /// Returns true for a column of type `text`, `varchar` or `char(n)`, or of a domain over one of them.
    pub(crate) fn is_plain_string(&self) -> bool {
        matches!(self.ty, SqlType::Text | SqlType::Varchar(_) | SqlType::Char(_)) && self.has_stored_order()
    }

    /// Returns `text` or `text[]`, whichever can hold the names for the column's object IDs.
    pub fn type_of_names(&self) -> SqlType {
        use SqlType::{Exact, Text};
        let is_array = self.declared.is_some_and(|declared| declared.ty.array);
        if is_array { Exact(crate::ExactType::Array(Box::new(Text))) } else { Text }
    }

    /// Returns false if the declared type has equal values that are stored differently.
    pub fn has_stored_equality(&self) -> bool {
        self.declared.is_none_or(|declared| declared.comparison != StoredComparison::Nothing)
    }

    /// Returns false if the declared type orders its values differently than the stored type.
    pub fn has_stored_order(&self) -> bool {
        self.declared.is_none_or(|declared| declared.comparison == StoredComparison::Order)
    }

    /// Returns the expression of a partition key, if this is the hidden column that holds its values.
    pub fn key_expression(&self) -> Option<&str> {
        self.expression.as_deref().filter(|_| self.hidden)
    }
}

/// The sequence that generates a column's values when none is specified.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Generated {
    /// `serial`, or `GENERATED BY DEFAULT AS IDENTITY`.
    ByDefault(RelationId),
    /// `GENERATED ALWAYS AS IDENTITY`.
    Always(RelationId),
}

/// The order in which a partition lists its columns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ColumnOrder {
    /// The name of the partition.
    pub fragment: String,
    /// The first columns, including any that have been dropped. Those that were added later follow them.
    pub columns: Vec<ColumnId>,
}

/// A secondary index. Its entries are stored in the same fragment as the rows that they point to.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Index {
    /// The index's ID within the table, starting at 1.
    pub id: IndexId,
    /// The index's name.
    pub name: String,
    /// The columns of the stored B-tree, if there is one. [`Index::declared`] has the keys as they were declared.
    pub columns: Vec<ColumnId>,
    /// True if values must be unique across the whole *table*, not just one fragment. NULLs are distinct.
    pub unique: bool,
    /// True if the index was created by a constraint rather than by CREATE INDEX.
    pub constraint: bool,
    /// The declaration, unless `columns` and `unique` say it all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub definition: Option<Box<IndexDefinition>>,
    /// The columns that are computed for the index.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hidden: Vec<(ColumnId, HiddenValue)>,
    /// True until a concurrent build has finished. Such an index may lack rows, so nothing reads it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub invalid: bool,
    /// Set while sorted entries are merged into an invalid index. Writers maintain it, and record the entries that they
    /// remove under this number, which no index has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removals: Option<IndexId>,
    /// True if the entries have the values of the indexed and included columns.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub covering: bool,
    /// Set if this is not a declared index, but the second B-tree of one or of the primary key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub collated: Option<Box<CollatedOrder>>,
    /// The [`SORT_KEY_VERSION`] with which the hidden columns are computed. It matters only if they use a collation.
    #[serde(default = "first_version", skip_serializing_if = "is_first_version")]
    pub sort_key_version: u32,
    /// The locale by which sites map the case of strings without COLLATE, when they [derive](crate::derived_values) the
    /// hidden values. It is set together with the markers. `None` maps case like `C.UTF-8`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub case_locale: Option<String>,
}

/// Returns the version of the sort keys in an index whose stored definition has none.
fn first_version() -> u32 {
    1
}

fn is_first_version(version: &u32) -> bool {
    *version == first_version()
}

impl Index {
    /// Creates a non-unique index.
    pub fn new(id: IndexId, name: impl Into<String>, columns: Vec<ColumnId>) -> Self {
        let (unique, constraint, definition, hidden, invalid, covering, collated) = Default::default();
        Index {
            id,
            name: name.into(),
            columns,
            unique,
            constraint,
            definition,
            hidden,
            invalid,
            removals: None,
            covering,
            collated,
            sort_key_version: SORT_KEY_VERSION,
            case_locale: None,
        }
    }
}

impl Table {
    /// Creates a table that has no key, constraints or fragments yet.
    pub fn new(id: RelationId, name: RelationName, columns: Vec<Column>) -> Self {
        Table {
            id,
            name,
            next_column: columns.iter().map(|column| column.id.0).max().unwrap_or(0).saturating_add(1),
            columns,
            next_index: 1,
            skipped: SkippedNumbers::default(),
            numbered_like: None,
            key: vec![],
            primary_key: None,
            indexes: vec![],
            global_indexes: vec![],
            checks: vec![],
            foreign_keys: vec![],
            partition_members: vec![],
            column_orders: vec![],
            fragmentation: Fragmentation::None,
            fragments: Fragments::default(),
            replication: Replication::All,
            read_balance: ReadBalance::RoundRobin,
            on_replica_down: OnReplicaDown::default(),
            repartitioning: RepartitionState::default(),
            preparation: None,
            shadows: None,
        }
    }

    /// Returns the position of a fragment, given its ID or a [stored ID](Table::stored_id).
    pub fn fragment_position(&self, fragment: FragmentId) -> Option<usize> {
        let fragment = self.fragment_id(fragment);
        self.fragments.iter().position(|f| f.id == fragment)
    }

    /// Returns the position of a column among the live columns.
    pub fn position(&self, id: ColumnId) -> Option<usize> {
        self.columns.iter().position(|c| c.id == id)
    }

    /// Returns the position of the column with this name.
    pub fn position_of(&self, name: &str) -> Option<usize> {
        self.columns.iter().position(|c| c.name == name)
    }

    /// Returns the positions of the key columns, in key order.
    pub fn key_positions(&self) -> Vec<usize> {
        self.key.iter().filter_map(|id| self.position(*id)).collect()
    }

    /// Extracts the key of a row.
    pub fn key_of(&self, row: &[Value]) -> Vec<Value> {
        self.key_positions().into_iter().map(|p| row[p].clone()).collect()
    }

    /// Returns the position of the hidden column that stores `xmin`. A table gets it when a statement first reads that.
    pub fn row_version_position(&self) -> Option<usize> {
        self.columns.iter().position(|column| column.hidden && column.name.starts_with(ROW_VERSION_COLUMN))
    }

    /// Returns the column by which rows expire, and their lifetime.
    pub fn expiry(&self) -> Option<(&Column, crate::Lifetime)> {
        self.columns.iter().filter(|column| !column.hidden).find_map(|column| Some((column, column.lifetime?)))
    }

    /// Returns true if the table has no primary key and is keyed by the hidden column.
    pub fn has_hidden_key(&self) -> bool {
        self.primary_key.is_none()
    }

    /// Looks up an index by ID.
    pub fn index(&self, id: IndexId) -> Option<&Index> {
        self.indexes.iter().find(|i| i.id == id)
    }

    /// Returns true if the two definitions differ only in the placement and handling of replicas.
    pub fn eq_ignoring_replicas(&self, other: &Table) -> bool {
        let ids = |t: &Table| t.fragments.iter().map(|f| f.id).collect::<Vec<_>>();
        let without_replicas = |t: &Table| Table {
            fragments: Fragments::default(),
            repartitioning: RepartitionState::default(),
            on_replica_down: OnReplicaDown::default(),
            ..t.clone()
        };
        ids(self) == ids(other) && without_replicas(self) == without_replicas(other)
    }

    /// Returns true if rows with equal values in `columns` are always in the same fragment, so that uniqueness can be
    /// checked locally.
    pub fn is_fragment_local(&self, columns: &[ColumnId]) -> bool {
        if self.fragments.are_salted() && !self.key.iter().all(|c| columns.contains(c)) {
            return false;
        }
        self.fragments.len() == 1 || self.fragmentation.columns().iter().all(|column| columns.contains(column))
    }

    /// Looks up an index or constraint that applies to only one fragment.
    pub fn partition_member(&self, name: &str) -> Option<&PartitionMember> {
        self.partition_members.iter().find(|member| member.name == name)
    }

    /// Returns true if this name is that of the primary key of the table, or of one of its partitions. A partition
    /// that inherits a primary key has no other, so its own counts as a unique constraint.
    pub fn is_primary_key(&self, name: &str) -> bool {
        let Some(member) = self.partition_member(name) else {
            return self.primary_key.as_deref() == Some(name)
                || self.indexes.iter().any(|index| index.name == name && index.is_primary());
        };
        if !member.is_primary || !self.primary_key_columns().is_empty() {
            return false;
        }
        let parent = self.fragments.position_of(&member.fragment).and_then(|own| self.fragments.parent(own));
        !self.partition_members.iter().any(|other| other.is_primary && self.is_within(parent, &other.fragment))
    }

    /// Returns the indexes and constraints whose guards depend on the siblings of a default partition.
    pub fn default_partition_members(&self) -> impl Iterator<Item = &PartitionMember> {
        let guarded = self.partition_members.iter().filter(|member| member.guards > 0);
        guarded.filter(move |member| self.is_in_default_partition(&member.fragment))
    }

    /// Returns true if the fragment with this name is a default partition, or is under one.
    pub fn is_in_default_partition(&self, fragment: &str) -> bool {
        let is_default = |position: usize| *self.fragments[position].bounds.own() == FragmentBounds::Default;
        self.fragments.position_of(fragment).is_some_and(|own| self.fragments.ancestors(own).any(is_default))
    }

    /// Returns the positions of the only fragments to which a constraint applies, or `None` if it applies to all.
    pub fn constrained_fragments(&self, constraint: &str) -> Option<Range<usize>> {
        let member = self.partition_member(constraint)?;
        Some(self.fragments.subtree(self.fragments.position_of(&member.fragment)?))
    }

    /// Returns true if an index or constraint applies to all rows of a fragment, or else of the table.
    pub fn applies_to(&self, member: &str, fragment: Option<usize>) -> bool {
        self.partition_member(member).is_none_or(|member| self.is_within(fragment, &member.fragment))
    }

    /// Returns true if a fragment has the name `ancestor`, or is under the one that has it.
    pub fn is_within(&self, fragment: Option<usize>, ancestor: &str) -> bool {
        fragment.is_some_and(|own| self.fragments.ancestors(own).any(|at| self.fragments[at].name == ancestor))
    }

    /// Returns the names of the primary key and the secondary indexes.
    pub fn index_names(&self) -> impl Iterator<Item = &String> {
        self.primary_key.iter().chain(self.declared_indexes().map(|index| &index.name))
    }

    /// Returns the names of the unique keys that a foreign key to these columns can use.
    pub fn keys_on<'a>(&'a self, columns: &'a [ColumnId]) -> impl Iterator<Item = &'a String> {
        let unique = self.valid_indexes().filter(|index| index.unique).map(|index| {
            let declared =
                |id: &ColumnId| *columns.iter().find(|own| index.sort_key_of(**own) == Some(*id)).unwrap_or(id);
            (&index.name, index.columns.iter().map(declared).collect())
        });
        let deferrable = self.indexes.iter().filter_map(|index| Some((&index.name, self.immediate_key(index)?)));
        let keys = self.primary_key.iter().map(|name| (name, self.key.clone())).chain(unique).chain(deferrable);
        keys.filter(|(_, key)| key.len() == columns.len() && key.iter().all(|column| columns.contains(column)))
            .map(|(name, _)| name)
    }

    /// Returns the table's leaderless options, or `None` if it is not leaderless.
    pub fn leaderless(&self) -> Option<&LeaderlessOptions> {
        match &self.replication {
            Replication::Leaderless(options) => Some(options),
            Replication::All | Replication::Quorum | Replication::Global => None,
        }
    }

    pub(crate) fn leaderless_mut(&mut self) -> Option<&mut LeaderlessOptions> {
        match &mut self.replication {
            Replication::Leaderless(options) => Some(options),
            Replication::All | Replication::Quorum | Replication::Global => None,
        }
    }

    /// Returns true if a column has a [key expression](Column::key_expression).
    pub fn has_key_expressions(&self) -> bool {
        self.columns.iter().any(|column| column.key_expression().is_some())
    }
}
