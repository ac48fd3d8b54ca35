//! `atoll.definitions`: the statements that recreate the current database without its rows. SHOW CREATE and
//! `atoll dump` read it.
//!
//! Invariant: the statements run in their order with the reader's search path, unless definitions refer to each other
//! in a cycle. They reveal no credentials.

mod access;
mod auxiliaries;
mod objects;
mod placement;
mod publications;
mod relations;

pub(super) use placement::topology;
pub(super) use relations::{materialized_view_ddl, topic_ddl};

use super::declare::{declare, list};
use super::dependencies::is_identity_sequence;
use super::table::{Context, Declaration};
use atoll_model::{ConsumerDefinition, DatabaseId, Fragmentation, ObjectId, PUBLIC_SCHEMA, RelationId};
use atoll_sql::syntax::quote_identifier;
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn tables() -> Vec<Declaration> {
    vec![declare! { definitions(cx) for (position, (relation, statement)) in (1..).zip(script(cx)) =>
        position: int8 = position, relation: oid = relation.map(|id| id.0), statement: text = statement,
    }]
}

/// Returns the statements, each after the relation that it defines.
fn script(cx: &Context<'_>) -> Vec<(Option<RelationId>, String)> {
    let catalog = cx.catalog;
    let order = creation_order(cx);
    let mut script = list(prerequisites(cx).into_iter().map(|statement| (None, statement)));
    for id in &order {
        script.extend(
            catalog.types().get(id).into_iter().flat_map(|ty| objects::user_type(cx, ty)).map(|own| (None, own)),
        );
        script.extend(catalog.routines().get(id).map(|routine| (None, objects::routine(cx, routine))));
        script.extend(relations::create(cx, *id).into_iter().map(|statement| (Some(*id), statement)));
    }
    for id in order {
        script.extend(relations::complete(cx, id).into_iter().map(|statement| (Some(id), statement)));
    }
    let mut rest = publications::statements(cx);
    rest.extend(auxiliaries::statistics(cx));
    if cx.reader.path.database() == DatabaseId::DEFAULT {
        rest.extend(catalog.consumers().values().map(|consumer| consumer_ddl(&consumer.definition)));
        rest.extend(catalog.endpoints().values().map(|endpoint| endpoint.definition.to_string()));
    }
    rest.extend(access::statements(cx, false));
    rest.extend(auxiliaries::event_triggers(cx));
    rest.extend(access::statements(cx, true));
    script.extend(rest.into_iter().map(|statement| (None, statement)));
    script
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
        .filter(|own| own.temporary.is_none() && own.name != PUBLIC_SCHEMA);
    all.extend(schemas.map(|schema| format!("CREATE SCHEMA {}", quote_identifier(&schema.name))));
    for extension in catalog.extensions().values().filter(|extension| reader.contains(&extension.name)) {
        let name = quote_identifier(&extension.name);
        let schema = quote_identifier(cx.schema(&extension.name));
        all.push(format!("CREATE EXTENSION IF NOT EXISTS {name} SCHEMA {schema}"));
    }
    all.extend(
        catalog.collations().values().filter(|own| reader.contains(&own.name)).map(|own| objects::collation(cx, own)),
    );
    all.extend(auxiliaries::text_search(cx));
    all
}

/// Returns the sequences, types, routines, tables and views, each after those that it needs.
fn creation_order(cx: &Context<'_>) -> Vec<RelationId> {
    let needs = requirements(cx);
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

/// Returns the CREATE CONSUMER statement for a consumer.
pub(super) fn consumer_ddl(definition: &ConsumerDefinition) -> String {
    let name = quote_identifier(&definition.name);
    let topic = quote_identifier(&definition.topic);
    let body = &definition.body;
    if definition.statements.len() > 1 {
        let quote = if body.contains("$$") { "$consumer$" } else { "$$" };
        format!("CREATE CONSUMER {name} ON {topic} AS {quote}{body}{quote}")
    } else {
        format!("CREATE CONSUMER {name} ON {topic} AS {}", body.trim())
    }
}
