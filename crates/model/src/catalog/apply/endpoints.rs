//! CREATE and DROP ENDPOINT.

use super::limits;
use crate::catalog::{
    Catalog, Endpoint, EndpointDefinition, NamedObject, NewColumn, NewIndex, NewTable, RESPONSES_TABLE, SYSTEM_SCHEMA,
};
use crate::{Error, ErrorKind, RelationId, RelationName, Result, SqlType};
use std::collections::BTreeSet;
use std::sync::Arc;

impl Catalog {
    pub(super) fn create_endpoint(
        &mut self,
        definition: &EndpointDefinition,
        depends_on: &[RelationName],
        replace: bool,
    ) -> Result<()> {
        definition.check()?;
        let name = RelationName::public(&definition.name());
        if let Some(other) = self.conflicting_endpoint(definition) {
            let other = other.definition.name();
            return Err(Error::new(
                ErrorKind::DuplicateObject,
                format!("endpoint {other} matches the same requests as {name}"),
            ));
        }
        let id = match self.names.get(&name) {
            Some(NamedObject::Endpoint(id)) if replace => *id,
            Some(_) => return Err(Error::new(ErrorKind::DuplicateObject, format!("endpoint {name} already exists"))),
            None => {
                limits::check("endpoints", self.endpoints.len(), limits::MAX_ENDPOINTS)?;
                RelationId(self.fresh_id()?)
            }
        };
        self.create_response_table()?;
        let dependencies: Result<BTreeSet<RelationId>> =
            depends_on.iter().map(|name| self.resolve_dependency(name)).collect();
        let endpoint = Endpoint { id, definition: definition.clone(), depends_on: dependencies?.into_iter().collect() };
        self.names.insert(name, NamedObject::Endpoint(id));
        self.endpoints.insert(id, Arc::new(endpoint));
        Ok(())
    }

    pub(super) fn drop_endpoint(&mut self, name: &str) -> Result<()> {
        let endpoint = self.endpoint(name).cloned();
        let endpoint = endpoint
            .ok_or_else(|| Error::new(ErrorKind::UndefinedObject, format!("endpoint {name} does not exist")))?;
        self.remove_endpoint(&endpoint);
        Ok(())
    }

    pub(super) fn remove_endpoint(&mut self, endpoint: &Endpoint) {
        self.endpoints.remove(&endpoint.id);
        self.names.remove(&RelationName::public(&endpoint.definition.name()));
    }

    /// Creates the table that stores the responses to requests with an `Idempotency-Key`, unless it exists.
    pub(super) fn create_response_table(&mut self) -> Result<()> {
        if self.table(RESPONSES_TABLE).is_some() {
            return Ok(());
        }
        let column = |(name, ty): (&str, SqlType)| NewColumn::required(name, ty);
        let key = ["endpoint", "caller", "key"];
        let texts = key.into_iter().chain(["request", "answer"]).map(|name| (name, SqlType::Text));
        let mut columns: Vec<NewColumn> = texts.map(column).collect();
        columns.push(column(("answered_at", SqlType::TimestampTz(None))));
        let mut response_table = NewTable::system_table(RESPONSES_TABLE.into(), columns, &key);
        response_table.fragments = Some(1);
        self.create_table(&response_table)?;
        let index = NewIndex {
            name: Some(format!("{SYSTEM_SCHEMA}index_answers")),
            ..NewIndex::new(vec!["answered_at".to_owned()])
        };
        self.create_index(&RESPONSES_TABLE.into(), &index)
    }
}
