//! CREATE and DROP ENDPOINT.

use super::limits;
use crate::catalog::{
    ANSWERS, Catalog, Endpoint, EndpointDefinition, NamedObject, NewColumn, NewIndex, NewTable, SYSTEM_SCHEMA,
};
use crate::{Error, ErrorKind, RelationId, Result, SqlType};
use std::collections::BTreeSet;
use std::sync::Arc;

impl Catalog {
    pub(super) fn create_endpoint(
        &mut self,
        definition: &EndpointDefinition,
        depends_on: &[String],
        replace: bool,
    ) -> Result<()> {
        definition.check()?;
        let name = definition.name();
        if let Some(other) = self.endpoint_like(definition) {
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
                limits::check("endpoints", self.endpoints.len(), limits::ENDPOINTS)?;
                RelationId(self.fresh_id()?)
            }
        };
        self.create_answers()?;
        let needs: Result<BTreeSet<RelationId>> = depends_on.iter().map(|name| self.relation_read(name)).collect();
        let endpoint = Endpoint { id, definition: definition.clone(), depends_on: needs?.into_iter().collect() };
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
        self.names.remove(&endpoint.definition.name());
    }

    /// Creates the table of stored responses, unless it exists.
    pub(super) fn create_answers(&mut self) -> Result<()> {
        if self.table(ANSWERS).is_some() {
            return Ok(());
        }
        let column = |(name, ty): (&str, SqlType)| NewColumn::required(name, ty);
        let key = ["endpoint", "caller", "key"];
        let texts = key.into_iter().chain(["request", "answer"]).map(|name| (name, SqlType::Text));
        let mut columns: Vec<NewColumn> = texts.map(column).collect();
        columns.push(column(("answered_at", SqlType::TimestampTz(None))));
        let mut answers = NewTable::kept(ANSWERS.to_owned(), columns, &key);
        answers.fragments = Some(1);
        self.create_table(&answers)?;
        let index = NewIndex {
            name: Some(format!("{SYSTEM_SCHEMA}index_answers")),
            columns: vec!["answered_at".to_owned()],
            unique: false,
            constraint: false,
        };
        self.create_index(ANSWERS, &index)
    }
}
