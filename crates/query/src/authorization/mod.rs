//! Checks the use of relations and routines against the privileges in the catalog.
//!
//! The rules and messages are PostgreSQL's. Invariants:
//!
//! - A statement, prepared or not, is checked at execution time as the session's current role.
//! - Names are resolved in the transaction's catalog, but privileges come from the latest catalog, however old the
//!   transaction is ([`AuthorizationContext`]).
//! - A decision never mixes the two: a statement fails if it would use new privileges with old rules (`stale`).
//! - The relations that a view reads are checked as the view's owner.
//!
//! For a superuser the check costs three pointer comparisons ([`SuperuserCache`]), provided that every view's owner is
//! also a superuser. For other roles, each check after the first costs three more comparisons (`PrivilegeCheckCache`).

mod context;
mod relations;
mod stale;

pub(crate) use context::PrivilegeCheckCache;
pub use context::{AuthorizationContext, SuperuserCache};
pub(crate) use relations::{check_accesses, required_privileges, secured_relation};
pub use relations::{
    check_execute, check_lock, check_relation, check_sequence_access, insufficient_privilege, permission_denied,
    relation_kind,
};
pub use stale::check_definer_current;
