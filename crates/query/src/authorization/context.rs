//! The catalogs of a privilege check, and the caches of its outcome.
//!
//! Invariant: a cache holds its catalogs, so no other catalog can have their addresses.

use atoll_model::{Catalog, Privileges, RelationId, Result, Securable};
use atoll_ports::site::Isolation;
use parking_lot::Mutex;
use std::sync::Arc;

/// The two catalogs of a privilege check. As in PostgreSQL, privileges come from the latest catalog, not the
/// transaction's snapshot. Otherwise an open transaction would keep a revoked privilege.
#[derive(Clone)]
pub struct AuthorizationContext {
    /// The transaction's catalog, used to resolve names.
    pub(super) snapshot: Arc<Catalog>,
    /// The source of roles, owners and privileges: the latest catalog, or the transaction's own if it has changed the
    /// catalog.
    pub(super) current: Arc<Catalog>,
    /// True if `snapshot` may be older than the statement, as it can be above READ COMMITTED.
    pub(super) keeps_snapshot: bool,
}

impl AuthorizationContext {
    /// Creates the context from the transaction's catalog and the latest committed one.
    #[inline]
    pub fn new(snapshot: Arc<Catalog>, latest: Arc<Catalog>) -> Self {
        // `latest` lacks the transaction's own changes only if they conflict with it, or if the transaction has ended.
        let current = if latest.version() < snapshot.version() { snapshot.clone() } else { latest };
        AuthorizationContext { snapshot, current, keeps_snapshot: true }
    }

    /// Sets the transaction's isolation level. Without one, the stricter rules of REPEATABLE READ apply.
    #[inline]
    pub fn with_isolation(self, isolation: Isolation) -> Self {
        AuthorizationContext { keeps_snapshot: isolation != Isolation::ReadCommitted, ..self }
    }

    /// Returns the catalog that defines the current roles.
    pub fn current(&self) -> &Arc<Catalog> {
        &self.current
    }

    /// Returns the catalog that defines a relation's owner and privileges. If the relation has since been dropped, that
    /// is the transaction's catalog, and the caller must also apply the checks of `stale`.
    pub fn catalog_for(&self, relation: RelationId) -> &Catalog {
        if self.current.objects().has_relation(relation) { &self.current } else { &self.snapshot }
    }

    pub(super) fn privileges_of(&self, role: &str, relation: RelationId) -> Privileges {
        self.catalog_for(relation).security().privileges_of(role, Securable::Relation(relation))
    }

    #[inline]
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
pub struct SuperuserCache(Option<(AuthorizationContext, Arc<str>, bool)>);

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

/// The context and role for which a plan last passed its privilege check.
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
