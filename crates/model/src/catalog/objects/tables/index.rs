//! Relates the stored indexes of a table to their declarations.

use crate::{
    CollatedOrder, CollationRef, ColumnId, Deferral, FragmentBounds, Fragmentation, HiddenValue, Index,
    IndexDefinition, IndexId, IndexKey, KeyEncoding, KeySource, NewIndex, SqlType, Table, Value,
};
use std::borrow::Cow;
use std::ops::Range;

impl Index {
    /// Returns the declaration.
    pub fn declared(&self) -> Cow<'_, IndexDefinition> {
        let plain = || Cow::Owned(IndexDefinition::plain(&self.columns, self.unique));
        self.definition.as_deref().map_or_else(plain, Cow::Borrowed)
    }

    /// Returns the SQL of the key expressions, and then that of the predicate.
    pub fn expressions(&self) -> impl Iterator<Item = &String> {
        self.definition.as_deref().into_iter().flat_map(|definition| {
            let keys = definition.keys.iter().filter_map(|key| match &key.source {
                KeySource::Expression { text, .. } => Some(text),
                KeySource::Column(_) => None,
            });
            keys.chain(&definition.predicate)
        })
    }

    /// Like [`Index::expressions`], with mutable access.
    pub fn expressions_mut(&mut self) -> impl Iterator<Item = &mut String> {
        self.definition.as_deref_mut().into_iter().flat_map(|definition| {
            let keys = definition.keys.iter_mut().filter_map(|key| match &mut key.source {
                KeySource::Expression { text, .. } => Some(text),
                KeySource::Column(_) => None,
            });
            keys.chain(&mut definition.predicate)
        })
    }

    /// Returns the hidden column with the given content.
    pub fn hidden_column(&self, content: HiddenValue) -> Option<ColumnId> {
        self.hidden.iter().find(|(_, own)| *own == content).map(|(column, _)| *column)
    }

    /// Returns true if every site stores a B-tree for the index.
    pub fn is_btree(&self) -> bool {
        !self.columns.is_empty()
    }

    /// Returns true if writers add their rows to the index. They do not in the first phase of a concurrent build.
    pub fn is_ready(&self) -> bool {
        !self.invalid || self.removals.is_some() || self.hidden_column(HiddenValue::Pending).is_some()
    }

    /// Returns true if a row of `table` has no entries, and gets none until a concurrent build updates it.
    pub fn is_pending(&self, table: &Table, row: &[Value]) -> bool {
        let flag = || table.position(self.hidden_column(HiddenValue::Pending)?);
        self.invalid && self.removals.is_none() && flag().is_none_or(|position| !row[position].is_null())
    }

    /// Returns true if this is the collated order of an index, or of the primary key if `owner` is `None`.
    pub fn is_order_of(&self, owner: Option<IndexId>) -> bool {
        self.collated.as_ref().is_some_and(|order| order.owner == owner)
    }

    /// Returns false for a collated order whose entries this release cannot compute.
    pub fn is_maintained(&self) -> bool {
        self.collated.as_ref().is_none_or(|order| order.is_current())
    }

    /// Returns true if the index is the primary key of a table that has a hidden key.
    pub fn is_primary(&self) -> bool {
        self.definition.as_ref().is_some_and(|definition| definition.primary)
    }

    /// Makes the index that of the table's primary key.
    pub(crate) fn declare_primary(&mut self) {
        self.definition = Some(Box::new(IndexDefinition { primary: true, ..self.declared().into_owned() }));
    }

    pub(crate) fn needs_format_12(&self) -> bool {
        let is_new_class = |class: &str| class.starts_with("halfvec_") || class.starts_with("sparsevec_");
        let is_new = |own: &IndexDefinition| {
            own.without_overlaps
                || own.keys.iter().any(|key| key.encoding.needs_format_12())
                || own.keys.iter().filter_map(|key| key.operator_class.as_deref()).any(is_new_class)
        };
        self.collated.is_some() || self.global_parameter().is_some() || self.definition.as_deref().is_some_and(is_new)
    }

    pub(crate) fn needs_format_9(&self) -> bool {
        self.invalid || self.covering || self.is_primary()
    }
}

impl Table {
    /// Returns true if the sites may store keys under an index number.
    pub fn uses_index_number(&self, id: IndexId) -> bool {
        self.indexes.iter().any(|index| index.id == id || index.removals == Some(id))
    }

    /// Returns the secondary indexes that have all their rows.
    pub fn valid_indexes(&self) -> impl Iterator<Item = &Index> {
        self.indexes.iter().filter(|index| !index.invalid)
    }

    /// Returns the positions of the fragments whose rows can have entries in an index.
    pub fn indexed_fragments(&self, index: &Index) -> Range<usize> {
        self.guarded_fragments(index).unwrap_or(0..self.fragments.len())
    }

    /// Returns the positions of the fragments of the partition that owns an index, if its guards are *exact*: they hold
    /// for no row of another partition, including one that is attached later.
    pub fn guarded_fragments(&self, index: &Index) -> Option<Range<usize>> {
        let member = self.partition_member(&index.name)?;
        let partition = self.fragments.position_of(&member.fragment)?;
        // The guards of a default partition change with its siblings.
        let is_exact = self.satisfied_guards(index, partition) > 0 && !self.is_in_default_partition(&member.fragment);
        is_exact.then(|| self.fragments.subtree(partition))
    }

    /// Returns the number of an index's guards if all rows of a fragment are known to satisfy them, and otherwise 0.
    ///
    /// That stays true for a default partition, because its guards are renewed together with its siblings.
    pub fn satisfied_guards(&self, index: &Index, fragment: usize) -> usize {
        let Some(member) = self.partition_member(&index.name) else { return 0 };
        let Some(partition) = self.fragments.position_of(&member.fragment) else { return 0 };
        let are_satisfied = self.fragments.subtree(partition).contains(&fragment)
            && !self.fragments.are_salted()
            && self.fragments.ancestors(partition).all(|position| self.guards_match_placement(position));
        if are_satisfied { member.guards } else { 0 }
    }

    /// Returns true if SQL is known to compare the key of a partition with its bounds as the placement of rows does.
    fn guards_match_placement(&self, partition: usize) -> bool {
        let key = self.partition_key(self.fragments.parent(partition));
        let bounds = self.fragments[partition].bounds.own();
        let is_list = match bounds {
            FragmentBounds::List(_) => true,
            FragmentBounds::Range { .. } => false,
            FragmentBounds::Default => matches!(key, Fragmentation::List(_)),
            _ => return false,
        };
        self.key_positions_of(key).into_iter().map(|position| &self.columns[position]).all(|column| {
            // An expression or a declared type can have a collation, or values, that the column does not record.
            let is_plain = !column.hidden && column.declared.is_none();
            let compares_alike = match &column.ty {
                // The catalog rejects a list key whose collation is nondeterministic, and a range key that follows the
                // locale of its database.
                SqlType::Text | SqlType::Varchar(_) if is_plain => {
                    is_list || column.collation.as_ref().is_none_or(is_c_collation)
                }
                // An earlier release has placed `bpchar` expressions with their trailing spaces, which guards ignore.
                SqlType::Text if column.hidden && *bounds == FragmentBounds::Default => false,
                // The database's collation can order strings differently, but is deterministic.
                SqlType::Text | SqlType::Varchar(_) => is_list && column.collation.is_none(),
                SqlType::Bool | SqlType::Uuid => true,
                other if matches!(other.base(), SqlType::Numeric(_) | SqlType::Time(_)) => is_plain,
                other => other.integer_limits().is_some() || other.is_date_or_timestamp(),
            };
            compares_alike && column.has_stored_order()
        })
    }

    /// Returns the positions of the columns that a covering index stores in the payloads of its entries.
    pub fn payload_positions(&self, index: &Index) -> Vec<usize> {
        // Merging the versions of a leaderless row maintains only the keys of entries.
        let Some(definition) = index.definition.as_ref().filter(|_| index.covering && self.leaderless().is_none())
        else {
            return Vec::new();
        };
        definition.columns().chain(&index.columns).chain(&self.key).filter_map(|id| self.position(*id)).collect()
    }

    /// Returns the positions of the columns that an embedded site can read from the entries of a B-tree alone. Unless
    /// there are none, they include the primary key.
    pub fn entry_positions(&self, index: &Index) -> Vec<usize> {
        let mut positions = self.payload_positions(index);
        let is_decodable = |position: &usize| self.columns[*position].ty.has_decodable_keys();
        let key = self.key_positions();
        if positions.is_empty() && key.iter().all(is_decodable) {
            positions.extend(index.columns.iter().filter_map(|id| self.position(*id)).take_while(is_decodable));
            positions.extend(key);
        }
        positions
    }

    /// Returns the columns of the declared primary key, which may be deferrable or WITHOUT OVERLAPS.
    pub fn primary_key_columns(&self) -> Vec<ColumnId> {
        match self.indexes.iter().find(|index| index.is_primary()) {
            Some(index) => index.declared().keys.iter().filter_map(IndexKey::column).copied().collect(),
            None if self.has_hidden_key() => vec![],
            None => self.key.clone(),
        }
    }

    /// Returns the secondary indexes that statements can name. If storage does not compare the values of the primary
    /// key as SQL does, one more index enforces that key, and has its name.
    pub fn declared_indexes(&self) -> impl Iterator<Item = &Index> {
        self.indexes.iter().filter(|index| {
            index.collated.is_none()
                && self.primary_key.as_ref() != Some(&index.name)
                && !self.is_hidden_index(index.id)
        })
    }

    /// Returns the columns of a unique constraint that has hidden columns only because it is DEFERRABLE INITIALLY
    /// IMMEDIATE.
    pub(crate) fn immediate_key(&self, index: &Index) -> Option<Vec<ColumnId>> {
        let definition = index.definition.as_ref().filter(|own| own.unique && own.deferral == Deferral::Immediate)?;
        let is_plain = !index.invalid && !definition.nulls_not_distinct && definition.predicate.is_none();
        let column = |key: &IndexKey| {
            let column = &self.columns[self.position(*key.column()?)?];
            (is_plain && column.has_stored_equality() && key.encoding != KeyEncoding::CollationKey).then_some(column.id)
        };
        definition.keys.iter().map(column).collect()
    }

    /// Returns the collated orders that scans at embedded sites can read.
    pub fn collated_orders(&self) -> impl Iterator<Item = (&Index, &CollatedOrder)> {
        let orders = self.valid_indexes().filter_map(|index| Some((index, index.collated.as_deref()?)));
        orders.filter(|(_, order)| order.is_current())
    }

    /// Returns the owner of a collated order, and any other index as it is. `None` stands for the primary key.
    pub fn declared_index_id(&self, index: Option<IndexId>) -> Option<IndexId> {
        let order = index.and_then(|id| self.index(id)?.collated.as_ref());
        order.map_or(index, |order| order.owner)
    }

    /// Returns the name under which users know an index. `None` stands for the primary key.
    pub fn declared_index_name(&self, index: Option<IndexId>) -> Option<&str> {
        match self.declared_index_id(index) {
            Some(id) => self.index(id).map(|index| index.name.as_str()),
            None => self.primary_key.as_deref(),
        }
    }

    /// Removes the collated orders that satisfy a condition, and their hidden columns.
    pub(crate) fn remove_orders(&mut self, condition: impl Fn(&Index, &CollatedOrder) -> bool) {
        let is_removed = |index: &Index| index.collated.as_deref().is_some_and(|order| condition(index, order));
        for index in self.indexes.extract_if(.., |index| is_removed(index)) {
            self.columns.retain(|column| index.hidden.iter().all(|(id, _)| *id != column.id));
        }
    }

    /// Removes an index, its hidden columns and its collated order.
    pub fn take_index(&mut self, name: &str) -> Option<Index> {
        let position = self.indexes.iter().position(|index| index.name == name)?;
        let index = self.indexes.remove(position);
        self.columns.retain(|column| index.hidden.iter().all(|(id, _)| *id != column.id));
        self.remove_orders(|_, order| order.owner == Some(index.id));
        Some(index)
    }

    /// Returns the definition that creates one of the table's indexes again.
    pub fn new_index(&self, index: &Index) -> NewIndex {
        let name = |id: &ColumnId| self.position(*id).map(|at| self.columns[at].name.clone()).unwrap_or_default();
        NewIndex::declare(Some(index.name.clone()), index.declared().map_columns(name), index.constraint)
    }

    /// Returns true if the table has generated columns, or indexes with hidden columns.
    pub fn has_computed_columns(&self) -> bool {
        self.indexes.iter().any(|index| !index.hidden.is_empty())
            || self.columns.iter().any(|column| column.expression.is_some())
    }
}

fn is_c_collation(collation: &CollationRef) -> bool {
    matches!(collation, CollationRef::BuiltIn(name) if name == "C" || name == "POSIX")
}
