//! The objects for which the rows of a system table are generated.
//!
//! Invariant: a scope that has a partition also has its table. Objects are listed in the same order in every scope.

use atoll_model::{PersistentMap, RelationId};
use atoll_sql::algebra::Expr;
use atoll_sql::eval;
use atoll_sql::functions::Environment;
use atoll_sql::types::Datum;
use std::collections::BTreeSet;
use std::sync::Arc;

/// A set of objects. The default has all of them.
#[derive(Default)]
pub struct Scope {
    pub(super) objects: Option<Objects>,
    /// The OIDs of the schemas, unless all are included.
    pub(super) schemas: Option<BTreeSet<u32>>,
    /// The number of objects that were visited to find the scope.
    pub(super) visited: usize,
}

/// Tables, partitions, views, sequences, types and routines, each with its columns, indexes and other parts.
#[derive(Default)]
pub(super) struct Objects {
    /// An OID need not have an object.
    pub oids: BTreeSet<u32>,
    /// The names that were looked up. They select built-in objects and indexes.
    pub names: BTreeSet<String>,
    /// The same for the names that pass a filter.
    pub filters: Vec<NameFilter>,
}

/// The conditions on a name other than equalities.
pub(super) struct NameFilter {
    /// The text with which the name starts. It is far quicker to check than a test.
    pub prefix: String,
    /// See [`Restriction::Passes`](eval::Restriction::Passes).
    pub tests: Vec<Arc<Expr>>,
    pub environment: Arc<dyn Environment + Send>,
}

impl NameFilter {
    /// Returns false if no row with this name satisfies the conditions. An error is left to the conditions.
    pub fn admits(&self, name: &str) -> bool {
        let passes = |test: &Arc<Expr>| {
            let result = eval::evaluate_constant(test, &[Datum::from(name)], &*self.environment);
            !matches!(result, Ok(Datum::Bool(false) | Datum::Null))
        };
        name.starts_with(&self.prefix) && self.tests.iter().all(passes)
    }
}

impl Scope {
    /// Returns the OIDs of the objects, unless all are included.
    pub(super) fn oids(&self) -> Option<&BTreeSet<u32>> {
        self.objects.as_ref().map(|objects| &objects.oids)
    }

    pub(super) fn has_oid(&self, oid: u32) -> bool {
        self.oids().is_none_or(|oids| oids.contains(&oid))
    }

    pub(super) fn has_oid_or_name(&self, oid: u32, name: &str) -> bool {
        self.objects.as_ref().is_none_or(|objects| {
            objects.oids.contains(&oid)
                || objects.names.contains(name)
                || objects.filters.iter().any(|filter| filter.admits(name))
        })
    }

    /// Returns true if the name of a type, or that of its array type, was looked up.
    pub(super) fn has_type_name(&self, name: &str) -> bool {
        let is_meant = |own: &String| own == name || own.strip_prefix('_') == Some(name);
        self.objects.as_ref().is_none_or(|objects| objects.names.iter().any(is_meant))
    }

    pub(super) fn has_schema(&self, oid: u32) -> bool {
        self.schemas.as_ref().is_none_or(|schemas| schemas.contains(&oid))
    }

    /// Returns the entries of a map that belong to the objects, whatever their schemas are.
    pub(super) fn select<'a, T>(&self, all: &'a PersistentMap<RelationId, T>) -> Vec<(RelationId, &'a T)> {
        match self.oids() {
            Some(oids) => oids.iter().map(|oid| RelationId(*oid)).filter_map(|id| Some((id, all.get(&id)?))).collect(),
            None => all.iter().map(|(id, entry)| (*id, entry)).collect(),
        }
    }
}
