//! The identity and the properties of a type.
//!
//! Invariant: a [`TypeId`] always names a type in the catalog.

use std::collections::HashMap;
use std::fmt;
use std::sync::LazyLock;

use super::tsv::{FIRST_OID, number, rows};

pub(super) static TYPES: LazyLock<Vec<TypeInfo>> = LazyLock::new(load_types);

/// The types that stand for all user-defined enums, ranges and multiranges. No name or object ID finds them.
static CARRIERS: LazyLock<Vec<TypeInfo>> = LazyLock::new(carrier_types);

/// For each object ID up to the greatest, the position of its type in the catalog. `u16::MAX` marks an unused ID.
static POSITIONS: LazyLock<Vec<u16>> = LazyLock::new(|| {
    let mut positions = Vec::new();
    for (position, info) in (0_u16..).zip(TYPES.iter()) {
        let oid = info.id.0 as usize;
        positions.resize(positions.len().max(oid + 1), u16::MAX);
        positions[oid] = position;
    }
    positions
});

/// The object ID of a type.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TypeId(pub(super) u32);

macro_rules! type_ids {
    ($($constant:ident = $oid:literal $name:literal,)*) => {
        impl TypeId {
            $(#[doc = concat!("`", $name, "`")] pub const $constant: TypeId = TypeId($oid);)*
        }

        #[test]
        fn constants_match_the_catalog() {
            $(assert_eq!(TypeId::$constant.info().name, $name);)*
        }
    };
}

type_ids! {
    BOOL = 16 "bool", BYTEA = 17 "bytea", CHAR = 18 "char", NAME = 19 "name", INT8 = 20 "int8", INT2 = 21 "int2",
    INT2VECTOR = 22 "int2vector", INT4 = 23 "int4", REGPROC = 24 "regproc", TEXT = 25 "text", OID = 26 "oid",
    OIDVECTOR = 30 "oidvector", JSON = 114 "json", CIDR = 650 "cidr", FLOAT4 = 700 "float4", FLOAT8 = 701 "float8",
    UNKNOWN = 705 "unknown", INET = 869 "inet", INT4_ARRAY = 1007 "_int4", TEXT_ARRAY = 1009 "_text",
    BPCHAR = 1042 "bpchar", VARCHAR = 1043 "varchar", DATE = 1082 "date", TIME = 1083 "time",
    TIMESTAMP = 1114 "timestamp", TIMESTAMPTZ = 1184 "timestamptz", INTERVAL = 1186 "interval", TIMETZ = 1266 "timetz",
    BIT = 1560 "bit", VARBIT = 1562 "varbit", NUMERIC = 1700 "numeric", REGCLASS = 2205 "regclass",
    REGTYPE = 2206 "regtype", RECORD = 2249 "record", CSTRING = 2275 "cstring", ANY = 2276 "any",
    ANYARRAY = 2277 "anyarray", VOID = 2278 "void", ANYELEMENT = 2283 "anyelement", RECORD_ARRAY = 2287 "_record",
    ANYNONARRAY = 2776 "anynonarray", UUID = 2950 "uuid", ANYENUM = 3500 "anyenum", JSONB = 3802 "jsonb",
    ANYRANGE = 3831 "anyrange", JSONPATH = 4072 "jsonpath", ANYMULTIRANGE = 4537 "anymultirange",
    ANYCOMPATIBLEMULTIRANGE = 4538 "anycompatiblemultirange", ANYCOMPATIBLE = 5077 "anycompatible",
    ANYCOMPATIBLEARRAY = 5078 "anycompatiblearray", ANYCOMPATIBLENONARRAY = 5079 "anycompatiblenonarray",
    ANYCOMPATIBLERANGE = 5080 "anycompatiblerange", XID = 28 "xid", XID8 = 5069 "xid8", ACLITEM = 1033 "aclitem",
    CID = 29 "cid", EVENT_TRIGGER = 3838 "event_trigger", PG_DDL_COMMAND = 32 "pg_ddl_command",
    PG_NODE_TREE = 194 "pg_node_tree", REGNAMESPACE = 4089 "regnamespace", REGROLE = 4096 "regrole",
    REGPROCEDURE = 2202 "regprocedure", INTERNAL = 2281 "internal", REGOPER = 2203 "regoper",
    REGOPERATOR = 2204 "regoperator", REGCOLLATION = 4191 "regcollation",
    REFCURSOR = 1790 "refcursor", TRIGGER = 2279 "trigger", TSVECTOR = 3614 "tsvector", TSQUERY = 3615 "tsquery",
    REGCONFIG = 3734 "regconfig", REGDICTIONARY = 3769 "regdictionary", CITEXT = 14_100 "citext",
    HSTORE = 14_200 "hstore", LTREE = 14_300 "ltree", LQUERY = 14_302 "lquery", LTXTQUERY = 14_304 "ltxtquery",
    ENUM = 1 "enum", RANGE = 3 "range", MULTIRANGE = 5 "multirange", POINT = 600 "point", MACADDR8 = 774 "macaddr8",
    TID = 27 "tid", MONEY = 790 "money", MACADDR = 829 "macaddr", XML = 142 "xml", PG_LSN = 3220 "pg_lsn",
    VECTOR = 16_000 "vector", HALFVEC = 16_002 "halfvec", SPARSEVEC = 16_004 "sparsevec",
    LSEG = 601 "lseg", PATH = 602 "path", BOX = 603 "box", POLYGON = 604 "polygon", LINE = 628 "line",
    CIRCLE = 718 "circle", PG_SNAPSHOT = 5038 "pg_snapshot", TXID_SNAPSHOT = 2970 "txid_snapshot",
    CUBE = 16_100 "cube",
}

/// The category of a type, which guides implicit conversions. The values are those of `pg_type.typcategory`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Category(pub u8);

impl Category {
    /// `text`, `varchar`, `bpchar` and `name`.
    pub const STRING: Category = Category(b'S');
    /// Integers, floats, `numeric`, and `oid` with its aliases.
    pub const NUMERIC: Category = Category(b'N');
}

/// An entry of `pg_type`.
#[derive(Debug)]
pub struct TypeInfo {
    /// The type.
    pub id: TypeId,
    /// The internal name, such as `int4`.
    pub name: &'static str,
    /// The name in messages, such as `integer`.
    pub sql_name: &'static str,
    /// True for a pseudo-type such as `record` or `anyelement`, which no column can have.
    pub pseudo: bool,
    /// The category.
    pub category: Category,
    /// True if the type is the preferred target of implicit conversions in its category.
    pub preferred: bool,
    /// The size in bytes that the wire protocol reports, or a negative number if it varies.
    pub length: i16,
    /// True if the type accepts COLLATE.
    pub collatable: bool,
    /// The element type of an array.
    pub element: Option<TypeId>,
    /// The type of an array with elements of this type.
    pub array: Option<TypeId>,
    pub(super) ordered: bool,
}

impl TypeId {
    /// Returns the type with the given object ID.
    pub fn from_oid(oid: u32) -> Option<TypeId> {
        Self::find(oid).map(|info| info.id)
    }

    fn find(oid: u32) -> Option<&'static TypeInfo> {
        TYPES.as_slice().get(usize::from(*POSITIONS.get(oid as usize)?))
    }

    /// Returns the object ID.
    pub fn oid(self) -> u32 {
        self.0
    }

    /// Returns the type's properties.
    pub fn info(self) -> &'static TypeInfo {
        let info = Self::find(self.0).or_else(|| CARRIERS.iter().find(|info| info.id == self));
        info.expect("every type ID comes from the catalog")
    }

    /// Returns true for a range type or a multirange type.
    pub fn has_ranges(self) -> bool {
        self.info().category == Category(b'R')
    }

    /// Returns true for `regclass` and the other types whose values name an object.
    pub(crate) fn is_oid_alias(self) -> bool {
        self.info().category == Category::NUMERIC && self.info().name.starts_with("reg")
    }

    /// Returns the element type, if this is an array type.
    pub fn element(self) -> Option<TypeId> {
        self.info().element
    }

    /// Returns the type of an array with elements of this type.
    pub fn array(self) -> Option<TypeId> {
        self.info().array
    }

    /// Returns true for `int2vector` and `oidvector`, which have elements but are not the array type of those.
    pub fn is_vector(self) -> bool {
        matches!(self, TypeId::INT2VECTOR | TypeId::OIDVECTOR)
    }

    /// Returns true for `vector`, `halfvec` and `sparsevec`.
    pub fn is_pgvector(self) -> bool {
        matches!(self, TypeId::VECTOR | TypeId::HALFVEC | TypeId::SPARSEVEC)
    }

    /// Returns the character between the elements in the text of this array type, or of an array of this type.
    pub fn delimiter(self) -> char {
        if self.element().unwrap_or(self) == TypeId::BOX { ';' } else { ',' }
    }

    /// Returns true if values of this type can be sorted and grouped. For `record`, that also depends on the fields.
    pub fn is_ordered(self) -> bool {
        self.element().unwrap_or(self).info().ordered
    }

    /// Returns true if values can be grouped. A few types have an equality, but no order.
    pub fn has_equality(self) -> bool {
        self.is_ordered() || matches!(self.element().unwrap_or(self), TypeId::ACLITEM | TypeId::CID | TypeId::XID)
    }

    /// Returns true for the pseudo-types whose actual type is inferred from the arguments of a call.
    pub fn is_polymorphic(self) -> bool {
        self != TypeId::ANY && self.info().pseudo && self.info().name.starts_with("any")
    }
}

/// Writes the name that messages use, such as `integer`.
impl fmt::Display for TypeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.info().sql_name)
    }
}

impl fmt::Debug for TypeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.info().name)
    }
}

fn load_types() -> Vec<TypeInfo> {
    let mut types = types_in(include_str!("../../data/types.tsv"));
    types.extend(types_in(include_str!("../../data/vector/types.tsv")));
    types.extend(types_in(include_str!("../../data/cube/types.tsv")));
    types
}

fn carrier_types() -> Vec<TypeInfo> {
    types_in(include_str!("../../data/carrier_types.tsv"))
}

fn types_in(file: &'static str) -> Vec<TypeInfo> {
    rows(file)
        .map(|[oid, name, sql_name, kind, category, preferred, length, collatable, element, array, ordered]| TypeInfo {
            id: TypeId(number(oid)),
            name,
            sql_name,
            pseudo: kind == "p",
            category: Category(category.as_bytes()[0]),
            preferred: preferred == "t",
            length: number(length),
            collatable: collatable == "t",
            element: type_with_oid(element),
            array: type_with_oid(array),
            ordered: ordered == "t" || category == "R",
        })
        .collect()
}

pub(super) fn type_with_oid(field: &str) -> Option<TypeId> {
    (!field.is_empty()).then(|| TypeId(number(field)))
}

/// Returns the types of `pg_catalog`, ordered by ID.
pub fn types() -> &'static [TypeInfo] {
    &TYPES[..TYPES.partition_point(|info| info.id.oid() < FIRST_OID)]
}

/// Returns the type with the given internal name, such as `int4`.
pub fn type_named(name: &str) -> Option<TypeId> {
    static BY_NAME: LazyLock<HashMap<&str, TypeId>> =
        LazyLock::new(|| types().iter().map(|info| (info.name, info.id)).collect());
    BY_NAME.get(name).copied()
}

/// Returns the type with the given name in any extension.
pub fn extension_type_named(name: &str) -> Option<TypeId> {
    TYPES[types().len()..].iter().find(|info| info.name == name).map(|info| info.id)
}
