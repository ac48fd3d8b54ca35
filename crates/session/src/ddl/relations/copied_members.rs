//! Declares the triggers, indexes and constraints of one table again on another table, or on one of its partitions.

use super::partition_rows::CreatedIndex;
use super::{alter_constraint, partition_member, partition_not_null};
use crate::ddl::clauses::validation;
use crate::ddl::names::column_names;
use crate::ddl::steps::CatalogPreview;
use crate::ddl::table_parts::column;
use crate::ddl::table_parts::table_constraint::TableConstraint;
use crate::ddl::{Binder, BoundDdl};
use atoll_model::{
    Catalog, CatalogCommand, Error, ForeignKey, NewForeignKey, NewIndex, RelationId, RelationName, Result, RuleChange,
    Table, TableChange, Trigger, TriggerPartition,
};
use atoll_sql::syntax::parse_expression;

/// Adds a trigger of `source` to the table `target`, or to only its `fragment`.
pub(super) fn copy_trigger(
    trigger: &Trigger,
    source: &Table,
    target: &Table,
    fragment: Option<&str>,
    bound: &mut BoundDdl,
) -> Result<()> {
    let name = trigger.declared_name();
    let columns = column_names(source, &trigger.columns);
    let copy = Trigger {
        id: RelationId(0),
        name: name.clone(),
        columns: columns.iter().map(|own| column::find(target, own).map(|own| own.id)).collect::<Result<_>>()?,
        referenced_table: trigger.referenced_table.filter(|id| *id != source.id),
        partition: fragment.map(|own| TriggerPartition { fragment: own.to_owned(), name: name.clone() }),
        ..trigger.clone()
    };
    bound.cascade(CatalogCommand::Rule(target.name.clone(), RuleChange::PutTrigger(Box::new(copy))));
    Ok(())
}

/// Returns true if `table` has a declared fragment of this name.
pub(super) fn has_partition(catalog: &Catalog, table: &RelationName, name: &str) -> bool {
    catalog.fragment(table.sibling(name)).is_some_and(|(owner, _)| owner.name == *table)
}

/// Returns the partition to which a member of `source` belongs, if `target` has that partition.
fn owner_in<'s>(catalog: &Catalog, target: &RelationName, source: &'s Table, member: &str) -> Option<&'s str> {
    let own = source.partition_member(member)?.fragment.as_str();
    has_partition(catalog, target, own).then_some(own)
}

/// Adds the selected indexes and constraints of `source` to the table `target`, or to only its `fragment`.
/// Those of a subpartition stay with it.
pub(super) fn copy_members(
    binder: &Binder<'_>,
    source: &Table,
    is_selected: impl Fn(&str) -> bool,
    target: &RelationName,
    fragment: Option<&str>,
    bound: &mut BoundDdl,
) -> Result<()> {
    add_members(binder, source, is_selected, target, fragment, Rows::Other, bound).map(drop)
}

/// The rows to which copied constraints apply.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Rows {
    /// Those of the source, which satisfy them already.
    Kept,
    Other,
}

/// Like [`copy_members`], and returns the indexes that the steps create.
pub(super) fn add_members(
    binder: &Binder<'_>,
    source: &Table,
    is_selected: impl Fn(&str) -> bool,
    target: &RelationName,
    fragment: Option<&str>,
    rows: Rows,
    bound: &mut BoundDdl,
) -> Result<Vec<CreatedIndex>> {
    let mut preview = CatalogPreview::new(binder, bound);
    let earlier_notices = bound.notices.len();
    let mut created = vec![];
    let mut add = |name: &str, constraint: TableConstraint<'_>| -> Result<()> {
        let (binder, table) = preview.table_after(bound, target)?;
        let is_valid = validation::is_valid(source, name);
        let fragment = owner_in(binder.catalog, target, source, name).or(fragment);
        let is_index = matches!(constraint, TableConstraint::Unique(_));
        let first = bound.steps.len();
        validation::with_stored_path(&binder, |binder| {
            let validator = is_valid.then(|| binder.catalog.security().owner_of(table.id));
            alter_constraint::add_resolved(binder, table, fragment, constraint, validator, bound)
        })?;
        // A reference within the source may have led to a row that is now in the other table.
        let is_own_reference = source.foreign_keys.iter().any(|key| key.name == name && key.parent == source.id);
        if rows == Rows::Kept && !is_own_reference {
            alter_constraint::skip_validation(first, bound);
        }
        if is_index {
            created.extend(CreatedIndex::among(&bound.steps, first, name));
        }
        Ok(())
    };
    // A member gets a generated name if a constraint of the whole target has its own.
    let kept = |name: &str| {
        let is_taken = binder.catalog.table(target).is_some_and(|table| is_shared(table, name));
        (!is_taken).then(|| name.to_owned())
    };
    // In a partition, a CHECK constraint or foreign key gets a prefix instead, so that its own name still finds it.
    let renamed = |name: &str| {
        kept(name).or_else(|| {
            let own = owner_in(binder.catalog, target, source, name).or(fragment)?;
            Some(partition_member::free_name(binder.catalog.table(target)?, own, name))
        })
    };
    let free = |name: &str| kept(name).filter(|name| !binder.catalog.names().contains_key(&target.sibling(name)));
    // The rows may violate an index whose concurrent build has failed.
    let is_left_out =
        |name: &str| rows == Rows::Kept && source.declared_indexes().any(|index| index.invalid && index.name == name);
    let selected = source.index_names().filter(|name| is_selected(name));
    let (left_out, mut indexes): (Vec<&String>, Vec<&String>) = selected.partition(|name| is_left_out(name));
    // A generated name must not take one that another index keeps.
    indexes.sort_by_key(|name| free(name).is_none());
    for name in indexes {
        let mut definition = partition_member::definition_of(source, name);
        definition.primary |= rows == Rows::Kept && source.is_primary_key(name);
        let index = NewIndex::declare(free(name), definition, source.has_constraint(name));
        add(name, TableConstraint::Unique(index))?;
    }
    let mut not_null = vec![];
    for check in source.checks.iter().filter(|check| is_selected(&check.name)) {
        if let Some(column) = partition_not_null::column_of(source, &check.name) {
            not_null.push((check, column));
            continue;
        }
        let condition = partition_member::without_guards(source, &check.name, &check.expression).unwrap_or_default();
        add(&check.name, TableConstraint::Check { name: renamed(&check.name), expr: &parse_expression(&condition)? })?;
    }
    for key in source.foreign_keys.iter().filter(|key| is_selected(&key.name)) {
        let new = NewForeignKey { name: renamed(&key.name), ..declaration(binder.catalog, source, key)? };
        add(&key.name, TableConstraint::ForeignKey(new))?;
    }
    for (check, column) in not_null {
        let (binder, table) = preview.table_after(bound, target)?;
        let name = partition_not_null::declared_name(check);
        let first = bound.steps.len();
        if let Some(own) = owner_in(binder.catalog, target, source, &check.name).or(fragment) {
            let name = name.map(|name| partition_member::free_name(table, own, &name));
            partition_not_null::set(&binder, table, own, &column, name, bound)?;
        } else {
            bound.steps.push(validation::not_null(binder.catalog, target, &column));
            bound.alter(table, TableChange::SetNotNull { column: column.clone(), not_null: true });
            if let Some(name) = name {
                bound.alter(table, TableChange::NameNotNull { column, name });
            }
        }
        if rows == Rows::Kept {
            alter_constraint::skip_validation(first, bound);
        }
    }
    // The user has not declared these members anew, and has seen their notices before.
    bound.notices.truncate(earlier_notices);
    for name in left_out {
        let relation = fragment.unwrap_or(target.as_str());
        bound.warning("01000", format!("\"{relation}\" does not keep invalid index \"{name}\""));
    }
    Ok(created)
}

pub(super) fn declaration(catalog: &Catalog, table: &Table, key: &ForeignKey) -> Result<NewForeignKey> {
    let ForeignKey { name, columns, parent, parent_columns, on_delete, on_update, options, deferral } = key.clone();
    let parent =
        catalog.tables().get(&parent).ok_or_else(|| Error::unsupported("a foreign key cannot reference a fragment"))?;
    let columns = column_names(table, &columns);
    let parent_columns = column_names(parent, &parent_columns);
    Ok(NewForeignKey {
        name: Some(name),
        columns,
        parent: parent.name.clone(),
        parent_columns,
        on_delete,
        on_update,
        options,
        deferral,
    })
}

/// Returns true if `table` has a constraint of that name which applies to all its fragments.
fn is_shared(table: &Table, name: &str) -> bool {
    table.has_constraint(name) && table.partition_member(name).is_none()
}
