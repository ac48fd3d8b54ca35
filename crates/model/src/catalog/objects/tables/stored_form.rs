//! Decides whether one table can read the stored rows of another, so that a fragment can change its table.
//!
//! A stored row refers to its columns by number, and so do the keys of index entries. Two tables therefore need the
//! same numbers for what they share, and a number that only one of them has must have left nothing in the other's rows.

use crate::{
    Column, ColumnId, HiddenValue, Index, IndexDefinition, IndexId, SkippedNumbers, Table, Value, derived_values,
};
use std::collections::BTreeSet;

impl SkippedNumbers {
    /// Returns true if there are none.
    pub fn is_empty(&self) -> bool {
        self.columns.is_empty() && self.indexes.is_empty()
    }

    /// Adds the numbers of an index and of its hidden columns.
    pub(crate) fn add(&mut self, index: &Index) {
        self.indexes.insert(index.id);
        self.columns.extend(index.hidden.iter().map(|(column, _)| *column));
    }
}

impl Column {
    /// Returns `other` with the name, the default and the constraints of this column.
    pub(crate) fn with_stored_form_of(&self, other: &Column) -> Column {
        Column {
            name: self.name.clone(),
            not_null: self.not_null,
            not_null_name: self.not_null_name.clone(),
            default: self.default.clone(),
            expression: self.expression.clone(),
            generated: self.generated.clone(),
            is_backfilled: self.is_backfilled,
            lifetime: self.lifetime,
            ..other.clone()
        }
    }

    /// Returns true if this column reads the same values from the stored rows of another table as its `source` does.
    fn reads_like(&self, source: &Column) -> bool {
        // A row that lacked such a column would violate its constraint.
        let is_in_all_rows = source.not_null && source.missing.is_null();
        let suits_all_rows = self.hidden && derived_values::is_marker(&self.missing);
        let missing = if is_in_all_rows || suits_all_rows { source.missing.clone() } else { self.missing.clone() };
        (self.hidden || self.name == source.name)
            && self.expression == source.expression
            && have_same_signs(&missing, &source.missing)
            && Column { missing, ..self.clone() } == self.with_stored_form_of(source)
    }
}

/// Returns false if two values differ in the sign of a floating-point number. `==` does not tell 0 from -0.
fn have_same_signs(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Float4(left), Value::Float4(right)) => left.is_sign_negative() == right.is_sign_negative(),
        (Value::Float8(left), Value::Float8(right)) => left.is_sign_negative() == right.is_sign_negative(),
        (Value::Array(left), Value::Array(right)) => left.iter().zip(right).all(|(a, b)| have_same_signs(a, b)),
        _ => true,
    }
}

impl<C: Clone + PartialEq> IndexDefinition<C> {
    /// Returns true if two indexes compute the same entries for a row that satisfies the predicates of both.
    pub fn has_same_entries(&self, other: &Self) -> bool {
        IndexDefinition { predicate: other.predicate.clone(), primary: other.primary, ..self.clone() } == *other
    }
}

impl Index {
    /// Returns a valid index with the same entries and hidden columns.
    pub(crate) fn completed(&self) -> Index {
        Index { invalid: false, removals: None, ..self.clone() }
    }
}

impl Table {
    /// Like [`Index::is_ready`], and also true for a collated order that the build of its owner is filling.
    fn writers_add_entries(&self, index: &Index) -> bool {
        let owner = self.declared_index_id(Some(index.id)).and_then(|id| self.index(id));
        index.is_ready() || owner.is_some_and(|owner| owner.invalid && owner.is_ready())
    }

    /// Returns true if no stored row has a value with this number.
    pub fn has_never_used_column(&self, id: ColumnId) -> bool {
        id.0 >= self.next_column || (self.skipped.columns.contains(&id) && self.position(id).is_none())
    }

    /// Returns true if no entry has this number.
    pub fn has_never_used_index(&self, id: IndexId) -> bool {
        id.0 >= self.next_index || (self.skipped.indexes.contains(&id) && self.index(id).is_none())
    }

    /// Returns true if this table could take the numbers that an index of another table has.
    pub fn has_room_for(&self, index: &Index) -> bool {
        self.has_never_used_index(index.id) && index.hidden.iter().all(|(id, _)| self.has_never_used_column(*id))
    }

    /// Returns an index, followed by its collated order if it has one.
    pub fn with_order<'a>(&'a self, index: &'a Index) -> impl Iterator<Item = &'a Index> {
        std::iter::once(index).chain(self.indexes.iter().filter(move |other| other.is_order_of(Some(index.id))))
    }

    /// Returns the only partition in whose rows an index or a collated order has entries and hidden values.
    pub fn partition_of_index(&self, index: &Index) -> Option<&str> {
        let declared = self.index(self.declared_index_id(Some(index.id))?)?;
        let member = self.partition_member(&declared.name).filter(|member| member.guards > 0)?;
        declared.hidden_column(HiddenValue::Member).map(|_| member.fragment.as_str())
    }

    /// Returns the indexes that `source` must [copy](crate::TableChange::CopyIndex) before its rows can become those of
    /// a new partition of the fragment `parent`, or else of this table. Returns `None` if that would not be enough.
    pub fn indexes_missing_in(&self, source: &Table, parent: Option<usize>) -> Option<Vec<IndexId>> {
        if self.key != source.key || self.has_hidden_key() != source.has_hidden_key() {
            return None;
        }
        let mut missing = vec![];
        let mut absent_columns = BTreeSet::new();
        for index in &self.indexes {
            let is_same = |own: &Index| {
                own.declared().predicate == index.declared().predicate
                    && own.declared().has_same_entries(&index.declared())
                    && Index {
                        name: index.name.clone(),
                        constraint: index.constraint,
                        definition: index.definition.clone(),
                        ..own.clone()
                    } == index.completed()
            };
            if index.invalid && self.preparation.is_some() {
                return None;
            }
            // A running build may never visit the new rows, so they need their entries once writers add theirs. Before
            // that they must have none, because no writer would remove them.
            let needs_entries = self.writers_add_entries(index);
            if needs_entries && source.index(index.id).is_some_and(is_same) {
                continue;
            }
            if !source.has_room_for(index) {
                return None;
            }
            absent_columns.extend(index.hidden.iter().map(|(column, _)| *column));
            let applies = self.partition_of_index(index).is_none_or(|partition| self.is_within(parent, partition));
            if !needs_entries || !applies {
                continue;
            }
            // The build of a copy clears the pending flags. It cannot do that for a collated order, and does not
            // compare the rows of different fragments meanwhile.
            let spans_fragments = index.unique && !source.is_fragment_local(&index.columns);
            if index.hidden_column(HiddenValue::Pending).is_some() && (index.collated.is_some() || spans_fragments) {
                return None;
            }
            missing.push(index.id);
        }
        let row_version = self.row_version_position();
        let is_readable = |(position, column): (usize, &Column)| match source.position(column.id) {
            // No row may get an earlier `xmin`, because a client that asks for the later rows would miss it.
            found if row_version == Some(position) => {
                let own = source.row_version_position().filter(|own| Some(*own) == found);
                own.and_then(|own| source.columns[own].missing.compare(&column.missing))
                    .is_some_and(|order| order.is_le())
            }
            Some(found) => column.reads_like(&source.columns[found]),
            None => absent_columns.contains(&column.id),
        };
        self.columns.iter().enumerate().all(is_readable).then_some(missing)
    }

    /// Adds an index of another table with its numbers, for which this table [has room](Table::has_room_for).
    pub(crate) fn take_numbers_of(&mut self, index: Index, source: &Table) {
        let hidden = index.hidden.iter().filter_map(|(id, _)| source.position(*id));
        for column in hidden.map(|position| &source.columns[position]) {
            self.insert_column(column.clone());
        }
        self.skip_indexes_before(index.id.0 + 1);
        self.skipped.indexes.remove(&index.id);
        let position = self.indexes.iter().position(|other| other.id > index.id).unwrap_or(self.indexes.len());
        self.indexes.insert(position, index);
    }

    /// Adds a hidden column that has its number. Rows are encoded fastest if the columns are in the order of those.
    pub(crate) fn insert_column(&mut self, mut column: Column) {
        while self.position_of(&column.name).is_some() {
            column.name.push('_');
        }
        self.skip_columns_before(column.id.0 + 1);
        self.skipped.columns.remove(&column.id);
        let position = self.columns.iter().rposition(|other| other.id < column.id).map_or(0, |last| last + 1);
        self.columns.insert(position, column);
    }

    /// Raises the number of the next column to `next`, unless it is higher.
    pub(crate) fn skip_columns_before(&mut self, next: u16) {
        self.skipped.columns.extend((self.next_column..next).map(ColumnId));
        self.next_column = self.next_column.max(next);
    }

    /// Raises the number of the next index to `next`, unless it is higher.
    pub(crate) fn skip_indexes_before(&mut self, next: u16) {
        self.skipped.indexes.extend((self.next_index..next).map(IndexId));
        self.next_index = self.next_index.max(next);
    }
}
