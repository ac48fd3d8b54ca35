//! Binds the actions of ALTER TABLE, which indexes, sequences and views share.
//!
//! Invariants: a change applies to all fragments of a table. As in PostgreSQL, the actions run in passes rather than
//! in the order of the statement, and each sees the effects of the earlier ones.

use super::add_column;
use super::column_type::{self, TypeChange};
use super::{
    alter_column, alter_constraint, alter_options, object_names, partition, partition_member, partition_not_null,
    replica_identity,
};
use crate::ddl::admin::{cascade, rename};
use crate::ddl::clauses::not_null;
use crate::ddl::clauses::only::PartitionedTable;
use crate::ddl::ownership;
use crate::ddl::steps::CatalogPreview;
use crate::ddl::table_parts::{rebuild, typed};
use crate::ddl::{Binder, BoundDdl, object, rules};
use atoll_model::{CatalogCommand, Error, ErrorKind, NamespaceCommand, ObjectId, Result, Table, TableChange};
use atoll_sql::syntax::tree::{
    AlterTable, ColumnAction, ConstraintKind, DetachMode, ObjectKind, ObjectName, Phrase, TableAction, TableToggle,
};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Pass {
    Drop,
    ChangeType,
    /// Drops the columns that a type change may read. Their indexes and constraints go before that change.
    DropSource,
    AddColumn,
    SetNotNull,
    AddKey,
    AddConstraint,
    Other,
}

impl Pass {
    /// Unlike in PostgreSQL, a drop of something that the statement itself adds comes last. `action` is one of `all`.
    fn of(table: &Table, action: &TableAction, all: &[TableAction]) -> Pass {
        // A drop must not undo an addition that is written after it.
        let precedes_addition = || {
            let mut later = all.iter().skip_while(|other| !std::ptr::eq(*other, action));
            later.any(|other| matches!(other, TableAction::AddColumn { .. } | TableAction::AddConstraint(_)))
        };
        match action {
            TableAction::DropColumn { name, .. }
                if all.iter().any(|other| may_convert_from(other, name))
                    && !all.iter().any(|other| changes_type_of(other, name)) =>
            {
                Pass::DropSource
            }
            TableAction::DropColumn { name, if_exists, .. }
                if *if_exists || table.position_of(name).is_some() || precedes_addition() =>
            {
                Pass::Drop
            }
            TableAction::DropConstraint { name, if_exists, .. }
                if *if_exists
                    || table.has_constraint(name)
                    || not_null::column_of(table, name).is_some()
                    || precedes_addition() =>
            {
                Pass::Drop
            }
            TableAction::AlterColumn { name, action, .. } => match **action {
                ColumnAction::SetType { .. } => Pass::ChangeType,
                ColumnAction::SetNotNull => Pass::SetNotNull,
                ColumnAction::DropDefault
                | ColumnAction::DropNotNull
                | ColumnAction::DropIdentity { .. }
                | ColumnAction::DropExpression { .. }
                    if table.position_of(&name.name).is_some() || precedes_addition() =>
                {
                    Pass::Drop
                }
                _ => Pass::Other,
            },
            TableAction::AddColumn { .. } => Pass::AddColumn,
            TableAction::AddConstraint(constraint) => match constraint.kind {
                ConstraintKind::Check(_) | ConstraintKind::ForeignKey(_) => Pass::AddConstraint,
                _ => Pass::AddKey,
            },
            _ => Pass::Other,
        }
    }
}

fn changes_type_of(action: &TableAction, column: &str) -> bool {
    let TableAction::AlterColumn { name, action, .. } = action else { return false };
    name.name == column && matches!(**action, ColumnAction::SetType { .. })
}

/// Returns true for a type change whose USING clause may read `column`.
fn may_convert_from(action: &TableAction, column: &str) -> bool {
    let TableAction::AlterColumn { action, .. } = action else { return false };
    matches!(&**action, ColumnAction::SetType { using: Some(using), .. } if using.to_string().contains(column))
}

pub(crate) fn alter_table(binder: &Binder<'_>, alter: &AlterTable) -> Result<BoundDdl> {
    let AlterTable { kind, table: target, if_exists, actions } = alter;
    let mut bound = BoundDdl::empty(object::tags(*kind)?.0);
    if *if_exists && binder.find_relation(&target.name)?.is_none() {
        return Ok(BoundDdl::skipped_missing(bound.tag, &target.name.name));
    }
    if let [TableAction::AttachIndex(child)] = actions.as_slice()
        && binder.find_relation(&target.name)?.is_none()
    {
        return partition_member::attach_to_merged_index(binder, &target.name, child, &mut bound).map(|()| bound);
    }
    let object = match kind {
        ObjectKind::Table => object::relation(binder, &target.name)?,
        _ => object::resolve(binder, *kind, &ObjectName::Plain(target.name.clone()))?,
    };
    object::check_owner(binder, &object)?;
    if let Some(parent) = PartitionedTable::of(binder.catalog, &object) {
        actions.iter().try_for_each(|action| parent.check_new_constraints(action))?;
        actions.iter().filter(|_| target.only).try_for_each(|action| parent.check_only_action(action))?;
    }
    let table = object.root().and_then(|id| binder.catalog.tables().get(&id));
    if let Some((table, change)) = table.zip(actions.iter().find_map(column_change)) {
        typed::check_untyped(binder.catalog, table.id, change)?;
    }
    let pass = |action: &TableAction| table.map_or(Pass::Other, |table| Pass::of(table, action, &alter.actions));
    let mut actions: Vec<&TableAction> = actions.iter().collect();
    actions.sort_by_key(|action| pass(action));
    if let Some(table) = table.filter(|table| object == ObjectId::Relation(table.id)) {
        alter_constraint::keep_unchanged_key(binder, table, &mut actions);
    }
    let mut preview = CatalogPreview::new(binder, &bound);
    for group in actions.chunk_by(|a, b| pass(a) == Pass::ChangeType && pass(b) == Pass::ChangeType) {
        if let (Some(table), [action]) = (table, group) {
            let (binder, table) = preview.table_after(&bound, &table.name)?;
            object_names::convert_for_action(&binder, table, action, &mut bound)?;
        }
        if let Some(table) = table.filter(|_| pass(group[0]) == Pass::ChangeType) {
            for action in actions.iter().copied().filter(|action| pass(action) == Pass::DropSource) {
                if let TableAction::DropColumn { name, cascade, .. } = action
                    && let Ok(column) = object::column(binder.catalog, table.id, name)
                {
                    cascade::drop_column_members(&preview.after(&bound)?, &column, *cascade, &mut bound)?;
                }
            }
        }
        bind_actions(&preview.after(&bound)?, &object, group, &mut bound)?;
    }
    rebuild::absorb_indexes(binder, &mut bound)?;
    Ok(bound)
}

/// Describes an action that changes the row type of a table.
fn column_change(action: &TableAction) -> Option<&'static str> {
    match action {
        TableAction::AddColumn { .. } => Some("add column to"),
        TableAction::DropColumn { .. } => Some("drop column from"),
        TableAction::AlterColumn { action, .. } => {
            matches!(**action, ColumnAction::SetType { .. }).then_some("alter column type of")
        }
        _ => None,
    }
}

/// Binds one action, or all type changes.
pub(crate) fn bind_actions(
    binder: &Binder<'_>,
    object: &ObjectId,
    actions: &[&TableAction],
    bound: &mut BoundDdl,
) -> Result<()> {
    let (Some(id), Some(&action)) = (object.root(), actions.first()) else { return Ok(()) };
    let name = ownership::name_of(binder.catalog, id);
    let kind = object::kind_of(binder.catalog, object);
    let with_rules = match (object, action) {
        (ObjectId::Fragment(_, fragment), TableAction::SetTrigger { .. }) => Some(name.sibling(fragment)),
        _ => object.parent().is_none().then(|| name.clone()),
    };
    if let Some(relation) = with_rules
        && let Some(commands) = rules::bind_action(binder, &relation, action)?
    {
        commands.into_iter().for_each(|command| bound.apply(command));
        return Ok(());
    }
    match (action, object, binder.catalog.tables().get(&id)) {
        (TableAction::OwnerTo(owner), ..) => rename::set_owner(binder, object, owner, bound),
        (_, ObjectId::Relation(_), Some(table)) if let Some(identity) = replica_identity::declared_by(action) => {
            replica_identity::set(binder, table, None, identity, bound)
        }
        (_, ObjectId::Fragment(_, name), Some(table)) if let Some(identity) = replica_identity::declared_by(action) => {
            replica_identity::set(binder, table, table.fragments.position_of(name), identity, bound)
        }
        (TableAction::SetOptions(_) | TableAction::ResetOptions(_), _, Some(table)) => {
            alter_options::set_options(binder.catalog, table, object, action, bound)
        }
        (_, _, Some(table)) if alter_options::is_tuning(table, action)? => {
            let index = match action {
                TableAction::ClusterOn(index) => Some(index.to_string()),
                TableAction::Toggle(TableToggle::SetWithoutCluster) => None,
                _ => return Ok(()),
            };
            alter_options::record(binder, table, bound, |own| own.clustered_index = index);
            Ok(())
        }
        (TableAction::Toggle(TableToggle::SetLogged | TableToggle::SetUnlogged), ..)
            if kind == ObjectKind::Sequence =>
        {
            Ok(())
        }
        (TableAction::AttachIndex(child), ObjectId::Index(_, index), Some(table)) => {
            partition_member::attach_index(table, index, &child.name, bound)
        }
        (_, ObjectId::Fragment(_, fragment), Some(table)) => alter_fragment(binder, table, fragment, action, bound),
        (_, _, Some(table)) if matches!(kind, ObjectKind::Table | ObjectKind::Topic) => {
            let mut changes = vec![];
            for action in actions {
                if let TableAction::AlterColumn { name, action, .. } = action
                    && let ColumnAction::SetType { ty, collation, using } = &**action
                {
                    changes.push(TypeChange::bind(
                        binder,
                        table,
                        &name.name,
                        ty,
                        collation.as_ref(),
                        using.as_deref(),
                    )?);
                }
            }
            if changes.is_empty() {
                bind_action(binder, table, action, bound)
            } else {
                column_type::apply(binder, table, &changes, bound)
            }
        }
        _ => {
            let name = if let ObjectId::Index(_, index) = object { index } else { name.as_str() };
            let message = format!("ALTER action {} cannot be performed on relation \"{name}\"", action_name(action));
            Err(Error::new(ErrorKind::WrongObjectType, message))
        }
    }
}

fn bind_action(binder: &Binder<'_>, table: &Table, action: &TableAction, bound: &mut BoundDdl) -> Result<()> {
    let mut skip = |sqlstate, name: &str, state: &str| {
        bound.notice(sqlstate, format!("column \"{name}\" of relation \"{}\" {state}, skipping", table.name));
        Ok(())
    };
    match action {
        TableAction::AddColumn { column, if_not_exists: true, .. }
            if table.position_of(&column.name.name).is_some() =>
        {
            skip("42701", &column.name.name, "already exists")
        }
        TableAction::DropColumn { name, if_exists: true, .. } if table.position_of(name).is_none() => {
            skip("00000", name, "does not exist")
        }
        TableAction::DropConstraint { name, .. } if let Some(column) = not_null::column_of(table, name) => {
            alter_column::alter_column(binder, table, column, &ColumnAction::DropNotNull, bound)
        }
        TableAction::ValidateConstraint(name) if not_null::column_of(table, name).is_some() => Ok(()),
        TableAction::AddColumn { column, .. } => add_column::add_column(binder, table, column, bound),
        TableAction::DropColumn { name, cascade, .. } => {
            let column = [object::column(binder.catalog, table.id, name)?];
            // If CASCADE would not help, as for a partition key, report that instead of the dependents.
            let needs_rewrite = |id| table.key.contains(&id) || rebuild::is_in_chosen_key(binder, table, id);
            if table.position_of(name).is_some_and(|position| !needs_rewrite(table.columns[position].id)) {
                let change = TableChange::DropColumn { name: name.to_string(), cascade: true };
                binder.catalog.apply(&CatalogCommand::AlterTable { table: table.name.clone(), change })?;
            }
            cascade::drop_with_dependents(binder, &column, *cascade, bound)
        }
        TableAction::AlterColumn { name, action, .. } => {
            alter_column::alter_column(binder, table, &name.name, action, bound)
        }
        TableAction::AddConstraint(constraint) => alter_constraint::add(binder, table, None, constraint, None, bound),
        TableAction::DropConstraint { name, .. }
        | TableAction::ValidateConstraint(name)
        | TableAction::AlterConstraint { name, .. } => change_constraint(binder, table, None, name, action, bound),
        TableAction::AttachPartition(partition) => partition::attach(binder, table, None, partition, bound),
        TableAction::DetachPartition { name, mode } => {
            check_detach_mode(*mode, &name.name)?;
            partition::detach(binder, table, None, name, bound)
        }
        TableAction::OfType(name) => typed::set_type(binder, table, Some(name), bound),
        TableAction::Toggle(TableToggle::NotOf) => typed::set_type(binder, table, None, bound),
        TableAction::Toggle(toggle @ (TableToggle::SetLogged | TableToggle::SetUnlogged)) => {
            let table = table.name.clone();
            let unlogged = *toggle == TableToggle::SetUnlogged;
            bound.apply(CatalogCommand::Namespace(NamespaceCommand::SetUnlogged { table, unlogged }));
            Ok(())
        }
        other => Err(Error::unsupported(format!("ALTER TABLE … {} is not supported", action_name(other)))),
    }
}

fn alter_fragment(
    binder: &Binder<'_>,
    table: &Table,
    fragment: &str,
    action: &TableAction,
    bound: &mut BoundDdl,
) -> Result<()> {
    match action {
        TableAction::AddConstraint(constraint) => {
            alter_constraint::add(binder, table, Some(fragment), constraint, None, bound)
        }
        TableAction::DropConstraint { name, .. }
        | TableAction::ValidateConstraint(name)
        | TableAction::AlterConstraint { name, .. }
            if not_null::column_of(table, name).is_none() && !object::inherits_constraint(table, fragment, name) =>
        {
            change_constraint(binder, table, Some(fragment), name, action, bound)
        }
        TableAction::AttachPartition(partition) => {
            partition::attach(binder, table, table.fragments.position_of(fragment), partition, bound)
        }
        TableAction::DetachPartition { name, mode } => {
            check_detach_mode(*mode, &name.name)?;
            partition::detach(binder, table, table.fragments.position_of(fragment), name, bound)
        }
        TableAction::AlterColumn { name, action, .. } if matches!(**action, ColumnAction::SetNotNull) => {
            partition_not_null::set(binder, table, fragment, &name.name, None, bound)
        }
        TableAction::AlterColumn { name, action, .. } if matches!(**action, ColumnAction::DropNotNull) => {
            partition_not_null::remove(table, fragment, &name.name, bound)
        }
        // A dump repeats the defaults of a table for each partition.
        TableAction::AlterColumn { action, .. } if matches!(**action, ColumnAction::SetDefault(_)) => {
            bound.warning("01000", format!("SET DEFAULT has no effect: \"{fragment}\" has the defaults of its table"));
            Ok(())
        }
        _ => Err(Error::unsupported("cannot alter a fragment separately from its table")),
    }
}

/// Binds DROP, ALTER or VALIDATE CONSTRAINT for a fragment, or else for its table.
fn change_constraint(
    binder: &Binder<'_>,
    table: &Table,
    fragment: Option<&str>,
    name: &str,
    action: &TableAction,
    bound: &mut BoundDdl,
) -> Result<()> {
    // IF EXISTS may be meant for a CHECK constraint that is already gone, and must then keep the NOT NULL.
    let is_optional = matches!(action, TableAction::DropConstraint { if_exists: true, .. });
    let former = || partition_not_null::find_by_former_name(table, fragment.filter(|_| !is_optional)?, name);
    let Some(stored) = object::stored_constraint(table, fragment, name).or_else(former) else {
        let relation = fragment.unwrap_or(table.name.as_str());
        if let Some(stored) = object::possible_constraint(table, fragment, name) {
            return Err(Error::unsupported(format!(
                "cannot identify constraint \"{name}\" of relation \"{relation}\""
            ))
            .detail(format!("It may have been renamed to \"{stored}\" because another partition used its name."))
            .hint("Use the new name, or rename that constraint."));
        }
        let message = format!("constraint \"{name}\" of relation \"{relation}\" does not exist");
        if is_optional {
            bound.notice("00000", format!("{message}, skipping"));
            return Ok(());
        }
        return Err(Error::new(ErrorKind::UndefinedObject, message));
    };
    match action {
        TableAction::DropConstraint { cascade, .. } => {
            if let Some((fragment, column)) = fragment.zip(partition_not_null::column_of(table, &stored)) {
                return partition_not_null::remove(table, fragment, &column, bound);
            }
            cascade::drop_with_dependents(binder, &[ObjectId::Constraint(table.id, stored)], *cascade, bound)
        }
        TableAction::AlterConstraint { attributes, .. } => {
            alter_constraint::set_deferral(table, &stored, *attributes, bound)
        }
        _ => alter_constraint::validate(binder, table, &stored, bound),
    }
}

/// DETACH is atomic, also with CONCURRENTLY, so FINALIZE never has anything to complete.
fn check_detach_mode(mode: Option<DetachMode>, partition: &str) -> Result<()> {
    match mode {
        None | Some(DetachMode::Concurrently) => Ok(()),
        Some(DetachMode::Finalize) => {
            let message = format!("cannot complete detaching partition \"{partition}\"");
            Err(Error::new(ErrorKind::NotInPrerequisiteState, message).detail("There's no pending concurrent detach."))
        }
    }
}

/// Returns the keywords that identify an action.
fn action_name(action: &TableAction) -> &'static str {
    match action {
        TableAction::AddColumn { .. } => "ADD COLUMN",
        TableAction::AddConstraint(_) => "ADD CONSTRAINT",
        TableAction::DropColumn { .. } => "DROP COLUMN",
        TableAction::DropConstraint { .. } => "DROP CONSTRAINT",
        TableAction::AlterColumn { .. } => "ALTER COLUMN",
        TableAction::SetKeyStatistics { .. } => "SET STATISTICS",
        TableAction::AlterConstraint { .. } => "ALTER CONSTRAINT",
        TableAction::ValidateConstraint(_) => "VALIDATE CONSTRAINT",
        TableAction::OwnerTo(_) => "OWNER TO",
        TableAction::SetOptions(_) => "SET (…)",
        TableAction::ResetOptions(_) => "RESET (…)",
        TableAction::SetTablespace(_) => "SET TABLESPACE",
        TableAction::SetAccessMethod(_) => "SET ACCESS METHOD",
        TableAction::ClusterOn(_) => "CLUSTER ON",
        TableAction::Toggle(toggle) => toggle.keywords(),
        TableAction::SetTrigger { .. } => "ENABLE or DISABLE TRIGGER",
        TableAction::SetRule { .. } => "ENABLE or DISABLE RULE",
        TableAction::Inherit(_) => "INHERIT",
        TableAction::NoInherit(_) => "NO INHERIT",
        TableAction::OfType(_) => "OF",
        TableAction::ReplicaIdentityIndex(_) => "REPLICA IDENTITY",
        TableAction::ForeignOptions(_) => "OPTIONS",
        TableAction::AttachPartition(_) | TableAction::AttachIndex(_) => "ATTACH PARTITION",
        TableAction::DetachPartition { .. } => "DETACH PARTITION",
    }
}
