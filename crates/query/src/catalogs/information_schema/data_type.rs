//! The columns with which the information schema describes a type.

use crate::catalogs::table::Context;
use crate::system::measures::Measures;
use crate::system::reader::type_ref;
use atoll_model::{RelationName, TypeRef};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::Type;

/// A type in the terms of the SQL standard.
pub(super) struct DataType<'a> {
    cx: Context<'a>,
    ty: TypeRef,
    pub measures: Measures,
}

impl<'a> DataType<'a> {
    pub fn new(cx: &Context<'a>, ty: TypeRef) -> Self {
        DataType { cx: *cx, ty, measures: Measures::of(ty) }
    }

    /// Describes a column's type, or the base type of its domain.
    pub fn of_column(cx: &Context<'a>, ty: &Type) -> Self {
        DataType::new(cx, TypeRef { modifier: ty.modifier, ..type_ref(ty.base().oid()) })
    }

    fn defined(&self) -> Option<RelationName> {
        self.cx.reader.defined_type(self.ty)
    }

    pub fn name(&self) -> &'static str {
        match self.measures.scalar {
            _ if self.ty.array => "ARRAY",
            Some(id) if self.defined().is_none() => id.info().sql_name,
            _ => "USER-DEFINED",
        }
    }

    pub fn udt_schema(&self) -> &'a str {
        self.defined().map_or("pg_catalog", |name| self.cx.schema(&name))
    }

    pub fn udt_name(&self) -> Option<String> {
        let built_in = || TypeId::from_oid(self.ty.oid).map(|id| id.info().name.to_owned());
        let name = self.defined().map(|name| name.to_string()).or_else(built_in)?;
        Some(if self.ty.array { format!("_{name}") } else { name })
    }
}
