//! Converts between the names and the OIDs of objects, for `regclass`, `regtype` and the other aliases of `oid`.
//!
//! Invariant: [`find`] reads what [`name`] prints, except for the `regproc` or `regoper` of an overloaded name.

use super::definitions::{self, SCHEMAS};
use super::identifiers::{self, simple_name};
use super::members::{TableEntry, may_name_index_copy};
use super::reader::{Reader, type_oid, type_ref};
use super::{auxiliaries, with_context};
use atoll_model::{
    Catalog, CollationRef, Error, ErrorKind, NamedObject, RelationId, RelationName, Result, RoutineKind, SchemaId,
    TypeKind,
};
use atoll_sql::catalog::{self, TypeId, reference};
use atoll_sql::syntax::tree::QualifiedName;
use atoll_sql::syntax::{build, parse_type, quote_identifier};
use atoll_sql::types::{Collation, Datum};
use std::collections::HashSet;

const PG_CATALOG: &str = "pg_catalog";

/// Reads a name or an OID as a value of `ty`.
pub(crate) fn read(reader: &Reader<'_>, ty: TypeId, text: &str) -> Result<u32> {
    match text {
        "-" if !matches!(ty, TypeId::REGOPER | TypeId::REGOPERATOR) => Ok(0),
        _ if text.parse::<i64>().is_ok() => Datum::parse(text, &TypeId::OID.into(), reader.settings)?.get(),
        _ => find(reader, ty, text),
    }
}

/// Returns the OID of the object that `text` names. `ty` determines the kind of object.
pub(crate) fn find(reader: &Reader<'_>, ty: TypeId, text: &str) -> Result<u32> {
    let catalog = reader.catalog;
    match ty {
        TypeId::REGCLASS => find_relation(reader, text),
        TypeId::REGTYPE => find_type(reader, text),
        TypeId::REGNAMESPACE => find_schema(reader, &simple_name(text)?),
        TypeId::REGROLE => Ok(definitions::role_oid(catalog, &catalog.roles().require(&simple_name(text)?)?.name)),
        TypeId::REGPROC => match functions(reader, &qualified_name(reader, text)?)[..] {
            [(oid, _)] => Ok(oid),
            [] => Err(undefined_function(text)),
            _ => Err(Error::new(ErrorKind::AmbiguousFunction, format!("more than one function named \"{text}\""))),
        },
        TypeId::REGPROCEDURE => {
            let (name, types) = identifiers::signature(text)?;
            let types = types.into_iter().map(|ty| find_type(reader, ty)).collect::<Result<Vec<_>>>()?;
            let found = functions(reader, &qualified_name(reader, name)?).into_iter().find(|(_, own)| *own == types);
            found.map(|(oid, _)| oid).ok_or_else(|| undefined_function(text))
        }
        TypeId::REGOPER => match operators(reader, &qualified_name(reader, text)?)[..] {
            [(oid, _)] => Ok(oid),
            [] => Err(undefined_operator(text)),
            _ => Err(Error::new(ErrorKind::AmbiguousFunction, format!("more than one operator named {text}"))),
        },
        TypeId::REGOPERATOR => find_operator(reader, text),
        TypeId::REGCOLLATION => find_collation(reader, text),
        TypeId::REGCONFIG | TypeId::REGDICTIONARY => {
            auxiliaries::find_search_object(reader, auxiliaries::kind_of_type(ty), &qualified_name(reader, text)?)
        }
        _ => Err(Error::unsupported(format!("input of names for type {ty} is not supported"))),
    }
}

/// Returns the name of the object with this OID. `ty` determines the kind of object.
pub(crate) fn name(reader: &Reader<'_>, ty: TypeId, oid: u32) -> Option<String> {
    let quoted = |name: &str| quote_identifier(name).into_owned();
    match ty {
        TypeId::REGOPER | TypeId::REGOPERATOR => operator_name(reader, ty, oid),
        _ if oid == 0 => Some("-".to_owned()),
        TypeId::REGCLASS => reader.relation_by_oid(oid).map(|name| name.to_string()),
        TypeId::REGTYPE => reader.format_type(type_ref(oid), None),
        TypeId::REGNAMESPACE => schema_name(reader.catalog, oid).map(quoted),
        TypeId::REGROLE => definitions::role_by_oid(reader.catalog, oid).map(quoted),
        TypeId::REGPROC => function_name(reader, oid).map(|name| name.to_string()),
        TypeId::REGPROCEDURE => {
            let types = input_types(reader.catalog, oid).into_iter().map(|ty| reader.plain_type(type_ref(ty)));
            Some(format!("{}({})", function_name(reader, oid)?, types.collect::<Vec<_>>().join(",")))
        }
        TypeId::REGCOLLATION => collation_name(reader, oid).map(|name| name.to_string()),
        TypeId::REGCONFIG | TypeId::REGDICTIONARY => {
            auxiliaries::search_object_name(reader, auxiliaries::kind_of_type(ty), oid).map(|name| name.to_string())
        }
        _ => None,
    }
}

/// Returns an OID as a value of `ty`. As in PostgreSQL, it prints as a number if it has no object.
pub(crate) fn named(reader: &Reader<'_>, ty: TypeId, oid: u32) -> Datum {
    Datum::NamedOid(oid, name(reader, ty, oid).unwrap_or_else(|| oid.to_string()).into())
}

/// Reads a name whose database and schema must exist.
fn qualified_name(reader: &Reader<'_>, text: &str) -> Result<QualifiedName> {
    let name = identifiers::qualified_name(text)?;
    let current = reader.catalog.databases().name_of(reader.path.database());
    if matches!(name.qualifiers.as_slice(), [database, _] if database != current) {
        return Err(Error::unsupported(format!("cross-database references are not implemented: \"{text}\"")));
    }
    name.qualifiers.last().map(|schema| find_schema(reader, schema)).transpose()?;
    Ok(name)
}

/// Returns the OID of the schema with exactly this name.
pub(crate) fn find_schema(reader: &Reader<'_>, name: &str) -> Result<u32> {
    let defined = || match name {
        crate::names::PG_TEMP => reader.path.temporary_schema(),
        _ => reader.catalog.schemas().named(reader.path.database(), name).map(|schema| schema.id),
    };
    let oid = SCHEMAS.iter().find(|schema| schema.0 == name).map(|schema| schema.1).or_else(|| Some(defined()?.0));
    oid.ok_or_else(|| Error::new(ErrorKind::InvalidSchema, format!("schema \"{name}\" does not exist")))
}

pub(crate) fn schema_name(catalog: &Catalog, oid: u32) -> Option<&str> {
    let system = SCHEMAS.iter().find(|schema| schema.1 == oid).map(|schema| schema.0);
    catalog.schemas().get(&SchemaId(oid)).map(|schema| schema.name.as_str()).or(system)
}

fn find_relation(reader: &Reader<'_>, text: &str) -> Result<u32> {
    let catalog = reader.catalog;
    let name = qualified_name(reader, text)?;
    let schema = name.qualifiers.last().map(|schema| schema.as_str());
    if let Some(oid) = reader.relations.system_oid(schema.unwrap_or(PG_CATALOG), &name.name) {
        return Ok(oid);
    }
    let oid = match reader.path.relation(catalog, schema, &name.name)? {
        Some(name) => relation_oid(catalog, &name),
        None => reader.candidates(&name).iter().find_map(|name| unlisted_relation_oid(reader, name)),
    };
    oid.ok_or_else(|| {
        let qualifier = schema.map(|schema| format!("{schema}.")).unwrap_or_default();
        Error::new(ErrorKind::UndefinedTable, format!("relation \"{qualifier}{}\" does not exist", name.name))
    })
}

fn relation_oid(catalog: &Catalog, name: &RelationName) -> Option<u32> {
    match catalog.names().get(name)? {
        NamedObject::Table(id) | NamedObject::View(id) | NamedObject::Sequence(id) => Some(id.0),
        NamedObject::Fragment(_) => catalog.fragment(name).map(|(table, position)| table.fragments[position].oid()),
        NamedObject::Index(id) => {
            let indexes = TableEntry::declaring(catalog, *id, name)?.indexes();
            indexes.iter().find(|index| index.name == name.as_str()).map(|index| index.oid)
        }
        // Endpoints are not relations in PostgreSQL's catalogs.
        NamedObject::Endpoint(_) => None,
    }
}

/// Finds a composite type, or a partition's copy of an index.
fn unlisted_relation_oid(reader: &Reader<'_>, name: &RelationName) -> Option<u32> {
    let composite = reader.catalog.types().named(name).filter(|ty| matches!(ty.kind, TypeKind::Composite(_)));
    composite.map(|ty| ty.id.0).or_else(|| {
        let entries = may_name_index_copy(name).then(|| reader.entries())?;
        let partitions = entries.filter(|own| own.partition.is_some() && own.name().schema() == name.schema());
        partitions.flat_map(TableEntry::indexes).find(|index| index.name == name.as_str()).map(|index| index.oid)
    })
}

fn find_type(reader: &Reader<'_>, text: &str) -> Result<u32> {
    // The position of the parser's error would refer to `text` and not to the statement.
    let ty = parse_type(text).map_err(|_| Error::new(ErrorKind::Syntax, format!("invalid type name \"{text}\"")))?;
    let built_in = catalog::type_named(&ty.name.name)
        .filter(|_| ty.name.qualifiers.last().is_none_or(|schema| schema.as_str() == PG_CATALOG))
        .and_then(|id| if ty.array_bounds.is_empty() { Some(id) } else { id.array() });
    match built_in {
        Some(id) => Ok(id.oid()),
        None => with_context(reader.relations, &reader.path, None, |context| Ok(context.type_name(&ty)?.oid())),
    }
}

fn find_collation(reader: &Reader<'_>, text: &str) -> Result<u32> {
    let oid = match reader.find_collation(&qualified_name(reader, text)?) {
        CollationRef::Defined(id) => Some(id.0),
        CollationRef::BuiltIn(name) => Collation::built_in().find(|own| own.1 == name).map(|own| own.0),
    };
    let message = || format!("collation \"{text}\" for encoding \"UTF8\" does not exist");
    oid.ok_or_else(|| Error::new(ErrorKind::UndefinedObject, message()))
}

pub(crate) fn collation_name(reader: &Reader<'_>, oid: u32) -> Option<QualifiedName> {
    let built_in = || Collation::built_in().find(|own| own.0 == oid).map(|own| build::name(own.1));
    reader.collation(&CollationRef::Defined(RelationId(oid))).or_else(built_in)
}

/// Returns the `regproc` value of a function of PostgreSQL or of an extension. Its OID is 0 if there is none.
pub(crate) fn regproc(name: &str) -> Datum {
    if name == "-" {
        return Datum::NamedOid(0, name.into());
    }
    let callable = catalog::functions_named(name).iter().chain(catalog::extension_functions_named(name));
    let mut oids = callable.map(|own| own.oid).chain(reference::uncallable_functions_named(name).map(|own| own.oid));
    Datum::NamedOid(oids.next().unwrap_or(0), name.into())
}

/// Returns the name of a function that is not user-defined.
pub(crate) fn built_in_function_name(oid: u32) -> Option<&'static str> {
    catalog::function(oid).map(|own| own.name).or_else(|| Some(reference::uncallable_function(oid)?.name))
}

/// Returns the OIDs and the input types of the functions that a name finds.
fn functions(reader: &Reader<'_>, name: &QualifiedName) -> Vec<(u32, Vec<u32>)> {
    let schema = name.qualifiers.last().map_or(PG_CATALOG, |schema| schema.as_str());
    let built_in = catalog::functions_named(&name.name).iter().filter(|function| function.schema == schema);
    let mut oids: Vec<u32> = built_in.map(|function| function.oid).collect();
    if schema == PG_CATALOG {
        oids.extend(reference::uncallable_functions_named(&name.name).map(|function| function.oid));
    }
    for name in reader.candidates(name) {
        oids.extend(reader.catalog.routines().named(&name).map(|routine| routine.id.0));
        let installed = catalog::extension_functions_named(&name).iter().map(|function| function.oid);
        oids.extend(installed.filter(|oid| reader.extension_schema(*oid) == Some(name.schema())));
    }
    let mut found: Vec<(u32, Vec<u32>)> = vec![];
    for (oid, types) in oids.into_iter().map(|oid| (oid, input_types(reader.catalog, oid))) {
        if found.iter().all(|(_, earlier)| *earlier != types) {
            found.push((oid, types));
        }
    }
    found
}

fn input_types(catalog: &Catalog, function: u32) -> Vec<u32> {
    match catalog.routines().get(&RelationId(function)) {
        Some(routine) => routine.inputs().map(|input| type_oid(input.ty)).collect(),
        None if let Some(uncallable) = reference::uncallable_function(function) => uncallable.arguments.clone(),
        None => catalog::function(function).iter().flat_map(|own| &own.arguments).map(|ty| ty.oid()).collect(),
    }
}

pub(crate) fn function_name(reader: &Reader<'_>, oid: u32) -> Option<QualifiedName> {
    reader.defined_function(oid).or_else(|| built_in_function_name(oid).map(build::name))
}

/// Returns the OIDs and the operand types of the operators that a name finds.
fn operators(reader: &Reader<'_>, name: &QualifiedName) -> Vec<(u32, Vec<u32>)> {
    let entry = |own: &&catalog::Operator| (own.oid, own.operands.iter().map(|ty| ty.oid()).collect::<Vec<_>>());
    let mut found: Vec<(u32, Vec<u32>)> = Vec::new();
    if name.qualifiers.last().is_none_or(|schema| schema.as_str() == PG_CATALOG) {
        found.extend(catalog::operators_named(&name.name).iter().map(entry));
    }
    for name in reader.candidates(name) {
        let installed = catalog::extension_operators_named(&name).iter().map(entry);
        found.extend(installed.filter(|(oid, _)| reader.extension_schema(*oid) == Some(name.schema())));
        let defined =
            reader.routines_and_operators().filter(|own| own.kind == RoutineKind::Operator && own.name == name);
        found.extend(defined.map(|own| (own.id.0, input_types(reader.catalog, own.id.0))));
    }
    let mut signatures = HashSet::new();
    found.retain(|(_, types)| signatures.insert(types.clone()));
    found
}

fn find_operator(reader: &Reader<'_>, text: &str) -> Result<u32> {
    let (name, types) = identifiers::signature(text)?;
    let operand = |ty: &str| if ty.trim().eq_ignore_ascii_case("none") { Ok(0) } else { find_type(reader, ty) };
    let types = match types.into_iter().map(operand).collect::<Result<Vec<_>>>()?[..] {
        [0, right] => vec![right],
        [left, right] => vec![left, right],
        [_] => {
            return Err(Error::new(ErrorKind::UndefinedParameter, "missing argument")
                .hint("Use NONE to denote the missing argument of a unary operator."));
        }
        _ => {
            return Err(Error::new(ErrorKind::TooManyArguments, "too many arguments")
                .hint("Provide two argument types for operator."));
        }
    };
    let found = operators(reader, &qualified_name(reader, name)?).into_iter().find(|(_, own)| *own == types);
    found.map(|(oid, _)| oid).ok_or_else(|| undefined_operator(text))
}

/// Returns the schema, the symbol and the operand types of an operator.
fn operator_signature<'a>(reader: &Reader<'a>, oid: u32) -> Option<(u32, &'a str, Vec<u32>)> {
    Some(if let Some(own) = reader.catalog.routines().get(&RelationId(oid)) {
        let schema = (own.kind == RoutineKind::Operator).then_some(own.name.schema().0)?;
        (schema, own.name.as_str(), input_types(reader.catalog, oid))
    } else {
        let (schema, own) = match catalog::extension_of(oid) {
            Some(extension) => (reader.extension_schema(oid)?.0, extension.operators().find(|own| own.oid == oid)?),
            None => (definitions::PG_CATALOG, catalog::operators().iter().find(|own| own.oid == oid)?),
        };
        (schema, own.name, own.operands.iter().map(|ty| ty.oid()).collect())
    })
}

/// Returns true if the search path finds an operator by its symbol and operand types.
pub(crate) fn is_operator_visible(reader: &Reader<'_>, oid: u32) -> Option<bool> {
    let (_, symbol, _) = operator_signature(reader, oid)?;
    Some(operators(reader, &build::name(symbol)).iter().any(|own| own.0 == oid))
}

/// Prints a `regoper` or a `regoperator`. The schema is omitted if the rest identifies the operator.
fn operator_name(reader: &Reader<'_>, ty: TypeId, oid: u32) -> Option<String> {
    let (schema, symbol, types) = operator_signature(reader, oid)?;
    let found = operators(reader, &build::name(symbol));
    let name = if found.iter().any(|own| own.0 == oid) && (ty == TypeId::REGOPERATOR || found.len() == 1) {
        symbol.to_owned()
    } else {
        format!("{}.{symbol}", quote_identifier(schema_name(reader.catalog, schema)?))
    };
    let types: Vec<String> = types.into_iter().map(|ty| reader.plain_type(type_ref(ty))).collect();
    Some(match types.as_slice() {
        _ if ty == TypeId::REGOPER => name,
        [right] => format!("{name}(NONE,{right})"),
        _ => format!("{name}({})", types.join(",")),
    })
}

fn undefined_operator(text: &str) -> Error {
    Error::new(ErrorKind::UndefinedFunction, format!("operator does not exist: {text}"))
}

fn undefined_function(text: &str) -> Error {
    Error::new(ErrorKind::UndefinedFunction, format!("function \"{text}\" does not exist"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn functions_have_postgresql_oids() -> Result<()> {
        assert_eq!([regproc("array_in").get::<u32>()?, regproc("array_recv").get()?], [750, 2400]);
        Ok(())
    }
}
