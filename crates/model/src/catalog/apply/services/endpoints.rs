//! CREATE and DROP ENDPOINT.

use crate::catalog::apply::remove;
use crate::catalog::apply::tables::{create, indexes};
use crate::catalog::objects::limits;
use crate::{
    Catalog, Endpoint, EndpointDefinition, Error, ErrorKind, NamedObject, NewColumn, NewIndex, NewTable,
    RESPONSES_TABLE, RelationId, RelationName, Result, SYSTEM_SCHEMA, SqlType,
};
use std::collections::BTreeSet;
use std::sync::Arc;

pub(crate) fn create_endpoint(
    catalog: &mut Catalog,
    definition: &EndpointDefinition,
    depends_on: &[RelationName],
    replace: bool,
) -> Result<()> {
    definition.check()?;
    let name = RelationName::public(&definition.name());
    if let Some(other) = catalog.endpoints.conflicting(definition) {
        let other = other.definition.name();
        return Err(Error::new(
            ErrorKind::DuplicateObject,
            format!("endpoint {other} matches the same requests as {name}"),
        ));
    }
    let id = match catalog.names.get(&name) {
        Some(NamedObject::Endpoint(id)) if replace => *id,
        Some(_) => return Err(Error::new(ErrorKind::DuplicateObject, format!("endpoint {name} already exists"))),
        None => {
            limits::check("endpoints", catalog.endpoints.len(), limits::MAX_ENDPOINTS)?;
            RelationId(catalog.fresh_id()?)
        }
    };
    create_response_table(catalog)?;
    let dependencies: Result<BTreeSet<RelationId>> =
        depends_on.iter().map(|name| catalog.names.resolve_dependency(name)).collect();
    let endpoint = Endpoint { id, definition: definition.clone(), depends_on: dependencies?.into_iter().collect() };
    catalog.names.insert(name, NamedObject::Endpoint(id));
    catalog.endpoints.insert(id, Arc::new(endpoint));
    Ok(())
}

pub(crate) fn drop_endpoint(catalog: &mut Catalog, name: &str) -> Result<()> {
    let endpoint = catalog.endpoint(name).cloned();
    let endpoint =
        endpoint.ok_or_else(|| Error::new(ErrorKind::UndefinedObject, format!("endpoint {name} does not exist")))?;
    remove::remove_endpoint(catalog, &endpoint);
    Ok(())
}

/// Creates the table that stores the responses to requests with an `Idempotency-Key`, unless it exists.
pub(crate) fn create_response_table(catalog: &mut Catalog) -> Result<()> {
    if catalog.table(RESPONSES_TABLE).is_some() {
        return Ok(());
    }
    let column = |(name, ty): (&str, SqlType)| NewColumn::required(name, ty);
    let key = ["endpoint", "caller", "key"];
    let texts = key.into_iter().chain(["request", "answer"]).map(|name| (name, SqlType::Text));
    let mut columns: Vec<NewColumn> = texts.map(column).collect();
    columns.push(column(("answered_at", SqlType::TimestampTz(None))));
    let mut response_table = NewTable::system_table(RESPONSES_TABLE.into(), columns, &key);
    response_table.fragments = Some(1);
    create::create_table(catalog, &response_table)?;
    let index = NewIndex {
        name: Some(format!("{SYSTEM_SCHEMA}index_answers")),
        ..NewIndex::new(vec!["answered_at".to_owned()])
    };
    indexes::create_index(catalog, &RESPONSES_TABLE.into(), &index)
}
