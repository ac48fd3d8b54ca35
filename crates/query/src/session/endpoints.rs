//! Validation of an HTTP endpoint's SQL statements before the endpoint is created.

use super::SqlSession;
use crate::dml;
use crate::pg::parse::{self, Statement};
use atoll_model::{EndpointDefinition, Error, ErrorKind, Method, Result, SqlType};
use datafusion::sql::sqlparser::ast::Statement as Ast;
use std::sync::Arc;

impl SqlSession {
    /// Binds the endpoint's statements, so that invalid names are reported when the endpoint is created instead of on
    /// its first request.
    pub(super) async fn check_endpoint(&mut self, endpoint: &EndpointDefinition) -> Result<()> {
        // Error positions refer to the endpoint's statements, not to the text that the client sent.
        self.check_statements(endpoint).await.map_err(Error::without_position)
    }

    async fn check_statements(&mut self, endpoint: &EndpointDefinition) -> Result<()> {
        for statement in &endpoint.statements {
            for item in parse::parse(&statement.sql)? {
                let modifies_data = match &item.statement {
                    Statement::Sql(ast) => match ast.as_ref() {
                        Ast::Query(query) => dml::changes_rows(query),
                        Ast::Insert(_) | Ast::Update(_) | Ast::Delete(_) | Ast::Merge(_) => true,
                        _ => return Err(unsupported_statement()),
                    },
                    _ => return Err(unsupported_statement()),
                };
                if modifies_data && endpoint.method == Method::Get {
                    // Web pages can make browsers send GET requests without the user's consent.
                    return Err(Error::new(ErrorKind::InvalidObjectDefinition, "GET endpoint cannot modify data")
                        .hint("Use POST, PUT, PATCH or DELETE instead."));
                }
                let declared: Vec<Option<SqlType>> =
                    statement.parameters.iter().map(|name| endpoint.type_of(name)).collect();
                self.bind(statement.sql.as_str().into(), Arc::new(item.statement), &declared).await?;
            }
        }
        Ok(())
    }
}

fn unsupported_statement() -> Error {
    Error::unsupported("endpoints only support queries, INSERT, UPDATE, DELETE and MERGE")
}
