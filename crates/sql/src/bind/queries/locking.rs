//! Locking clauses such as FOR UPDATE, and the items of FROM that they apply to.

use crate::algebra::{LockStrength, LockWait};
use crate::bind::binder::error_at;
use crate::syntax::tree::{LockingClause, Name, QualifiedName};
use atoll_model::{Error, ErrorKind, Result};

#[derive(Clone, Copy)]
pub(crate) struct LockRequest {
    pub strength: LockStrength,
    pub wait: LockWait,
}

fn strongest(requests: impl Iterator<Item = LockRequest>) -> Option<LockRequest> {
    requests.reduce(|a, b| LockRequest { strength: a.strength.max(b.strength), wait: a.wait.max(b.wait) })
}

pub(super) fn not_allowed(strength: LockStrength, construct: &str) -> Error {
    Error::unsupported(format!("{strength} is not allowed with {construct}"))
}

/// The locking clauses that apply to one query.
#[derive(Default)]
pub(crate) struct LockRequests {
    /// The request for all items.
    all: Option<LockRequest>,
    /// The requests with OF, each with whether its item has been found.
    named: Vec<(QualifiedName, LockRequest, bool)>,
}

impl LockRequests {
    /// Combines a query's clauses with the request of the enclosing query.
    pub fn new(clauses: &[LockingClause], inherited: Option<LockRequest>) -> Result<Self> {
        let mut requests = LockRequests { all: inherited, named: Vec::new() };
        for clause in clauses {
            let request = LockRequest { strength: clause.strength, wait: clause.wait };
            if let Some(table) = clause.tables.iter().find(|table| !table.qualifiers.is_empty()) {
                let message = format!("{} must specify unqualified relation names", clause.strength);
                return Err(error_at(table.position, ErrorKind::Syntax, message));
            }
            if clause.tables.is_empty() {
                requests.all = strongest(requests.all.into_iter().chain([request]));
            }
            requests.named.extend(clause.tables.iter().map(|table| (table.clone(), request, false)));
        }
        Ok(requests)
    }

    /// Returns the request for a table, view or subquery.
    pub fn for_item(&mut self, item: Option<&Name>) -> Option<LockRequest> {
        let named = self.named.iter_mut().filter(|(table, ..)| Some(&table.name) == item).map(|(_, request, found)| {
            *found = true;
            *request
        });
        strongest(named.chain(self.all))
    }

    /// Checks that no clause names an item that has no rows to lock. `kind` describes the item.
    pub fn check_unlockable(&self, item: &str, kind: &str) -> Result<()> {
        self.named.iter().find(|(table, ..)| table.name == item).map_or(Ok(()), |(table, request, _)| {
            let message = format!("{} cannot be applied to {kind}", request.strength);
            Err(error_at(table.position, ErrorKind::NotSupported, message))
        })
    }

    /// Checks that every name after OF is an item of FROM.
    pub fn check_names(&self) -> Result<()> {
        self.named.iter().find(|(.., found)| !found).map_or(Ok(()), |(table, request, _)| {
            let message =
                format!("relation \"{}\" in {} clause not found in FROM clause", table.name, request.strength);
            Err(error_at(table.position, ErrorKind::UndefinedTable, message))
        })
    }

    /// Returns an error if there is any request, because the query has `construct`.
    pub fn reject(&self, construct: &str) -> Result<()> {
        let request = strongest(self.named.iter().map(|(_, request, _)| *request).chain(self.all));
        request.map_or(Ok(()), |request| Err(not_allowed(request.strength, construct)))
    }
}
