//! Changes `regclass` and similar columns to `text` where a layout [cannot hold object IDs](Table::can_hold_object_ids).
//!
//! Invariant: a column changes together with those that foreign keys connect to it, and only if the current role owns
//! all their tables. Each change causes a warning.

use super::column_type::{self, TypeChange};
use super::copied_members::{copy_members, has_partition};
use crate::ddl::names::column_names;
use crate::ddl::steps::CatalogPreview;
use crate::ddl::table_parts::table_constraint::TableConstraint;
use crate::ddl::table_parts::{column, constraint};
use crate::ddl::{Binder, BoundDdl, object};
use atoll_model::{
    Catalog, CatalogCommand, Column, ColumnId, Error, ObjectCommand, ObjectId, RelationId, RelationName, Result, Table,
    TableChange,
};
use atoll_sql::syntax::parse_type;
use atoll_sql::syntax::tree::{Constraint, TableAction};
use std::collections::{BTreeMap, BTreeSet};

type TableColumn<'a> = (&'a Table, &'a Column);

/// Converts the columns that ATTACH or a new foreign key pairs with a column that can hold only names.
pub(super) fn convert_for_action(
    binder: &Binder<'_>,
    table: &Table,
    action: &TableAction,
    bound: &mut BoundDdl,
) -> Result<()> {
    let mut pairs: Vec<[TableColumn<'_>; 2]> = vec![];
    if let TableAction::AddConstraint(syntax) = action {
        for (name, parent) in referenced_columns(binder, &table.name, syntax, None) {
            let Ok(own) = column::find(table, &name) else { continue };
            pairs.extend([[(table, own), parent], [parent, (table, own)]]);
        }
    } else if let TableAction::AttachPartition(partition) = action
        && let Some(child) = binder.relation_name(&partition.table).ok().and_then(|name| binder.catalog.table(name))
    {
        for own in column::visible(child) {
            pairs.extend(column::find(table, &own.name).ok().map(|other| [(&**child, own), (table, other)]));
        }
    }
    pairs.retain(|[(_, own), (table, other)]| {
        other.ty == own.type_of_names() && !table.can_hold_object_ids(binder.catalog, &other.name)
    });
    convert(binder, pairs.into_iter().map(|[own, _]| own).collect(), bound)
}

/// If a constraint is a foreign key to an existing table, returns its columns and those that they reference.
pub(super) fn referenced_columns<'a>(
    binder: &Binder<'a>,
    table: &RelationName,
    syntax: &Constraint,
    column: Option<&str>,
) -> Vec<(String, TableColumn<'a>)> {
    let Ok(Some(TableConstraint::ForeignKey(key))) = constraint::resolve(binder, table, syntax, column) else {
        return vec![];
    };
    let Some(parent) = binder.catalog.table(&key.parent) else { return vec![] };
    let names = if key.parent_columns.is_empty() { column_names(parent, &parent.key) } else { key.parent_columns };
    let referenced = names.iter().map_while(|name| Some((&**parent, column::find(parent, name).ok()?)));
    key.columns.into_iter().zip(referenced).collect()
}

/// Appends the steps that convert those of `columns` that hold object IDs.
pub(super) fn convert(binder: &Binder<'_>, columns: Vec<TableColumn<'_>>, bound: &mut BoundDdl) -> Result<()> {
    let catalog = binder.catalog;
    let mut preview = CatalogPreview::new(binder, bound);
    let connected = connected(catalog, columns);
    for Conversion { table, keys, .. } in connected.values() {
        object::check_owner(binder, &ObjectId::Relation(table.id))?;
        for name in keys {
            let change = TableChange::DropConstraint { name: (*name).to_owned() };
            bound.replace(CatalogCommand::AlterTable { table: table.name.clone(), change });
        }
    }
    for Conversion { table, columns, .. } in connected.values() {
        let (binder, table) = preview.table_after(bound, &table.name)?;
        change_to_text(&binder, table, columns, bound)?;
    }
    for Conversion { table, keys, .. } in connected.values() {
        copy_members(&preview.after(bound)?, table, |name| keys.contains(name), &table.name, None, bound)?;
        for object in keys.iter().map(|name| ObjectId::Constraint(table.id, (*name).to_owned())) {
            if let Some(text) = catalog.objects().comment_on(&object).map(str::to_owned) {
                bound.object(ObjectCommand::Comment { object, text: Some(text) });
            }
        }
    }
    Ok(())
}

/// Appends the steps that change the type of columns to `text` or `text[]`, and a warning for each.
pub(super) fn change_to_text(
    binder: &Binder<'_>,
    table: &Table,
    columns: &BTreeSet<ColumnId>,
    bound: &mut BoundDdl,
) -> Result<()> {
    let mut changes = vec![];
    for own in column::visible(table).filter(|own| columns.contains(&own.id)) {
        let is_array = own.declared.is_some_and(|declared| declared.ty.array);
        let ty = parse_type(if is_array { "pg_catalog.text[]" } else { "pg_catalog.text" })?;
        let mut change = TypeChange::bind(binder, table, &own.name, &ty, None, None)?;
        change.keep_collation();
        changes.push(change);
        bound.warning("01000", format!("column \"{}\" of \"{}\" is now stored as text", own.name, table.name));
    }
    column_type::apply(binder, table, &changes, bound)
}

/// The columns of a table that change, and its foreign keys on them.
struct Conversion<'a> {
    table: &'a Table,
    columns: BTreeSet<ColumnId>,
    keys: BTreeSet<&'a str>,
}

/// Follows the foreign keys of columns in both directions.
fn connected<'a>(catalog: &'a Catalog, columns: Vec<TableColumn<'_>>) -> BTreeMap<RelationId, Conversion<'a>> {
    let mut pending: Vec<_> = columns.into_iter().map(|(table, column)| (table.id, column.id)).collect();
    let mut found = BTreeMap::new();
    while let Some((id, column)) = pending.pop() {
        let Some(table) = catalog.tables().get(&id) else { continue };
        if !table.columns.iter().any(|own| own.id == column && own.holds_object_ids()) {
            continue;
        }
        let own = found.entry(id).or_insert(Conversion { table, columns: BTreeSet::new(), keys: BTreeSet::new() });
        if !own.columns.insert(column) {
            continue;
        }
        for key in &table.foreign_keys {
            if let Some(position) = key.columns.iter().position(|other| *other == column) {
                own.keys.insert(key.name.as_str());
                pending.push((key.parent, key.parent_columns[position]));
            }
        }
        for (child, key) in catalog.tags().references_to(id) {
            let position = key.parent_columns.iter().position(|other| *other == column);
            pending.extend(position.map(|position| (child.id, key.columns[position])));
        }
    }
    found
}

/// Binds an index of `source` for the table `target`, which was restored from it with names in place of object IDs.
pub(crate) fn restore_index(
    binder: &Binder<'_>,
    source: &Table,
    index: &str,
    target: &RelationName,
) -> Result<BoundDdl> {
    if let Some(member) = source.partition_member(index)
        && !has_partition(binder.catalog, target, &member.fragment)
    {
        return Err(Error::unsupported(format!("its partition \"{}\" has been renamed", member.fragment)));
    }
    let mut bound = BoundDdl::empty("CREATE INDEX");
    copy_members(binder, source, |name| name == index, target, None, &mut bound)?;
    Ok(bound)
}
