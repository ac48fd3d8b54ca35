//! Authorization: the single place where every statement is checked against the privileges in the catalog.
//!
//! The rules and messages are PostgreSQL's. Invariants:
//!
//! - A statement, prepared or not, is checked at execution time as the session's current role ([`Identity`]).
//! - Names are resolved in the transaction's catalog, but privileges come from the latest catalog, however old the
//!   transaction is ([`Footing`]).
//! - The relations that a view reads are checked as the view's owner.
//! - DDL is checked per catalog command ([`definitions`]), so no statement can bypass the check.
//!
//! For a superuser the check costs three pointer comparisons ([`Authority`]), provided that every view's owner is also
//! a superuser. For other roles it costs as many again after the first check ([`Checked`]).

mod definitions;
mod grants;
mod needs;
pub(crate) mod show;

pub(crate) use definitions::{may_run, steps};
pub(crate) use grants::bind;

use crate::pg::parse::Statement;
use atoll_model::{Catalog, Error, ErrorKind, NamedObject, Privileges, RelationId, Result, Securable, Zone};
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
pub(crate) struct Footing {
    /// The transaction's catalog, used to resolve names.
    seen: Arc<Catalog>,
    /// The source of roles, owners and privileges: the latest catalog, or the transaction's own if it has changed the
    /// catalog.
    in_force: Arc<Catalog>,
}

impl Footing {
    /// Creates the context from the transaction's catalog and the latest committed one.
    pub(crate) fn of(seen: Arc<Catalog>, newest: Arc<Catalog>) -> Self {
        // A transaction that changes the catalog holds its lock, so no newer catalog can be committed.
        let in_force = if newest.version < seen.version { seen.clone() } else { newest };
        Footing { seen, in_force }
    }

    /// Returns the catalog that defines the current roles.
    pub(crate) fn in_force(&self) -> &Arc<Catalog> {
        &self.in_force
    }

    /// Returns the catalog that defines a relation's owner and privileges. If the relation has since been dropped, they
    /// can no longer change, so the transaction's catalog is used.
    fn about(&self, relation: RelationId) -> &Catalog {
        if self.in_force.has_relation(relation) { &self.in_force } else { &self.seen }
    }

    fn is(&self, other: &Footing) -> bool {
        Arc::ptr_eq(&self.seen, &other.seen) && Arc::ptr_eq(&self.in_force, &other.in_force)
    }
}

/// Caches whether privilege checks can be skipped for a role in one context. They can if the role and all view owners
/// are superusers. Even a superuser cannot read through a view what its owner cannot read.
#[derive(Default)]
pub(crate) struct Authority(Option<(Footing, Arc<str>, bool)>);

impl Authority {
    /// Returns true if the role may run any statement.
    pub(crate) fn suffices(&mut self, footing: &Footing, role: &Arc<str>) -> bool {
        if let Some((known, of, suffices)) = &self.0
            && known.is(footing)
            && Arc::ptr_eq(of, role)
        {
            return *suffices;
        }
        let is_superuser = |role: &str| footing.in_force.is_superuser(role);
        let owners = || footing.seen.views.keys().all(|id| is_superuser(footing.about(*id).owner_of(*id)));
        let suffices = is_superuser(role) && owners();
        self.0 = Some((footing.clone(), role.clone(), suffices));
        suffices
    }
}

/// The context and role for which a bound statement last passed its privilege check.
#[derive(Default)]
pub(crate) struct Checked(Mutex<Option<(Footing, Arc<str>)>>);

impl Checked {
    /// Checks a statement, unless it has already passed for this context and role.
    ///
    /// # Errors
    /// `InsufficientPrivilege`.
    pub(crate) fn check(&self, statement: &Statement, footing: &Footing, role: &Arc<str>) -> Result<()> {
        let known = |(f, r): &(Footing, Arc<str>)| f.is(footing) && r == role;
        if self.0.lock().as_ref().is_some_and(known) {
            return Ok(());
        }
        check(statement, footing, role)?;
        *self.0.lock() = Some((footing.clone(), role.clone()));
        Ok(())
    }
}

/// Checks that a role may read and modify everything that a statement accesses.
///
/// # Errors
/// `InsufficientPrivilege`.
fn check(statement: &Statement, footing: &Footing, role: &str) -> Result<()> {
    all(&needs::of(&footing.seen, statement), footing, role, &mut BTreeSet::new())
}

/// Checks that a role may read everything that a stored query reads.
///
/// # Errors
/// `InsufficientPrivilege`.
pub(crate) fn may_read(query: &str, footing: &Footing, role: &str) -> Result<()> {
    check(&Statement::Sql(Box::new(crate::pg::parse_one(query)?)), footing, role)
}

fn all(needs: &[Need], footing: &Footing, role: &str, views: &mut BTreeSet<RelationId>) -> Result<()> {
    let catalog = &*footing.seen;
    for need in needs {
        let Some(id) = catalog.secured_relation(&need.relation) else { continue };
        let has = footing.about(id).privileges_of(role, Securable::Relation(id));
        let enough = match need.wanted {
            Wanted::All(wanted) => has.contain(wanted),
            Wanted::AnyOf(wanted) => !has.both(wanted).is_empty(),
        };
        if !enough {
            return Err(denied(catalog, &need.relation));
        }
        // A view's query is checked as its owner. Each view needs only one check, because it has one owner.
        if let Some(view) = catalog.views.get(&id)
            && views.insert(id)
        {
            let query = Statement::Sql(Box::new(crate::pg::parse_one(&view.query)?));
            all(&needs::of(catalog, &query), footing, footing.about(id).owner_of(id), views)?;
        }
    }
    Ok(())
}

/// Returns PostgreSQL's name for the kind of a relation, for use in messages.
fn kind(catalog: &Catalog, relation: &str) -> &'static str {
    match catalog.names.get(relation) {
        Some(NamedObject::View(_)) => "view",
        Some(NamedObject::Sequence(_)) => "sequence",
        Some(NamedObject::Index(_)) => "index",
        Some(NamedObject::Endpoint(_)) => "endpoint",
        _ => "table",
    }
}

/// Builds an error such as `permission denied for table t`.
fn denied(catalog: &Catalog, relation: &str) -> Error {
    insufficient(format!("permission denied for {} {relation}", kind(catalog, relation))).table(relation)
}

fn insufficient(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InsufficientPrivilege, message.into())
}

/// Checks that a role has at least one of the privileges `any_of` on a sequence.
///
/// # Errors
/// `InsufficientPrivilege`.
pub(crate) fn may_use_sequence(
    footing: &Footing,
    role: &str,
    sequence: &atoll_model::Sequence,
    any_of: Privileges,
) -> Result<()> {
    let catalog = footing.about(sequence.id);
    if catalog.privileges_of(role, Securable::Relation(sequence.id)).both(any_of).is_empty() {
        return Err(denied(catalog, &sequence.name));
    }
    Ok(())
}

/// Checks that a role may perform cluster administration.
///
/// # Errors
/// `InsufficientPrivilege`.
pub(crate) fn administrator(catalog: &Catalog, role: &str, what: &str) -> Result<()> {
    if catalog.is_administrator(role) {
        return Ok(());
    }
    Err(insufficient(format!("permission denied to {what}")).hint(format!(
        "Only superusers and members of role {} may perform this operation.",
        atoll_model::ADMINISTRATORS
    )))
}

#[cfg(test)]
mod tests;
