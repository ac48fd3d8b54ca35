//! The functions that describe an object of the catalog, such as `pg_get_indexdef`.
//!
//! Invariant: as in PostgreSQL, an unknown OID is not an error.

use super::context::{Call, CallContext, Code};
use super::objects::{self, reader};
use crate::partition_keys::PartitionKeys;
use crate::system::addresses::{self, Address, class};
use crate::system::members::{ConstraintEntry, IndexEntry, TableEntry, TriggerEntry};
use crate::system::{Reader, definitions, descriptions, print, signatures};
use atoll_model::{Catalog, Error, ErrorKind, RelationId, Result, Routine, RoutineKind, Table};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::quote_identifier;
use atoll_sql::types::{Array, Datum};

pub(super) fn lookup(name: &str) -> Option<Code> {
    let code: Code = match name {
        "col_description" => column_comment,
        "obj_description" | "shobj_description" => object_comment,
        "partition_oid" => partition_oid,
        "pg_describe_object" => |cx, call| {
            let class = call.argument(0)?;
            let oid = call.argument(1)?;
            let address = i16::try_from(call.argument::<i32>(2)?).ok().map(|column| Address { class, oid, column });
            Ok(address.and_then(|address| descriptions::describe(&reader(cx), address)).into())
        },
        "pg_get_constraintdef" => constraint,
        "pg_get_function_arg_default" => |cx, call| {
            let position = usize::try_from(call.argument::<i32>(1)?.saturating_sub(1)).ok();
            of_routine(cx, call, &|reader, routine| signatures::default(reader, routine, position?))
        },
        "pg_get_function_arguments" | "pg_get_function_identity_arguments" => |cx, call| {
            let has_defaults = call.function.name == "pg_get_function_arguments";
            of_routine(cx, call, &|reader, routine| Some(signatures::arguments(reader, routine, has_defaults)))
        },
        "pg_get_function_result" => |cx, call| of_routine(cx, call, &signatures::result),
        "pg_get_function_sqlbody" => |cx, call| of_routine(cx, call, &signatures::standard_body),
        "pg_get_functiondef" => routine,
        "pg_get_indexdef" => index,
        "pg_get_partition_constraintdef" => super::partition_constraint::definition,
        "pg_get_partkeydef" => partition_key,
        "pg_get_ruledef" => rule,
        "pg_get_serial_sequence" => serial_sequence,
        "pg_get_triggerdef" => trigger,
        "pg_get_userbyid" => role_name,
        "pg_get_viewdef" => view,
        "pg_partition_ancestors" => partition_ancestors,
        "pg_partition_root" => |cx, call| Ok(ancestors(cx, call.argument(0)?).pop().into()),
        "pg_partition_tree" => partition_tree,
        _ => return None,
    };
    Some(code)
}

fn comment(catalog: &Catalog, address: Address) -> Option<&str> {
    let object = address.object(catalog)?;
    catalog.objects().comment_on(&object).or_else(|| addresses::initial_comment(catalog, &object))
}

fn column_comment(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let relation = call.argument(0)?;
    let number = i16::try_from(call.argument::<i32>(1)?).ok();
    Ok(number.and_then(|number| comment(cx.catalog, Address::column(relation, number))).into())
}

fn object_comment(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    use class::{COLLATION, CONSTRAINT, EXTENSION, POLICY, RELATION, ROUTINE, SCHEMA, TRIGGER, TYPE};
    let oid = call.argument(0)?;
    let classes = match call.argument::<Option<&str>>(1)? {
        Some(table) => cx.relations.system_oid("pg_catalog", table).into_iter().collect(),
        None => vec![RELATION, TYPE, ROUTINE, SCHEMA, CONSTRAINT, TRIGGER, POLICY, COLLATION, EXTENSION],
    };
    Ok(classes.into_iter().find_map(|class| comment(cx.catalog, Address::new(class, oid))).into())
}

fn constraint(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let reader = reader(cx);
    let oid = call.argument(0)?;
    let pretty = call.flag(1);
    if let Some(constraint) = ConstraintEntry::find(cx.catalog, oid) {
        return Ok(print::constraint(&reader, &constraint, pretty).into());
    }
    if let Some((domain, check)) = addresses::find_domain_check(cx.catalog, oid) {
        return Ok(print::domain_check(&reader, domain, check, pretty).into());
    }
    let deferral = TriggerEntry::find(cx.catalog, oid).and_then(|own| own.trigger.constraint);
    Ok(deferral.map(|deferral| format!("TRIGGER{}", print::deferral(deferral))).into())
}

/// Returns the definition of an index, or that of the column with the given number.
fn index(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let Some(index) = IndexEntry::find(cx.catalog, call.argument(0)?) else { return Ok(Datum::Null) };
    let Some(number @ 1..) = call.argument::<Option<i32>>(1)? else {
        return Ok(print::index(&reader(cx), &index, call.flag(2), true).into());
    };
    let position = number as usize - 1;
    let text = match index.definition.keys.get(position) {
        Some(key) => print::index_key(&reader(cx), &index, key, call.flag(2)),
        None => index.column_names().get(position).map(|name| quote_identifier(name).into_owned()).unwrap_or_default(),
    };
    Ok(text.into())
}

fn trigger(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let found = TriggerEntry::find(cx.catalog, call.argument(0)?);
    Ok(found.and_then(|entry| print::trigger(&reader(cx), &entry, call.flag(1))).into())
}

fn of_routine(
    cx: &CallContext<'_>,
    call: &Call<'_>,
    describe: &dyn Fn(&Reader<'_>, &Routine) -> Option<String>,
) -> Result<Datum> {
    Ok(signatures::find(cx.catalog, call.argument(0)?).and_then(|routine| describe(&reader(cx), &routine)).into())
}

fn routine(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    match signatures::find(cx.catalog, call.argument(0)?) {
        Some(routine) if routine.kind == RoutineKind::Aggregate => {
            Err(Error::new(ErrorKind::WrongObjectType, format!("\"{}\" is an aggregate function", routine.name)))
        }
        routine => Ok(routine.map(|routine| signatures::definition(&reader(cx), &routine)).into()),
    }
}

fn partitioned_table(catalog: &Catalog, oid: u32) -> Option<&Table> {
    let table: &Table = catalog.tables().get(&RelationId(oid))?;
    TableEntry::of(catalog, table).is_partitioned().then_some(table)
}

fn partition_key(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let entry = tree_member(cx.catalog, call.argument(0)?);
    Ok(entry.and_then(|entry| definitions::partition_key(entry.table, entry.position())).into())
}

/// Returns the `tableoid` for the values on which the partition keys depend.
fn partition_oid(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let Some(table) = call.argument::<Option<u32>>(0)?.and_then(|oid| partitioned_table(cx.catalog, oid)) else {
        return Ok(Datum::Null);
    };
    // The bounds of a split are taken from rows.
    if table.repartitioning.generation > 0 && !cx.session.may_select(table.id) {
        return Err(Error::new(
            ErrorKind::InsufficientPrivilege,
            format!("permission denied for table {}", table.name),
        ));
    }
    let Some(bound) = cx.relations.table(&table.name) else { return Ok(Datum::Null) };
    let values = call.arguments.iter().skip(1);
    let position = PartitionKeys::new(table, &bound).partition(table, values, cx.session.interrupt())?;
    Ok(position.map(|position| Datum::Oid(table.fragments[position].oid())).into())
}

/// Looks up a partition or a partitioned table.
fn tree_member(catalog: &Catalog, oid: u32) -> Option<TableEntry<'_>> {
    TableEntry::find(catalog, oid).filter(|entry| entry.partition.is_some() || entry.is_partitioned())
}

/// Like [`tree_member`], but also accepts an index, for which it returns the owner and the stored name.
fn tree_member_or_index(catalog: &Catalog, oid: u32) -> Option<(TableEntry<'_>, Option<&str>)> {
    let Some(index) = IndexEntry::find(catalog, oid) else { return Some((tree_member(catalog, oid)?, None)) };
    (index.parent.is_some() || index.owner.is_partitioned()).then_some((index.owner, Some(index.stored_name)))
}

/// Returns the `regclass` of an entry, or of its copy of `index`.
fn tree_regclass(cx: &CallContext<'_>, entry: TableEntry<'_>, index: Option<&str>) -> Option<Datum> {
    let oid = match index {
        Some(name) => entry.indexes().into_iter().find(|own| own.stored_name == name)?.oid,
        None => entry.oid(),
    };
    Some(objects::named(cx, TypeId::REGCLASS, oid))
}

/// Returns a partition or a partitioned relation, followed by those above it, as `regclass` values.
fn ancestors(cx: &CallContext<'_>, oid: u32) -> Vec<Datum> {
    let Some((start, index)) = tree_member_or_index(cx.catalog, oid) else { return vec![] };
    start.ancestors().into_iter().filter_map(|entry| tree_regclass(cx, entry, index)).collect()
}

fn partition_ancestors(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    Ok(Array::from_elements(TypeId::REGCLASS, ancestors(cx, call.argument(0)?)).into())
}

fn partition_tree(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let mut rows: Vec<Vec<Datum>> = Vec::new();
    if let Some((top, index)) = tree_member_or_index(cx.catalog, call.argument(0)?) {
        let regclass = |entry: TableEntry<'_>| tree_regclass(cx, entry, index);
        let mut entries = top.with_partitions();
        entries.sort_by_cached_key(|entry| entry.ancestors().len());
        for entry in entries {
            let is_leaf = !entry.is_partitioned();
            let level = (entry.ancestors().len() - top.ancestors().len()) as i32;
            rows.push(vec![
                regclass(entry).into(),
                entry.parent().and_then(regclass).into(),
                is_leaf.into(),
                level.into(),
            ]);
        }
    }
    Ok(call.records(rows))
}

fn serial_sequence(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let id = RelationId(objects::relation(cx, call.argument(0)?)?);
    let name = call.argument::<&str>(1)?;
    let Some((column, _)) = cx.catalog.objects().columns_of(id).into_iter().find(|(_, own)| *own == name) else {
        return Ok(Datum::Null);
    };
    let sequence = cx.catalog.tags().owned_sequences(id).find(|sequence| sequence.owned_by == Some((id, column)));
    Ok(sequence.map(|sequence| reader(cx).qualified(&sequence.name).to_string()).into())
}

fn role_name(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let oid: u32 = call.argument(0)?;
    Ok(definitions::role_by_oid(cx.catalog, oid).map_or_else(|| format!("unknown (OID={oid})").into(), Datum::from))
}

/// A second argument that is a line width implies the pretty form.
fn view(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let pretty = call.arguments.get(1).is_some_and(|argument| *argument != Datum::Bool(false));
    Ok(print::view(&reader(cx), RelationId(objects::relation(cx, call.argument(0)?)?), pretty).into())
}

/// The only rules are those of views, which have their view's OID.
fn rule(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let reader = reader(cx);
    let id = RelationId(call.argument(0)?);
    let parts =
        cx.catalog.relation_name(id).map(|name| reader.qualified(name)).zip(print::view(&reader, id, call.flag(1)));
    Ok(parts
        .map(|(name, query)| format!("CREATE RULE \"_RETURN\" AS\n    ON SELECT TO {name} DO INSTEAD {query}"))
        .into())
}
