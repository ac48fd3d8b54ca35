//! The clauses of the SQL/JSON functions.
//!
//! Invariant: a call without any such clause is an ordinary call. As in PostgreSQL 15, the names of these functions are
//! not keywords, so an application's own `json_value` keeps its meaning.

use super::{Expr, Name, QualifiedName, TypeName};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum JsonFunction {
    Parse,
    Scalar,
    Serialize,
    Array,
    Object,
    ArrayAgg,
    ObjectAgg,
    Exists,
    Value,
    Query,
    Table,
}

impl JsonFunction {
    pub fn named(name: &QualifiedName) -> Option<JsonFunction> {
        Some(match name.name.strip_prefix("json").filter(|_| name.qualifiers.is_empty())? {
            "" => Self::Parse,
            "_scalar" => Self::Scalar,
            "_serialize" => Self::Serialize,
            "_array" => Self::Array,
            "_object" => Self::Object,
            "_arrayagg" => Self::ArrayAgg,
            "_objectagg" => Self::ObjectAgg,
            "_exists" => Self::Exists,
            "_value" => Self::Value,
            "_query" => Self::Query,
            "_table" => Self::Table,
            _ => return None,
        })
    }
}

/// What IS JSON requires of a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum JsonShape {
    Value,
    Scalar,
    Array,
    Object,
}

impl JsonShape {
    pub fn keyword(self) -> &'static str {
        match self {
            Self::Value => "VALUE",
            Self::Scalar => "SCALAR",
            Self::Array => "ARRAY",
            Self::Object => "OBJECT",
        }
    }
}

#[derive(Clone, PartialEq, Debug, Default)]
pub struct JsonClauses {
    /// The arguments are written as `key : value`.
    pub has_pairs: bool,
    /// `JSON_ARRAY(query)`. The only argument is `ARRAY(query)`.
    pub has_query: bool,
    /// The indexes of the arguments with FORMAT JSON, in ascending order.
    pub formatted: Vec<usize>,
    pub path_name: Option<Name>,
    pub passing: Vec<JsonVariable>,
    pub columns: Vec<JsonColumn>,
    pub absent_on_null: Option<bool>,
    pub unique_keys: bool,
    pub returning: Option<TypeName>,
    pub handling: JsonHandling,
}

#[derive(Clone, PartialEq, Debug)]
pub struct JsonVariable {
    pub value: Expr,
    /// FORMAT JSON
    pub is_formatted: bool,
    pub name: Name,
}

/// How the items that a path finds become a result.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct JsonHandling {
    pub wrapper: Option<JsonWrapper>,
    pub omits_quotes: Option<bool>,
    pub on_empty: Option<JsonBehavior>,
    pub on_error: Option<JsonBehavior>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum JsonWrapper {
    Without,
    Conditional,
    Unconditional,
}

#[derive(Clone, PartialEq, Debug)]
pub enum JsonBehavior {
    Error,
    Null,
    True,
    False,
    Unknown,
    EmptyArray,
    EmptyObject,
    Default(Box<Expr>),
}

/// An entry of COLUMNS in `JSON_TABLE`.
#[derive(Clone, PartialEq, Debug)]
pub enum JsonColumn {
    Ordinality(Name),
    /// `function` is `Exists` for EXISTS, `Query` for FORMAT JSON, and otherwise `Value`.
    Typed {
        name: Name,
        ty: Box<TypeName>,
        function: JsonFunction,
        path: Option<Name>,
        handling: JsonHandling,
    },
    Nested {
        path: Name,
        name: Option<Name>,
        columns: Vec<JsonColumn>,
    },
}
