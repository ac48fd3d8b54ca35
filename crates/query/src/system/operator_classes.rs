//! The access methods and operator classes that indexes can name.

use atoll_sql::catalog::{self, TypeId};
use std::sync::LazyLock;

/// The names and OIDs of the index access methods.
pub(crate) const METHODS: [(&str, u32); 7] =
    [("btree", 403), ("hash", 405), ("gist", 783), ("gin", 2742), ("brin", 3580), ("spgist", 4000), ("bloom", 15_000)];

/// The classes that are not a default, as their method, name, input type and extension.
const ALTERNATIVES: [(&str, &str, TypeId, Option<&str>); 12] = [
    ("btree", "bpchar_pattern_ops", TypeId::BPCHAR, None),
    ("btree", "cidr_ops", TypeId::INET, None),
    ("btree", "citext_pattern_ops", TypeId::CITEXT, Some("citext")),
    ("btree", "text_pattern_ops", TypeId::TEXT, None),
    ("btree", "varchar_ops", TypeId::TEXT, None),
    ("btree", "varchar_pattern_ops", TypeId::TEXT, None),
    ("gin", "gin_trgm_ops", TypeId::TEXT, Some("pg_trgm")),
    ("gin", "jsonb_path_ops", TypeId::JSONB, None),
    ("gist", "gist_trgm_ops", TypeId::TEXT, Some("pg_trgm")),
    ("gist", "inet_ops", TypeId::INET, None),
    ("hash", "text_pattern_ops", TypeId::TEXT, None),
    ("hash", "varchar_pattern_ops", TypeId::TEXT, None),
];

const FIRST_OID: u32 = 10_000;

/// An entry of `pg_opclass`.
pub(crate) struct OperatorClass {
    pub oid: u32,
    pub method: &'static str,
    pub name: String,
    pub input: TypeId,
    pub is_default: bool,
}

/// All classes. Each method has a default class for each ordered type.
pub(crate) static CLASSES: LazyLock<Vec<OperatorClass>> = LazyLock::new(|| {
    let ordered = catalog::types().iter().filter(|ty| ty.element.is_none() && !ty.pseudo && ty.id.is_ordered());
    let types = ordered.map(|ty| ty.id).filter(|ty| input_type(*ty) == *ty).chain(POLYMORPHIC);
    let defaults = types.flat_map(|ty| {
        METHODS.map(|(method, _)| (method, format!("{}_ops", ty.info().name.trim_start_matches("any")), ty, true))
    });
    let all =
        ALTERNATIVES.into_iter().map(|(method, name, ty, _)| (method, name.to_owned(), ty, false)).chain(defaults);
    let class = |(oid, (method, name, input, is_default))| OperatorClass { oid, method, name, input, is_default };
    (FIRST_OID..).zip(all).map(class).collect()
});

const POLYMORPHIC: [TypeId; 5] =
    [TypeId::ANYARRAY, TypeId::ANYENUM, TypeId::ANYRANGE, TypeId::ANYMULTIRANGE, TypeId::RECORD];

/// Returns the type whose classes serve `ty`.
fn input_type(ty: TypeId) -> TypeId {
    match (ty, ty.info().name) {
        _ if ty.element().is_some() => TypeId::ANYARRAY,
        (TypeId::VARCHAR, _) => TypeId::TEXT,
        (TypeId::CIDR, _) => TypeId::INET,
        (TypeId::ENUM, _) => TypeId::ANYENUM,
        (_, name) if name.ends_with("multirange") => TypeId::ANYMULTIRANGE,
        (_, name) if name.ends_with("range") => TypeId::ANYRANGE,
        _ => ty,
    }
}

pub(crate) fn method_oid(method: &str) -> u32 {
    METHODS.iter().find(|(name, _)| *name == method).map_or(0, |(_, oid)| *oid)
}

/// Returns the OID of the named class, or else of the default for `ty`. Types without one are stored as text.
pub(crate) fn class_oid(method: &str, name: Option<&str>, ty: TypeId) -> u32 {
    let classes = || CLASSES.iter().filter(|class| class.method == method);
    let default = |ty: TypeId| classes().find(|class| class.is_default && class.input == ty);
    let named = name.and_then(|name| classes().find(|class| class.name == name));
    named.or_else(|| default(input_type(ty))).or_else(|| default(TypeId::TEXT)).map_or(0, |class| class.oid)
}

/// Returns the extension that provides a class.
pub(crate) fn extension_of(class: &str) -> Option<&'static str> {
    let of_type = || ["citext", "hstore", "ltree"].into_iter().find(|name| class.contains(name));
    ALTERNATIVES.iter().find(|own| own.1 == class).and_then(|own| own.3).or_else(of_type)
}
