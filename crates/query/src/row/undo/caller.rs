//! The context in which logged changes are read or reversed.

use crate::access::Identity;
use crate::row::authorized::CurrentRole;
use crate::row::state::context::RunContext;
use crate::schema::Definitions;
use std::sync::Arc;

/// The statement that reads or reverses logged changes.
#[derive(Clone, Copy)]
pub struct Caller<'a> {
    /// Its transaction and session.
    pub cx: &'a RunContext,
    /// The definitions of its transaction.
    pub definitions: &'a Arc<Definitions>,
    /// The identity whose policies apply.
    pub identity: &'a Identity,
    /// The role whose privileges apply to the subqueries of policies.
    pub role: &'a dyn CurrentRole,
}
