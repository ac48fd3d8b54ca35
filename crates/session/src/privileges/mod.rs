//! Authorization: the single place where every statement is checked against the privileges in the catalog.
//!
//! The rules and messages are PostgreSQL's. Invariants:
//!
//! - A statement, prepared or not, is checked at execution time as the session's current role.
//! - Names are resolved in the transaction's catalog, but privileges come from the latest catalog, however old the
//!   transaction is ([`AuthorizationContext`]).
//! - A decision never mixes the two: a statement fails if it would use new privileges with old rules ([`stale`]).
//! - The relations that a view reads are checked as the view's owner.
//! - DDL is checked per catalog command ([`definitions`]), or by the binder that resolves the command's object.
//!
//! For a superuser the check costs three pointer comparisons ([`SuperuserCache`]), provided that every view's owner is
//! also a superuser. For other roles, each check after the first costs three more comparisons
//! ([`PrivilegeCheckCache`]).

mod definitions;
mod relations;
mod roles;
mod stale;

pub(crate) use definitions::{check_before_binding, check_like_clauses, check_steps};
pub(crate) use relations::{check_execute, check_lock, check_plan, check_relation, check_sequence_access};
pub(crate) use roles::check_set_role;
pub(crate) use stale::check_definer_current;

use atoll_model::{
    Catalog, DatabaseId, Error, ErrorKind, NamedObject, Privileges, RelationId, RelationName, Result, Securable,
};
use atoll_ports::site::Isolation;
use parking_lot::Mutex;
use std::sync::Arc;

/// The two catalogs of a privilege check. As in PostgreSQL, privileges come from the latest catalog, not the
/// transaction's snapshot. Otherwise an open transaction would keep a revoked privilege.
#[derive(Clone)]
pub(crate) struct AuthorizationContext {
    /// The transaction's catalog, used to resolve names.
    snapshot: Arc<Catalog>,
    /// The source of roles, owners and privileges: the latest catalog, or the transaction's own if it has changed the
    /// catalog.
    current: Arc<Catalog>,
    /// True if `snapshot` may be older than the statement, as it can be above READ COMMITTED.
    keeps_snapshot: bool,
}

impl AuthorizationContext {
    /// Creates the context from the transaction's catalog and the latest committed one.
    pub(crate) fn new(snapshot: Arc<Catalog>, latest: Arc<Catalog>) -> Self {
        // `latest` lacks the transaction's own changes only if they conflict with it, or if the transaction has ended.
        let current = if latest.version() < snapshot.version() { snapshot.clone() } else { latest };
        AuthorizationContext { snapshot, current, keeps_snapshot: true }
    }

    /// Sets the transaction's isolation level. Without one, the stricter rules of REPEATABLE READ apply.
    pub(crate) fn with_isolation(self, isolation: Isolation) -> Self {
        AuthorizationContext { keeps_snapshot: isolation != Isolation::ReadCommitted, ..self }
    }

    /// Returns the catalog that defines the current roles.
    pub(crate) fn current(&self) -> &Arc<Catalog> {
        &self.current
    }

    /// Returns the catalog that defines a relation's owner and privileges. If the relation has since been dropped, that
    /// is the transaction's catalog, and the caller must also apply the checks of [`stale`].
    pub(crate) fn catalog_for(&self, relation: RelationId) -> &Catalog {
        if self.current.objects().has_relation(relation) { &self.current } else { &self.snapshot }
    }

    fn privileges_of(&self, role: &str, relation: RelationId) -> Privileges {
        self.catalog_for(relation).security().privileges_of(role, Securable::Relation(relation))
    }

    fn is_same(&self, other: &AuthorizationContext) -> bool {
        Arc::ptr_eq(&self.snapshot, &other.snapshot)
            && Arc::ptr_eq(&self.current, &other.current)
            && self.keeps_snapshot == other.keeps_snapshot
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
        let is_superuser = |role: &str| context.current.roles().is_superuser(role);
        let owners = || {
            context.snapshot.views().keys().all(|id| is_superuser(context.catalog_for(*id).security().owner_of(*id)))
        };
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

/// Returns PostgreSQL's name for the kind of a relation, for use in messages.
fn relation_kind(catalog: &Catalog, relation: &RelationName) -> &'static str {
    match catalog.names().get(relation) {
        Some(NamedObject::View(_)) => "view",
        Some(NamedObject::Sequence(_)) => "sequence",
        Some(NamedObject::Index(_)) => "index",
        Some(NamedObject::Endpoint(_)) => "endpoint",
        _ if catalog.materialized_view(relation).is_some() => "materialized view",
        _ => "table",
    }
}

/// Builds an error such as `permission denied for table t`.
fn permission_denied(catalog: &Catalog, relation: &RelationName) -> Error {
    insufficient_privilege(format!("permission denied for {} {relation}", relation_kind(catalog, relation)))
        .table(relation)
}

fn insufficient_privilege(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InsufficientPrivilege, message.into())
}

/// Resolves the database of a new session, and checks that its user may connect.
///
/// # Errors
/// `InvalidCatalog`, `NotInPrerequisiteState`, `InsufficientPrivilege`.
pub(crate) fn check_connect(catalog: &Catalog, user: &str, name: &str) -> Result<DatabaseId> {
    // Tools connect to `postgres` to create and drop other databases.
    let default = || catalog.databases().get(&DatabaseId::DEFAULT).filter(|_| matches!(name, "" | "postgres"));
    let Some(database) = catalog.databases().named(name).or_else(default) else {
        return Err(Error::new(ErrorKind::InvalidCatalog, format!("database \"{name}\" does not exist"))
            .hint("The default database is named \"atoll\"."));
    };
    if !database.allows_connections {
        let message = format!("database \"{name}\" is not currently accepting connections");
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, message));
    }
    if !catalog.security().privileges_of(user, Securable::Database(database.id)).contains(Privileges::CONNECT) {
        return Err(insufficient_privilege(format!("permission denied for database \"{}\"", database.name))
            .detail("User does not have CONNECT privilege."));
    }
    Ok(database.id)
}

/// Checks that a role is a superuser or has the attribute REPLICATION, which is not inherited.
///
/// # Errors
/// `InsufficientPrivilege`.
pub(crate) fn check_replication(catalog: &Catalog, role: &str, action: &str) -> Result<()> {
    if catalog.roles().get(role).is_some_and(|role| role.superuser || role.replication) {
        return Ok(());
    }
    Err(insufficient_privilege(format!("must be superuser or replication role to {action}")))
}

/// Checks that a role may perform cluster administration.
///
/// # Errors
/// `InsufficientPrivilege`.
pub(crate) fn check_administrator(catalog: &Catalog, role: &str, action: &str) -> Result<()> {
    if catalog.security().is_administrator(role) {
        return Ok(());
    }
    Err(insufficient_privilege(format!("permission denied to {action}"))
        .hint(format!("Only superusers and members of role {} may perform this operation.", atoll_model::ADMIN_ROLE)))
}

/// Checks that a role is a superuser.
pub(crate) fn check_superuser(catalog: &Catalog, role: &str, action: &str) -> Result<()> {
    if catalog.roles().is_superuser(role) {
        return Ok(());
    }
    Err(insufficient_privilege(format!("permission denied to {action}"))
        .hint("Only superusers may perform this operation."))
}

#[cfg(test)]
mod tests;
