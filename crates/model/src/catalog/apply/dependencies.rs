//! Finds and reports the objects that depend on a relation.

use crate::{Catalog, Consumer, Endpoint, Error, ErrorKind, RelationId, RelationName, Tag, View};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The maximum number of dependent objects listed in a DETAIL. The rest are only counted.
const MAX_LISTED_DEPENDENTS: usize = 20;

/// Formats the dependent objects, one per line.
pub(super) fn format_dependents(dependents: &[String]) -> String {
    let mut lines: Vec<String> = dependents.iter().take(MAX_LISTED_DEPENDENTS).cloned().collect();
    if dependents.len() > MAX_LISTED_DEPENDENTS {
        lines.push(format!("and {} more", dependents.len() - MAX_LISTED_DEPENDENTS));
    }
    lines.join("\n")
}

/// Builds PostgreSQL's error for an object that still has dependents (SQLSTATE 2BP01).
pub(super) fn dependent_objects_error(object: &str, dependents: &[String]) -> Error {
    Error::new(ErrorKind::DependentObjects, format!("cannot drop {object} because other objects depend on it"))
        .detail(format_dependents(dependents))
        .hint("Use DROP ... CASCADE to drop the dependent objects too.")
}

/// A statement that is stored in the catalog and depends on the relations that it references.
pub(super) enum StoredStatement {
    Endpoint(Arc<Endpoint>),
    Consumer(Arc<Consumer>),
    /// The name of a materialized view.
    Materialized(RelationName),
}

impl StoredStatement {
    pub(super) fn name(&self) -> String {
        match self {
            StoredStatement::Endpoint(endpoint) => format!("endpoint {}", endpoint.definition.name()),
            StoredStatement::Consumer(consumer) => format!("consumer {}", consumer.definition.name),
            StoredStatement::Materialized(name) => format!("materialized view {name}"),
        }
    }
}

/// Returns the endpoints, consumers and materialized views that depend on a relation for which `is_target` returns
/// true.
pub(super) fn dependent_statements(catalog: &Catalog, is_target: impl Fn(&RelationId) -> bool) -> Vec<StoredStatement> {
    let endpoints = catalog.endpoints.values().filter(|e| e.depends_on.iter().any(&is_target));
    let consumers = catalog.consumers.values().filter(|c| c.depends_on.iter().any(&is_target));
    let views = catalog.materialized.iter().filter(|(_, view)| view.depends_on.iter().any(&is_target));
    let views = views.filter_map(|(id, _)| Some(StoredStatement::Materialized(catalog.tables.get(id)?.name.clone())));
    let statements =
        endpoints.cloned().map(StoredStatement::Endpoint).chain(consumers.cloned().map(StoredStatement::Consumer));
    statements.chain(views).collect()
}

/// Returns the views that read a relation, directly or through other views.
pub(super) fn dependent_views(catalog: &Catalog, relation: RelationId) -> Vec<Arc<View>> {
    let mut dependents = vec![];
    let mut seen = BTreeSet::from([relation]);
    let mut pending = vec![relation];
    while let Some(relation) = pending.pop() {
        for view in catalog.tags().ids(Tag::Reads(relation)).iter().filter_map(|id| catalog.views.get(id)) {
            if seen.insert(view.id) {
                pending.push(view.id);
                dependents.push(view.clone());
            }
        }
    }
    dependents
}
