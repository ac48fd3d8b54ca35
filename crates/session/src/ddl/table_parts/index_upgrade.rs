//! Compares the stored layout of an index with the one that its declaration would get today.
//!
//! Invariant: an upgrade never replaces the B-tree that enforces uniqueness. If a stored declaration cannot be bound
//! again, its index stays as it is.

use super::index;
use crate::ddl::Binder;
use crate::ddl::clauses::validation;
use crate::ddl::names::column_names;
use atoll_model::{
    CollatedOrder, ColumnId, HiddenValue, Index, IndexDefinition, IndexId, IndexKey, KeyEncoding, KeySource, NewIndex,
    Result, SORT_KEY_VERSION, SqlType, Table, choose_name,
};
use atoll_query::access::{Identity, OutdatedIndex};
use atoll_query::schema::{self, CatalogSchema, DEFINITION_SETTINGS};
use atoll_sql::bind::{Context, RowUsage, row_expression};
use atoll_sql::syntax::tree::{Expr, ExprKind};
use atoll_sql::syntax::{build, parse_expression, parse_type};

const OTHER_SORT_KEYS: &str = "other sort keys";

/// What REINDEX changes about an index.
pub(crate) enum Upgrade {
    /// The index gets this collated order.
    Order(CollatedOrder),
    /// This index is built under a temporary name, and replaces the one with the ID.
    Layout(IndexId, NewIndex),
}

/// Returns the upgrade of the index or primary key with this name, if it needs one.
pub(crate) fn upgrade(binder: &Binder<'_>, table: &Table, name: &str) -> Option<Upgrade> {
    let index = table.indexes.iter().find(|index| index.name == name);
    if let Some(index) = index.filter(|_| can_upgrade(binder, table))
        && let Some(new) = new_layout(binder, table, index)
    {
        return Some(Upgrade::Layout(index.id, new));
    }
    missing_order(binder, table, name).map(Upgrade::Order)
}

/// Returns the replacement of the vector index with this name. A graph belongs to an ID, so a new ID gets a new graph.
pub(crate) fn new_graph(binder: &Binder<'_>, table: &Table, name: &str) -> Option<Upgrade> {
    let index = table.indexes.iter().find(|index| index.name == name && index.vector_index().is_some())?;
    Some(Upgrade::Layout(index.id, under_free_name(binder, table, index, table.new_index(index))))
}

/// Returns the collated order that the index or primary key with this name should have, unless it has it.
pub(crate) fn missing_order(binder: &Binder<'_>, table: &Table, name: &str) -> Option<CollatedOrder> {
    // A primary key is found here only if another index enforces it.
    let owner = table.indexes.iter().find(|index| index.name == name);
    if !can_upgrade(binder, table) || (owner.is_none() && table.primary_key.as_deref() != Some(name)) {
        return None;
    }
    let order = collated_order(binder, table, owner)?;
    (!table.collated_orders().any(|(_, stored)| *stored == order)).then_some(order)
}

/// Returns true if the valid index with this name has hidden columns with ICU sort keys of another version.
pub(crate) fn has_other_sort_keys(binder: &Binder<'_>, table: &Table, name: &str) -> bool {
    let index = table.valid_indexes().find(|index| index.name == name && index.sort_key_version != SORT_KEY_VERSION);
    let Some(index) = index else { return false };
    let Ok(Some(bound)) = binder.definitions.relation(&table.name) else { return false };
    schema::has_other_sort_keys(index, &bound.computed)
}

/// Returns the indexes of all databases that are only recorded, or that REINDEX would upgrade.
pub(crate) fn outdated_indexes(binder: &Binder<'_>) -> Vec<OutdatedIndex> {
    let catalog = binder.catalog;
    let mut found = Vec::new();
    for table in catalog.tables().values() {
        let database = catalog.schemas().database_of(table.name.schema());
        let identity = &Identity { database, ..binder.identity.clone() };
        let binder = &Binder { identity, ..*binder };
        for name in table.index_names() {
            let index = table.indexes.iter().find(|index| index.name == *name);
            if index.is_some_and(|index| index.invalid) {
                continue;
            }
            if has_other_sort_keys(binder, table, name) {
                found.push(OutdatedIndex {
                    table: table.id,
                    name: name.clone(),
                    reason: OTHER_SORT_KEYS,
                    is_upgradable: true,
                });
                continue;
            }
            let upgrade = upgrade(binder, table, name);
            let reason = match &upgrade {
                _ if index.is_some_and(is_only_recorded) => "only recorded",
                Some(Upgrade::Layout(..)) => "earlier layout",
                Some(Upgrade::Order(order)) => match table.indexes.iter().find(|own| own.is_order_of(order.owner)) {
                    None => "byte order",
                    Some(stored) if stored.invalid => "unfinished order",
                    Some(_) => OTHER_SORT_KEYS,
                },
                None => continue,
            };
            found.push(OutdatedIndex { table: table.id, name: name.clone(), reason, is_upgradable: upgrade.is_some() });
        }
    }
    found
}

fn is_only_recorded(index: &Index) -> bool {
    index.declared().keys.iter().all(|key| key.encoding == KeyEncoding::Omitted)
}

/// Only embedded sites read the newer layouts.
fn can_upgrade(binder: &Binder<'_>, table: &Table) -> bool {
    table.name.system_name().is_none() && table.leaderless().is_none() && schema::is_embedded(binder.catalog, table)
}

/// Binds the declaration of an index again. Returns it under a free name if one of its keys gets another encoding.
fn new_layout(binder: &Binder<'_>, table: &Table, index: &Index) -> Option<NewIndex> {
    let stored = index.definition.as_deref().filter(|definition| !definition.unique)?;
    let mut new = table.new_index(index);
    validation::with_stored_path(binder, |binder| index::bind(binder, table, &mut new)).ok()?;
    if new.declared().keys.iter().zip(&stored.keys).all(|(key, old)| key.encoding == old.encoding) {
        return None;
    }
    Some(under_free_name(binder, table, index, new))
}

fn under_free_name(binder: &Binder<'_>, table: &Table, old: &Index, new: NewIndex) -> NewIndex {
    let is_taken =
        |name: &str| binder.catalog.names().contains_key(&table.name.sibling(name)) || table.has_constraint(name);
    NewIndex { name: Some(choose_name(&old.name, "", "ccnew", is_taken)), ..new }
}

/// Returns the collated order of an index or of the primary key, if one of its keys sorts by an ICU locale.
fn collated_order(binder: &Binder<'_>, table: &Table, owner: Option<&Index>) -> Option<CollatedOrder> {
    let definition = owner.map_or_else(|| IndexDefinition::plain(&table.key, true), |own| own.declared().into_owned());
    if definition.method != "btree" || definition.is_exclusion() {
        return None;
    }
    let mut locales: Vec<(ColumnId, String)> = Vec::new();
    for (nth, key) in definition.keys.iter().enumerate() {
        let stored = match key.encoding {
            KeyEncoding::Value => key.column().copied().filter(|id| has_plain_strings(table, *id)),
            KeyEncoding::SortKey => owner.and_then(|index| index.hidden_column(HiddenValue::SortKey(nth))),
            _ => None,
        };
        let is_bytewise = key.operator_class.as_deref().is_some_and(|class| class.ends_with("_pattern_ops"));
        if let Some(column) = stored.filter(|_| !is_bytewise)
            && let Ok(Some(locale)) = key_locale(binder, table, key)
        {
            locales.push((column, locale));
        }
    }
    let locale_of = |id: ColumnId| locales.iter().find(|(own, _)| *own == id).map(|(_, locale)| locale.clone());
    let columns = owner.map_or(&table.key, |index| &index.columns).iter().map(|id| (*id, locale_of(*id))).collect();
    (!locales.is_empty()).then(|| CollatedOrder {
        owner: owner.map(|index| index.id),
        columns,
        version: SORT_KEY_VERSION,
    })
}

/// Returns true if a column stores strings as SQL compares them.
fn has_plain_strings(table: &Table, id: ColumnId) -> bool {
    let column = table.position(id).map(|position| &table.columns[position]);
    column
        .is_some_and(|column| matches!(column.ty, SqlType::Text | SqlType::Varchar(_)) && column.has_stored_equality())
}

/// Returns the locale by which a query compares the values of a key, if they are strings with a deterministic ICU
/// collation.
fn key_locale(binder: &Binder<'_>, table: &Table, key: &IndexKey) -> Result<Option<String>> {
    let mut value = match &key.source {
        KeySource::Column(id) => build::column(&column_names(table, &[*id]).concat()),
        KeySource::Expression { text, .. } => parse_expression(text)?,
    };
    if let Some(collation) = &key.collation {
        let collation = Box::new(parse_type(collation)?.name);
        value = Expr::from(ExprKind::Collate { operand: Box::new(value), collation });
    }
    let row = schema::row_of(binder.catalog, table)?;
    let names = CatalogSchema::stored(binder.definitions, binder.catalog.schemas().database_of(table.name.schema()));
    let context = Context { schema: &names, settings: &DEFINITION_SETTINGS, text: "" };
    let (comparison, _) = row_expression(context, &row, &build::binary(value.clone(), "<", value), RowUsage::IndexKey)?;
    let key = comparison.operands().into_iter().find_map(|operand| operand.as_collation_key());
    let key = key.filter(|(string, _)| index::can_have_collated_order(binder, table, &string.ty));
    Ok(key.map(|(_, locale)| locale.to_owned()))
}
