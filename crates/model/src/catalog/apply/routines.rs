//! The definition of routines.
//!
//! Invariant: a routine that is replaced keeps its ID, and with it its owner, its privileges and its dependents.

use crate::{Catalog, Error, ErrorKind, RelationId, Result, Routine};
use std::sync::Arc;

/// Adds a routine, or replaces the one that has its signature.
pub(super) fn define_routine(catalog: &mut Catalog, routine: &Routine, replace: bool) -> Result<()> {
    let id = match catalog.routines.values().find(|other| other.has_signature_of(routine)) {
        Some(existing) if replace => existing.id,
        Some(_) => {
            let message = format!("function \"{}\" already exists with same argument types", routine.name);
            return Err(Error::new(ErrorKind::DuplicateFunction, message));
        }
        None => RelationId(catalog.fresh_id()?),
    };
    catalog.routines.insert(id, Arc::new(Routine { id, ..routine.clone() }));
    Ok(())
}
