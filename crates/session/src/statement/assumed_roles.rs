//! The roles that a session has assumed. Its settings have only their names, which other roles can take later.
//!
//! Invariant: a session never has the privileges of a role merely because that role has taken over a name.

use crate::settings::Settings;
use atoll_model::{Error, ErrorKind, Result, Roles};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// The [key](atoll_model::Role::key) of the role that each name stands for in a session. A rollback can restore any name
/// that the session has had in its transaction.
#[derive(Default)]
pub(crate) struct AssumedRoles(Mutex<BTreeMap<String, String>>);

impl AssumedRoles {
    /// Records that the session may act as the roles that have these names now.
    pub(crate) fn record<'a>(&self, roles: &Roles, names: impl IntoIterator<Item = &'a str>) {
        let keys = names.into_iter().map(|name| (name.to_owned(), roles.key_of(name).to_owned()));
        self.0.lock().extend(keys);
    }

    /// Returns the current name of the role that the session knows as `name`.
    pub(crate) fn current_name<'a>(&self, roles: &'a Roles, name: &'a str) -> &'a str {
        self.0.lock().get(name).map_or(name, |key| roles.name_of(key))
    }

    /// Forgets all names. Call it only between transactions, and record the current ones again.
    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Checks that no other role has taken the name of the session's user or role while a statement runs.
    ///
    /// # Errors
    /// `UndefinedObject`.
    pub(crate) fn check(&self, roles: &Roles, settings: &Settings) -> Result<()> {
        let identity = settings.identity();
        // An object's owner comes from the catalog, and has its current name.
        let role = (!settings.has_fixed_role()).then_some(&*identity.current_user);
        let keys = self.0.lock();
        for name in role.into_iter().chain([&*identity.session_user]) {
            if keys.get(name).zip(roles.get(name)).is_some_and(|(key, role)| role.key() != key) {
                let message = format!("role \"{name}\" was concurrently dropped or renamed");
                return Err(Error::new(ErrorKind::UndefinedObject, message));
            }
        }
        Ok(())
    }
}
