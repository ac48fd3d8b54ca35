//! What the statements of all auxiliary objects share.

use crate::ddl::{Binder, BoundDdl, object};
use atoll_model::{Auxiliary, AuxiliaryDefinition, CatalogCommand, Error, RelationId, RelationName, Result};
use atoll_sql::syntax::tree::{ObjectKind, ObjectName, QualifiedName};

/// Returns a new member of a schema.
pub(super) fn member(binder: &Binder<'_>, name: &RelationName, definition: AuxiliaryDefinition) -> Auxiliary {
    let database = binder.identity.database;
    Auxiliary { id: RelationId(0), database, schema: Some(name.schema()), name: name.to_string(), definition }
}

/// Returns a copy of an object that the current role may change.
pub(super) fn owned(binder: &Binder<'_>, kind: ObjectKind, name: &QualifiedName) -> Result<Auxiliary> {
    let id = object::resolve(binder, kind, &ObjectName::Plain(name.clone()))?;
    object::check_owner(binder, &id)?;
    let found = id.root().and_then(|id| binder.catalog.auxiliaries().get(&id));
    found.map(|own| Auxiliary::clone(own)).ok_or_else(|| Error::internal(format!("{id:?} is not an auxiliary object")))
}

/// Returns a statement that creates or replaces an object.
pub(super) fn define(tag: &'static str, object: Auxiliary) -> BoundDdl {
    BoundDdl::single(tag, CatalogCommand::DefineAuxiliary(Box::new(object)))
}
