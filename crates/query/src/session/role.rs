//! The session's role and its privilege checks.
//!
//! Invariant: when a session's role is set, the session user is a member of it.

use super::SqlSession;
use super::bound::{Bound, Kind};
use crate::privileges::{self, AuthorizationContext};
use atoll_model::{Catalog, Error, ErrorKind, Result};
use std::sync::Arc;

impl SqlSession {
    /// Checks that the session's role may run a statement against `catalog`. Every execution path must call this after
    /// the transaction has begun the statement, because that may switch it to a newer catalog.
    pub(super) fn authorize(&mut self, bound: &Bound, catalog: Arc<Catalog>) -> Result<()> {
        let auth = self.authorization_context(catalog);
        let role = &self.settings.identity().current_user;
        if self.superuser_cache.skips_checks(&auth, role) {
            return Ok(());
        }
        bound.privilege_check.check(&auth, role, || match &bound.kind {
            Kind::Rows(plan) => privileges::check_accesses(plan.accesses(), &auth, role),
            _ => privileges::check(&bound.statement, &auth, role),
        })
    }

    /// Returns the authorization context for a transaction that sees `catalog`.
    pub(super) fn authorization_context(&self, catalog: Arc<Catalog>) -> AuthorizationContext {
        AuthorizationContext::new(catalog, self.engine.cluster.catalog())
    }

    /// Executes SET ROLE. The session user must be a member of the role.
    pub(super) fn set_role(&mut self, role: Option<&str>, local: bool) -> Result<()> {
        let auth = self.authorization_context(self.catalog());
        let catalog = auth.current();
        if let Some(role) = role {
            if !catalog.roles.contains_key(role) {
                return Err(Error::new(ErrorKind::InvalidParameterValue, format!("role \"{role}\" does not exist")));
            }
            if !catalog.is_member(&self.identity().session_user, role) {
                return Err(Error::new(
                    ErrorKind::InsufficientPrivilege,
                    format!("permission denied to set role \"{role}\""),
                ));
            }
        }
        if local && !self.is_in_block() {
            self.notice("WARNING", "25P01", "SET LOCAL can only be used in transaction blocks");
            return Ok(());
        }
        let superuser = catalog.is_superuser(role.unwrap_or(&self.identity().session_user));
        Arc::make_mut(&mut self.settings).set_role(role, superuser, local);
        Ok(())
    }
}
