//! Binds CREATE ENDPOINT and DROP ENDPOINT. An endpoint is an HTTP route that runs stored SQL statements.

use super::{Binder, BoundDdl, create};
use crate::pg::parse::{self, CreateEndpoint, Statement};
use atoll_model::{CatalogCommand, Result};
use datafusion::sql::sqlparser::ast::Statement as Ast;

impl Binder<'_> {
    /// Binds CREATE ENDPOINT. The caller validates the endpoint's statements before applying the result.
    pub(super) fn create_endpoint(&self, new: &CreateEndpoint) -> Result<BoundDdl> {
        let definition = Box::new(new.definition()?);
        let depends_on =
            self.referenced_relations(definition.statements.iter().map(|statement| statement.sql.as_str()))?;
        let replace = new.replace;
        Ok(BoundDdl::single("CREATE ENDPOINT", CatalogCommand::CreateEndpoint { definition, depends_on, replace }))
    }

    /// Returns the names of the relations that stored statements depend on.
    pub(super) fn referenced_relations<'s>(&self, statements: impl Iterator<Item = &'s str>) -> Result<Vec<String>> {
        let mut names = vec![];
        for statement in statements {
            for item in parse::parse(statement)? {
                if let Statement::Sql(ast) = &item.statement {
                    let mut ctes = vec![];
                    if let Ast::Query(query) = ast.as_ref() {
                        create::collect_ctes(query, &mut ctes);
                    }
                    self.collect_referenced_relations(ast.as_ref(), &ctes, &mut names);
                }
            }
        }
        Ok(names)
    }

    /// Binds DROP ENDPOINT.
    pub(super) fn drop_endpoint(&self, name: &str, if_exists: bool) -> BoundDdl {
        if if_exists && self.catalog.endpoint(name).is_none() {
            return BoundDdl::skipped("DROP ENDPOINT", "00000", format!("endpoint {name} does not exist, skipping"));
        }
        BoundDdl::single("DROP ENDPOINT", CatalogCommand::DropEndpoint { name: name.to_owned() })
    }
}
