//! The check that a plan passes before each run, whichever route it takes. A rule for all statements belongs in
//! [`authorize`]. A rule for changes of rows belongs in `node/transaction/entrance/rules.rs`, which also sees cascades,
//! TRUNCATE and restores.
//!
//! Invariant: the executors accept only an [`AuthorizedPlan`], and only [`authorize`] creates one.

use super::bound::plan::RowPlan;
use crate::authorization::{AuthorizationContext, SuperuserCache, check_accesses, check_execute};
use atoll_model::{Catalog, Error, Result};
use std::ops::Deref;
use std::sync::Arc;

/// A plan that has passed [`authorize`]. It borrows the plan, so a cache of plans cannot keep it for a later statement.
#[derive(Clone, Copy)]
pub struct AuthorizedPlan<'a>(&'a Arc<RowPlan>);

impl<'a> AuthorizedPlan<'a> {
    /// Returns the plan, for work that outlasts the call that starts it.
    #[inline]
    pub fn as_arc(self) -> &'a Arc<RowPlan> {
        self.0
    }
}

impl Deref for AuthorizedPlan<'_> {
    type Target = RowPlan;

    #[inline]
    fn deref(&self) -> &RowPlan {
        self.0
    }
}

/// On whose behalf a plan runs.
pub enum Principal<'a> {
    /// A session's role, at the start of a client's statement.
    Client {
        /// The name, which the session has resolved in the context's latest catalog.
        role: &'a Arc<str>,
        /// The catalogs of the statement.
        context: &'a AuthorizationContext,
        /// The session's cache.
        superuser_cache: &'a mut SuperuserCache,
    },
    /// The current role of a running routine, command, job or shipped call.
    Role(&'a dyn CurrentRole),
    /// The server, for a statement that it has written to carry out an authorized command. It needs no privileges.
    Server,
}

/// The role of a running statement. [`authorize`] asks only for what the plan needs, because most expressions of a
/// routine need nothing.
pub trait CurrentRole: Sync {
    /// Returns the role's name.
    fn role(&self) -> &Arc<str>;

    /// Returns the catalogs against which privileges are checked.
    fn authorization(&self) -> AuthorizationContext;

    /// Checks that the names of the session's roles have not passed to other roles in `latest`. It is skipped if the
    /// plan has already passed for this role and these catalogs.
    ///
    /// # Errors
    /// `UndefinedObject`.
    fn check_names(&self, latest: &Catalog) -> Result<()>;
}

/// Checks that a principal may run a plan now.
///
/// # Errors
/// `InsufficientPrivilege`, or `SerializationFailure` if the plan has outdated rules.
#[inline]
pub fn authorize<'a>(plan: &'a Arc<RowPlan>, principal: Principal<'_>) -> Result<AuthorizedPlan<'a>> {
    match principal {
        Principal::Client { role, context, superuser_cache } => {
            if !superuser_cache.skips_checks(context, role) {
                plan.privilege_check.check(context, role, || check_privileges(plan, context, role))?;
            }
        }
        // Only a function that accesses a table is inlined.
        Principal::Role(_) if plan.accesses().is_empty() => {}
        Principal::Role(current) => check_current_role(plan, current)?,
        Principal::Server if plan.is_written_by_server => {}
        Principal::Server => return Err(Error::internal("a user's statement cannot run on behalf of the server")),
    }
    Ok(AuthorizedPlan(plan))
}

fn check_current_role(plan: &RowPlan, current: &dyn CurrentRole) -> Result<()> {
    let context = current.authorization();
    let role = current.role();
    plan.privilege_check.check(&context, role, || {
        current.check_names(context.current())?;
        check_privileges(plan, &context, role)
    })
}

/// Checks that a role may read and change everything that a plan accesses, and call the functions that it has inlined.
fn check_privileges(plan: &RowPlan, context: &AuthorizationContext, role: &str) -> Result<()> {
    for routine in plan.inlined_functions.iter().filter_map(|id| plan.definitions.catalog().routines().get(id)) {
        check_execute(context, role, routine)?;
    }
    check_accesses(plan.accesses(), &plan.definitions, context, role)
}

#[cfg(test)]
mod tests;
