//! The shard keys that Atoll may choose for a table, and the relations between the keys of different tables.

use crate::{Column, ColumnId, ForeignKey, SqlType, Table};

/// The longest first word of a column's name that abbreviates its table, as in `ol_w_id`.
const MAX_ABBREVIATION_LENGTH: usize = 3;

/// Columns by which a table is or could be sharded.
#[derive(Clone, Copy, Debug)]
pub struct ShardKey<'a> {
    /// The table.
    pub table: &'a Table,
    /// The columns, in the order in which they are hashed.
    pub columns: &'a [ColumnId],
}

queries! {
    /// Queries about the choice of shard keys.
    shard_keys: ShardKeys
}

impl<'a> ShardKeys<'a> {
    /// Returns the keys by which Atoll may shard a table, shortest first: the prefixes of its primary key or, if it has
    /// none, of its foreign keys and indexes.
    pub fn candidates(self, table: &'a Table) -> Vec<ShardKey<'a>> {
        if !self.may_choose(table) {
            return vec![];
        }
        let lists: Vec<&[ColumnId]> = if table.has_hidden_key() {
            let foreign_keys = table.foreign_keys.iter().map(|key| &key.columns[..]);
            foreign_keys.chain(table.declared_indexes().map(|index| &index.columns[..])).collect()
        } else {
            vec![&table.key[..]]
        };
        let prefixes = lists.into_iter().flat_map(|list| (1..=list.len()).map(move |length| &list[..length]));
        let mut keys: Vec<ShardKey<'a>> = prefixes.map(|columns| ShardKey { table, columns }).collect();
        keys.retain(|key| self.is_usable(*key) && (key.is_whole() || !key.is_time()));
        keys.sort_by_key(|key| key.columns.len());
        keys
    }

    /// Returns true unless a statement has chosen a table's layout, or relies on it.
    pub fn may_choose(self, table: &'a Table) -> bool {
        let placement = self.catalog.placement();
        (placement.is_unspread(table) || self.catalog.families().member(table).is_some())
            && !table.fragments.are_salted()
            && !self.catalog.materialized.contains_key(&table.id)
            && placement.co_located(table.id) == [table.id]
            && placement.check_may_be_split(table).is_ok()
    }

    /// Returns true if all columns are plain ones whose equal values have equal hashes.
    pub(crate) fn is_usable(self, key: ShardKey<'_>) -> bool {
        let is_plain = |column: &&Column| {
            !column.hidden
                && column.expression.is_none()
                && column.has_stored_equality()
                && self.catalog.collations.is_deterministic(column.collation.as_ref())
        };
        key.definitions().filter(is_plain).count() == key.columns.len()
    }
}

impl<'a> ShardKey<'a> {
    /// Returns true for the table's storage key, of which each value has one row.
    pub fn is_whole(self) -> bool {
        self.columns == self.table.key
    }

    /// Returns true if rows with equal values in the two keys are probably used together, because a foreign key pairs
    /// the columns or because they have matching names.
    pub fn is_related_to(self, other: ShardKey<'_>) -> bool {
        let pairs = || self.definitions().zip(other.definitions());
        if self.table.id == other.table.id
            || self.columns.len() != other.columns.len()
            || !pairs().all(|(a, b)| !a.hidden && !b.hidden && have_equal_hashes(&a.ty, &b.ty))
        {
            return false;
        }
        // Many schemas give all primary keys one name.
        let compares_names =
            !(self.is_whole() && other.is_whole()) && self.table.name.schema() == other.table.name.schema();
        let names_match = |(a, b): (&Column, &Column)| {
            stems(&a.name).any(|stem| stems(&b.name).any(|own| own == stem))
                || (b.name == "id" && names_table(&a.name, other.table))
                || (a.name == "id" && names_table(&b.name, self.table))
        };
        self.references(other) || other.references(self) || (compares_names && pairs().all(names_match))
    }

    fn references(self, parent: ShardKey<'_>) -> bool {
        let has_pairs = |key: &ForeignKey| {
            let is_paired = |pair| key.columns.iter().zip(&key.parent_columns).any(|own| own == pair);
            self.columns.iter().zip(parent.columns).all(is_paired)
        };
        self.table.foreign_keys.iter().any(|key| key.parent == parent.table.id && has_pairs(key))
    }

    /// All new rows of such a key would go to one fragment.
    fn is_time(self) -> bool {
        self.definitions().all(|column| column.ty.is_date_or_timestamp())
    }

    fn definitions(self) -> impl Iterator<Item = &'a Column> {
        self.columns.iter().filter_map(move |id| self.table.columns.iter().find(|column| column.id == *id))
    }
}

fn have_equal_hashes(a: &SqlType, b: &SqlType) -> bool {
    let is_integer = |ty: &SqlType| matches!(ty, SqlType::Int2 | SqlType::Int4 | SqlType::Int8);
    (is_integer(a) && is_integer(b)) || (a.has_text_values() && b.has_text_values()) || a.base() == b.base()
}

/// Returns a column's name with and without the abbreviation of its table. A bare `id` says nothing.
fn stems(name: &str) -> impl Iterator<Item = &str> {
    let words = name.split_once('_').filter(|(first, _)| first.len() <= MAX_ABBREVIATION_LENGTH);
    std::iter::once(name).chain(words.map(|(_, rest)| rest)).filter(|stem| *stem != "id")
}

/// Returns true for a column such as `company_id` and a table such as `company` or `companies`.
fn names_table(column: &str, table: &Table) -> bool {
    let Some(singular) = column.strip_suffix("_id") else { return false };
    let name = table.name.as_str();
    name.strip_prefix(singular).is_some_and(|ending| ["", "s", "es"].contains(&ending))
        || singular.strip_suffix('y').is_some_and(|stem| name.strip_prefix(stem) == Some("ies"))
}
