//! Execution of INSERT, UPDATE and DELETE.

use super::bound::Bound;
use super::context::StatementContext;
use super::preparing::check_result_types;
use super::{SqlSession, locking, volatile_ctes};
use crate::dml;
use crate::pg::parse::Statement;
use atoll_model::{Error, Result, Value};
use atoll_ports::cluster::Transaction;
use atoll_ports::session::{Execution, Prepared};
use datafusion::sql::sqlparser::ast::Statement as Ast;
use std::borrow::Cow;
use std::sync::Arc;

impl SqlSession {
    pub(super) async fn execute_dml(
        &mut self,
        txn: &Arc<dyn Transaction>,
        bound: &Arc<Bound>,
        prepared: &Prepared,
        params: Vec<Value>,
    ) -> Result<Execution> {
        let cx = self.context(txn, bound, params)?;
        let (tag, result) = run_dml(&cx, bound).await?;
        Ok(match result.returning_output {
            Some((columns, rows)) => {
                check_result_types(prepared, columns.iter().map(|c| &c.ty))?;
                Execution::Rows { columns, rows, tag }
            }
            None => Execution::Done { tag, rows: Some(result.rows) },
        })
    }
}

/// Runs a DML statement.
pub(super) async fn run_dml(cx: &StatementContext, bound: &Bound) -> Result<(&'static str, dml::DmlResult)> {
    let Statement::Sql(ast) = bound.statement.as_ref() else {
        return Err(Error::internal("statement is not INSERT, UPDATE or DELETE"));
    };
    let mut ast = Cow::Borrowed(ast.as_ref());
    // VALUES lists read parameters directly. All other statements need them substituted as literals.
    if bound.has_locking_clause || bound.materializes_ctes || !matches!(*ast, Ast::Insert(_)) {
        dml::params::substitute(ast.to_mut(), &cx.param_types, &cx.params)?;
    }
    if bound.has_locking_clause {
        locking::materialize_locking_subqueries(cx, ast.to_mut()).await?;
    }
    if bound.materializes_ctes {
        volatile_ctes::materialize_volatile_ctes(cx, ast.to_mut()).await?;
    }
    dml::run(cx, &ast).await
}
