//! Finds, drops and reports the objects that depend on a relation.

use crate::catalog::{Catalog, Consumer, Endpoint, NamedObject, View};
use crate::{Error, ErrorKind, RelationId, RelationName, Result, Tag};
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

impl Catalog {
    /// Returns the endpoints, consumers and materialized views that depend on a relation for which `is_target` returns
    /// true.
    pub(super) fn dependent_statements(&self, is_target: impl Fn(&RelationId) -> bool) -> Vec<StoredStatement> {
        let endpoints = self.endpoints.values().filter(|e| e.depends_on.iter().any(&is_target));
        let consumers = self.consumers.values().filter(|c| c.depends_on.iter().any(&is_target));
        let views = self.materialized.iter().filter(|(_, view)| view.depends_on.iter().any(&is_target));
        let views = views.filter_map(|(id, _)| Some(StoredStatement::Materialized(self.tables.get(id)?.name.clone())));
        let statements =
            endpoints.cloned().map(StoredStatement::Endpoint).chain(consumers.cloned().map(StoredStatement::Consumer));
        statements.chain(views).collect()
    }

    pub(super) fn remove_statement(&mut self, statement: &StoredStatement) -> Result<()> {
        match statement {
            StoredStatement::Endpoint(endpoint) => self.remove_endpoint(endpoint),
            StoredStatement::Consumer(consumer) => self.remove_consumer(consumer, true)?,
            // An earlier cascading drop may already have removed this materialized view.
            StoredStatement::Materialized(name) if self.table(name).is_some() => self.drop_table(name, true)?,
            StoredStatement::Materialized(..) => {}
        }
        Ok(())
    }

    /// Returns the views that read a relation, directly or through other views.
    pub(super) fn dependent_views(&self, relation: RelationId) -> Vec<Arc<View>> {
        let mut dependents = vec![];
        let mut seen = BTreeSet::from([relation]);
        let mut pending = vec![relation];
        while let Some(relation) = pending.pop() {
            for view in self.tagged(Tag::Reads(relation)).iter().filter_map(|id| self.views.get(id)) {
                if seen.insert(view.id) {
                    pending.push(view.id);
                    dependents.push(view.clone());
                }
            }
        }
        dependents
    }

    /// Drops the views and stored statements that depend on a relation. Without `cascade`, fails if there are any.
    pub(super) fn drop_dependents(&mut self, object: &str, relation: RelationId, cascade: bool) -> Result<()> {
        let views = self.dependent_views(relation);
        let is_dropped = |id: &RelationId| *id == relation || views.iter().any(|view| view.id == *id);
        let stored = self.dependent_statements(is_dropped);
        if !(cascade || views.is_empty() && stored.is_empty()) {
            let views = views.iter().map(|view| format!("view {} depends on {object}", view.name));
            let stored = stored.iter().map(|stored| format!("{} depends on {object}", stored.name()));
            return Err(dependent_objects_error(object, &views.chain(stored).collect::<Vec<_>>()));
        }
        for view in views {
            self.remove_view(&view);
        }
        stored.iter().try_for_each(|stored| self.remove_statement(stored))
    }

    fn remove_view(&mut self, view: &View) {
        self.views.remove(&view.id);
        self.names.remove(&view.name);
    }

    /// DROP VIEW
    pub(super) fn drop_view(&mut self, name: &RelationName, cascade: bool) -> Result<()> {
        let view = match self.names.get(name) {
            Some(NamedObject::View(id)) => self.views.get(id).cloned(),
            Some(_) => return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a view"))),
            None => None,
        }
        .ok_or_else(|| Error::new(ErrorKind::UndefinedTable, format!("view \"{name}\" does not exist")))?;
        self.drop_dependents(&format!("view {name}"), view.id, cascade)?;
        self.remove_view(&view);
        Ok(())
    }
}
