//! `pg_type`, `pg_enum` and `pg_range`, and the physical properties of types that `pg_attribute` repeats.
//!
//! Invariant: `pg_type` lists every type that another catalog refers to.

use super::declare::declare;
use super::rows::exported_value;
use super::table::{ATOLL, Context, Declaration, PG_CATALOG};
use crate::system::lookup::regproc;
use crate::system::reader::{type_oid, type_ref};
use crate::system::{definitions as def, operator_classes, texts};
use atoll_model::{
    DomainType, EnumLabel, ObjectId, RelationId, RelationName, SchemaId, Securable, TypeKind, TypeRef, UserType,
};
use atoll_sql::catalog::reference::BuiltInRows;
use atoll_sql::catalog::{self, TypeId, TypeInfo};
use atoll_sql::syntax::truncate_identifier;
use atoll_sql::types::Datum;
use std::collections::HashSet;

/// The OID of the database's default collation.
const DEFAULT_COLLATION: u32 = 100;
/// The OID of the collation `C`.
const C_COLLATION: u32 = 950;
/// The OIDs of the built-in range types, their subtypes and their multirange types.
const RANGES: [(u32, u32, u32); 6] = [
    (3904, 23, 4451),
    (3906, 1700, 4532),
    (3908, 1114, 4533),
    (3910, 1184, 4534),
    (3912, 1082, 4535),
    (3926, 20, 4536),
];

pub(super) fn tables() -> Vec<Declaration> {
    let enums = declare! { pg_enum(cx) for (ty, label) in cx.types().flat_map(labels) =>
        oid: oid = label.oid, enumtypid: oid = ty, enumsortorder: float4 = label.order, enumlabel: name = &label.label,
    };
    let ranges = declare! { pg_range(cx) for (range, subtype, multirange) in ranges(cx) =>
        rngtypid: oid = range, rngsubtype: oid = subtype, rngmultitypid: oid = multirange,
        rngcollation: oid = match collation(carrier(cx, type_ref(subtype))) {
            DEFAULT_COLLATION if cx.catalog.databases().default_order(cx.reader.path.database()).is_some() => C_COLLATION,
            other => other,
        },
        rngsubopc: oid = operator_classes::class_oid("btree", None, carrier(cx, type_ref(subtype)).id),
        rngcanonical: regproc = "-", rngsubdiff: regproc = "-",
    };
    vec![types(), enums, ranges]
}

fn types() -> Declaration {
    declare! { pg_type(cx) for ty in entries(cx) =>
        oid: oid = ty.oid, typname: name = &ty.name, typnamespace: oid = ty.schema,
        typowner: oid = ty.object.map_or(def::OWNER, |id| cx.owner(id)),
        typlen: int2 = ty.info.length, typbyval: bool = is_passed_by_value(ty.info), typtype: char = ty.kind,
        typcategory: char = ty.category, typispreferred: bool = ty.info.preferred && ty.domain.is_none(),
        typisdefined: bool = true, typdelim: char = ty.info.id.delimiter(),
        typrelid: oid = ty.relation,
        typsubscript: regproc = if ty.element == 0 { "-" } else { "array_subscript_handler" },
        typelem: oid = ty.element, typarray: oid = ty.array,
        typinput: regproc = ty.function("typinput", "in"), typoutput: regproc = ty.function("typoutput", "out"),
        typreceive: regproc = ty.function("typreceive", "recv"), typsend: regproc = ty.function("typsend", "send"),
        typmodin: regproc = "-", typmodout: regproc = "-", typanalyze: regproc = ty.analysis_function(),
        typalign: char = alignment(ty.info), typstorage: char = storage(ty.info),
        typnotnull: bool = ty.domain.is_some_and(|domain| domain.not_null),
        typbasetype: oid = ty.domain.map_or(0, |domain| type_oid(domain.base)),
        typtypmod: int4 = ty.domain.map_or(-1, |domain| domain.base.modifier),
        typndims: int4 = i32::from(ty.domain.is_some_and(|domain| domain.base.array)),
        typcollation: oid = collation(ty.info),
        typdefaultbin: pg_node_tree = ty.domain.and_then(|domain| domain_default(cx, RelationId(ty.oid), domain)),
        typdefault: text = ty.domain.and_then(|domain| domain_default(cx, RelationId(ty.oid), domain)),
        typacl: _aclitem = cx.catalog.types().get(&RelationId(ty.oid)).and_then(|ty| cx.acl(Securable::Relation(ty.id))),
    }
}

/// A row of `pg_type`.
pub(super) struct Entry<'a> {
    pub oid: u32,
    name: String,
    schema: u32,
    /// The built-in type that has the same physical properties.
    info: &'static TypeInfo,
    pub kind: char,
    category: char,
    pub element: u32,
    array: u32,
    domain: Option<&'a DomainType>,
    /// The relation of a row type, or 0.
    relation: u32,
    /// The object whose owner also owns the type.
    object: Option<RelationId>,
}

impl Entry<'_> {
    /// Returns the input, output, receive or send function.
    fn function(&self, column: &str, suffix: &str) -> Datum {
        let prefix = match (self.kind, self.info.id) {
            ('d', _) if matches!(suffix, "in" | "recv") => "domain",
            _ if self.category == 'A' => "array",
            (_, TypeId::ENUM) => "enum",
            ('r', _) | (_, TypeId::RANGE) => "range",
            ('m', _) | (_, TypeId::MULTIRANGE) => "multirange",
            _ if let Some(function) = exported(self.info, column) => return exported_value(function, TypeId::REGPROC),
            (_, TypeId::CITEXT) => return regproc(&format!("citext{suffix}")),
            _ => self.info.name,
        };
        regproc(&format!("{prefix}_{suffix}"))
    }

    fn analysis_function(&self) -> &'static str {
        match self.kind {
            'b' if self.element != 0 => "array_typanalyze",
            'r' => "range_typanalyze",
            'm' => "multirange_typanalyze",
            _ => "-",
        }
    }
}

pub(super) fn entries<'a>(cx: &Context<'a>) -> Vec<Entry<'a>> {
    let installed = catalog::extensions().iter().flat_map(|extension| extension.types());
    let installed = installed.filter_map(|info| Some(built_in(info, cx.reader.extension_schema(info.id.oid())?.0)));
    let listed =
        catalog::types().iter().filter(|info| cx.scope.has_oid_or_name(info.id.oid(), info.name) && is_listed(info.id));
    let mut all: Vec<Entry<'a>> = listed.map(|info| built_in(info, def::PG_CATALOG)).chain(installed).collect();
    for ty in cx.types() {
        for (name, oid) in ty.names() {
            let (kind, domain) = match &ty.kind {
                TypeKind::Enum(_) => ('e', None),
                TypeKind::Domain(domain) => ('d', Some(domain)),
                TypeKind::Composite(_) => ('c', None),
                TypeKind::Range { .. } => (if oid == ty.id.0 { 'r' } else { 'm' }, None),
            };
            let [own, array] = defined(oid, &ty.name.sibling(name), kind, carrier(cx, TypeRef::new(oid)));
            all.extend([Entry { domain, ..own }, array]);
        }
    }
    for partition in cx.entries().filter(|entry| entry.partition.is_some()) {
        let types = defined(partition.oid(), &partition.name(), 'c', TypeId::RECORD.info());
        let [own, array] = types.map(|ty| Entry { object: Some(partition.table.id), ..ty });
        // The rows of other partitions have the type of their table.
        if partition.has_own_order() {
            all.extend([own, array]);
        } else {
            all.push(Entry { array: 0, ..own });
        }
    }
    all.extend(system_row_types(cx));
    let tables = cx.tables().map(|table| (table.id, &table.name));
    let relations = tables.chain(cx.views().map(|view| (view.id, &view.name)));
    all.extend(relations.flat_map(|(id, name)| defined(id.0, name, 'c', TypeId::RECORD.info())));
    rename_conflicting_arrays(&mut all);
    all
}

/// Returns the row types of the system tables that `pg_class` lists, and their array types.
fn system_row_types(cx: &Context<'_>) -> Vec<Entry<'static>> {
    let mut all = Vec::new();
    for table in cx.system_tables.values().map(|table| table.definition()).filter(|table| table.schema != ATOLL) {
        let schema = if table.schema == PG_CATALOG { def::PG_CATALOG } else { def::INFORMATION_SCHEMA };
        let oid = table.row_type_oid.unwrap_or(table.oid);
        let has_oid = [oid, atoll_model::array_oid(oid), table.oid].into_iter().any(|oid| cx.scope.has_oid(oid));
        if cx.scope.has_schema(schema) && (has_oid || cx.scope.has_type_name(&table.name)) {
            let [own, array] =
                defined(oid, &RelationName::new(SchemaId(schema), &table.name), 'c', TypeId::RECORD.info());
            all.extend([Entry { relation: table.oid, ..own }, array]);
        }
    }
    all
}

/// Gives an array type further leading underscores until its name is unique in its schema.
fn rename_conflicting_arrays(all: &mut [Entry<'_>]) {
    let underscored = all.iter_mut().filter(|ty| ty.name.starts_with('_') && ty.schema != def::PG_CATALOG);
    let (arrays, others): (Vec<_>, Vec<_>) = underscored.partition(|ty| ty.element != 0);
    let mut taken: HashSet<_> = others.iter().map(|ty| (ty.schema, ty.name.clone())).collect();
    for array in arrays {
        while !taken.insert((array.schema, array.name.clone())) && array.name.bytes().any(|byte| byte != b'_') {
            array.name = truncate_identifier(&format!("_{}", array.name)).to_owned();
        }
    }
}

/// Returns the built-in type whose values represent those of `ty`.
pub(super) fn carrier(cx: &Context<'_>, ty: TypeRef) -> &'static TypeInfo {
    cx.reader.relations.resolve_type(ty).map_or(TypeId::RECORD, |ty| ty.id).info()
}

fn is_listed(ty: TypeId) -> bool {
    let is_carrier = matches!(ty.element().unwrap_or(ty), TypeId::ENUM | TypeId::RANGE | TypeId::MULTIRANGE);
    ty.is_polymorphic() || !is_carrier
}

fn built_in(info: &'static TypeInfo, schema: u32) -> Entry<'static> {
    let oid = info.id.oid();
    let category = char::from(info.category.0);
    let kind = match category {
        _ if info.pseudo => 'p',
        'R' if info.name.ends_with("multirange") => 'm',
        'R' => 'r',
        _ => 'b',
    };
    let [element, array] = [info.element, info.array.filter(|id| is_listed(*id))].map(|id| id.map_or(0, TypeId::oid));
    let name = info.name.to_owned();
    Entry { oid, name, schema, info, kind, category, element, array, domain: None, relation: 0, object: None }
}

/// Returns a user-defined type and its array type.
fn defined(oid: u32, name: &RelationName, kind: char, info: &'static TypeInfo) -> [Entry<'static>; 2] {
    let schema = name.schema().0;
    let array = atoll_model::array_oid(oid);
    let category = match kind {
        'd' => char::from(info.category.0),
        'm' => 'R',
        _ => kind.to_ascii_uppercase(),
    };
    let own = Entry {
        oid,
        name: name.to_string(),
        schema,
        info,
        kind,
        category,
        element: 0,
        array,
        domain: None,
        relation: if kind == 'c' { oid } else { 0 },
        object: type_ref(oid).object(),
    };
    let array = Entry {
        oid: array,
        name: truncate_identifier(&format!("_{name}")).to_owned(),
        info: info.array.map_or(info, TypeId::info),
        kind: 'b',
        category: 'A',
        element: oid,
        array: 0,
        relation: 0,
        ..own
    };
    [own, array]
}

pub(super) fn domain_default(cx: &Context<'_>, id: RelationId, domain: &DomainType) -> Option<String> {
    Some(texts::show(cx.reader, &ObjectId::Type(id), domain.default.as_ref()?, false))
}

fn labels(ty: &UserType) -> Vec<(u32, &EnumLabel)> {
    let TypeKind::Enum(labels) = &ty.kind else { return vec![] };
    labels.iter().map(|label| (ty.id.0, label)).collect()
}

fn ranges(cx: &Context<'_>) -> Vec<(u32, u32, u32)> {
    let defined = cx.types().filter_map(|ty| match &ty.kind {
        TypeKind::Range { subtype, .. } => Some((ty.id.0, type_oid(*subtype), atoll_model::multirange_oid(ty.id.0))),
        _ => None,
    });
    RANGES.into_iter().chain(defined).collect()
}

/// Returns the value that a built-in type has in a column of PostgreSQL's `pg_type`.
fn exported(info: &TypeInfo, column: &str) -> Option<&'static str> {
    BuiltInRows::of("pg_type")?.value(info.id.oid(), column)
}

/// Returns a type's `typbyval`.
pub(super) fn is_passed_by_value(info: &TypeInfo) -> bool {
    exported(info, "typbyval").map_or((1..=8).contains(&info.length), |value| value == "t")
}

/// Returns a type's `typalign`.
pub(super) fn alignment(info: &TypeInfo) -> &'static str {
    exported(info, "typalign").unwrap_or("i")
}

/// Returns a type's `typstorage`.
pub(super) fn storage(info: &TypeInfo) -> &'static str {
    exported(info, "typstorage").unwrap_or(if info.length == -1 { "x" } else { "p" })
}

/// Returns a type's `typcollation`, which is 0 if the type is not collatable.
pub(super) fn collation(info: &TypeInfo) -> u32 {
    match info.element.unwrap_or(info.id) {
        TypeId::NAME => C_COLLATION,
        _ if info.collatable => DEFAULT_COLLATION,
        _ => 0,
    }
}
