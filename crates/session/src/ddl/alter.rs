//! Binds ALTER TABLE and ALTER MATERIALIZED VIEW.
//!
//! Invariants: a change applies to all fragments of a table, with or without ONLY. Each action sees the effects of the
//! earlier ones.

use super::names::wrong_kind;
use super::steps::CatalogPreview;
use super::{
    Binder, BoundDdl, alter_column, alter_constraint, constraint, leaderless, options, plain_name, undefined_table,
};
use atoll_model::{Catalog, CatalogCommand, Error, NamedObject, RelationName, Result, Table, TableChange};
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{AlterObject, AlterTable, ObjectAction, ObjectKind, Phrase, TableAction};
use std::sync::Arc;

const TAG: &str = "ALTER TABLE";

pub(super) fn alter_table(binder: &Binder<'_>, alter: &AlterTable) -> Result<BoundDdl> {
    let AlterTable { kind, table, if_exists, actions } = alter;
    match kind {
        ObjectKind::Table => {}
        ObjectKind::MaterializedView => return alter_materialized(binder, alter),
        other => return Err(unsupported_kind(*other)),
    }
    let name = binder.relation_name(&table.name)?;
    if *if_exists && !binder.catalog.names.contains_key(&name) {
        return Ok(BoundDdl::skipped_missing(TAG, &name));
    }
    let only_sets_options = actions.iter().all(|action| matches!(action, TableAction::SetOptions(_)));
    let mut bound = BoundDdl::empty(TAG);
    let mut preview = CatalogPreview::new(binder.catalog);
    for action in actions {
        let table = Arc::clone(find_table(preview.after(&bound)?, &name, only_sets_options)?);
        bind_action(binder, &table, action, &mut preview, &mut bound)?;
    }
    Ok(bound)
}

/// Binds RENAME and the other forms of ALTER that many kinds of objects share.
pub(super) fn alter_object(binder: &Binder<'_>, alter: &AlterObject) -> Result<BoundDdl> {
    let catalog = binder.catalog;
    let AlterObject { object, if_exists, only: _, action } = alter;
    if object.kind != ObjectKind::Table {
        return Err(unsupported_kind(object.kind));
    }
    let name = binder.relation_name(plain_name(&object.name)?)?;
    if *if_exists && !catalog.names.contains_key(&name) {
        return Ok(BoundDdl::skipped_missing(TAG, &name));
    }
    find_table(catalog, &name, false)?;
    let change = match action {
        ObjectAction::Rename(to) => TableChange::Rename(binder.relation_name(&build::name(to))?.to_string()),
        ObjectAction::RenameColumn { from, to, .. } => {
            TableChange::RenameColumn { from: from.to_string(), to: to.to_string() }
        }
        ObjectAction::RenameConstraint { .. } => return Err(unsupported_action("RENAME CONSTRAINT")),
        ObjectAction::SetSchema(_) => return Err(unsupported_action("SET SCHEMA")),
        ObjectAction::OwnerTo(_) | ObjectAction::DependsOnExtension { .. } | ObjectAction::RefreshVersion => {
            return Err(unsupported_kind(object.kind));
        }
    };
    Ok(BoundDdl::single(TAG, CatalogCommand::AlterTable { table: name, change }))
}

fn find_table<'c>(catalog: &'c Catalog, name: &RelationName, may_be_materialized: bool) -> Result<&'c Arc<Table>> {
    match (catalog.names.get(name), catalog.table(name)) {
        (None, _) => Err(undefined_table(name)),
        (Some(NamedObject::Fragment(_)), _) => {
            Err(Error::unsupported("cannot alter a fragment separately from its table"))
        }
        (_, Some(table)) if may_be_materialized || catalog.materialized(name).is_none() => Ok(table),
        _ => Err(wrong_kind(name, "table")),
    }
}

fn bind_action(
    binder: &Binder<'_>,
    table: &Table,
    action: &TableAction,
    preview: &mut CatalogPreview,
    bound: &mut BoundDdl,
) -> Result<()> {
    let skipped = |kind: &str, name: &str, state: &str| {
        format!("{kind} \"{name}\" of relation \"{}\" {state}, skipping", table.name)
    };
    match action {
        TableAction::AddColumn { column, if_not_exists: true, .. }
            if table.position_of(&column.name.name).is_some() =>
        {
            bound.notice("42701", skipped("column", &column.name.name, "already exists"));
        }
        TableAction::AddColumn { column, .. } => alter_column::add_column(binder, table, column, preview, bound)?,
        TableAction::DropColumn { name, if_exists: true, .. } if table.position_of(name).is_none() => {
            bound.notice("00000", skipped("column", name, "does not exist"));
        }
        TableAction::DropColumn { name, cascade, .. } => {
            bound.alter(table, TableChange::DropColumn { name: name.to_string(), cascade: *cascade });
        }
        TableAction::AlterColumn { name, action, .. } => {
            alter_column::alter_column(binder, table, &name.name, action, bound)?;
        }
        TableAction::AddConstraint(constraint) => {
            if let Some(constraint) = constraint::resolve(binder, &table.name, constraint, None)? {
                alter_constraint::add_constraint(binder, table, constraint, preview, bound)?;
            }
        }
        TableAction::DropConstraint { name, if_exists: true, .. } if !alter_constraint::exists(table, name) => {
            bound.notice("00000", skipped("constraint", name, "does not exist"));
        }
        // Even with CASCADE, the catalog rejects the change if a foreign key depends on the constraint.
        TableAction::DropConstraint { name, .. } => {
            bound.alter(table, TableChange::DropConstraint { name: name.to_string() });
        }
        TableAction::SetOptions(options) => {
            for (name, value) in options::pairs(options) {
                bound.alter(table, set_option(binder.catalog, &name, &value)?);
            }
        }
        TableAction::OwnerTo(_) => {
            return Err(Error::unsupported("cannot combine OWNER TO with other ALTER TABLE actions")
                .hint("Use a separate ALTER TABLE statement."));
        }
        other => return Err(unsupported_action(action_name(other))),
    }
    Ok(())
}

/// Converts `SET (name = value)` to a table change.
fn set_option(catalog: &Catalog, name: &str, value: &str) -> Result<TableChange> {
    match name {
        "on_replica_down" => options::on_replica_down(value).map(TableChange::SetOnReplicaDown),
        "auto_split" => options::parse_boolean(name, value).map(TableChange::SetAutoSplit),
        "cache_ttl" => options::parse_seconds(name, value).map(TableChange::SetCacheTtl),
        _ if leaderless::OPTIONS.contains(&name) => {
            leaderless::parse_change(name, value, catalog).map(TableChange::SetLeaderless)
        }
        _ => Err(unsupported_action(&format!("SET ({name} = …)")).hint(
            "Valid options are on_replica_down, auto_split, cache_ttl, write_quorum, read_quorum, sloppy_quorum and \
             topology.",
        )),
    }
}

fn alter_materialized(binder: &Binder<'_>, alter: &AlterTable) -> Result<BoundDdl> {
    let catalog = binder.catalog;
    let mut bound = BoundDdl::empty("ALTER MATERIALIZED VIEW");
    let name = binder.relation_name(&alter.table.name)?;
    if alter.if_exists && !catalog.names.contains_key(&name) {
        return Ok(BoundDdl::skipped_missing(bound.tag, &name));
    }
    for action in &alter.actions {
        let TableAction::SetOptions(changes) = action else { return Err(unsupported_kind(alter.kind)) };
        for (option, value) in options::pairs(changes) {
            if option != "refresh" {
                return Err(options::unrecognized(&option).hint(
                    "ALTER MATERIALIZED VIEW … SET accepts only refresh. Use ALTER TABLE … SET for table options.",
                ));
            }
            let refresh = options::parse_seconds(&option, &value)?;
            bound.apply(CatalogCommand::SetRefresh { name: name.clone(), refresh });
        }
    }
    Ok(bound)
}

fn unsupported_action(action: &str) -> Error {
    Error::unsupported(format!("ALTER TABLE … {action} is not supported"))
}

fn unsupported_kind(kind: ObjectKind) -> Error {
    let message = format!("ALTER {} is not supported", kind.keywords());
    let this_form = Error::unsupported(format!("this form of {message}"));
    match kind {
        ObjectKind::Index => Error::unsupported(message).hint("Drop the index and create a new one."),
        ObjectKind::View => Error::unsupported(message).hint("Use CREATE OR REPLACE VIEW."),
        ObjectKind::MaterializedView => this_form.hint("Only the option refresh and the owner can be changed."),
        ObjectKind::Table | ObjectKind::Sequence | ObjectKind::Topic => this_form,
        _ => Error::unsupported(message),
    }
}

/// Returns the keywords that identify an action.
fn action_name(action: &TableAction) -> &'static str {
    match action {
        TableAction::AddColumn { .. } | TableAction::AddConstraint(_) => "ADD",
        TableAction::DropColumn { .. } | TableAction::DropConstraint { .. } => "DROP",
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
