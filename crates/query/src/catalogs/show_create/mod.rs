//! `atoll.definitions`: the statements that recreate the current database without its rows. SHOW CREATE and
//! `atoll dump` read it. The relations that belong to extensions have negative positions, because only SHOW CREATE
//! needs their statements.
//!
//! Invariants:
//! - The statements run in their order with the reader's search path, unless definitions refer to each other in a
//!   cycle. They reveal no credentials.
//! - No name, body or option can add a statement, or make one refer to another object.
//!   Test: `hostile_definitions_survive_a_dump`.
//! - An object that has code gets its owner before any of it runs, so it never has the privileges of the restoring role.

mod access;
mod auxiliaries;
mod objects;
mod placement;
mod publications;
mod relations;
mod services;

pub(super) use relations::{materialized_view_ddl, topic_ddl};
pub(super) use services::{consumer_ddl, endpoint_ddl};

use super::declare::{declare, list};
use super::dependencies::is_identity_sequence;
use super::table::{Context, Declaration};
use atoll_model::{DatabaseId, Fragmentation, ObjectId, PUBLIC_SCHEMA, RelationId};
use atoll_sql::syntax::quote_identifier;
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn tables() -> Vec<Declaration> {
    vec![declare! { definitions(cx) for (position, (relation, statement)) in numbered(cx) =>
        position: int8 = position, relation: oid = relation.map(|id| id.0), statement: text = statement,
    }]
}

/// A statement, after the relation that it defines.
type Entry = (Option<RelationId>, String);

fn numbered(cx: &Context<'_>) -> Vec<(i64, Entry)> {
    let (members, order): (Vec<RelationId>, Vec<RelationId>) =
        creation_order(cx).into_iter().partition(|id| is_member(cx, *id));
    let mut of_members = vec![];
    for id in members.into_iter().filter(|id| cx.catalog.relation_name(*id).is_some()) {
        of_members.extend(create(cx, id));
        of_members.extend(relations::complete(cx, id).into_iter().map(|statement| (Some(id), statement)));
    }
    let first = -(of_members.len() as i64);
    list((first..).zip(of_members).chain((1_i64..).zip(script(cx, order))))
}

fn is_member(cx: &Context<'_>, id: RelationId) -> bool {
    cx.catalog.extension_members().contains_key(&id)
}

fn script(cx: &Context<'_>, order: Vec<RelationId>) -> Vec<Entry> {
    let mut script = list(prerequisites(cx).into_iter().map(|statement| (None, statement)));
    for id in &order {
        script.extend(create(cx, *id));
    }
    for id in &order {
        script.extend(relations::complete(cx, *id).into_iter().map(|statement| (Some(*id), statement)));
    }
    let mut rest = publications::statements(cx);
    rest.extend(auxiliaries::statistics(cx));
    if cx.reader.path.database() == DatabaseId::DEFAULT {
        rest.extend(services::statements(cx));
    }
    rest.extend(access::statements(cx, false));
    script.extend(rest.into_iter().map(|statement| (None, statement)));
    // The query of a materialized view needs the privileges of its owner.
    script.extend(order.iter().filter_map(|id| Some((Some(*id), relations::refresh(cx, *id)?))));
    let last = auxiliaries::event_triggers(cx).into_iter().chain(access::statements(cx, true));
    script.extend(last.map(|statement| (None, statement)));
    script
}

/// Returns the statements that create a type, a routine or a relation, and give it its owner.
fn create(cx: &Context<'_>, id: RelationId) -> Vec<Entry> {
    let (object, relation, statements) = if let Some(ty) = cx.catalog.types().get(&id) {
        (ObjectId::Type(id), None, objects::user_type(cx, ty))
    } else if let Some(routine) = cx.catalog.routines().get(&id) {
        let mut statements = vec![objects::routine(cx, routine)];
        statements.extend(access::extension_dependencies(cx, id));
        (ObjectId::Routine(id), None, statements)
    } else {
        (ObjectId::Relation(id), Some(id), relations::create(cx, id))
    };
    let mut all = list(statements.into_iter().map(|statement| (relation, statement)));
    // The sequence of a serial or identity column has no statement, and gets the owner of its table.
    if !all.is_empty()
        && let Some(owner) = access::owner(cx, &object)
    {
        all.insert(1, (None, owner));
    }
    all
}

/// Returns the statements for sites, schemas, extensions, collations and the objects of text search.
fn prerequisites(cx: &Context<'_>) -> Vec<String> {
    let catalog = cx.catalog;
    let reader = cx.reader;
    let mut sites = list(catalog.sites().values().chain(catalog.services().values()));
    sites.retain(|site| site.default_for().is_none());
    sites.sort_by_key(|site| catalog.sites().is_group(site.id));
    let mut all = list(sites.into_iter().map(|site| placement::site(site)));
    let schemas = catalog
        .schemas()
        .in_database(reader.path.database())
        .filter(|own| own.temporary.is_none() && own.name != PUBLIC_SCHEMA && !is_member(cx, RelationId(own.id.0)));
    all.extend(schemas.map(|schema| format!("CREATE SCHEMA {}", quote_identifier(&schema.name))));
    let extensions = catalog.extensions().values().filter(|extension| reader.contains(&extension.name));
    let needs: BTreeMap<RelationId, Vec<RelationId>> =
        extensions.map(|own| (own.id, own.requires().to_vec())).collect();
    for extension in ordered(&needs).iter().filter_map(|id| catalog.extensions().get(id)) {
        let name = quote_identifier(&extension.name);
        let schema = quote_identifier(cx.schema(&extension.name));
        all.push(format!("CREATE EXTENSION IF NOT EXISTS {name} SCHEMA {schema}"));
    }
    let collations = catalog.collations().values().filter(|own| reader.contains(&own.name) && !is_member(cx, own.id));
    all.extend(collations.map(|own| objects::collation(cx, own)));
    all.extend(auxiliaries::text_search(cx));
    all
}

/// Returns the sequences, types, routines, tables and views, each after those that it needs.
fn creation_order(cx: &Context<'_>) -> Vec<RelationId> {
    ordered(&requirements(cx))
}

/// Returns the keys, each after those that it needs.
fn ordered(needs: &BTreeMap<RelationId, Vec<RelationId>>) -> Vec<RelationId> {
    let mut order = vec![];
    let mut seen = BTreeSet::new();
    let mut pending = list(needs.keys().rev().map(|id| (*id, false)));
    while let Some((id, is_ready)) = pending.pop() {
        match needs.get(&id) {
            Some(_) if is_ready => order.push(id),
            Some(others) if seen.insert(id) => {
                pending.push((id, true));
                pending.extend(others.iter().rev().map(|other| (*other, false)));
            }
            _ => {}
        }
    }
    order
}

fn requirements(cx: &Context<'_>) -> BTreeMap<RelationId, Vec<RelationId>> {
    let reader = cx.reader;
    let mut all = vec![];
    all.extend(reader.views().map(|view| (view.id, &view.name, vec![])));
    all.extend(reader.types().map(|ty| (ty.id, &ty.name, list(ty.components().iter().filter_map(|ty| ty.object())))));
    for sequence in reader.sequences() {
        let table =
            sequence.owned_by.filter(|_| is_identity_sequence(cx, sequence.id) || relations::is_serial(cx, sequence));
        all.push((sequence.id, &sequence.name, list(table.map(|(table, _)| table))));
    }
    for routine in reader.routines_and_operators() {
        let types = routine.types().filter_map(|ty| ty.object());
        all.push((routine.id, &routine.name, list(types.chain(routine.support_functions()))));
    }
    for table in reader.tables() {
        let parent = if let Fragmentation::Derived { parent, .. } = table.fragmentation { Some(parent) } else { None };
        let types = table.columns.iter().filter_map(|column| column.declared?.ty.object());
        let referenced =
            table.foreign_keys.iter().filter(|_| cx.catalog.topics().contains_key(&table.id)).map(|key| key.parent);
        all.push((
            table.id,
            &table.name,
            list(types.chain(parent).chain(referenced).chain(relations::sequences(cx, table))),
        ));
    }
    all.retain(|(_, name, _)| {
        !cx.catalog.schemas().is_temporary(name.schema()) || reader.path.temporary_schema() == Some(name.schema())
    });
    let mut needs: BTreeMap<_, _> = all.into_iter().map(|(id, _, others)| (id, others)).collect();
    for (object, used) in reader.relations.text_dependencies() {
        let is_later = matches!(object, ObjectId::Trigger(..) | ObjectId::Policy(..) | ObjectId::PublicationMember(..));
        if let Some(others) = object.root().filter(|_| !is_later).and_then(|id| needs.get_mut(&id)) {
            others.extend(used.iter().filter_map(ObjectId::root));
        }
    }
    needs
}
