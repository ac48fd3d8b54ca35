//! The names and the owners of catalog objects, for privilege checks and their errors.

use super::Binder;
use atoll_model::{Catalog, RelationId, RelationName, Securable};

/// Returns the name of a member of a schema, or its ID if it does not exist.
pub(super) fn name_of(catalog: &Catalog, id: RelationId) -> RelationName {
    if let Some(object) = catalog.auxiliaries().get(&id) {
        return object.qualified_name().unwrap_or_else(|| RelationName::public(&object.name));
    }
    let name = (catalog.relation_name(id))
        .or_else(|| catalog.types().get(&id).map(|ty| &ty.name))
        .or_else(|| catalog.routines().get(&id).map(|routine| &routine.name))
        .or_else(|| catalog.collations().get(&id).map(|collation| &collation.name))
        .or_else(|| catalog.extensions().get(&id).map(|extension| &extension.name));
    name.cloned().unwrap_or_else(|| {
        let endpoint = catalog.endpoints().get(&id).map(|endpoint| endpoint.definition.name());
        let consumer = catalog.consumers().get(&id).map(|consumer| consumer.definition.name.clone());
        let publication = catalog.publications().get(&id).map(|publication| publication.name.clone());
        RelationName::public(&endpoint.or(consumer).or(publication).unwrap_or_else(|| id.to_string()))
    })
}

/// Returns true if the current role has the privileges of an object's owner.
pub(super) fn owns(binder: &Binder<'_>, object: Securable) -> bool {
    binder
        .catalog
        .security()
        .has_privileges_of_role(&binder.identity.current_user, binder.catalog.security().owner(object))
}
