//! Binds the changes that rewrite a table: those to its primary key, which orders the rows, or to stored values.
//!
//! Invariant: one transaction creates a staging table, fills it under the table's exclusive lock, and swaps its
//! fragments in. The copy fires no triggers, and the caller validates the CHECK constraints and foreign keys.

use super::{column, constraint};
use crate::ddl::clauses::types;
use crate::ddl::names::column_names;
use crate::ddl::{Binder, BoundDdl, CopyRole, DdlStep, table_name};
use atoll_model::{
    CatalogCommand, Column, ColumnId, NewColumn, NewLayout, NewTable, ObjectCommand, RelationName, Result, Table,
    choose_name,
};
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{Dml, Expr, Insert, Overriding, QueryBody};

/// Returns the layout that a table has now.
pub(crate) fn layout_of(table: &Table) -> NewLayout {
    NewLayout {
        columns: vec![],
        primary_key: table.primary_key.clone().map(|name| (Some(name), column_names(table, &table.key))),
        indexes: table.declared_indexes().map(|index| table.new_index(index)).collect(),
        resets_shard_key: false,
    }
}

/// Returns a nullable column with the name, type and collation of `column`.
pub(crate) fn same_type(column: &Column) -> NewColumn {
    NewColumn {
        declared: column.declared,
        collation: column.collation.clone(),
        ..NewColumn::new(&column.name, column.ty.clone())
    }
}

/// Returns a free name for a table that exists only during a statement.
pub(crate) fn staging_name(binder: &Binder<'_>, table: &RelationName) -> RelationName {
    table.sibling(&choose_name(table, "", "staging", |name| binder.catalog.names().contains_key(&table.sibling(name))))
}

/// Appends the steps of a rebuild. `values` computes columns from the old row, and new columns get their defaults.
pub(crate) fn rebuild(
    binder: &Binder<'_>,
    table: &Table,
    layout: NewLayout,
    values: &[(String, Expr)],
    role: CopyRole,
    bound: &mut BoundDdl,
) {
    let name = table.name.clone();
    let staging = staging_name(binder, &table.name);
    let layout = Box::new(layout);
    let statement = copy(binder, table, &name, &staging, values);
    bound.object(ObjectCommand::BeginRebuild { table: name.clone(), staging: staging.clone(), layout });
    bound.steps.push(DdlStep::Copy {
        source: name.clone(),
        statement,
        staging: values.is_empty().then(|| staging.clone()),
        role,
    });
    bound.object(ObjectCommand::FinishRebuild { table: name, staging });
}

/// Returns the statement that copies rows with the columns of `table`.
pub(crate) fn copy(
    binder: &Binder<'_>,
    table: &Table,
    from: &RelationName,
    to: &RelationName,
    values: &[(String, Expr)],
) -> Dml {
    let names = || column::visible(table).map(|column| column.name.as_str());
    let value = |name: &str| {
        values.iter().find(|(column, _)| column == name).map_or_else(|| build::column(name), |(_, value)| value.clone())
    };
    let rows = build::select(names().map(value), build::table(table_name(binder.catalog, from)), None);
    let insert = build::insert(table_name(binder.catalog, to), names(), rows);
    Insert { overriding: Some(Overriding::StoredValue), ..insert }.into()
}

/// Returns the expression with which a [`copy`] computes a column, unless the column gets its default.
pub(crate) fn copied_value<'s>(statement: &'s Dml, column: &str) -> Option<&'s Expr> {
    let Dml::Insert(insert) = statement else { return None };
    let QueryBody::Select(select) = &insert.source.as_ref()?.body else { return None };
    let position = insert.columns.iter().position(|target| target.name.name == column)?;
    select.targets.get(position).map(|target| &target.expr)
}

/// Adds a primary key, or drops it if `key` is `None`.
pub(crate) fn set_primary_key(
    binder: &Binder<'_>,
    table: &Table,
    key: Option<(Option<String>, Vec<String>)>,
    bound: &mut BoundDdl,
) -> Result<()> {
    let mut new = NewTable::new(&table.name, column::visible(table).map(same_type).collect());
    if let Some((name, columns)) = key {
        if table.primary_key.is_some() {
            return Err(constraint::multiple_primary_keys(&table.name));
        }
        columns.iter().try_for_each(|name| column::find(table, name).map(drop))?;
        constraint::set_primary_key(&mut new, name, columns)?;
        types::narrow_key(binder.catalog, &mut new);
    }
    let narrowed = new.columns.into_iter().zip(column::visible(table)).filter(|(new, old)| new.ty != old.ty);
    let columns = narrowed.map(|(new, _)| new).collect();
    rebuild(
        binder,
        table,
        NewLayout { columns, primary_key: new.primary_key, ..layout_of(table) },
        &[],
        CopyRole::Owner,
        bound,
    );
    Ok(())
}

/// Returns true if a column cannot be dropped until [`reset_shard_key`] has run.
pub(crate) fn is_in_chosen_key(binder: &Binder<'_>, table: &Table, column: ColumnId) -> bool {
    binder.catalog.families().has_chosen_key(table) && table.fragmentation.columns().contains(&column)
}

/// Replaces the shard key that Atoll has chosen with the table's whole key.
pub(crate) fn reset_shard_key(binder: &Binder<'_>, table: &Table, bound: &mut BoundDdl) {
    rebuild(binder, table, NewLayout { resets_shard_key: true, ..layout_of(table) }, &[], CopyRole::Owner, bound);
}

/// Moves the indexes that directly follow a rebuild into its layout. That saves a scan, and a MySQL site cannot index a
/// table in the transaction that has filled it.
pub(crate) fn absorb_indexes(binder: &Binder<'_>, bound: &mut BoundDdl) -> Result<()> {
    for step in std::mem::take(&mut bound.steps) {
        match (step, bound.steps.iter_mut().nth_back(2)) {
            (
                DdlStep::Apply(CatalogCommand::CreateIndex { table, index }),
                Some(DdlStep::Cascade(CatalogCommand::Object(ObjectCommand::BeginRebuild {
                    table: rebuilt,
                    layout,
                    ..
                }))),
            ) if table == *rebuilt => {
                binder.check_create(table.schema())?;
                layout.indexes.push(index);
            }
            (step, _) => bound.steps.push(step),
        }
    }
    Ok(())
}
