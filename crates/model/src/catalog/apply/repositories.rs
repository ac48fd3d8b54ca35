//! Creates, alters and drops repositories.
//!
//! Invariant: a repository's location and encryption never change, and at most one repository receives the change log.

use crate::catalog::objects::{limits, names};
use crate::{Catalog, Error, ErrorKind, OptionChange, RelationId, Repository, RepositoryChange, Result};
use std::collections::BTreeMap;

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
            catalog.repositories.put(with_changes(empty, options)?)
        }
        RepositoryChange::Alter { name, changes } => {
            let old = catalog.repositories.require(name)?;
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
            // The log of a demoted or fenced primary has commits that may be nowhere else.
            if !new.is_logged() && old.is_logged() && !catalog.is_following() {
                check_not_shared(catalog, old)?;
            }
            catalog.repositories.put(new)
        }
        RepositoryChange::Drop { name } => {
            check_not_shared(catalog, catalog.repositories.require(name)?)?;
            catalog.repositories.remove(name);
            Ok(())
        }
    }
}

fn check_not_shared(catalog: &Catalog, repository: &Repository) -> Result<()> {
    if catalog.standby.as_ref().is_none_or(|standby| standby.repository != repository.id) {
        return Ok(());
    }
    Err(Error::new(ErrorKind::ObjectInUse, format!("this standby needs repository \"{}\"", repository.name))
        .hint("To make the cluster independent, run PROMOTE WITH (detach) first."))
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
