//! CREATE INDEX, and the layout of an index's B-tree and hidden columns.
//!
//! Invariant: each hidden column other than the row ID belongs to exactly one index.

use super::columns::check_indexable;
use super::relatives::Relatives;
use crate::catalog::apply::errors::{
    duplicate_constraint_error, missing_key_column_error, prerequisite_error, take_number,
};
use crate::catalog::objects::tables::vector_index::vector_class;
use crate::catalog::objects::{limits, names};
use crate::{
    Catalog, CollatedOrder, Collations, Column, ColumnId, Error, ErrorKind, Fragment, HiddenValue, Index,
    IndexDefinition, IndexId, KeyEncoding, KeySource, NamedObject, NewIndex, RelationId, RelationName, RelationNames,
    Result, SiteEngine, Table, Value, VectorFormat, choose_name, derived_values,
};
use std::collections::BTreeSet;
use std::sync::Arc;

/// CREATE INDEX
pub(crate) fn create_index(catalog: &mut Catalog, table: &RelationName, index: &NewIndex) -> Result<()> {
    let before = catalog.table_named(table)?;
    let mut table = Table::clone(&before);
    add_index(&mut catalog.names, &mut table, index)?;
    Relatives::of(catalog, &table).renumber_new_index(&before, &mut table)?;
    if index.is_derivable {
        mark_rows_for_new_index(catalog, &mut table, index.case_locale.as_deref());
    }
    catalog.tables.insert(table.id, Arc::new(table));
    Ok(())
}

/// Gives all rows [markers](derived_values::marker) for the last index of a table, if they can have them. No row has
/// the hidden columns of that index yet.
fn mark_rows_for_new_index(catalog: &Catalog, table: &mut Table, case_locale: Option<&str>) {
    let relatives = Relatives::of(catalog, table);
    // An equal index of a relative may store its values, and could then not take over these rows.
    let can_mark = table.indexes.last().is_some_and(|index| {
        !index.invalid && derived_values::can_mark_rows(table, index) && !relatives.have_index(index.id)
    });
    if !can_mark || !catalog.sites.has_only_embedded_replicas(table) || !table.target_fragments().is_empty() {
        return;
    }
    let Some(index) = table.indexes.last_mut() else { return };
    index.case_locale = case_locale.map(str::to_owned);
    for (id, content) in &index.hidden {
        for column in table.columns.iter_mut().filter(|column| column.id == *id) {
            column.missing = derived_values::marker(*content).unwrap_or(Value::Null);
        }
    }
}

/// Adds a secondary index, a unique constraint or an exclusion constraint.
pub(super) fn add_index(names: &mut RelationNames, table: &mut Table, new: &NewIndex) -> Result<()> {
    limits::check(
        "indexes on a table",
        table.indexes.iter().filter(|index| index.collated.is_none()).count(),
        limits::MAX_INDEXES,
    )?;
    let declared = new.declared();
    let definition = resolve_columns(table, new, &declared)?;
    if definition.primary {
        declare_primary_key(table, &definition)?;
    }
    let name = new.name.clone().unwrap_or_else(|| {
        let label = match new.constraint {
            true if declared.primary => return names.choose(&table.name, "", "pkey"),
            true if !declared.is_declared_unique() && declared.is_exclusion() => "excl",
            true => "key",
            false => "idx",
        };
        let is_taken = |name: &str| {
            names.contains_key(&table.name.sibling(name)) || (new.constraint && table.has_constraint(name))
        };
        choose_name(&table.name, &column_names(&declared), label, is_taken)
    });
    if new.constraint && table.has_constraint(&name) && !names.contains_key(&table.name.sibling(&name)) {
        return Err(duplicate_constraint_error(table, &name));
    }
    register_index_name(names, table, &name)?;
    lay_out(table, &name, definition, new.constraint)?;
    if let Some(index) = table.indexes.last_mut() {
        index.invalid = new.concurrently;
    }
    Ok(())
}

/// Ends the first phase of a concurrent build. An index gets a number for its removals if embedded sites can compute
/// all its entries from the stored rows. So do its collated orders.
pub(super) fn maintain_index(
    catalog: &Catalog,
    table: &mut Table,
    id: IndexId,
    is_derivable: bool,
    case_locale: Option<&str>,
) -> Result<()> {
    let Some(index) = table.index(id).filter(|index| !index.is_ready()) else { return Ok(()) };
    let has_entries = index.is_btree() || index.collated.is_some();
    let relatives = Relatives::of(catalog, table);
    // The values get other columns, so the index would no longer have the numbers of its equal in a relative.
    let derives_values = is_derivable && derived_values::can_mark_rows(table, index) && !relatives.have_index(id);
    let is_stored =
        (derives_values || (has_entries && index.hidden.is_empty())) && catalog.sites.has_only_embedded_replicas(table);
    // See `check_unfinished_unique_indexes`.
    if !is_stored || (index.unique && table.fragments.iter().any(has_several_replicas)) {
        return advance_index(catalog, table, id);
    }
    if derives_values {
        mark_all_rows(table, id, case_locale, &relatives)?;
    }
    relatives.skip_indexes(table);
    for index in table.indexes.iter_mut().filter(|own| own.id == id || own.is_order_of(Some(id))) {
        index.removals = Some(IndexId(take_number(&mut table.next_index, "index")?));
    }
    Ok(())
}

/// Gives all rows [markers](derived_values::marker) for the hidden values of an index. That takes new columns, because
/// the rows that were updated since the index was declared may have stored NULL in the present ones.
fn mark_all_rows(table: &mut Table, id: IndexId, case_locale: Option<&str>, relatives: &Relatives) -> Result<()> {
    let position = table.indexes.iter().position(|index| index.id == id).ok_or_else(dropped_index_error)?;
    let mut index = table.indexes[position].clone();
    index.case_locale = case_locale.map(str::to_owned);
    for (old, content) in std::mem::take(&mut index.hidden) {
        table.columns.retain(|column| column.id != old);
        relatives.skip_columns(table);
        let new = add_hidden_column(table, &mut index, content)?;
        for column in table.columns.iter_mut().filter(|column| column.id == new) {
            column.missing = derived_values::marker(content).unwrap_or(Value::Null);
        }
        let orders = table.indexes.iter_mut().filter_map(|other| other.collated.as_deref_mut());
        let ordered = orders.flat_map(|order| &mut order.columns).map(|(column, _)| column);
        for column in index.columns.iter_mut().chain(ordered).filter(|column| **column == old) {
            *column = new;
        }
    }
    table.indexes[position] = index;
    Ok(())
}

fn has_several_replicas(fragment: &Fragment) -> bool {
    fragment.all_replicas().count() > 1
}

/// Keeps the rows of a table from being backfilled while sorted entries are merged into a unique index. They can have
/// duplicates, which a new replica would reject, and a stale one would mistake for outdated rows.
pub(crate) fn check_unfinished_unique_indexes(catalog: &Catalog, before: &Catalog) -> Result<()> {
    for (id, table) in catalog.tables.updated_since(&before.tables) {
        let Some(old) = before.tables.get(id) else { continue };
        let Err(error) = check_may_copy_rows(table) else { continue };
        // A rekey begins only after its statement has merged all entries.
        let starts_repartition =
            old.target_fragments().is_empty() && !table.target_fragments().is_empty() && table.rekey().is_none();
        if starts_repartition || table.fragments.iter().any(has_several_replicas) {
            return Err(error);
        }
    }
    Ok(())
}

/// Fails while sorted entries are merged into a unique index of a table.
pub(crate) fn check_may_copy_rows(table: &Table) -> Result<()> {
    let Some(index) = table.indexes.iter().find(|index| index.unique && index.removals.is_some()) else {
        return Ok(());
    };
    let message = format!("cannot copy the rows of table \"{}\" while a unique index is unfinished", table.name);
    Err(prerequisite_error(message).hint(format!("Wait until index \"{}\" is valid, or drop it.", index.name)))
}

/// Ends a phase of a concurrent build. After the first, all rows are pending, unless external databases have done
/// all the work. After the second, the index is valid.
pub(super) fn advance_index(catalog: &Catalog, table: &mut Table, id: IndexId) -> Result<()> {
    let Some(position) = table.indexes.iter().position(|index| index.id == id && index.invalid) else {
        return Ok(());
    };
    let mut index = table.indexes[position].clone();
    if let Some(flag) = index.hidden_column(HiddenValue::Pending) {
        index.hidden.retain(|(column, _)| *column != flag);
        table.columns.retain(|column| column.id != flag);
        index.invalid = false;
    } else if index.removals.take().is_none() && needs_pass_over_rows(catalog, table, &index) {
        Relatives::of(catalog, table).skip_columns(table);
        add_hidden_column(table, &mut index, HiddenValue::Pending)?;
    } else {
        index.invalid = false;
    }
    for order in table.indexes.iter_mut().filter(|other| other.is_order_of(Some(id))) {
        order.invalid = index.invalid;
        order.removals = None;
    }
    table.indexes[position] = index;
    Ok(())
}

fn needs_pass_over_rows(catalog: &Catalog, table: &Table, index: &Index) -> bool {
    let has_entries = index.is_btree() || index.collated.is_some();
    index.unique || !index.hidden.is_empty() || (has_entries && has_embedded_replica(catalog, table))
}

fn has_embedded_replica(catalog: &Catalog, table: &Table) -> bool {
    let sites = table.fragments.iter().flat_map(|fragment| fragment.all_replicas());
    let mut sites = sites.flat_map(|site| catalog.sites.storage_sites(site));
    sites.any(|site| catalog.sites.get(&site).is_some_and(|site| site.engine == SiteEngine::Embedded))
}

/// Adds the second B-tree of an index or of the primary key. If a concurrent build of that index is about to start, it
/// fills both B-trees.
pub(super) fn set_collated_order(table: &mut Table, order: &CollatedOrder, concurrently: bool) -> Result<()> {
    let owner = order.owner.map(|id| table.index(id).ok_or_else(dropped_index_error)).transpose()?;
    let columns = owner.map_or(&table.key, |index| &index.columns);
    let is_half_built = owner.is_some_and(|index| index.invalid && index.is_ready());
    if is_half_built || table.leaderless().is_some() || order.columns.iter().map(|(id, _)| id).ne(columns) {
        return Err(Error::internal(format!("a collated order does not fit table \"{}\"", table.name)));
    }
    let invalid = concurrently || owner.is_some_and(|index| index.invalid);
    table.remove_orders(|_, other| other.owner == order.owner);
    let id = IndexId(take_number(&mut table.next_index, "index")?);
    table.indexes.push(Index { invalid, collated: Some(Box::new(order.clone())), ..Index::new(id, "", vec![]) });
    Ok(())
}

/// Drops the index `old`, and gives its name to `new`.
pub(super) fn replace_index(names: &mut RelationNames, table: &mut Table, old: IndexId, new: IndexId) -> Result<()> {
    let name = table.index(old).ok_or_else(dropped_index_error)?.name.clone();
    table.take_index(&name);
    let index = table.indexes.iter_mut().find(|index| index.id == new).ok_or_else(dropped_index_error)?;
    let temporary_name = std::mem::replace(&mut index.name, name);
    names.remove(&table.name.sibling(&temporary_name));
    Ok(())
}

/// Replaces an index with an empty one. Updating it in place could find an old key equal to another row's new key.
pub(super) fn renew_index(table: &mut Table, name: &str) -> Result<()> {
    let old = table.take_index(name).ok_or_else(dropped_index_error)?;
    lay_out(table, name, old.declared().into_owned(), old.constraint)
}

fn dropped_index_error() -> Error {
    Error::new(ErrorKind::UndefinedObject, "the index was dropped or rebuilt by another statement")
}

/// Adds the index that enforces the primary key, if storage does not compare that key's values as SQL does.
pub(super) fn enforce_primary_key(collations: &Collations, table: &mut Table) -> Result<()> {
    let Some(name) = table.primary_key.clone() else { return Ok(()) };
    table.take_index(&name);
    let mut definition = IndexDefinition::plain(&table.key, true);
    for (key, position) in definition.keys.iter_mut().zip(table.key_positions()) {
        let column = &table.columns[position];
        if !collations.is_deterministic(column.collation.as_ref()) {
            key.encoding = KeyEncoding::CollationKey;
        } else if !column.has_stored_equality() {
            key.encoding = KeyEncoding::SortKey;
        }
    }
    if definition.keys.iter().all(|key| key.encoding == KeyEncoding::Value) {
        return Ok(());
    }
    lay_out(table, &name, definition, false)
}

/// Removes DEFERRABLE from the initially immediate unique constraints that a foreign key needs, and from those of
/// adopted tables. Both require a unique B-tree on the columns themselves.
pub(crate) fn make_needed_keys_immediate(catalog: &mut Catalog, checked: &Catalog) -> Result<()> {
    let mut affected: BTreeSet<RelationId> = BTreeSet::new();
    for (id, table) in catalog.tables.updated_since(&checked.tables) {
        affected.extend(table.foreign_keys.iter().map(|key| key.parent).chain([*id]));
    }
    let mut needed = vec![];
    for table in affected.iter().filter_map(|id| catalog.tables.get(id)) {
        for (index, columns) in table.indexes.iter().filter_map(|own| Some((own, table.immediate_key(own)?))) {
            let mut references = catalog.tags().references_to(table.id);
            if references.any(|(_, key)| table.keys_on(&key.parent_columns).next() == Some(&index.name))
                || table.fragments.iter().any(|fragment| !fragment.adopted.is_empty())
            {
                needed.push((table.id, index.name.clone(), columns));
            }
        }
    }
    for (table, name, columns) in needed {
        let Some(table) = catalog.tables.get_mut(&table).map(Arc::make_mut) else { continue };
        let primary = table.take_index(&name).is_some_and(|index| index.declared().primary);
        lay_out(table, &name, IndexDefinition { primary, ..IndexDefinition::plain(&columns, true) }, true)?;
    }
    Ok(())
}

/// Rejects computed columns in the tables whose rows can change without a statement of Atoll computing them.
pub(crate) fn check_computed_columns(catalog: &Catalog, checked: &Catalog) -> Result<()> {
    for (_, table) in catalog.tables.updated_since(&checked.tables) {
        let reason = if table.leaderless().is_some() {
            "Its replicas merge concurrent versions of a row, and cannot compute values from the result."
        } else if catalog.topics.contains_key(&table.id) {
            "It is a topic."
        } else if table.has_computed_columns() && table.fragments.iter().any(|own| !own.adopted.is_empty()) {
            "It is an adopted table, which Atoll does not alter and which other clients can write to."
        } else {
            continue;
        };
        let feature = match table.indexes.iter().find(|index| !index.hidden.is_empty()) {
            Some(index) => format!("index \"{}\" needs computed columns, which", index.name),
            None if table.has_computed_columns() => "generated columns".to_owned(),
            None => continue,
        };
        let message = format!("{feature} are not supported in table \"{}\"", table.name);
        return Err(Error::unsupported(message).detail(reason));
    }
    Ok(())
}

/// Checks that a primary key which is an index is the only one, and makes its columns NOT NULL.
pub(super) fn declare_primary_key(table: &mut Table, definition: &IndexDefinition) -> Result<()> {
    if !table.primary_key_columns().is_empty() {
        let message = format!("multiple primary keys for table \"{}\" are not allowed", table.name);
        return Err(Error::new(ErrorKind::InvalidTableDefinition, message));
    }
    for column in &mut table.columns {
        column.not_null |= definition.keys.iter().any(|key| key.column() == Some(&column.id));
    }
    Ok(())
}

fn resolve_columns(table: &Table, new: &NewIndex, declared: &IndexDefinition<String>) -> Result<IndexDefinition> {
    if declared.keys.is_empty() {
        return Err(Error::new(ErrorKind::Syntax, "an index must have at least one column"));
    }
    limits::check("columns in a key", declared.keys.len() + declared.include.len() - 1, limits::MAX_KEY_COLUMNS)?;
    let missing = |name: &str| {
        if new.constraint {
            missing_key_column_error(name)
        } else {
            Error::new(ErrorKind::UndefinedColumn, format!("column \"{name}\" does not exist"))
        }
    };
    if new.constraint && new.unique {
        table.bind(&new.columns, missing)?;
    }
    let id = |name: &String| table.columns.iter().find(|own| own.name == *name && !own.hidden).map(|own| own.id);
    match declared.columns().find(|name| id(name).is_none()) {
        Some(name) => Err(missing(name)),
        None => Ok(declared.map_columns(|name| id(name).unwrap_or(ColumnId(0)))),
    }
}

/// Returns the middle of an index's default name. As in PostgreSQL, a repeated column name gets a number.
fn column_names(definition: &IndexDefinition<String>) -> String {
    let keys = definition.keys.iter().map(|key| match &key.source {
        KeySource::Column(name) | KeySource::Expression { name, .. } => name,
    });
    let mut chosen: Vec<String> = vec![];
    for name in keys.chain(&definition.include) {
        let numbered = (1..=chosen.len()).map(|number| format!("{name}{number}"));
        let unused = std::iter::once(name.clone()).chain(numbered).find(|name| !chosen.contains(name));
        chosen.extend(unused);
    }
    names::join_column_names(chosen.iter().map(String::as_str))
}

/// Adds an index and its hidden columns to a table.
fn lay_out(table: &mut Table, name: &str, definition: IndexDefinition, constraint: bool) -> Result<()> {
    let mut index = Index::new(IndexId(take_number(&mut table.next_index, "index")?), name, vec![]);
    for key in definition.keys.iter().filter(|key| key.encoding == KeyEncoding::Value) {
        check_indexable(table, *key.column().ok_or_else(|| Error::internal("an index expression has no encoding"))?)?;
    }
    let is_guarded = definition.is_exclusion() || !definition.deferral.is_never();
    index.columns =
        btree_columns(&definition, is_guarded, &mut |content| add_hidden_column(table, &mut index, content))?;
    index.covering = index.is_btree() && !definition.include.is_empty();
    (index.unique, index.constraint) = (definition.unique || is_guarded, constraint);
    index.definition = (*index.declared() != definition).then(|| Box::new(definition));
    table.indexes.push(index);
    Ok(())
}

fn add_hidden_column(table: &mut Table, index: &mut Index, content: HiddenValue) -> Result<ColumnId> {
    limits::check("columns in a table", table.columns.len(), limits::MAX_COLUMNS)?;
    let id = ColumnId(take_number(&mut table.next_column, "column")?);
    let name = choose_name("atoll", "index", &id.0.to_string(), |name| table.position_of(name).is_some());
    let missing = if content == HiddenValue::Pending { Value::Bool(true) } else { Value::Null };
    table.columns.push(Column { hidden: true, missing, ..Column::new(id, name.as_str(), content.ty()) });
    index.hidden.push((id, content));
    Ok(id)
}

/// Returns the columns of an index's B-tree. Calls `hide` for each hidden column, whether it is among them or not.
fn btree_columns(
    definition: &IndexDefinition,
    is_guarded: bool,
    hide: &mut dyn FnMut(HiddenValue) -> Result<ColumnId>,
) -> Result<Vec<ColumnId>> {
    let encodings = || definition.keys.iter().map(|key| key.encoding);
    if let Some(key) = definition.keys.first().filter(|key| key.encoding == KeyEncoding::Graph) {
        // A column of bits stores them as text.
        let has_bits = matches!(vector_class(key.operator_class.as_deref()), Some((VectorFormat::Bits, _)));
        if has_bits || key.column().is_none() || definition.predicate.is_some() {
            hide(HiddenValue::Vector)?;
        }
        return Ok(vec![]);
    }
    if encodings().any(KeyEncoding::has_terms) {
        hide(HiddenValue::Terms)?;
        if !is_guarded {
            return Ok(vec![]);
        }
    }
    let mut columns = vec![];
    if is_guarded || (definition.predicate.is_some() && encodings().next() != Some(KeyEncoding::Omitted)) {
        columns.push(hide(HiddenValue::Member)?);
    }
    for (nth, key) in definition.keys.iter().enumerate() {
        let column = match key.encoding {
            KeyEncoding::Value => key.column().copied().filter(|column| is_guarded || !columns.contains(column)),
            KeyEncoding::SortKey | KeyEncoding::CollationKey | KeyEncoding::DefaultOrder => {
                Some(hide(HiddenValue::SortKey(nth))?)
            }
            KeyEncoding::Intervals | KeyEncoding::SearchableIntervals => Some(hide(HiddenValue::Intervals(nth))?),
            KeyEncoding::Terms
            | KeyEncoding::Cells
            | KeyEncoding::SortTerm
            | KeyEncoding::Omitted
            | KeyEncoding::Graph => None,
        };
        columns.extend(column.filter(|_| key.operator.as_deref().is_none_or(|operator| operator == "=")));
    }
    let has_intervals = |encoding| matches!(encoding, KeyEncoding::Intervals | KeyEncoding::SearchableIntervals);
    let end = encodings().position(has_intervals).map(HiddenValue::End);
    for content in end.into_iter().chain(is_guarded.then_some(HiddenValue::Guard)) {
        columns.push(hide(content)?);
    }
    Ok(columns)
}

/// Registers the name of an index, which must not be used by any other relation.
pub(super) fn register_index_name(names: &mut RelationNames, table: &Table, name: &str) -> Result<()> {
    names::check(name)?;
    names.check_unused(&table.name.sibling(name))?;
    names.insert(table.name.sibling(name), NamedObject::Index(table.id));
    Ok(())
}
