//! Binds CREATE ENDPOINT and DROP ENDPOINT. An endpoint is an HTTP route that runs stored SQL statements.
//!
//! Invariant: an endpoint's statements are bound when it is created, so an invalid one is reported before any request.

use crate::ddl::names::{endpoint_method, endpoint_name};
use crate::ddl::{Binder, BoundDdl};
use atoll_model::{CatalogCommand, EndpointDefinition, Error, ErrorKind, Method, Result, Returns};
use atoll_ports::session::ParameterType;
use atoll_query::row::{BindOptions, RowPlan};
use atoll_sql::algebra::TableAccess;
use atoll_sql::syntax;
use atoll_sql::syntax::tree::{CreateEndpoint, DropObjects, EndpointResult, ObjectName, Statement};

/// Binds a statement about endpoints. Returns `None` for any other statement.
pub(crate) fn bind(statement: &Statement, binder: &Binder<'_>) -> Result<Option<BoundDdl>> {
    Ok(match statement {
        // Error positions refer to the endpoint's statements, not to the text that the client sent.
        Statement::CreateEndpoint(create) => Some(create_endpoint(create, binder).map_err(Error::without_position)?),
        Statement::Drop(DropObjects { names, if_exists, .. })
            if let [ObjectName::Endpoint(name)] = names.as_slice() =>
        {
            Some(drop_endpoint(endpoint_name(name), *if_exists, binder))
        }
        _ => None,
    })
}

fn create_endpoint(create: &CreateEndpoint, binder: &Binder<'_>) -> Result<BoundDdl> {
    let definition = Box::new(endpoint_definition(create)?);
    let depends_on = binder.dependencies(&bind_statements(&definition, binder)?);
    let replace = create.or_replace;
    Ok(BoundDdl::single("CREATE ENDPOINT", CatalogCommand::CreateEndpoint { definition, depends_on, replace }))
}

fn endpoint_definition(create: &CreateEndpoint) -> Result<EndpointDefinition> {
    let CreateEndpoint { name, or_replace: _, status, returns, body } = create;
    let statements = syntax::split_body(body)?;
    if statements.is_empty() {
        return Err(Error::new(ErrorKind::Syntax, "endpoint must have at least one statement"));
    }
    let returns = match returns {
        EndpointResult::Row => Returns::Row,
        EndpointResult::Rows => Returns::Rows,
        EndpointResult::Blob => Returns::Blob,
    };
    let method = endpoint_method(name.method);
    let path = name.path.to_string();
    Ok(EndpointDefinition { method, path, status: *status, returns, body: body.clone(), statements })
}

/// Validates an endpoint's statements, and returns the tables and views that they use.
fn bind_statements(endpoint: &EndpointDefinition, binder: &Binder<'_>) -> Result<Vec<TableAccess>> {
    let mut accesses = vec![];
    for statement in &endpoint.statements {
        let declared_types: Vec<_> =
            statement.parameters.iter().map(|name| endpoint.type_of(name).map(ParameterType::Stored)).collect();
        for parsed in syntax::parse(&statement.sql)? {
            let Statement::Dml(dml) = &parsed.statement else {
                return Err(Error::unsupported("endpoints only support queries, INSERT, UPDATE, DELETE and MERGE"));
            };
            let options =
                BindOptions { text: &statement.sql, declared_types: &declared_types, ..BindOptions::default() };
            let plan = RowPlan::bind(dml, binder.definitions, binder.identity, options)?;
            if plan.writes() && endpoint.method == Method::Get {
                // Web pages can make browsers send GET requests without the user's consent.
                return Err(Error::new(ErrorKind::InvalidObjectDefinition, "GET endpoint cannot modify data")
                    .hint("Use POST, PUT, PATCH or DELETE instead."));
            }
            if plan.calls_volatile_routines() && endpoint.method == Method::Get {
                return Err(Error::new(
                    ErrorKind::InvalidObjectDefinition,
                    "GET endpoint cannot call a volatile function",
                )
                .hint("Declare the function STABLE if it does not modify data."));
            }
            accesses.extend_from_slice(plan.accesses());
        }
    }
    Ok(accesses)
}

fn drop_endpoint(name: String, if_exists: bool, binder: &Binder<'_>) -> BoundDdl {
    if if_exists && binder.catalog.endpoint(&name).is_none() {
        return BoundDdl::skipped("DROP ENDPOINT", "00000", format!("endpoint {name} does not exist, skipping"));
    }
    BoundDdl::single("DROP ENDPOINT", CatalogCommand::DropEndpoint { name })
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_sql::syntax::parse;

    #[test]
    fn bodies_are_stored_as_written() -> Result<()> {
        let text = "SELECT 1; \
                    CREATE ENDPOINT get '/é/{id}' RETURNS ROW STATUS 201 AS\n SELECT  'a''b',  :id ; SELECT 2;\
                    CREATE OR REPLACE ENDPOINT POST '/x' AS $$ SELECT 1; SELECT :a $$";
        let endpoints: Vec<_> = parse(text)?
            .into_iter()
            .filter_map(|item| match item.statement {
                Statement::CreateEndpoint(endpoint) => Some(*endpoint),
                _ => None,
            })
            .collect();
        assert_eq!(endpoints.len(), 2);
        let first = endpoint_definition(&endpoints[0])?;
        let second = &endpoints[1];
        assert_eq!((first.body.as_str(), first.path.as_str()), ("SELECT  'a''b',  :id", "/é/{id}"));
        assert_eq!((first.method, first.returns, first.status), (Method::Get, Returns::Row, Some(201)));
        assert_eq!((second.body.as_str(), second.or_replace), (" SELECT 1; SELECT :a ", true));
        for wrong in [
            "CREATE ENDPOINT '/x' AS SELECT 1",
            "CREATE ENDPOINT FETCH '/x' AS SELECT 1",
            "CREATE ENDPOINT GET '/x' AS",
            "CREATE ENDPOINT GET '/x' AS; SELECT 1",
            "CREATE ENDPOINT GET '/x' STATUS 500 AS SELECT 1",
            "CREATE ENDPOINT GET '/x' SELECT 1",
        ] {
            assert_eq!(parse(wrong).map(|_| ()).map_err(|e| e.kind()), Err(ErrorKind::Syntax), "{wrong}");
        }
        Ok(())
    }
}
