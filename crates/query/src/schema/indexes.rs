//! Describes the indexes of a stored table for the planner.
//!
//! Invariant: a key serves only what every site of the table compares as SQL does.

use super::computed::{has_other_sort_keys, is_searchable};
use super::tables::{is_exact_composite, needs_embedded_index};
use crate::datums;
use crate::system::definitions::is_embedded;
use atoll_model::{Catalog, CollatedOrder, Column, ColumnId, Fragmentation, HiddenValue, Index, SqlType, Table};
use atoll_sql::algebra::{self, CollatedKey, FragmentKey, Graph, IndexKey, IndexKind, KeySearch};

/// Sets the indexes and the fragment key of a table's translation, which must have all its columns.
pub(super) fn add_indexes(catalog: &Catalog, table: &Table, translated: &mut algebra::Table) {
    let describer = Describer {
        table,
        visible: datums::visible_positions(table),
        width: translated.columns.len(),
        is_embedded: is_embedded(catalog, table),
    };
    let secondary = table
        .valid_indexes()
        .filter(|index| !table.is_hidden_index(index.id))
        .flat_map(|index| [describer.btree(index), describer.inverted(index), describer.graph(index)]);
    translated.indexes = std::iter::once(describer.primary_key()).chain(secondary.flatten()).collect();
    for (index, order) in table.collated_orders().filter(|_| describer.is_embedded) {
        translated.indexes.extend(describer.collated(index, order, &mut translated.computed.collated_keys));
    }
    translated.fragment_key = describer.fragment_key();
}

/// Keeps queries from using the indexes that have sort keys of another version.
pub(super) fn hide_other_sort_keys(table: &Table, translated: &mut algebra::Table) {
    for index in &table.indexes {
        if !has_other_sort_keys(index, &translated.computed) {
            continue;
        }
        let name = index.name.as_str();
        translated.indexes.retain(|own| own.kind == IndexKind::Rows || own.name != name);
        for computed in translated.computed.indexes.iter_mut().filter(|own| own.name == name) {
            computed.member = None;
            computed.keys.iter_mut().for_each(|key| key.search = KeySearch::None);
        }
    }
}

/// Returns true if every site orders the values of a column as SQL does.
pub(crate) fn has_stored_order(column: &Column) -> bool {
    let is_ordered_type = !matches!(column.ty, SqlType::Char(_) | SqlType::Bytea | SqlType::Time(_));
    column.hidden || (datums::is_searchable(&column.ty) && column.has_stored_order() && is_ordered_type)
}

/// Returns true for a column that only embedded sites compare as SQL does.
fn has_embedded_order(column: &Column) -> bool {
    matches!(column.ty, SqlType::Float4 | SqlType::Float8 | SqlType::Bytea | SqlType::Time(_))
        && column.declared.is_none()
}

struct Describer<'a> {
    table: &'a Table,
    /// The position of each column that statements can name.
    visible: Vec<usize>,
    /// The number of columns in the translation. A hidden column's number is that plus its position.
    width: usize,
    is_embedded: bool,
}

impl Describer<'_> {
    fn primary_key(&self) -> algebra::Index {
        let table = self.table;
        let keys: Vec<IndexKey> = table.key.iter().map_while(|id| self.column_key(*id)).collect();
        algebra::Index {
            // A table without a primary key is stored in the order of `ctid`.
            name: table.primary_key.as_deref().unwrap_or("ctid").into(),
            kind: IndexKind::Rows,
            is_unique: keys.len() == table.key.len(),
            keys,
            ..algebra::Index::plain([])
        }
    }

    fn btree(&self, index: &Index) -> Option<algebra::Index> {
        let member = index.hidden_column(HiddenValue::Member);
        let columns = index.columns.get(usize::from(member.is_some())..).filter(|_| index.is_btree())?;
        let key = |id: &ColumnId| self.column_key(*id).or_else(|| self.computed_key(index, *id));
        let keys: Vec<IndexKey> = columns.iter().map_while(key).collect();
        let is_complete = keys.len() == columns.len();
        let covered = if self.is_embedded { self.table.entry_positions(index) } else { Vec::new() };
        Some(algebra::Index {
            id: index.id.0,
            name: index.name.as_str().into(),
            kind: IndexKind::Entries,
            member: member.and_then(|id| self.number(id)),
            is_unique: index.unique && is_complete,
            covered: covered.into_iter().filter_map(|position| self.index_of(position)).collect(),
            tie_order: if self.is_embedded && is_complete { self.tie_order(columns) } else { Vec::new() },
            keys,
        })
    }

    /// Describes a collated order, and adds its keys to `numbered` unless another order has the same.
    fn collated(
        &self,
        index: &Index,
        order: &CollatedOrder,
        numbered: &mut Vec<CollatedKey>,
    ) -> Option<algebra::Index> {
        let table = self.table;
        let owner = order.owner.and_then(|id| table.index(id));
        let member = owner.and_then(|own| own.hidden_column(HiddenValue::Member));
        let columns = order.columns.get(usize::from(member.is_some())..)?;
        let key = |(id, locale): &(ColumnId, Option<String>)| {
            let key = self.column_key(*id).or_else(|| self.computed_key(owner?, *id))?;
            let Some(locale) = locale else { return Some(key) };
            Some(IndexKey { sort_column: self.collated_number(key.column, locale, numbered), is_ordered: true, ..key })
        };
        let keys: Vec<IndexKey> = columns.iter().map_while(key).collect();
        let ids: Vec<ColumnId> = columns.iter().map(|(id, _)| *id).collect();
        let covering = owner.filter(|own| own.covering);
        let mut covered = table.entry_positions(covering.unwrap_or(index));
        if covering.is_none() && !covered.is_empty() {
            let is_decodable = |position: &usize| {
                let column = &table.columns[*position];
                column.ty.has_decodable_keys() && !column.hidden
            };
            covered.extend(ids.iter().filter_map(|id| table.position(*id)).take_while(is_decodable));
        }
        Some(algebra::Index {
            id: index.id.0,
            name: table.declared_index_name(order.owner)?.into(),
            kind: IndexKind::Entries,
            member: member.and_then(|id| self.number(id)),
            is_unique: false,
            covered: covered.into_iter().filter_map(|position| self.index_of(position)).collect(),
            tie_order: if keys.len() == ids.len() { self.tie_order(&ids) } else { Vec::new() },
            keys,
        })
    }

    /// Returns the number of the collation keys of a value. These numbers follow those of the hidden columns.
    fn collated_number(&self, column: usize, locale: &str, numbered: &mut Vec<CollatedKey>) -> usize {
        if let Some(key) = numbered.iter().find(|key| key.column == column && key.locale == locale) {
            return key.number;
        }
        let number = self.width + self.table.columns.len() + numbered.len();
        numbered.push(CollatedKey { number, column, locale: locale.to_owned() });
        number
    }

    fn inverted(&self, index: &Index) -> Option<algebra::Index> {
        let number = self.number(index.hidden_column(HiddenValue::Terms).filter(|_| self.is_embedded)?)?;
        Some(algebra::Index {
            id: index.id.0,
            name: index.name.as_str().into(),
            kind: IndexKind::Inverted,
            keys: vec![IndexKey { is_computed: true, ..IndexKey::plain(number) }],
            ..algebra::Index::plain([])
        })
    }

    fn graph(&self, index: &Index) -> Option<algebra::Index> {
        let vectors = index.vector_index().filter(|_| self.is_embedded && self.table.leaderless().is_none())?;
        let position = self.table.position(vectors.column)?;
        let graph = Graph { distance: vectors.distance, lists: vectors.lists, column: self.index_of(position) };
        Some(algebra::Index {
            id: index.id.0,
            name: index.name.as_str().into(),
            kind: IndexKind::Graph(graph),
            keys: vec![IndexKey { is_computed: true, ..IndexKey::plain(self.width + position) }],
            ..algebra::Index::plain([])
        })
    }

    fn fragment_key(&self) -> FragmentKey {
        let scheme = match &self.table.fragmentation {
            Fragmentation::Derived { direct: false, .. } => return FragmentKey::default(),
            Fragmentation::Nested { root, .. } => &**root,
            flat => flat,
        };
        let columns = scheme.columns().iter().map(|id| self.index_of(self.table.position(*id)?));
        FragmentKey {
            columns: columns.collect::<Option<_>>().unwrap_or_default(),
            is_ordered: matches!(scheme, Fragmentation::List(_) | Fragmentation::Range(_)),
        }
    }

    /// Returns the columns of the primary key that order equal entries. An embedded site appends it to each entry.
    fn tie_order(&self, indexed: &[ColumnId]) -> Vec<usize> {
        let others = self.table.key.iter().filter(|id| !indexed.contains(id));
        others.map_while(|id| self.column_key(*id).filter(|key| key.is_ordered)).map(|key| key.column).collect()
    }

    fn column_key(&self, id: ColumnId) -> Option<IndexKey> {
        let position = self.table.position(id)?;
        let column = &self.table.columns[position];
        let key = IndexKey::plain(self.index_of(position)?);
        if is_exact_composite(column) {
            return (self.is_embedded || !needs_embedded_index(self.table, id)).then_some(key);
        }
        let is_ordered = has_stored_order(column) || (self.is_embedded && has_embedded_order(column));
        let is_exact = self.is_embedded;
        (is_ordered || is_searchable(column)).then_some(IndexKey { is_ordered, is_exact, ..key })
    }

    fn computed_key(&self, index: &Index, id: ColumnId) -> Option<IndexKey> {
        index.hidden.iter().find(|(own, content)| *own == id && matches!(content, HiddenValue::SortKey(_)))?;
        // With NULLS NOT DISTINCT, NULL is stored like a value.
        let is_exact = self.is_embedded && !index.declared().nulls_not_distinct;
        Some(IndexKey { is_computed: true, is_ordered: true, is_exact, ..IndexKey::plain(self.number(id)?) })
    }

    fn index_of(&self, position: usize) -> Option<usize> {
        self.visible.binary_search(&position).ok()
    }

    fn number(&self, hidden: ColumnId) -> Option<usize> {
        Some(self.width + self.table.position(hidden)?)
    }
}
