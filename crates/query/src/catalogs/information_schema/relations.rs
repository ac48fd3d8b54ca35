//! Schemas, tables, views and sequences.

use super::data_type::DataType;
use crate::catalogs::builtins::schemas;
use crate::catalogs::class::{Class, classes_of, system_classes};
use crate::catalogs::declare::{declare, list};
use crate::catalogs::dependencies::is_identity_sequence;
use crate::catalogs::table::{Context, Declaration};
use crate::system::{definitions as def, print, with_context};
use atoll_model::{CheckOption, ObjectId, RelationId, RelationName, TriggerEvent, TriggerTiming, TypeRef};

pub(super) fn tables() -> Vec<Declaration> {
    let catalog = declare! { information_schema_catalog_name(cx) for name in [cx.database()].iter() =>
        catalog_name: text = *name,
    };
    // Doctrine would take the schema `atoll` for the one that `"$user"` names, and then find no tables.
    let schemata = declare! { schemata(cx)
        for (name, oid) in schemas(cx).into_iter().filter(|(_, oid)| *oid != def::ATOLL) =>
        catalog_name: text = cx.database(), schema_name: text = name,
        schema_owner: text = cx.catalog.security().owner_of(RelationId(oid)), default_character_set_catalog: text,
        default_character_set_schema: text, default_character_set_name: text, sql_path: text,
    };
    let tables = declare! { tables(cx) for class in relations(cx) =>
        table_catalog: text = cx.database(), table_schema: text = cx.schema(&class.name),
        table_name: text = &class.name,
        table_type: text = match (class.persistence(cx.catalog), class.kind) {
            ('t', _) => "LOCAL TEMPORARY",
            (_, 'v') => "VIEW",
            _ => "BASE TABLE",
        },
        self_referencing_column_name: text, reference_generation: text,
        user_defined_type_catalog: text = class.row_definition().map(|_| cx.database()),
        user_defined_type_schema: text = type_name(cx, &class).map(|name| cx.schema(name)),
        user_defined_type_name: text = type_name(cx, &class).map(|name| name.as_str()),
        is_insertable_into: text = class.table.is_some() || is_updatable(cx, &class),
        is_typed: text = class.row_definition().is_some(), commit_action: text,
    };
    let sequences = declare! { sequences(cx)
        for own in cx.sequences().filter(|own| !is_identity_sequence(cx, own.id)) =>
        sequence_catalog: text = cx.database(), sequence_schema: text = cx.schema(&own.name),
        sequence_name: text = &own.name, data_type: text = own.data_type().to_string(),
        numeric_precision: int4 = DataType::new(cx, TypeRef::new(own.data_type().pg_oid())).measures.precision(),
        numeric_precision_radix: int4 = 2, numeric_scale: int4 = 0, start_value: text = own.start,
        minimum_value: text = own.min, maximum_value: text = own.max, increment: text = own.increment,
        cycle_option: text = own.cycle,
    };
    [catalog, schemata, tables, sequences].into_iter().chain(views()).collect()
}

fn views() -> [Declaration; 3] {
    let views = declare! { views(cx) for view in classes_of(cx, "v") =>
        table_catalog: text = cx.database(), table_schema: text = cx.schema(&view.name), table_name: text = &view.name,
        view_definition: text = print::view(cx.reader, view.id, false),
        check_option: text = match cx.catalog.view_options().get(&view.id).and_then(|options| options.check_option) {
            Some(CheckOption::Local) => "LOCAL",
            Some(CheckOption::Cascaded) => "CASCADED",
            None => "NONE",
        },
        is_updatable: text = is_updatable(cx, &view), is_insertable_into: text = is_updatable(cx, &view),
        is_trigger_updatable: text = has_trigger(cx, view.id, TriggerEvent::Update),
        is_trigger_deletable: text = has_trigger(cx, view.id, TriggerEvent::Delete),
        is_trigger_insertable_into: text = has_trigger(cx, view.id, TriggerEvent::Insert),
    };
    let tables = declare! { view_table_usage(cx) for (view, table, _) in usage(cx, false) =>
        view_catalog: text = cx.database(), view_schema: text = cx.schema(view), view_name: text = view,
        table_catalog: text = cx.database(), table_schema: text = cx.schema(table), table_name: text = table,
    };
    let columns = declare! { view_column_usage(cx) for (view, table, column) in usage(cx, true) =>
        view_catalog: text = cx.database(), view_schema: text = cx.schema(view), view_name: text = view,
        table_catalog: text = cx.database(), table_schema: text = cx.schema(table), table_name: text = table,
        column_name: text = column,
    };
    [views, tables, columns]
}

/// Returns the tables and views, with those of the schema `atoll` but without the temporary ones of other sessions.
pub(super) fn relations<'a>(cx: &Context<'a>) -> Vec<Class<'a>> {
    let own = cx.reader.path.temporary_schema();
    let mut all = classes_of(cx, "rpv");
    all.retain(|class| !cx.catalog.schemas().is_temporary(class.name.schema()) || own == Some(class.name.schema()));
    all.extend(system_classes(cx).into_iter().filter(|class| class.name.schema().0 == def::ATOLL));
    all
}

/// Returns whether each column of an automatically updatable view can be assigned.
pub(super) fn updatable_columns(cx: &Context<'_>, view: &Class<'_>) -> Option<Vec<bool>> {
    let view = cx.reader.relations.table(&view.name)?;
    with_context(cx.reader.relations, &cx.reader.path, None, |context| Ok(context.updatable_columns(&view))).ok()?
}

fn is_updatable(cx: &Context<'_>, view: &Class<'_>) -> bool {
    updatable_columns(cx, view).is_some_and(|columns| columns.contains(&true))
}

fn has_trigger(cx: &Context<'_>, view: RelationId, event: TriggerEvent) -> bool {
    cx.catalog
        .triggers()
        .of(view)
        .iter()
        .any(|own| own.timing == TriggerTiming::InsteadOf && own.events.contains(&event))
}

/// Returns each view with the tables or the columns that it reads.
fn usage<'a>(cx: &Context<'a>, of_columns: bool) -> Vec<(&'a RelationName, &'a RelationName, Option<&'a str>)> {
    let catalog = cx.reader.catalog;
    let dependencies = cx.text_dependencies();
    let edges = dependencies.iter().flat_map(|(own, all)| all.iter().map(move |used| (own, used)));
    list(edges.filter_map(|edge| {
        let (view, table, column) = match edge {
            (ObjectId::Relation(view), ObjectId::Relation(table)) if !of_columns => (view, table, None),
            (ObjectId::Relation(view), ObjectId::Column(table, id)) if of_columns => {
                (view, table, catalog.objects().column_name(*table, *id))
            }
            _ => return None,
        };
        let view = catalog.views().get(view).filter(|view| cx.reader.contains(&view.name))?;
        Some((&view.name, catalog.relation_name(*table)?, column))
    }))
}

/// Returns the name of a typed table's type.
fn type_name<'a>(cx: &Context<'a>, class: &Class<'_>) -> Option<&'a RelationName> {
    Some(&cx.reader.catalog.types().get(&class.row_definition()?)?.name)
}
