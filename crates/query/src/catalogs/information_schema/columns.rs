//! The columns of tables and views, the attributes of composite types, and domains.

use super::data_type::DataType;
use super::relations::{relations, updatable_columns};
use crate::catalogs::attributes::{Attribute, with_columns};
use crate::catalogs::declare::{declare, list};
use crate::catalogs::relations::{Class, classes_of};
use crate::catalogs::table::{Context, Declaration};
use crate::catalogs::types::domain_default;
use atoll_model::{CollationRef, DomainType, RelationId, RelationName, Sequence, TypeKind, UserType};

pub(super) fn tables() -> Vec<Declaration> {
    let attributes = declare! { attributes(cx) for (class, column, ty) in typed(cx, &classes_of(cx, "c")) =>
        udt_catalog: text = cx.database(), udt_schema: text = cx.schema(&class.name), udt_name: text = &class.name,
        attribute_name: text = column.name.as_str(), ordinal_position: int4 = column.number, attribute_default: text,
        is_nullable: text = true, data_type: text = ty.name(), character_maximum_length: int4 = ty.measures.length(),
        numeric_precision: int4 = ty.measures.precision(), numeric_scale: int4 = ty.measures.scale(),
        attribute_udt_schema: text = ty.udt_schema(), attribute_udt_name: text = ty.udt_name(),
    };
    let domains = declare! { domains(cx) for (own, domain, ty) in domains(cx) =>
        domain_catalog: text = cx.database(), domain_schema: text = cx.schema(&own.name), domain_name: text = &own.name,
        data_type: text = ty.name(), character_maximum_length: int4 = ty.measures.length(),
        character_octet_length: int4 = ty.measures.octets(), collation_name: text, numeric_precision: int4 = ty.measures.precision(),
        numeric_precision_radix: int4 = ty.measures.radix(), numeric_scale: int4 = ty.measures.scale(),
        datetime_precision: int4 = ty.measures.second_digits(), interval_type: text = ty.measures.interval_fields(),
        domain_default: text = domain_default(cx, own.id, domain), udt_catalog: text = cx.database(),
        udt_schema: text = ty.udt_schema(), udt_name: text = ty.udt_name(),
    };
    let elements = declare! { element_types(cx) for (class, column, ty) in array_elements(cx, &relations(cx)) =>
        object_catalog: text = cx.database(), object_schema: text = cx.schema(&class.name),
        object_name: text = &class.name, object_type: text = "TABLE", collection_type_identifier: text = column.number,
        data_type: text = ty.name(), character_maximum_length: int4, numeric_precision: int4, numeric_scale: int4,
        udt_catalog: text = cx.database(), udt_schema: text = ty.udt_schema(), udt_name: text = ty.udt_name(),
    };
    vec![columns(), attributes, domains, elements]
}

fn columns() -> Declaration {
    declare! { columns(cx) for (class, column, ty) in typed(cx, &relations(cx)) =>
        table_catalog: text = cx.database(), table_schema: text = cx.schema(&class.name),
        table_name: text = &class.name, column_name: text = column.name.as_str(),
        ordinal_position: int4 = column.number,
        column_default: text = column.default_expression(cx, class).filter(|_| !column.is_generated()),
        is_nullable: text = !column.is_required() && domain(cx, &column).is_none_or(|(_, own)| !own.not_null),
        data_type: text = ty.name(), character_maximum_length: int4 = ty.measures.length(),
        character_octet_length: int4 = ty.measures.octets(), numeric_precision: int4 = ty.measures.precision(),
        numeric_precision_radix: int4 = ty.measures.radix(), numeric_scale: int4 = ty.measures.scale(),
        datetime_precision: int4 = ty.measures.second_digits(), interval_type: text = ty.measures.interval_fields(),
        interval_precision: int4, character_set_catalog: text, character_set_schema: text, character_set_name: text,
        collation_catalog: text = collation(cx, &column).map(|_| cx.database()),
        collation_schema: text = collation(cx, &column).map(|own| own.0),
        collation_name: text = collation(cx, &column).map(|own| own.1),
        domain_catalog: text = domain(cx, &column).map(|_| cx.database()),
        domain_schema: text = domain(cx, &column).map(|(name, _)| cx.schema(name)),
        domain_name: text = domain(cx, &column).map(|(name, _)| name),
        udt_catalog: text = cx.database(), udt_schema: text = ty.udt_schema(), udt_name: text = ty.udt_name(),
        scope_catalog: text, scope_schema: text, scope_name: text, maximum_cardinality: int4,
        dtd_identifier: text = column.number, is_self_referencing: text = false,
        is_identity: text = column.identity(cx.catalog).is_some(),
        identity_generation: text = column.identity(cx.catalog).map(|own| own.1),
        identity_start: text = identity(cx, &column).map(|own| own.start),
        identity_increment: text = identity(cx, &column).map(|own| own.increment),
        identity_maximum: text = identity(cx, &column).map(|own| own.max),
        identity_minimum: text = identity(cx, &column).map(|own| own.min),
        identity_cycle: text = identity(cx, &column).is_some_and(|own| own.cycle),
        is_generated: text = if column.is_generated() { "ALWAYS" } else { "NEVER" },
        generation_expression: text = column.is_generated().then(|| column.default_expression(cx, class)),
        is_updatable: text = column.stored.is_some()
            || updatable_columns(cx, class).is_some_and(|all| all.get(column.number as usize - 1) == Some(&true)),
    }
}

type TypedColumns<'c, 'a> = Vec<(&'c Class<'a>, Attribute<'a>, DataType<'a>)>;

fn typed<'c, 'a>(cx: &Context<'a>, classes: &'c [Class<'a>]) -> TypedColumns<'c, 'a> {
    list(with_columns(cx, classes).into_iter().map(|(class, column)| {
        let ty = DataType::of_column(cx, &column.ty);
        (class, column, ty)
    }))
}

fn array_elements<'c, 'a>(cx: &Context<'a>, classes: &'c [Class<'a>]) -> TypedColumns<'c, 'a> {
    list(with_columns(cx, classes).into_iter().filter_map(|(class, column)| {
        let ty = DataType::of_column(cx, &column.ty.element()?);
        Some((class, column, ty))
    }))
}

fn as_domain(ty: &UserType) -> Option<&DomainType> {
    if let TypeKind::Domain(domain) = &ty.kind { Some(domain) } else { None }
}

fn domains<'a>(cx: &Context<'a>) -> Vec<(&'a UserType, &'a DomainType, DataType<'a>)> {
    list(cx.reader.types().filter_map(|ty| as_domain(ty).map(|domain| (ty, domain, DataType::new(cx, domain.base)))))
}

fn domain<'a>(cx: &Context<'a>, column: &Attribute<'_>) -> Option<(&'a RelationName, &'a DomainType)> {
    let ty = cx.reader.catalog.types.get(&RelationId(column.ty.oid()))?;
    Some((&ty.name, as_domain(ty)?))
}

fn identity<'a>(cx: &Context<'a>, column: &Attribute<'_>) -> Option<&'a Sequence> {
    column.identity(cx.catalog)?;
    cx.reader.catalog.sequences.get(&column.sequence()?).map(|sequence| &**sequence)
}

/// Returns the schema and the name of a column's collation.
fn collation<'a>(cx: &Context<'a>, column: &'a Attribute<'_>) -> Option<(&'a str, &'a str)> {
    match column.collation.as_ref()? {
        CollationRef::BuiltIn(name) => Some(("pg_catalog", name)),
        CollationRef::Defined(id) => {
            cx.reader.catalog.collations.get(id).map(|own| (cx.schema(&own.name), own.name.as_str()))
        }
    }
}
