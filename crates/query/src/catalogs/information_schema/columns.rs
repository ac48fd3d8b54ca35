//! The columns of tables and views, the attributes of composite types, and domains.

use super::data_type::DataType;
use super::relations::{relations, updatable_columns};
use super::routines::specific_name;
use crate::catalogs::attributes::{Attribute, with_columns};
use crate::catalogs::class::{Class, classes_of};
use crate::catalogs::declare::{declare, list};
use crate::catalogs::table::{Context, Declaration};
use crate::catalogs::types::domain_default;
use crate::system::reader::type_ref;
use atoll_model::{
    CollationRef, DomainType, RelationId, RelationName, RoutineKind, Sequence, TypeKind, TypeRef, UserType,
};

pub(super) fn tables() -> Vec<Declaration> {
    let attributes = declare! { attributes(cx) for (class, column, ty) in typed(cx, &classes_of(cx, "c")) =>
        udt_catalog: text = cx.database(), udt_schema: text = cx.schema(&class.name), udt_name: text = &class.name,
        attribute_name: text = column.name.as_str(), ordinal_position: int4 = column.number, attribute_default: text,
        is_nullable: text = true, data_type: text = ty.name(), character_maximum_length: int4 = ty.measures.length(),
        character_octet_length: int4 = ty.measures.octets(), character_set_catalog: text, character_set_schema: text,
        character_set_name: text,
        collation_catalog: text = collation(cx, column.collation.as_ref()).map(|_| cx.database()),
        collation_schema: text = collation(cx, column.collation.as_ref()).map(|own| own.0),
        collation_name: text = collation(cx, column.collation.as_ref()).map(|own| own.1),
        numeric_precision: int4 = ty.measures.precision(), numeric_precision_radix: int4 = ty.measures.radix(),
        numeric_scale: int4 = ty.measures.scale(), datetime_precision: int4 = ty.measures.second_digits(),
        interval_type: text = ty.measures.interval_fields(), interval_precision: int4,
        attribute_udt_catalog: text = cx.database(), attribute_udt_schema: text = ty.udt_schema(),
        attribute_udt_name: text = ty.udt_name(), scope_catalog: text, scope_schema: text, scope_name: text,
        maximum_cardinality: int4, dtd_identifier: text = column.number, is_derived_reference_attribute: text = false,
    };
    let domains = declare! { domains(cx) for (own, domain, ty) in domains(cx) =>
        domain_catalog: text = cx.database(), domain_schema: text = cx.schema(&own.name), domain_name: text = &own.name,
        data_type: text = ty.name(), character_maximum_length: int4 = ty.measures.length(),
        character_octet_length: int4 = ty.measures.octets(), character_set_catalog: text, character_set_schema: text,
        character_set_name: text, collation_catalog: text, collation_schema: text, collation_name: text,
        numeric_precision: int4 = ty.measures.precision(), numeric_precision_radix: int4 = ty.measures.radix(),
        numeric_scale: int4 = ty.measures.scale(), datetime_precision: int4 = ty.measures.second_digits(),
        interval_type: text = ty.measures.interval_fields(), interval_precision: int4,
        domain_default: text = domain_default(cx, own.id, domain), udt_catalog: text = cx.database(),
        udt_schema: text = ty.udt_schema(), udt_name: text = ty.udt_name(), scope_catalog: text, scope_schema: text,
        scope_name: text, maximum_cardinality: int4, dtd_identifier: text = "1",
    };
    let elements = declare! { element_types(cx) for own in descriptors(cx).into_iter().filter(|own| own.ty.array) =>
        object_catalog: text = cx.database(), object_schema: text = cx.schema(&own.object),
        object_name: text = &own.object, object_type: text = own.kind, collection_type_identifier: text = own.number,
        data_type: text = own.element(cx).name(), character_maximum_length: int4, character_octet_length: int4,
        character_set_catalog: text, character_set_schema: text, character_set_name: text,
        collation_catalog: text = collation(cx, own.collation.as_ref()).map(|_| cx.database()),
        collation_schema: text = collation(cx, own.collation.as_ref()).map(|own| own.0),
        collation_name: text = collation(cx, own.collation.as_ref()).map(|own| own.1), numeric_precision: int4,
        numeric_precision_radix: int4, numeric_scale: int4, datetime_precision: int4, interval_type: text,
        interval_precision: int4, domain_default: text, udt_catalog: text = cx.database(),
        udt_schema: text = own.element(cx).udt_schema(), udt_name: text = own.element(cx).udt_name(),
        scope_catalog: text, scope_schema: text, scope_name: text, maximum_cardinality: int4,
        dtd_identifier: text = format!("a{}", own.number),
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
        collation_catalog: text = collation(cx, column.collation.as_ref()).map(|_| cx.database()),
        collation_schema: text = collation(cx, column.collation.as_ref()).map(|own| own.0),
        collation_name: text = collation(cx, column.collation.as_ref()).map(|own| own.1),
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

/// Returns the views that relate types to the objects that use them.
pub(super) fn type_usage() -> Vec<Declaration> {
    let by_domain = declare! { column_domain_usage(cx)
        for (class, column, name) in domain_columns(cx, &relations(cx)) =>
        domain_catalog: text = cx.database(), domain_schema: text = cx.schema(name), domain_name: text = name,
        table_catalog: text = cx.database(), table_schema: text = cx.schema(&class.name),
        table_name: text = &class.name, column_name: text = column.name.as_str(),
    };
    let by_type = declare! { column_udt_usage(cx) for (class, column, ty) in typed(cx, &relations(cx)) =>
        udt_catalog: text = cx.database(), udt_schema: text = ty.udt_schema(), udt_name: text = ty.udt_name(),
        table_catalog: text = cx.database(), table_schema: text = cx.schema(&class.name),
        table_name: text = &class.name, column_name: text = column.name.as_str(),
    };
    let base_types = declare! { domain_udt_usage(cx) for (own, _, ty) in domains(cx) =>
        udt_catalog: text = cx.database(), udt_schema: text = ty.udt_schema(), udt_name: text = ty.udt_name(),
        domain_catalog: text = cx.database(), domain_schema: text = cx.schema(&own.name), domain_name: text = &own.name,
    };
    let places = declare! { data_type_privileges(cx) for own in descriptors(cx) =>
        object_catalog: text = cx.database(), object_schema: text = cx.schema(&own.object),
        object_name: text = &own.object, object_type: text = own.kind, dtd_identifier: text = own.number,
    };
    let composites = declare! { user_defined_types(cx) for class in classes_of(cx, "c") =>
        user_defined_type_catalog: text = cx.database(), user_defined_type_schema: text = cx.schema(&class.name),
        user_defined_type_name: text = &class.name, user_defined_type_category: text = "STRUCTURED",
        is_instantiable: text = true, is_final: text, ordering_form: text, ordering_category: text,
        ordering_routine_catalog: text, ordering_routine_schema: text, ordering_routine_name: text,
        reference_type: text, data_type: text, character_maximum_length: int4, character_octet_length: int4,
        character_set_catalog: text, character_set_schema: text, character_set_name: text, collation_catalog: text,
        collation_schema: text, collation_name: text, numeric_precision: int4, numeric_precision_radix: int4,
        numeric_scale: int4, datetime_precision: int4, interval_type: text, interval_precision: int4,
        source_dtd_identifier: text, ref_dtd_identifier: text,
    };
    vec![by_domain, by_type, base_types, places, composites]
}

fn domain_columns<'c, 'a>(
    cx: &Context<'a>,
    classes: &'c [Class<'a>],
) -> Vec<(&'c Class<'a>, Attribute<'a>, &'a RelationName)> {
    list(with_columns(cx, classes).into_iter().filter_map(|(class, column)| {
        let (name, _) = domain(cx, &column)?;
        Some((class, column, name))
    }))
}

type TypedColumns<'c, 'a> = Vec<(&'c Class<'a>, Attribute<'a>, DataType<'a>)>;

fn typed<'c, 'a>(cx: &Context<'a>, classes: &'c [Class<'a>]) -> TypedColumns<'c, 'a> {
    list(with_columns(cx, classes).into_iter().map(|(class, column)| {
        let ty = DataType::of_column(cx, &column.ty);
        (class, column, ty)
    }))
}

/// A place at which an object declares a type.
struct Descriptor {
    object: RelationName,
    kind: &'static str,
    /// The position among the object's columns or parameters, or 0 for the result of a routine.
    number: i64,
    ty: TypeRef,
    collation: Option<CollationRef>,
}

impl Descriptor {
    fn new(object: &RelationName, kind: &'static str, number: i64, ty: TypeRef) -> Self {
        Descriptor { object: object.clone(), kind, number, ty, collation: None }
    }

    fn element<'a>(&self, cx: &Context<'a>) -> DataType<'a> {
        DataType::new(cx, TypeRef::new(self.ty.oid))
    }
}

fn descriptors(cx: &Context<'_>) -> Vec<Descriptor> {
    let mut all = vec![];
    for (classes, kind) in [(relations(cx), "TABLE"), (classes_of(cx, "c"), "USER-DEFINED TYPE")] {
        for (class, column) in with_columns(cx, &classes) {
            let own = Descriptor::new(&class.name, kind, column.number.into(), type_ref(column.ty.oid()));
            all.push(Descriptor { collation: column.collation, ..own });
        }
    }
    for (own, domain, _) in domains(cx) {
        all.push(Descriptor::new(&own.name, "DOMAIN", 1, domain.base));
    }
    for routine in cx.routines() {
        let name = routine.name.sibling(&specific_name(routine));
        let result = (routine.kind != RoutineKind::Procedure).then_some((0, routine.result));
        let types = (1..).zip(routine.parameters.iter().map(|parameter| parameter.ty)).chain(result);
        all.extend(types.map(|(number, ty)| Descriptor::new(&name, "ROUTINE", number, ty)));
    }
    all
}

fn as_domain(ty: &UserType) -> Option<&DomainType> {
    if let TypeKind::Domain(domain) = &ty.kind { Some(domain) } else { None }
}

fn domains<'a>(cx: &Context<'a>) -> Vec<(&'a UserType, &'a DomainType, DataType<'a>)> {
    list(cx.types().filter_map(|ty| as_domain(ty).map(|domain| (ty, domain, DataType::new(cx, domain.base)))))
}

fn domain<'a>(cx: &Context<'a>, column: &Attribute<'_>) -> Option<(&'a RelationName, &'a DomainType)> {
    let ty = cx.reader.catalog.types().get(&RelationId(column.ty.oid()))?;
    Some((&ty.name, as_domain(ty)?))
}

fn identity<'a>(cx: &Context<'a>, column: &Attribute<'_>) -> Option<&'a Sequence> {
    column.identity(cx.catalog)?;
    cx.reader.catalog.sequences().get(&column.sequence()?).map(|sequence| &**sequence)
}

/// Returns the schema and the name of a collation.
fn collation<'a>(cx: &Context<'a>, collation: Option<&'a CollationRef>) -> Option<(&'a str, &'a str)> {
    match collation? {
        CollationRef::BuiltIn(name) => Some(("pg_catalog", name)),
        CollationRef::Defined(id) => {
            cx.reader.catalog.collations().get(id).map(|own| (cx.schema(&own.name), own.name.as_str()))
        }
    }
}
