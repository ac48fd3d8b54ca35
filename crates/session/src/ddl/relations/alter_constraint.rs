//! Adds, validates and alters the constraints of an existing table or fragment.
//!
//! Invariant: a constraint is committed as valid only after a query has verified that every row satisfies it.

use super::{alter_column, alter_options, merged_constraints, partition_member, partition_not_null};
use crate::ddl::admin::dependents;
use crate::ddl::clauses::not_null;
use crate::ddl::clauses::validation;
use crate::ddl::steps::CatalogPreview;
use crate::ddl::table_parts::table_constraint::TableConstraint;
use crate::ddl::table_parts::{column, index, index_constraint, rebuild};
use crate::ddl::table_parts::{constraint, table_constraint};
use crate::ddl::{Binder, BoundDdl, DdlStep, object};
use atoll_model::{
    BLOBS_TABLE, CatalogCommand, Error, ErrorKind, IndexDefinition, NewIndex, ObjectCommand, ObjectId, Result, Table,
    TableChange, TableProperties, Value, choose_name,
};
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{
    ColumnAction, Constraint, ConstraintAttributes, ConstraintKind, IndexParameters, TableAction,
};

fn constraint_error(kind: ErrorKind, table: &Table, name: &str, problem: &str) -> Error {
    Error::new(kind, format!("constraint \"{name}\" of relation \"{}\" {problem}", table.name))
}

/// Removes the actions that drop the primary key and add the same one again. Migration tools put them around a change of
/// its type, which may need no rewrite by itself. `actions` must be in the order in which they run.
pub(super) fn keep_unchanged_key(binder: &Binder<'_>, table: &Table, actions: &mut Vec<&TableAction>) {
    let Some(key_name) = table.primary_key.as_deref() else { return };
    let is_drop =
        |action: &TableAction| matches!(action, TableAction::DropConstraint { name, .. } if name.as_str() == key_name);
    let is_addition = |action: &TableAction| {
        let TableAction::AddConstraint(syntax) = action else { return false };
        let ConstraintKind::PrimaryKey(key) = &syntax.kind else { return false };
        syntax.name.as_deref() == Some(key_name)
            && syntax.attributes == ConstraintAttributes::default()
            && key.columns.iter().map(|name| name.as_str()).eq(table.column_names(&table.key))
            && !key.without_overlaps
            && key.index == IndexParameters::default()
    };
    let is_independent = |action: &TableAction| match action {
        TableAction::AlterColumn { action, .. } => {
            matches!(**action, ColumnAction::SetType { .. } | ColumnAction::SetDefault(_) | ColumnAction::DropDefault)
        }
        _ => false,
    };
    let others: Vec<&TableAction> = actions.iter().copied().filter(|action| is_independent(action)).collect();
    let object = ObjectId::Constraint(table.id, key_name.to_owned());
    // The drop would also affect the foreign keys and the comment.
    if !others.is_empty()
        && actions.len() == others.len() + 2
        && actions.iter().copied().any(is_drop)
        && actions.iter().copied().any(is_addition)
        && dependents::of(binder, &object).is_empty()
        && binder.catalog.objects().comment_on(&object).is_none()
    {
        *actions = others;
    }
}

/// Binds a constraint of a table, or of only one `fragment`. It is part of the definition of `column` if that is given.
pub(super) fn add(
    binder: &Binder<'_>,
    table: &Table,
    fragment: Option<&str>,
    syntax: &Constraint,
    column: Option<&str>,
    bound: &mut BoundDdl,
) -> Result<()> {
    // The catalog detects only a duplicate of the stored name.
    if let Some((relation, name)) = fragment.zip(syntax.name.as_deref())
        && object::stored_constraint(table, fragment, name).is_some_and(|stored| stored != name)
    {
        let message = format!("constraint \"{name}\" for relation \"{relation}\" already exists");
        return Err(Error::new(ErrorKind::DuplicateObject, message));
    }
    if let ConstraintKind::NotNullColumn(name) = &syntax.kind {
        return add_not_null(binder, table, fragment, syntax, name, bound);
    }
    if let Some(change) = not_null::naming(syntax, column) {
        bound.alter(table, change);
    }
    index_constraint::warn_of_immediate_primary_key(syntax, bound);
    let mut preview = CatalogPreview::new(binder, bound);
    let mut index_comment = None;
    let mut index_dependencies = vec![];
    let mut key_include = index_constraint::included_in_key(binder, syntax);
    let resolved = if let ConstraintKind::PrimaryKey(key) | ConstraintKind::Unique(key) = &syntax.kind
        && let Some(existing) = &key.existing_index
    {
        let name = syntax.name.as_deref().map(str::to_owned);
        let deferral = table_constraint::deferral(syntax.attributes);
        let definition = partition_member::definition_of(table, existing);
        let index = index_constraint::take_existing(table, fragment, existing, definition, name, deferral, bound)?;
        let old = ObjectId::Index(table.id, existing.to_string());
        let text = binder.catalog.objects().comment_on(&old);
        index_comment = index.name.clone().zip(text.map(str::to_owned));
        for extension in binder.catalog.annotations().extensions_of(&old) {
            index_dependencies.extend(index.name.clone().map(|name| (name, extension)));
        }
        if matches!(syntax.kind, ConstraintKind::PrimaryKey(_)) {
            if binder.is_upgraded {
                key_include = index.declared().include;
            }
            Some(index_constraint::primary_key(index))
        } else if deferral.is_never() && fragment.is_none() {
            // The index keeps its layout, so it need not be dropped.
            bound.steps.pop();
            bound.alter(table, TableChange::PromoteIndex(existing.to_string()));
            if let Some(name) = index.name.filter(|name| name != existing) {
                bound.object(ObjectCommand::Rename { object: ObjectId::Index(table.id, existing.to_string()), name });
            }
            None
        } else {
            Some(TableConstraint::Unique(index))
        }
    } else {
        constraint::resolve(binder, &table.name, syntax, column)?
    };
    let Some(resolved) = resolved else { return Ok(()) };
    let is_valid = !syntax.attributes.not_valid;
    let is_proven = {
        let (binder, table) = preview.table_after(bound, &table.name)?;
        merged_constraints::drop_replaced(&binder, table, fragment, &resolved, is_valid, bound)?
    };
    let (binder, table) = preview.table_after(bound, &table.name)?;
    // The caller has written a new CHECK constraint, so it is validated with the caller's privileges.
    let validator = is_valid.then_some(&*binder.identity.current_user);
    let is_stored_key = fragment.is_none() && matches!(resolved, TableConstraint::PrimaryKey { .. });
    let first = bound.steps.len();
    add_resolved(&binder, table, fragment, resolved, validator, bound)?;
    if is_proven {
        skip_validation(first, bound);
    }
    if is_stored_key && !key_include.is_empty() {
        let properties = TableProperties { key_include, ..binder.catalog.annotations().properties_of(table.id) };
        bound.alter(table, TableChange::SetProperties(properties));
    }
    if let Some((name, text)) = index_comment {
        bound.object(ObjectCommand::CommentByName {
            table: table.name.clone(),
            object: ObjectId::Index(table.id, name),
            text,
        });
    }
    for (name, extension) in index_dependencies {
        let object = ObjectId::Index(table.id, name);
        bound.object(ObjectCommand::AddExtensionDependencyByName { table: table.name.clone(), object, extension });
    }
    if syntax.attributes.no_inherit && matches!(syntax.kind, ConstraintKind::Check(_)) {
        let name = table.name.clone();
        let (binder, table) = preview.table_after(bound, &name)?;
        let added = table.checks.last().map(|check| check.name.clone());
        alter_options::record(&binder, table, bound, |own| own.no_inherit.extend(added));
    }
    Ok(())
}

/// Appends the steps that add a constraint or index. `validator` is the role that checks the existing rows, and is
/// `None` for NOT VALID.
pub(super) fn add_resolved(
    binder: &Binder<'_>,
    table: &Table,
    fragment: Option<&str>,
    constraint: TableConstraint<'_>,
    validator: Option<&str>,
    bound: &mut BoundDdl,
) -> Result<()> {
    let mut preview = CatalogPreview::new(binder, bound);
    let owner = fragment.unwrap_or(&table.name);
    let is_taken = |name: &str| table.has_constraint(name);
    let free = |name: Option<String>| name.map(|name| partition_member::stored_name(table, fragment, name));
    // A column that the statement has added needs no scan.
    let mut constant_condition = None;
    let mut has_only_nulls = false;
    let (name, guards) = match (constraint, fragment) {
        (TableConstraint::PrimaryKey { name, columns }, None) => {
            binder.check_create(table.name.schema())?;
            return rebuild::set_primary_key(binder, table, Some((name, columns)), bound);
        }
        (TableConstraint::PrimaryKey { name, columns }, Some(fragment)) => {
            for own in column::visible(table).filter(|own| !own.not_null && columns.contains(&own.name)) {
                let (binder, table) = preview.table_after(bound, &table.name)?;
                partition_not_null::set(&binder, table, fragment, &own.name, None, bound)?;
            }
            let (binder, table) = preview.table_after(bound, &table.name)?;
            let definition = IndexDefinition { primary: true, ..IndexDefinition::plain(&columns, true) };
            let index = NewIndex::declare(name, definition, true);
            return partition_member::add_index(&binder, table, fragment, index, bound);
        }
        (TableConstraint::Unique(index), None) => return index::add(binder, table, index, bound),
        (TableConstraint::Unique(index), Some(fragment)) => {
            return partition_member::add_index(binder, table, fragment, index, bound);
        }
        (TableConstraint::Check { name, expr }, _) => {
            let columns: Vec<_> = column::visible(table).map(rebuild::same_type).collect();
            let check = constraint::bind_check(binder, &table.name.sibling(owner), &columns, expr)?;
            let name = free(name).unwrap_or_else(|| check.default_name(owner, is_taken));
            if fragment.is_none()
                && check.only_column.as_ref().is_some_and(|own| added_value(bound, table, own).is_some())
            {
                constant_condition = Some(check.expression.clone());
            }
            let expression = partition_member::guard_check(binder.catalog, table, fragment, 1, check.expression)?;
            bound.alter(table, TableChange::AddCheck { name: name.clone(), expression });
            (name, 1)
        }
        (TableConstraint::ForeignKey(mut key), _) => {
            if key.parent.as_str() == BLOBS_TABLE && binder.catalog.table(BLOBS_TABLE).is_none() {
                bound.apply(CatalogCommand::CreateBlobs);
            }
            for own in column::visible(table).filter(|own| key.columns.contains(&own.name)) {
                if binder.catalog.objects().needs_sort_key(own)
                    && table.indexes.iter().all(|i| i.sort_key_of(own.id).is_none())
                {
                    index::add(binder, table, NewIndex::new(vec![own.name.clone()]), bound)?;
                }
            }
            let name = free(key.name).unwrap_or_else(|| choose_name(owner, &key.columns.join("_"), "fkey", is_taken));
            key.name = Some(name.clone());
            has_only_nulls = key.columns.iter().all(|own| added_value(bound, table, own).is_some_and(Value::is_null));
            bound.alter(table, TableChange::AddForeignKey(key));
            (name, 0)
        }
    };
    if let Some(fragment) = fragment {
        partition_member::assign(table, fragment, &name, guards, bound);
    }
    let (binder, table) = preview.table_after(bound, &table.name)?;
    if let Some(role) = validator {
        let mut step = validation::constraint(binder.catalog, table, &name, role)?.filter(|_| !has_only_nulls);
        if let Some((step, condition)) = step.as_mut().zip(constant_condition) {
            validation::limit_to_one_row(binder.catalog, table, &condition, step)?;
        }
        bound.steps.extend(step);
    } else {
        bound.alter(table, TableChange::SetValid { name, valid: false });
    }
    Ok(())
}

/// Removes the validations among the steps from `first` on, for a constraint that the rows are known to satisfy.
pub(super) fn skip_validation(first: usize, bound: &mut BoundDdl) {
    let added = bound.steps.split_off(first);
    bound.steps.extend(added.into_iter().filter(|step| !matches!(step, DdlStep::Check { .. })));
}

/// Returns the value that a column has in all rows, if the statement has added it with a constant.
fn added_value<'b>(bound: &'b BoundDdl, table: &Table, column: &str) -> Option<&'b Value> {
    let mut value = None;
    for step in &bound.steps {
        match step {
            DdlStep::Apply(CatalogCommand::AlterTable { table: name, change: TableChange::AddColumn(new) })
                if *name == table.name && new.name == column && new.expression.is_none() && new.identity.is_none() =>
            {
                value = Some(&new.missing);
            }
            DdlStep::Copy { .. } | DdlStep::Run(_) => value = None,
            _ => {}
        }
    }
    value
}

/// Binds VALIDATE CONSTRAINT.
pub(super) fn validate(binder: &Binder<'_>, table: &Table, name: &str, bound: &mut BoundDdl) -> Result<()> {
    let wrong_kind =
        || constraint_error(ErrorKind::WrongObjectType, table, name, "is not a foreign key or check constraint");
    let owner = binder.catalog.security().owner_of(table.id);
    let step = validation::constraint(binder.catalog, table, name, owner)?.ok_or_else(wrong_kind)?;
    if !validation::is_valid(table, name) {
        bound.steps.push(step);
        bound.alter(table, TableChange::SetValid { name: name.to_owned(), valid: true });
    }
    Ok(())
}

/// Binds ALTER CONSTRAINT.
pub(super) fn set_deferral(
    table: &Table,
    name: &str,
    attributes: ConstraintAttributes,
    bound: &mut BoundDdl,
) -> Result<()> {
    if table.foreign_keys.iter().all(|key| key.name != name) {
        return Err(constraint_error(ErrorKind::WrongObjectType, table, name, "is not a foreign key constraint"));
    }
    bound.alter(
        table,
        TableChange::SetDeferral { name: name.to_owned(), deferral: table_constraint::deferral(attributes) },
    );
    Ok(())
}

/// Binds `ADD NOT NULL name`. Plans rely on a column's NOT NULL, so one that is NOT VALID becomes a CHECK.
pub(super) fn add_not_null(
    binder: &Binder<'_>,
    table: &Table,
    fragment: Option<&str>,
    syntax: &Constraint,
    name: &str,
    bound: &mut BoundDdl,
) -> Result<()> {
    column::find(table, name)?;
    if syntax.attributes.not_valid {
        let default = || choose_name(&table.name, name, "not_null", |name| table.has_constraint(name));
        let expr = &build::is_not_null(build::column(name));
        let check =
            TableConstraint::Check { name: Some(syntax.name.as_deref().map_or_else(default, str::to_owned)), expr };
        return add_resolved(binder, table, fragment, check, None, bound);
    }
    if let Some(fragment) = fragment {
        let declared = syntax.name.as_deref().map(str::to_owned);
        return partition_not_null::set(binder, table, fragment, name, declared, bound);
    }
    alter_column::alter_column(binder, table, name, &ColumnAction::SetNotNull, bound)?;
    if let Some(change) = not_null::naming(syntax, None) {
        bound.alter(table, change);
    }
    Ok(())
}
