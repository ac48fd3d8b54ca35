//! Identifies objects as PostgreSQL does for event triggers.
//!
//! Invariant: the results agree with `pg_identify_object`, which can only see the objects that still exist.

use super::addresses::{Address, domain_checks};
use super::members::TableEntry;
use super::reader::Reader;
use atoll_model::{Catalog, ObjectId, RelationId, RelationName, RoutineKind, SchemaId, TypeRef};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::quote_identifier;

/// An object as event triggers see it.
pub(super) struct Identity {
    pub address: Address,
    /// The kind of object, such as `table column`.
    pub kind: &'static str,
    pub schema: Option<SchemaId>,
    /// The name, if it identifies the object within its schema.
    pub name: Option<String>,
    pub text: String,
    pub names: Vec<String>,
    pub arguments: Vec<String>,
}

/// Returns the object that has an ID, followed by its parts.
pub(super) fn with_parts(catalog: &Catalog, id: RelationId) -> Vec<ObjectId> {
    let kinds: [fn(RelationId) -> ObjectId; 7] = [
        |id| ObjectId::Schema(SchemaId(id.0)),
        ObjectId::Type,
        ObjectId::Routine,
        ObjectId::Collation,
        ObjectId::Extension,
        ObjectId::Publication,
        ObjectId::Auxiliary,
    ];
    let mut all: Vec<ObjectId> =
        kinds.into_iter().map(|kind| kind(id)).filter(|own| catalog.objects().contains(own)).collect();
    match catalog.relation_name(id) {
        Some(name) if name.system_name().is_some() => return all,
        Some(_) => all.push(ObjectId::Relation(id)),
        None => {}
    }
    all.extend(catalog.objects().columns_of(id).into_iter().map(|(column, _)| ObjectId::Column(id, column)));
    if let Some(table) = catalog.tables().get(&id) {
        let with_defaults = table.columns.iter().filter(|own| !own.hidden && own.default.is_some());
        all.extend(with_defaults.map(|column| ObjectId::Default(id, column.id)));
        for entry in TableEntry::of(catalog, table).with_partitions() {
            all.extend(entry.partition.map(|partition| ObjectId::Fragment(id, partition.name.clone())));
            all.extend(entry.constraints().iter().filter(|own| own.parent.is_none()).map(|own| own.object()));
            all.extend(entry.indexes().iter().filter(|own| own.parent.is_none()).map(|own| own.object()));
        }
    }
    let checks = catalog.types().get(&id).into_iter().flat_map(|ty| domain_checks(ty));
    all.extend(checks.map(|check| ObjectId::Constraint(id, check.name.clone())));
    all.extend(catalog.triggers().of(id).iter().map(|trigger| ObjectId::Trigger(id, trigger.name.clone())));
    all.extend(catalog.row_security().policies_of(id).iter().map(|policy| ObjectId::Policy(id, policy.name.clone())));
    all
}

/// Identifies an object. The reader's search path must be empty.
pub(super) fn identify(reader: &Reader<'_>, object: &ObjectId) -> Option<Identity> {
    let catalog = reader.catalog;
    let address = Address::of(catalog, object)?;
    let plain = |kind, name: &str| Identity {
        address,
        kind,
        schema: None,
        name: Some(name.to_owned()),
        text: quote_identifier(name).into_owned(),
        names: vec![name.to_owned()],
        arguments: vec![],
    };
    let member = |kind, name: &RelationName| {
        let is_temporary = catalog.schemas().is_temporary(name.schema());
        let schema = if is_temporary { "pg_temp" } else { catalog.schemas().name_of(name.schema()) };
        let text = format!("{}.{}", quote_identifier(schema), quote_identifier(name));
        Identity {
            schema: Some(name.schema()),
            text,
            names: vec![schema.to_owned(), name.to_string()],
            ..plain(kind, name)
        }
    };
    let whole = |id: &RelationId| catalog.relation_name(*id).or_else(|| Some(&catalog.types().get(id)?.name));
    let part_of = |kind, parent: &RelationName, name: &str, format: fn(&str, &str) -> String| {
        let mut identity = member(kind, parent);
        identity.text = format(&quote_identifier(name), &identity.text);
        identity.names.push(name.to_owned());
        Identity { name: None, ..identity }
    };
    let part = |kind, id: &RelationId, name: &str, format: fn(&str, &str) -> String| {
        Some(part_of(kind, whole(id)?, name, format))
    };
    let on: fn(&str, &str) -> String = |name, parent| format!("{name} on {parent}");
    Some(match object {
        ObjectId::Schema(id) if !catalog.schemas().is_temporary(*id) => plain("schema", catalog.schemas().name_of(*id)),
        ObjectId::Extension(id) => plain("extension", &catalog.extensions().get(id)?.name),
        ObjectId::Publication(id) => plain("publication", catalog.publications().name_of(*id)),
        ObjectId::Collation(id) => member("collation", &catalog.collations().get(id)?.name),
        ObjectId::Auxiliary(id) => {
            let own = catalog.auxiliaries().get(id)?;
            own.qualified_name()
                .map_or_else(|| plain(own.kind().noun(), &own.name), |name| member(own.kind().noun(), &name))
        }
        ObjectId::Type(id) => {
            let identity = member("type", whole(id)?);
            Identity { names: vec![identity.text.clone()], ..identity }
        }
        ObjectId::Relation(id) if catalog.views().contains_key(id) => member("view", whole(id)?),
        ObjectId::Relation(id) if catalog.sequences().contains_key(id) => member("sequence", whole(id)?),
        ObjectId::Relation(id) if catalog.materialized().contains_key(id) => member("materialized view", whole(id)?),
        ObjectId::Relation(id) => member("table", whole(id)?),
        ObjectId::Fragment(id, name) => member("table", &whole(id)?.sibling(name)),
        ObjectId::Index(id, name) => member("index", &whole(id)?.sibling(name)),
        ObjectId::Column(id, column) => {
            let kind = if catalog.types().contains_key(id) { "composite type column" } else { "table column" };
            let kind = if catalog.views().contains_key(id) { "view column" } else { kind };
            part(kind, id, catalog.objects().column_name(*id, *column)?, |name, parent| format!("{parent}.{name}"))?
        }
        ObjectId::Default(id, column) => {
            let name = catalog.objects().column_name(*id, *column)?;
            part("default value", id, name, |name, parent| format!("for {parent}.{name}"))?
        }
        ObjectId::Constraint(id, name) if catalog.types().contains_key(id) => part("domain constraint", id, name, on)?,
        ObjectId::Constraint(id, name) => {
            part_of("table constraint", &TableEntry::declaring(catalog, *id, name)?.name(), name, on)
        }
        ObjectId::Trigger(id, name) => {
            let trigger = catalog.triggers().of(*id).iter().find(|own| own.name == *name)?;
            let table = whole(id)?;
            part_of(
                "trigger",
                &table.sibling(trigger.fragment().unwrap_or(table.as_str())),
                trigger.declared_name(),
                on,
            )
        }
        ObjectId::Policy(id, name) => part("policy", id, name, on)?,
        ObjectId::Routine(id) => {
            let routine = catalog.routines().get(id)?;
            let arguments: Vec<String> = routine.inputs().map(|input| qualified_type(reader, input.ty)).collect();
            let identity = member(routine.kind.noun(), &routine.name);
            let text = match routine.kind {
                RoutineKind::Cast => format!("({})", arguments.join(" AS ")),
                RoutineKind::Operator => format!("{}({})", identity.names.join("."), arguments.join(",")),
                _ => format!("{}({})", identity.text, arguments.join(",")),
            };
            Identity { name: None, text, arguments, ..identity }
        }
        _ => return None,
    })
}

/// Names a type with its schema, unless the SQL standard defines that name.
fn qualified_type(reader: &Reader<'_>, ty: TypeRef) -> String {
    let name = reader.plain_type(ty);
    let element = name.trim_end_matches("[]");
    let is_own_name = TypeId::from_oid(ty.oid).is_some_and(|id| id.info().name == element.trim_matches('"'));
    if is_own_name && !matches!(element, "bit" | "interval" | "numeric") { format!("pg_catalog.{name}") } else { name }
}
