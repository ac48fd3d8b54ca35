//! The access methods and operator classes that indexes can name.

use atoll_model::{Catalog, DatabaseId, Error, ErrorKind, Result};
use atoll_sql::catalog::reference::operator_families;
use atoll_sql::catalog::{self, TypeId};
use atoll_sql::types::Type;
use std::collections::HashMap;
use std::sync::LazyLock;

/// The names and OIDs of the index access methods.
pub(crate) const METHODS: [(&str, u32); 9] = [
    ("btree", 403),
    ("hash", 405),
    ("gist", 783),
    ("gin", 2742),
    ("brin", 3580),
    ("spgist", 4000),
    ("bloom", 15_000),
    ("hnsw", 16_000),
    ("ivfflat", 16_001),
];

/// The classes that are not a default, as their method, name, input type and extension.
const ALTERNATIVES: [(&str, &str, TypeId, Option<&str>); 33] = [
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
    ("hnsw", "bit_hamming_ops", TypeId::BIT, Some("vector")),
    ("hnsw", "bit_jaccard_ops", TypeId::BIT, Some("vector")),
    ("hnsw", "halfvec_cosine_ops", TypeId::HALFVEC, Some("vector")),
    ("hnsw", "halfvec_ip_ops", TypeId::HALFVEC, Some("vector")),
    ("hnsw", "halfvec_l1_ops", TypeId::HALFVEC, Some("vector")),
    ("hnsw", "halfvec_l2_ops", TypeId::HALFVEC, Some("vector")),
    ("hnsw", "sparsevec_cosine_ops", TypeId::SPARSEVEC, Some("vector")),
    ("hnsw", "sparsevec_ip_ops", TypeId::SPARSEVEC, Some("vector")),
    ("hnsw", "sparsevec_l1_ops", TypeId::SPARSEVEC, Some("vector")),
    ("hnsw", "sparsevec_l2_ops", TypeId::SPARSEVEC, Some("vector")),
    ("hnsw", "vector_cosine_ops", TypeId::VECTOR, Some("vector")),
    ("hnsw", "vector_ip_ops", TypeId::VECTOR, Some("vector")),
    ("hnsw", "vector_l1_ops", TypeId::VECTOR, Some("vector")),
    ("hnsw", "vector_l2_ops", TypeId::VECTOR, Some("vector")),
    ("ivfflat", "bit_hamming_ops", TypeId::BIT, Some("vector")),
    ("ivfflat", "halfvec_cosine_ops", TypeId::HALFVEC, Some("vector")),
    ("ivfflat", "halfvec_ip_ops", TypeId::HALFVEC, Some("vector")),
    ("ivfflat", "halfvec_l2_ops", TypeId::HALFVEC, Some("vector")),
    ("ivfflat", "vector_cosine_ops", TypeId::VECTOR, Some("vector")),
    ("ivfflat", "vector_ip_ops", TypeId::VECTOR, Some("vector")),
    ("ivfflat", "vector_l2_ops", TypeId::VECTOR, Some("vector")),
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

/// All classes. Each general method has a default class for each ordered type.
pub(crate) static CLASSES: LazyLock<Vec<OperatorClass>> = LazyLock::new(|| {
    let ordered = catalog::types().iter().filter(|ty| ty.element.is_none() && !ty.pseudo && ty.id.is_ordered());
    let types = ordered.map(|ty| ty.id).filter(|ty| input_type(*ty) == *ty).chain(POLYMORPHIC);
    let defaults = types.flat_map(|ty| {
        let general = METHODS.into_iter().filter(|(method, _)| !matches!(*method, "hnsw" | "ivfflat"));
        general.map(move |(method, _)| (method, format!("{}_ops", ty.info().name.trim_start_matches("any")), ty, true))
    });
    let all =
        ALTERNATIVES.into_iter().map(|(method, name, ty, _)| (method, name.to_owned(), ty, false)).chain(defaults);
    let class = |(oid, (method, name, input, is_default))| OperatorClass { oid, method, name, input, is_default };
    (FIRST_OID..).zip(all).map(class).collect()
});

impl OperatorClass {
    /// Returns the OID of the class's family. A class that `pg_catalog` lacks in PostgreSQL is a family of its own.
    pub fn family(&self) -> u32 {
        static BY_CLASS: LazyLock<HashMap<(u32, &str), u32>> = LazyLock::new(|| {
            operator_families().flat_map(|own| own.classes().map(move |class| ((own.method, class), own.oid))).collect()
        });
        BY_CLASS.get(&(method_oid(self.method), self.name.as_str())).copied().unwrap_or(self.oid)
    }
}

/// The OID, the method's OID and the name of each operator family.
pub(crate) static FAMILIES: LazyLock<Vec<(u32, u32, &str)>> = LazyLock::new(|| {
    let own = CLASSES.iter().filter(|class| class.family() == class.oid);
    let own = own.map(|class| (class.oid, method_oid(class.method), class.name.as_str()));
    operator_families().map(|family| (family.oid, family.method, family.name)).chain(own).collect()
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

/// Returns the OID of the operator with which an index compares two types, or else two values of the first. It is 0 if
/// there is none.
pub(crate) fn operator_oid(symbol: &str, left: TypeId, right: TypeId) -> u32 {
    let find = |left: TypeId, right: TypeId| {
        let mut all = catalog::operators_named(symbol).iter().chain(catalog::extension_operators_named(symbol));
        all.find(|own| own.operands == [input_type(left), input_type(right)]).map(|own| own.oid)
    };
    find(left, right).or_else(|| find(left, left)).unwrap_or(0)
}

/// Checks that a database has an operator class, and that the class accepts a type.
///
/// # Errors
/// 42704 or 42804.
pub fn check_operator_class(
    catalog: &Catalog,
    database: DatabaseId,
    method: &str,
    class: &str,
    ty: &Type,
) -> Result<()> {
    let is_installed = extension_of(class).is_none_or(|name| catalog.extension(database, name).is_some());
    let input = class_input(method, class).filter(|_| is_installed).ok_or_else(|| {
        let message = format!("operator class \"{class}\" does not exist for access method \"{method}\"");
        Error::new(ErrorKind::UndefinedObject, message)
    })?;
    let accepts = match input {
        TypeId::ANYRANGE => ty.subtype().is_some(),
        TypeId::ANYMULTIRANGE => ty.range().is_some(),
        TypeId::ANYARRAY | TypeId::ANYENUM => input == input_type(ty.id),
        _ if input.is_pgvector() => input == ty.id,
        // A class stays with its key if the column changes to a related type.
        _ => input == TypeId::RECORD || input.info().category == ty.id.info().category,
    };
    let message = || format!("operator class \"{class}\" does not accept data type {}", ty.name());
    if accepts { Ok(()) } else { Err(Error::new(ErrorKind::DatatypeMismatch, message())) }
}

/// Returns the input type of a class. Most names consist of that type and of affixes that depend on the method.
fn class_input(method: &str, class: &str) -> Option<TypeId> {
    if let Some(listed) = CLASSES.iter().find(|own| own.method == method && own.name == class) {
        return Some(listed.input);
    }
    let affixes: &[(&str, &str)] = match method {
        "btree" => &[("btree_", ""), ("", "_image")],
        "hash" => &[("hash_", ""), ("", "_pattern")],
        "hnsw" | "ivfflat" => return None,
        "gin" => &[("gin_", "")],
        "gist" => &[("gist_", "")],
        "brin" => &[("", "_minmax"), ("", "_minmax_multi"), ("", "_bloom"), ("", "_inclusion")],
        _ => &[("quad_", ""), ("kd_", "")],
    };
    let name = class.strip_suffix("_ops")?;
    let stem = affixes.iter().find_map(|(prefix, suffix)| name.strip_prefix(prefix)?.strip_suffix(suffix));
    let stem = stem.unwrap_or(name);
    let of_extensions =
        [TypeId::CITEXT, TypeId::HSTORE, TypeId::LTREE, TypeId::VECTOR, TypeId::HALFVEC, TypeId::SPARSEVEC];
    let of_extensions = of_extensions.into_iter().chain(TypeId::LTREE.array()).chain([TypeId::CUBE]);
    let mut types = POLYMORPHIC.into_iter().chain(of_extensions).chain(catalog::types().iter().map(|ty| ty.id));
    types.find(|ty| ty.info().name.trim_start_matches("any") == stem)
}

/// Returns the extension that provides a class.
pub(crate) fn extension_of(class: &str) -> Option<&'static str> {
    let of_type = || ["citext", "hstore", "ltree", "cube"].into_iter().find(|name| class.contains(name));
    ALTERNATIVES.iter().find(|own| own.1 == class).and_then(|own| own.3).or_else(of_type)
}
