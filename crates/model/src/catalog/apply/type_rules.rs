//! The rules for types that every catalog satisfies, whichever command has produced it.
//!
//! Invariants:
//! - A type does not contain itself, and its expansion is bounded.
//! - A row type that a column stores can only gain fields at its end, so stored values stay readable.
//! - Fragmentation uses a column only as far as its stored values compare like its declared type.

use super::user_types::undefined;
use crate::catalog::changes::format;
use crate::{
    Catalog, Column, ColumnId, Error, ErrorKind, Fragmentation, NamedObject, RelationId, Result, Table, Tag, Topics,
    TypeKind, TypeRef, UserTypes,
};
use std::collections::BTreeSet;
use std::sync::Arc;

const MAX_DEPTH: usize = 32;

/// Maximum number of fields in a type, including those of the types within it.
const MAX_NESTED_FIELDS: usize = 16_000;

pub(super) fn check(catalog: &Catalog, previous: &Catalog, checked: &Catalog) -> Result<()> {
    if !format::uses_declared_types(catalog) {
        return Ok(());
    }
    let is_type_name = |name: &str| catalog.types.values().any(|ty| ty.names().any(|(own, _)| own == name));
    if catalog.types != checked.types
        || catalog.names.updated_since(&checked.names).any(|(name, _)| is_type_name(name.as_str()))
    {
        check_names(catalog)?;
    }
    let affected = with_containers(catalog, catalog.relations_changed_since(checked));
    let declared = |table: &&Arc<Table>| table.columns.iter().any(|column| column.declared.is_some());
    let tables = affected.iter().filter_map(|id| catalog.tables.get(id)).filter(declared).map(|table| table.id);
    for id in affected.iter().copied().filter(|id| catalog.types.contains_key(id)).chain(tables) {
        check_nesting(catalog, &mut vec![id], &mut { MAX_NESTED_FIELDS })?;
    }
    for (id, _) in catalog.types.updated_since(&previous.types) {
        check_components(catalog, previous, *id)?;
    }
    for (id, table) in catalog.tables.updated_since(&previous.tables) {
        check_components(catalog, previous, *id)?;
        check_broker_topic(&catalog.topics, table)?;
        check_fragmentation(table)?;
        check_foreign_keys(catalog, table)?;
    }
    Ok(())
}

/// Adds the objects that contain one of the given types or row types, at any depth.
fn with_containers(catalog: &Catalog, mut ids: BTreeSet<RelationId>) -> BTreeSet<RelationId> {
    let mut pending: Vec<RelationId> = ids.iter().copied().collect();
    while let Some(id) = pending.pop() {
        pending.extend(catalog.tags().ids(Tag::UsesType(id)).into_iter().filter(|user| ids.insert(*user)));
    }
    ids
}

fn name_of(catalog: &Catalog, id: RelationId) -> Option<&str> {
    catalog.types.get(&id).map(|ty| ty.name.as_str()).or_else(|| Some(catalog.tables.get(&id)?.name.as_str()))
}

fn check_names(catalog: &Catalog) -> Result<()> {
    let mut seen = BTreeSet::new();
    for ty in catalog.types.values() {
        for (name, _) in ty.names() {
            let relation = catalog.names.get(&ty.name.sibling(name));
            if matches!(relation, Some(NamedObject::Table(_) | NamedObject::Fragment(_) | NamedObject::View(_)))
                || !seen.insert((ty.name.schema(), name))
            {
                return Err(Error::new(ErrorKind::DuplicateObject, format!("type \"{name}\" already exists")));
            }
        }
    }
    Ok(())
}

/// Checks the last type of `path`, which is contained in those before it.
fn check_nesting(catalog: &Catalog, path: &mut Vec<RelationId>, remaining: &mut usize) -> Result<()> {
    let components = catalog.objects().type_components(path[path.len() - 1]);
    *remaining = remaining.checked_sub(components.len()).filter(|_| path.len() <= MAX_DEPTH).ok_or_else(|| {
        Error::new(ErrorKind::ProgramLimit, "types are nested too deeply")
            .detail(format!("A type can have {MAX_DEPTH} levels and {MAX_NESTED_FIELDS} fields."))
    })?;
    for id in components.iter().filter_map(TypeRef::object) {
        if path.contains(&id) {
            let name = name_of(catalog, id).unwrap_or_default();
            let message = format!("composite type {name} cannot be made a member of itself");
            return Err(Error::new(ErrorKind::InvalidTableDefinition, message));
        }
        path.push(id);
        check_nesting(catalog, path, remaining)?;
        path.pop();
    }
    Ok(())
}

fn check_components(catalog: &Catalog, previous: &Catalog, id: RelationId) -> Result<()> {
    let old = previous.objects().type_components(id);
    let new = catalog.objects().type_components(id);
    let mut added = new.iter().filter(|ty| ty.object().is_some() && !old.contains(ty)).filter_map(TypeRef::object);
    if let Some(missing) = added.find(|part| name_of(catalog, *part).is_none()) {
        return Err(undefined(missing));
    }
    // A restored table has the ID of its staging table, which lacks the declared types.
    let was_staging = |table: &Table| {
        let schema = table.name.schema();
        previous.schemas.is_temporary(schema) && !catalog.schemas.contains_key(&schema)
    };
    if previous.tables.get(&id).is_some_and(|table| was_staging(table)) {
        return Ok(());
    }
    // The stored text of a row cannot hold object IDs.
    if new.starts_with(&old) && !new[old.len()..].iter().any(TypeRef::holds_object_ids) {
        return Ok(());
    }
    let stores =
        |column: &&Column| column.declared.is_some_and(|declared| catalog.objects().type_contains(declared.ty, id));
    let mut tables = with_containers(catalog, [id].into()).into_iter().filter_map(|user| catalog.tables.get(&user));
    let user = tables.find_map(|table| Some((&table.name, &table.columns.iter().find(stores)?.name)));
    let Some((table, column)) = user else { return Ok(()) };
    let (kind, usage) = if catalog.types.contains_key(&id) { ("type", "it") } else { ("table", "its row type") };
    let name = name_of(catalog, id).unwrap_or_default();
    Err(Error::unsupported(format!("cannot alter {kind} \"{name}\" because column \"{table}.{column}\" uses {usage}")))
}

fn columns<'t>(table: &'t Table, ids: &'t [ColumnId]) -> impl Iterator<Item = &'t Column> {
    ids.iter().filter_map(|id| table.position(*id)).map(|position| &table.columns[position])
}

fn unusable(column: &Column, purpose: &str) -> Error {
    let reason = match column.has_stored_equality() {
        true => "Sites do not store the values of its type in their order.",
        false => "Sites cannot test the values of its type for equality.",
    };
    Error::unsupported(format!("column \"{}\" cannot be used in {purpose}", column.name)).detail(reason)
}

fn check_broker_topic(topics: &Topics, table: &Table) -> Result<()> {
    let declared = table.columns.iter().find(|column| column.declared.is_some_and(|own| own.is_required()));
    let Some(column) = declared.filter(|_| topics.broker_topic(table.id).is_some()) else { return Ok(()) };
    Err(Error::unsupported(format!("the type of column \"{}\" is not supported for a topic at a broker", column.name))
        .detail("Other producers can write values that the type does not allow."))
}

fn check_fragmentation(table: &Table) -> Result<()> {
    table.partition_keys().try_for_each(|key| check_partition_key(table, key))
}

fn check_partition_key(table: &Table, key: &Fragmentation) -> Result<()> {
    let (ids, is_range) = match key {
        Fragmentation::None | Fragmentation::Nested { .. } => return Ok(()),
        // An index keeps the primary key unique across fragments, so equal values need not have the same hash.
        Fragmentation::Hash(ids) if *ids == table.key => return Ok(()),
        _ if table.hashes_bpchar(key) => return Ok(()),
        Fragmentation::List(column) | Fragmentation::Derived { column, .. } => (std::slice::from_ref(column), false),
        Fragmentation::Hash(ids) | Fragmentation::Regional(ids) => (ids.as_slice(), false),
        Fragmentation::Range(ids) => (ids.as_slice(), true),
    };
    let unfit = columns(table, ids).find(|own| !own.has_stored_equality() || (is_range && !own.has_stored_order()));
    unfit.map_or(Ok(()), |column| Err(unusable(column, "this fragmentation key")))
}

/// Returns the type, without domains, whose text a column holds. Returns `None` if it stores its values natively.
fn printed_type(types: &UserTypes, column: &Column) -> Option<(u32, bool)> {
    let mut ty = column.declared.filter(|_| !column.has_stored_order())?.ty;
    while let Some(TypeKind::Domain(domain)) = types.get(&RelationId(ty.oid)).map(|own| &own.kind) {
        ty = TypeRef { array: ty.array || domain.base.array, ..domain.base };
    }
    Some((ty.oid, ty.array))
}

fn check_foreign_keys(catalog: &Catalog, table: &Table) -> Result<()> {
    for key in &table.foreign_keys {
        let Some(parent) = catalog.tables.get(&key.parent) else { continue };
        for (own, referenced) in columns(table, &key.columns).zip(columns(parent, &key.parent_columns)) {
            let pairs_bpchar =
                (own.is_bpchar() && referenced.is_plain_string()) || (own.is_plain_string() && referenced.is_bpchar());
            // A row finds the fragment of its parent by the stored value.
            let finds_parent = matches!(
                table.fragmentation,
                Fragmentation::Derived { parent: id, column, direct: false, .. } if id == parent.id && column == own.id
            );
            if pairs_bpchar && !finds_parent {
                continue;
            }
            if printed_type(&catalog.types, own) != printed_type(&catalog.types, referenced) {
                let message = format!("foreign key constraint \"{}\" cannot be implemented", key.name);
                let own = &own.name;
                let referenced = &referenced.name;
                return Err(Error::new(ErrorKind::DatatypeMismatch, message)
                    .detail(format!("Key columns \"{own}\" and \"{referenced}\" are of incompatible types.")));
            }
        }
    }
    Ok(())
}
