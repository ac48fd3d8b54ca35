//! Finds and redefines user-defined types, including domains.

use super::{collation, types};
use crate::ddl::Binder;
use atoll_model::{CatalogCommand, CollationRef, Error, Result, TypeChange, TypeCommand, TypeKind, UserType};
use atoll_query::user_types;
use atoll_sql::syntax::tree::{QualifiedName, TypeName};
use atoll_sql::types::{Collation, Type};
use std::sync::Arc;

/// Looks up a user-defined type.
pub(crate) fn find<'a>(binder: &Binder<'a>, name: &QualifiedName) -> Result<Option<&'a Arc<UserType>>> {
    let catalog = binder.catalog;
    let in_schema = |schema| catalog.types().named(&atoll_model::RelationName::new(schema, &name.name));
    Ok(binder.schemas_for(name)?.into_iter().find_map(in_schema))
}

pub(crate) fn redefine(ty: &UserType, kind: TypeKind) -> CatalogCommand {
    CatalogCommand::Type(TypeCommand::Alter { id: ty.id, change: TypeChange::Redefine(kind) })
}

/// Resolves a type within the definition of another.
pub(crate) fn component(binder: &Binder<'_>, name: &TypeName, collate: Option<&QualifiedName>) -> Result<Type> {
    let ty = types::resolve(binder, name)?;
    let is_plain = |name: &str| Collation::named(name).is_some_and(|rules| rules.is_plain());
    match collation::resolve(binder, collate, ty.id)? {
        None => {}
        Some(CollationRef::BuiltIn(name)) if is_plain(&name) && !collation::has_icu_default(binder) => {}
        Some(_) => {
            return Err(Error::unsupported("this collation is not supported in the definition of a type")
                .hint("Specify the collation for each column."));
        }
    }
    user_types::resolve(binder.catalog, ty.reference())
}
