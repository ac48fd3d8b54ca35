//! Binds REASSIGN OWNED and DROP OWNED.
//!
//! Invariant: they affect the objects of the current database, and the owners and privileges of all databases.

use super::cascade;
use super::roles::role_name;
use crate::ddl::{Binder, BoundDdl};
use atoll_model::{Catalog, CatalogCommand, Error, ErrorKind, ObjectId, Result, Securable};
use atoll_query::system::object_of;
use atoll_sql::syntax::tree::{RoleName, Statement};

/// Binds one of these statements. Returns `None` for any other.
pub(crate) fn bind(statement: &Statement, binder: &Binder<'_>) -> Result<Option<BoundDdl>> {
    match statement {
        Statement::ReassignOwned { from, to } => {
            let mut bound = BoundDdl::empty("REASSIGN OWNED");
            for from in from {
                let from = role_name(from, binder.identity)?;
                let to = role_name(to, binder.identity)?;
                bound.apply(CatalogCommand::ReassignOwned { database: binder.identity.database, from, to });
            }
            Ok(Some(bound))
        }
        Statement::DropOwned { roles, cascade } => drop_owned(binder, roles, *cascade).map(Some),
        _ => Ok(None),
    }
}

fn drop_owned(binder: &Binder<'_>, roles: &[RoleName], cascades: bool) -> Result<BoundDdl> {
    let catalog = binder.catalog;
    let database = binder.identity.database;
    let roles = roles.iter().map(|role| role_name(role, binder.identity)).collect::<Result<Vec<_>>>()?;
    if !roles.iter().all(|role| catalog.security().has_privileges_of_role(&binder.identity.current_user, role)) {
        return Err(Error::new(ErrorKind::InsufficientPrivilege, "permission denied to drop objects"));
    }
    let owned = roles.iter().flat_map(|role| catalog.security().objects_owned_by(role));
    let local = owned.filter(|object| catalog.objects().location_of(*object).0 == database);
    let objects: Vec<_> = local.filter_map(|object| droppable(catalog, object)).collect();
    let mut bound = BoundDdl::empty("DROP OWNED");
    cascade::drop_with_dependents(binder, &objects, cascades, &mut bound)?;
    roles.into_iter().for_each(|role| bound.apply(CatalogCommand::RevokeAll { database, role }));
    Ok(bound)
}

fn droppable(catalog: &Catalog, object: Securable) -> Option<ObjectId> {
    Some(match object {
        Securable::Database(_) | Securable::Column(..) => return None,
        // A consumer has the owner of its queue table.
        Securable::Relation(id) if catalog.relation_name(id).is_some_and(|name| name.system_name().is_some()) => {
            ObjectId::Consumer(catalog.consumers().values().find(|consumer| consumer.queue_table == id)?.id)
        }
        Securable::Relation(id) if catalog.sequences().get(&id).is_some_and(|s| s.owned_by.is_some()) => return None,
        _ => object_of(catalog, object),
    })
}
