//! The objects that the definitions of routines, views, constraints, generated columns and triggers refer to.
//!
//! Invariant: as in PostgreSQL, the body of a routine counts only if it is not written as a string.

use super::routines::specific_name;
use crate::catalogs::declare::{declare, list};
use crate::catalogs::dependencies::is_local;
use crate::catalogs::rules::triggers;
use crate::catalogs::table::{Context, Declaration};
use atoll_model::{ObjectId, RelationName, Routine};

pub(super) fn tables() -> Vec<Declaration> {
    let checks = declare! { check_constraint_routine_usage(cx)
        for ((parent, name), used) in uses(cx, constraint, routine) =>
        constraint_catalog: text = cx.database(), constraint_schema: text = cx.schema(parent),
        constraint_name: text = name, specific_catalog: text = cx.database(),
        specific_schema: text = cx.schema(&used.name), specific_name: text = specific_name(used),
    };
    let generated = declare! { column_column_usage(cx)
        for ((parent, dependent), (_, used)) in uses(cx, column, column) =>
        table_catalog: text = cx.database(), table_schema: text = cx.schema(parent), table_name: text = parent,
        column_name: text = used, dependent_column: text = dependent,
    };
    let views = declare! { view_routine_usage(cx) for (own, used) in uses(cx, view, routine) =>
        table_catalog: text = cx.database(), table_schema: text = cx.schema(own), table_name: text = own,
        specific_catalog: text = cx.database(), specific_schema: text = cx.schema(&used.name),
        specific_name: text = specific_name(used),
    };
    let updates = declare! { triggered_update_columns(cx) for (ref parent, trigger, name) in update_columns(cx) =>
        trigger_catalog: text = cx.database(), trigger_schema: text = cx.schema(parent), trigger_name: text = trigger,
        event_object_catalog: text = cx.database(), event_object_schema: text = cx.schema(parent),
        event_object_table: text = parent, event_object_column: text = name,
    };
    [checks, generated, views, updates].into_iter().chain(routine_usage()).collect()
}

fn routine_usage() -> [Declaration; 4] {
    let columns = declare! { routine_column_usage(cx) for (own, (parent, name)) in uses(cx, routine, column) =>
        specific_catalog: text = cx.database(), specific_schema: text = cx.schema(&own.name),
        specific_name: text = specific_name(own), routine_catalog: text = cx.database(),
        routine_schema: text = cx.schema(&own.name), routine_name: text = &own.name,
        table_catalog: text = cx.database(), table_schema: text = cx.schema(parent), table_name: text = parent,
        column_name: text = name,
    };
    let routines = declare! { routine_routine_usage(cx) for (own, used) in uses(cx, routine, routine) =>
        specific_catalog: text = cx.database(), specific_schema: text = cx.schema(&own.name),
        specific_name: text = specific_name(own), routine_catalog: text = cx.database(),
        routine_schema: text = cx.schema(&used.name), routine_name: text = specific_name(used),
    };
    let sequences = declare! { routine_sequence_usage(cx) for (own, used) in uses(cx, routine, sequence) =>
        specific_catalog: text = cx.database(), specific_schema: text = cx.schema(&own.name),
        specific_name: text = specific_name(own), routine_catalog: text = cx.database(),
        routine_schema: text = cx.schema(&own.name), routine_name: text = &own.name,
        sequence_catalog: text = cx.database(), sequence_schema: text = cx.schema(used), sequence_name: text = used,
    };
    let tables = declare! { routine_table_usage(cx) for (own, used) in uses(cx, routine, table_or_view) =>
        specific_catalog: text = cx.database(), specific_schema: text = cx.schema(&own.name),
        specific_name: text = specific_name(own), routine_catalog: text = cx.database(),
        routine_schema: text = cx.schema(&own.name), routine_name: text = &own.name,
        table_catalog: text = cx.database(), table_schema: text = cx.schema(used), table_name: text = used,
    };
    [columns, routines, sequences, tables]
}

/// Returns each object that `user` selects with each object that it refers to and that `used` selects.
fn uses<'a, A, B>(
    cx: &Context<'a>,
    user: impl Fn(&Context<'a>, &'a ObjectId) -> Option<A>,
    used: impl Fn(&Context<'a>, &'a ObjectId) -> Option<B>,
) -> Vec<(A, B)> {
    let mut all = vec![];
    for (own, others) in cx.reader.relations.text_dependencies().iter().filter(|(own, _)| is_local(cx, own)) {
        all.extend(others.iter().filter_map(|other| user(cx, own).zip(used(cx, other))));
    }
    all
}

fn routine<'a>(cx: &Context<'a>, object: &ObjectId) -> Option<&'a Routine> {
    let ObjectId::Routine(id) = object else { return None };
    let routine: &'a Routine = cx.reader.catalog.routines().get(id)?;
    routine.kind.is_callable().then_some(routine)
}

fn view<'a>(cx: &Context<'a>, object: &ObjectId) -> Option<&'a RelationName> {
    let ObjectId::Relation(id) = object else { return None };
    cx.reader.catalog.views().get(id).map(|view| &view.name)
}

fn sequence<'a>(cx: &Context<'a>, object: &ObjectId) -> Option<&'a RelationName> {
    let ObjectId::Relation(id) = object else { return None };
    cx.reader.catalog.sequences().get(id).map(|sequence| &sequence.name)
}

fn table_or_view<'a>(cx: &Context<'a>, object: &ObjectId) -> Option<&'a RelationName> {
    let ObjectId::Relation(id) = object else { return None };
    let table = cx.reader.catalog.tables().get(id).filter(|_| !cx.catalog.materialized().contains_key(id));
    table.map(|table| &table.name).or_else(|| view(cx, object))
}

/// Returns the names of a column's table or view, and of the column.
fn column<'a>(cx: &Context<'a>, object: &ObjectId) -> Option<(&'a RelationName, &'a str)> {
    let ObjectId::Column(id, column) = object else { return None };
    table_or_view(cx, &ObjectId::Relation(*id)).zip(cx.reader.catalog.objects().column_name(*id, *column))
}

/// Returns the names of a constraint's table or domain, and of the constraint.
fn constraint<'a>(cx: &Context<'a>, object: &'a ObjectId) -> Option<(&'a RelationName, &'a str)> {
    let ObjectId::Constraint(id, name) = object else { return None };
    let catalog = cx.reader.catalog;
    Some((catalog.relation_name(*id).or_else(|| Some(&catalog.types().get(id)?.name))?, name.as_str()))
}

/// Returns the names of the relation, the trigger and the column for each column after UPDATE OF.
fn update_columns<'a>(cx: &Context<'a>) -> Vec<(RelationName, &'a str, &'a str)> {
    let catalog = cx.reader.catalog;
    list(triggers(cx).into_iter().flat_map(|entry| {
        let id = entry.table;
        let parent = entry.relation_name;
        let trigger = entry.trigger;
        let names = trigger.columns.iter().filter_map(move |column| catalog.objects().column_name(id, *column));
        names.map(move |name| (parent.clone(), trigger.declared_name().as_str(), name))
    }))
}
