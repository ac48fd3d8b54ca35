//! Authorization: the single place where every statement is checked against the privileges in the catalog.
//!
//! The rules and messages are PostgreSQL's. Invariants:
//!
//! - A statement, prepared or not, is checked at execution time as the session's current role ([`Identity`]).
//! - Names are resolved in the transaction's catalog, but privileges come from the latest catalog, however old the
//!   transaction is ([`AuthorizationContext`]).
//! - The relations that a view reads are checked as the view's owner.
//! - DDL is checked per catalog command ([`definitions`]), so no statement can bypass the check.
//!
//! For a superuser the check costs three pointer comparisons ([`SuperuserCache`]), provided that every view's owner is
//! also a superuser. For other roles, each check after the first costs three more comparisons
//! ([`PrivilegeCheckCache`]).

mod definitions;
mod grants;
mod needs;
pub(crate) mod show;

pub(crate) use definitions::{check_before_binding, check_steps};
pub(crate) use grants::bind;

use crate::pg::parse::Statement;
use atoll_model::{Catalog, Error, ErrorKind, NamedObject, Privileges, RelationId, Result, Securable, Zone};
use atoll_sql::algebra::TableAccess;
use needs::{Need, Wanted};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The session's user, role and time zone, on which the constants in its plans depend.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Identity {
    /// The user that connected.
    pub session_user: Arc<str>,
    /// The role whose privileges apply: the session user, or the role chosen by SET ROLE.
    pub current_user: Arc<str>,
    /// The session's time zone.
    pub zone: Zone,
}

impl Identity {
    /// Creates the identity of a newly connected user, in UTC.
    pub fn of(user: &str) -> Self {
        let user: Arc<str> = user.into();
        Identity { session_user: user.clone(), current_user: user, zone: Zone::UTC }
    }
}

/// The two catalogs of a privilege check. As in PostgreSQL, privileges come from the latest catalog, not the
/// transaction's snapshot. Otherwise an open transaction would keep a revoked privilege.
#[derive(Clone)]
pub(crate) struct AuthorizationContext {
    /// The transaction's catalog, used to resolve names.
    snapshot: Arc<Catalog>,
    /// The source of roles, owners and privileges: the latest catalog, or the transaction's own if it has changed the
    /// catalog.
    current: Arc<Catalog>,
}

impl AuthorizationContext {
    /// Creates the context from the transaction's catalog and the latest committed one.
    pub(crate) fn new(snapshot: Arc<Catalog>, latest: Arc<Catalog>) -> Self {
        // The transaction's catalog is newer only if the transaction has changed it. The transaction then holds the
        // catalog lock, so no newer catalog can be committed.
        let current = if latest.version < snapshot.version { snapshot.clone() } else { latest };
        AuthorizationContext { snapshot, current }
    }

    /// Returns the catalog that defines the current roles.
    pub(crate) fn current(&self) -> &Arc<Catalog> {
        &self.current
    }

    /// Returns the catalog that defines a relation's owner and privileges. If the relation has since been dropped, they
    /// can no longer change, so the transaction's catalog is used.
    fn catalog_for(&self, relation: RelationId) -> &Catalog {
        if self.current.has_relation(relation) { &self.current } else { &self.snapshot }
    }

    fn is_same(&self, other: &AuthorizationContext) -> bool {
        Arc::ptr_eq(&self.snapshot, &other.snapshot) && Arc::ptr_eq(&self.current, &other.current)
    }
}

/// Caches whether privilege checks can be skipped for a role in one context. Checks can be skipped if the role and all
/// view owners are superusers. Owners matter because even a superuser's query fails if a view's owner cannot read the
/// view's tables.
#[derive(Default)]
pub(crate) struct SuperuserCache(Option<(AuthorizationContext, Arc<str>, bool)>);

impl SuperuserCache {
    /// Returns true if the role may run any statement.
    pub(crate) fn skips_checks(&mut self, context: &AuthorizationContext, role: &Arc<str>) -> bool {
        if let Some((cached, cached_role, skips_checks)) = &self.0
            && cached.is_same(context)
            && Arc::ptr_eq(cached_role, role)
        {
            return *skips_checks;
        }
        let is_superuser = |role: &str| context.current.is_superuser(role);
        let owners = || context.snapshot.views.keys().all(|id| is_superuser(context.catalog_for(*id).owner_of(*id)));
        let skips_checks = is_superuser(role) && owners();
        self.0 = Some((context.clone(), role.clone(), skips_checks));
        skips_checks
    }
}

/// The context and role for which a bound statement last passed its privilege check.
#[derive(Default)]
pub(crate) struct PrivilegeCheckCache(Mutex<Option<(AuthorizationContext, Arc<str>)>>);

impl PrivilegeCheckCache {
    /// Runs a statement's check, unless it has already passed for this context and role.
    ///
    /// # Errors
    /// `InsufficientPrivilege`.
    pub(crate) fn check(
        &self,
        context: &AuthorizationContext,
        role: &Arc<str>,
        check: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let cached = |(f, r): &(AuthorizationContext, Arc<str>)| f.is_same(context) && r == role;
        if self.0.lock().as_ref().is_some_and(cached) {
            return Ok(());
        }
        check()?;
        *self.0.lock() = Some((context.clone(), role.clone()));
        Ok(())
    }
}

/// Checks that a role may read and modify everything that a statement accesses.
///
/// # Errors
/// `InsufficientPrivilege`.
pub(crate) fn check(statement: &Statement, context: &AuthorizationContext, role: &str) -> Result<()> {
    check_requirements(&needs::of(&context.snapshot, statement), context, role, &mut BTreeSet::new())
}

/// Like [`check`], for the tables and views that the row executor's binder has recorded.
///
/// # Errors
/// `InsufficientPrivilege`.
pub(crate) fn check_accesses(accesses: &[TableAccess], context: &AuthorizationContext, role: &str) -> Result<()> {
    for access in accesses {
        let owner_of = |oid| context.catalog_for(RelationId(oid)).owner_of(RelationId(oid));
        let (id, role) = (RelationId(access.table.oid), access.view.as_ref().map_or(role, |view| owner_of(view.oid)));
        let granted = context.catalog_for(id).privileges_of(role, Securable::Relation(id));
        let uses = [
            (access.select.is_some(), Privileges::SELECT),
            (access.insert.is_some(), Privileges::INSERT),
            (access.update.is_some(), Privileges::UPDATE),
            (access.delete, Privileges::DELETE),
        ];
        if uses.into_iter().any(|(is_used, privilege)| is_used && !granted.contains(privilege)) {
            return Err(permission_denied(&context.snapshot, &access.table.name));
        }
    }
    Ok(())
}

/// Checks that a role may read everything that a stored query reads.
///
/// # Errors
/// `InsufficientPrivilege`.
pub(crate) fn check_read_access(query: &str, context: &AuthorizationContext, role: &str) -> Result<()> {
    check(&Statement::Sql(Box::new(crate::pg::parse_one(query)?)), context, role)
}

fn check_requirements(
    needs: &[Need],
    context: &AuthorizationContext,
    role: &str,
    views: &mut BTreeSet<RelationId>,
) -> Result<()> {
    let catalog = &*context.snapshot;
    for need in needs {
        let Some(id) = catalog.secured_relation(&need.relation) else { continue };
        let granted = context.catalog_for(id).privileges_of(role, Securable::Relation(id));
        let is_satisfied = match need.wanted {
            Wanted::All(required) => granted.contains(required),
            Wanted::AnyOf(required) => !granted.intersection(required).is_empty(),
        };
        if !is_satisfied {
            return Err(permission_denied(catalog, &need.relation));
        }
        // A view's query is checked as its owner. Each view needs only one check, because it has one owner.
        if let Some(view) = catalog.views.get(&id)
            && views.insert(id)
        {
            let query = Statement::Sql(Box::new(crate::pg::parse_one(&view.query)?));
            check_requirements(&needs::of(catalog, &query), context, context.catalog_for(id).owner_of(id), views)?;
        }
    }
    Ok(())
}

/// Returns PostgreSQL's name for the kind of a relation, for use in messages.
fn relation_kind(catalog: &Catalog, relation: &str) -> &'static str {
    match catalog.names.get(relation) {
        Some(NamedObject::View(_)) => "view",
        Some(NamedObject::Sequence(_)) => "sequence",
        Some(NamedObject::Index(_)) => "index",
        Some(NamedObject::Endpoint(_)) => "endpoint",
        _ => "table",
    }
}

/// Builds an error such as `permission denied for table t`.
fn permission_denied(catalog: &Catalog, relation: &str) -> Error {
    insufficient_privilege(format!("permission denied for {} {relation}", relation_kind(catalog, relation)))
        .table(relation)
}

fn insufficient_privilege(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InsufficientPrivilege, message.into())
}

/// Checks that a role has at least one of the privileges `any_of` on a sequence.
///
/// # Errors
/// `InsufficientPrivilege`.
pub(crate) fn check_sequence_access(
    context: &AuthorizationContext,
    role: &str,
    sequence: &atoll_model::Sequence,
    any_of: Privileges,
) -> Result<()> {
    let catalog = context.catalog_for(sequence.id);
    if catalog.privileges_of(role, Securable::Relation(sequence.id)).intersection(any_of).is_empty() {
        return Err(permission_denied(catalog, &sequence.name));
    }
    Ok(())
}

/// Checks that a role may perform cluster administration.
///
/// # Errors
/// `InsufficientPrivilege`.
pub(crate) fn check_administrator(catalog: &Catalog, role: &str, action: &str) -> Result<()> {
    if catalog.is_administrator(role) {
        return Ok(());
    }
    Err(insufficient_privilege(format!("permission denied to {action}"))
        .hint(format!("Only superusers and members of role {} may perform this operation.", atoll_model::ADMIN_ROLE)))
}

#[cfg(test)]
mod tests;
