//! Detects access decisions that would mix two versions of the catalog.
//!
//! Policies, views and routines come from the transaction's catalog, and privileges from the latest one.
//!
//! Invariant: a statement runs only if one version allows it with the rules that it was bound with. That is the latest
//! version or, at READ COMMITTED, the one with which the statement began.

use super::context::AuthorizationContext;
use crate::schema::{Definitions, applicable_policies};
use crate::system::Relations as _;
use atoll_model::{Catalog, Error, ErrorKind, ObjectId, Privileges, RelationId, Result, Securable};
use std::sync::Arc;

/// A plan's use of a relation. The two roles differ if the view that reads the relation has a new owner.
pub(super) struct RelationUse<'a> {
    pub(super) relation: RelationId,
    pub(super) bound_role: &'a str,
    pub(super) current_role: &'a str,
}

impl RelationUse<'_> {
    /// Checks that the latest catalog would restrict the use in the same way. `needs_new_grant` is true if the
    /// transaction's catalog does not allow the plan.
    pub(super) fn check_current(
        &self,
        context: &AuthorizationContext,
        definitions: &Definitions,
        needs_new_grant: bool,
    ) -> Result<()> {
        if !needs_new_grant && !context.keeps_snapshot {
            return Ok(());
        }
        let id = self.relation;
        let old = &*context.snapshot;
        let new = context.catalog_for(self.relation);
        let policies = applicable_policies(old, id, self.bound_role);
        let is_view = old.views().contains_key(&id);
        let calls_routines = || {
            definitions.text_dependencies().iter().any(|(object, used)| {
                matches!(object, ObjectId::Relation(own) | ObjectId::Policy(own, _) if *own == id)
                    && used.iter().any(|used| matches!(used, ObjectId::Routine(_)))
            })
        };
        let has_changed = policies != applicable_policies(new, id, self.current_role)
            || old.views().get(&id) != new.views().get(&id)
            || old.view_options().get(&id) != new.view_options().get(&id)
            || ((is_view || policies.is_some()) && has_replaced_routines(old, new, id) && calls_routines())
            || has_lost_schema(old, new, self.current_role, id)
            // The grant may have followed the removal of a column or a partition.
            || (needs_new_grant && old.tables().get(&id) != new.tables().get(&id));
        if has_changed { Err(rules_changed(old, id).before_any_effect()) } else { Ok(()) }
    }
}

/// Checks that a role may use an object that only its transaction's catalog has. No grant outlives the object, and one
/// may have been revoked before the drop, so only a superuser may.
///
/// # Errors
/// `SerializationFailure` if another relation has the name now, and else `UndefinedTable` or `UndefinedFunction`.
pub(super) fn check_not_dropped(context: &AuthorizationContext, role: &str, id: RelationId) -> Result<()> {
    let AuthorizationContext { snapshot, current, keeps_snapshot } = context;
    let is_dropped = *keeps_snapshot && !current.objects().has_relation(id) && snapshot.objects().has_relation(id);
    if !is_dropped || current.roles().is_superuser(role) {
        return Ok(());
    }
    let (noun, name) = snapshot.objects().kind_and_name(Securable::Relation(id));
    let (kind, noun) = match snapshot.relation_name(id) {
        Some(name) if current.names().contains_key(name) => return Err(rules_changed(snapshot, id)),
        Some(_) => (ErrorKind::UndefinedTable, "relation"),
        None => (ErrorKind::UndefinedFunction, noun),
    };
    Err(Error::new(kind, format!("{noun} \"{name}\" does not exist"))
        .detail("It has been dropped since the transaction's snapshot."))
}

/// Checks that a role could still find an object that it has found in its transaction's catalog.
///
/// # Errors
/// Those of `check_not_dropped`, and `SerializationFailure` if the role can no longer use the schema.
pub(super) fn check_still_reachable(context: &AuthorizationContext, role: &str, id: RelationId) -> Result<()> {
    if !context.keeps_snapshot || Arc::ptr_eq(&context.snapshot, &context.current) {
        return Ok(());
    }
    check_not_dropped(context, role, id)?;
    if has_lost_schema(&context.snapshot, context.catalog_for(id), role, id) {
        return Err(rules_changed(&context.snapshot, id));
    }
    Ok(())
}

/// Checks that a SECURITY DEFINER routine does not run replaced code.
///
/// # Errors
/// `SerializationFailure`.
pub fn check_definer_current(context: &AuthorizationContext, role: &str, id: RelationId) -> Result<()> {
    if Arc::ptr_eq(&context.snapshot, &context.current) {
        return Ok(());
    }
    let old = &*context.snapshot;
    let new = context.catalog_for(id);
    let object = Securable::Relation(id);
    let has_new_access = old.security().owner_of(id) != new.security().owner_of(id)
        || old.security().privileges_of(role, object) != new.security().privileges_of(role, object);
    let has_changed = if has_new_access {
        has_replaced_routines(old, new, id) || has_lost_schema(old, new, role, id)
    } else {
        context.keeps_snapshot && old.routines().get(&id) != new.routines().get(&id)
    };
    if has_changed { Err(rules_changed(old, id)) } else { Ok(()) }
}

/// Returns true if any routine in an object's database has changed. The catalog does not record what a body calls.
fn has_replaced_routines(old: &Catalog, new: &Catalog, object: RelationId) -> bool {
    let (database, _) = old.objects().location_of(Securable::Relation(object));
    old.routines().values().any(|routine| {
        let schema = routine.name.schema();
        old.schemas().database_of(schema) == database
            && !old.schemas().is_temporary(schema)
            && new.routines().get(&routine.id) != Some(routine)
    })
}

/// Returns true if a role can no longer use an object's schema.
fn has_lost_schema(old: &Catalog, new: &Catalog, role: &str, object: RelationId) -> bool {
    let has_usage = |catalog: &Catalog| {
        let (_, schema) = catalog.objects().location_of(Securable::Relation(object));
        schema.is_none_or(|schema| {
            catalog.security().privileges_of(role, Securable::Schema(schema)).contains(Privileges::USAGE)
        })
    };
    has_usage(old) && !has_usage(new)
}

fn rules_changed(catalog: &Catalog, object: RelationId) -> Error {
    let (kind, name) = catalog.objects().kind_and_name(Securable::Relation(object));
    Error::new(
        ErrorKind::SerializationFailure,
        format!("the access rules of {kind} \"{name}\" were changed concurrently"),
    )
    .hint("Retry the transaction.")
}
