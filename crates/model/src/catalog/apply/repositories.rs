//! Creates, alters and drops repositories.
//!
//! Invariant: a repository's location and encryption never change, and at most one repository receives the change log.

use super::{limits, names};
use crate::catalog::{Catalog, OptionChange, Repository, RepositoryChange};
use crate::{Error, ErrorKind, RelationId, Result};
use std::collections::BTreeMap;
use std::sync::Arc;

const MAX_REPOSITORIES: usize = 64;

pub(super) fn apply(catalog: &mut Catalog, change: &RepositoryChange) -> Result<()> {
    match change {
        RepositoryChange::Create { name, options } => {
            names::check(name)?;
            if catalog.repositories.contains_key(name) {
                return Err(Error::new(ErrorKind::DuplicateObject, format!("repository \"{name}\" already exists")));
            }
            limits::check("repositories", catalog.repositories.len(), MAX_REPOSITORIES)?;
            let empty =
                Repository { id: RelationId(catalog.fresh_id()?), name: name.clone(), options: BTreeMap::new() };
            insert(catalog, with_changes(empty, options)?)
        }
        RepositoryChange::Alter { name, changes } => {
            let old = catalog.repository(name)?;
            let new = with_changes(Repository::clone(old), changes)?;
            if new.location() != old.location() {
                let message = format!("cannot change the location of repository \"{name}\"");
                return Err(Error::new(ErrorKind::InvalidParameterValue, message).hint("Create another repository."));
            }
            if new.is_encrypted() != old.is_encrypted() {
                let message = format!("cannot change the encryption of repository \"{name}\"");
                return Err(Error::new(ErrorKind::InvalidParameterValue, message)
                    .hint("Create another repository at a new location."));
            }
            insert(catalog, new)
        }
        RepositoryChange::Drop { name } => {
            catalog.repository(name)?;
            catalog.repositories.remove(name);
            Ok(())
        }
    }
}

fn with_changes(mut repository: Repository, changes: &[OptionChange]) -> Result<Repository> {
    for change in changes {
        match change {
            // Options have defaults, so setting one does not require that it was given before.
            OptionChange::Add(name, value) | OptionChange::Set(name, value) => {
                repository.options.insert(name.clone(), value.clone());
            }
            OptionChange::Drop(name) => {
                let missing = || Error::new(ErrorKind::UndefinedObject, format!("option \"{name}\" not found"));
                repository.options.remove(name).ok_or_else(missing)?;
            }
        }
    }
    repository.check().map(|()| repository)
}

fn insert(catalog: &mut Catalog, new: Repository) -> Result<()> {
    for other in catalog.repositories.values().filter(|other| other.id != new.id) {
        // The retention of one would remove the backups of the other.
        if other.has_location_of(&new) && !catalog.repositories.contains_key(&new.name) {
            let message = format!("repository \"{}\" already uses this location", other.name);
            return Err(Error::new(ErrorKind::DuplicateObject, message));
        }
        if other.is_logged() && new.is_logged() {
            return Err(Error::unsupported("only one repository can receive the change log")
                .detail(format!("Repository \"{}\" has the option log 'on'.", other.name)));
        }
    }
    catalog.repositories.insert(new.name.clone(), Arc::new(new));
    Ok(())
}
