//! Chooses the executor of a query or a change: the row executor or the planner.
//!
//! Invariant: a statement is rejected only if neither accepts it.

use super::binder::Binder;
use super::bound::{self, Bound, Kind};
use crate::dml;
use crate::pg::parse::Statement;
use crate::row::{Definitions, Rejection, RowPlan};
use atoll_model::{Error, ErrorKind, Result, SqlType};
use atoll_ports::session::ResultColumn;
use datafusion::sql::sqlparser::ast::Statement as Ast;
use std::sync::Arc;

/// The executor that runs a statement if both can.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) enum Executor {
    /// The one that suits the statement.
    #[default]
    Auto,
    Rows,
    /// The planner, even if it rejects the statement.
    Planner,
}

/// Binds statements for either executor.
pub(super) struct Router<'a> {
    pub(super) planner: Binder<'a>,
    pub(super) definitions: &'a Definitions,
    pub(super) executor: Executor,
    /// The number of characters before the statement in the client's text, if that is known.
    pub(super) offset: Option<u32>,
}

type Binding = (Bound, Vec<ResultColumn>);

impl Router<'_> {
    /// Binds a statement, given the parameter types that the client declared.
    pub(super) async fn bind(
        &self,
        sql: &str,
        statement: Arc<Statement>,
        declared: &[Option<SqlType>],
    ) -> Result<Binding> {
        let ast = match statement.as_ref() {
            _ if self.executor == Executor::Planner => return self.planner.bind(statement, declared).await,
            Statement::RowsOnly => None,
            Statement::Sql(ast) if is_query_or_change(ast) => Some(ast.as_ref()),
            Statement::Sql(ast) if let Some(binding) = self.bind_cursor(ast, &statement, declared) => {
                return Ok(binding);
            }
            _ => return self.planner.bind(statement, declared).await,
        };
        if let Some(ast) = ast.filter(|_| self.executor == Executor::Auto)
            && let Some(binding) = self.bind_fast_path(ast, &statement, declared).await
        {
            return Ok(binding);
        }
        let plan = RowPlan::bind(sql, self.definitions, self.planner.identity, declared).map(Arc::new);
        let for_rows = |plan: Arc<RowPlan>| {
            let columns = plan.columns.clone();
            (Bound::for_rows(statement.clone(), plan, self.planner.identity), columns)
        };
        match (plan, ast) {
            (Err(rejection), None) => Err(self.locate(rejection.error)),
            (Ok(plan), _) if ast.is_none() || self.executor == Executor::Rows || plan.is_preferred() => {
                Ok(for_rows(plan))
            }
            (Ok(plan), _) => match self.planner.bind(statement.clone(), declared).await {
                Ok((bound, columns)) => Ok((bound.with_alternative(Ok(plan)), columns)),
                Err(error) if error.kind() == ErrorKind::QueryCanceled => Err(error),
                Err(_) => Ok(for_rows(plan)),
            },
            (Err(rejection), Some(ast)) => match self.planner.bind(statement.clone(), declared).await {
                Err(error) if is_better(&rejection, &error) || matches!(ast, Ast::Merge(_)) => {
                    Err(self.locate(rejection.error))
                }
                result => result.map(|(bound, columns)| (bound.with_alternative(Err(rejection)), columns)),
            },
        }
    }

    /// Binds a statement that needs neither executor: a simple access by key, or an INSERT of plain values.
    async fn bind_fast_path(
        &self,
        ast: &Ast,
        statement: &Arc<Statement>,
        declared: &[Option<SqlType>],
    ) -> Option<Binding> {
        let is_candidate = match ast {
            Ast::Insert(insert) => dml::has_plain_values(insert),
            Ast::Update(update) => update.returning.is_none() && update.from.is_none(),
            Ast::Query(query) => query.locks.is_empty() && self.planner.is_keyed(statement),
            _ => false,
        };
        let binding = self.planner.bind(is_candidate.then(|| statement.clone())?, declared).await.ok()?;
        let is_simple = matches!(&binding.0.kind, Kind::Keyed(plan) if plan.is_simple());
        (is_simple || matches!(ast, Ast::Insert(_))).then_some(binding)
    }

    /// Binds a DECLARE without parameters. Its query is bound when the cursor is opened.
    fn bind_cursor(&self, ast: &Ast, statement: &Arc<Statement>, declared: &[Option<SqlType>]) -> Option<Binding> {
        let has_no_parameters = || declared.is_empty() && bound::max_parameter_number(statement) == 0;
        (matches!(ast, Ast::Declare { .. }) && has_no_parameters())
            .then(|| (Bound::new(statement.clone(), Kind::Control, [].into(), self.planner.identity), vec![]))
    }

    /// Makes the position of a binder's error refer to the client's text.
    fn locate(&self, error: Error) -> Error {
        match error.position_in_statement().zip(self.offset) {
            Some((position, offset)) => error.position(position + offset),
            None => error.without_position(),
        }
    }
}

fn is_query_or_change(ast: &Ast) -> bool {
    matches!(ast, Ast::Query(_) | Ast::Insert(_) | Ast::Update(_) | Ast::Delete(_) | Ast::Merge(_))
}

/// Returns true if the error of the row executor's binder, which is PostgreSQL's, describes the fault better than the
/// planner's.
pub(super) fn is_better(rejection: &Rejection, planner_error: &Error) -> bool {
    use ErrorKind::{QueryCanceled, Syntax, UndefinedFunction, UndefinedObject};
    let kind = rejection.error.kind();
    // These can stem from a function, a type or a spelling that only the planner has.
    let may_be_planner_feature = matches!(kind, UndefinedFunction | UndefinedObject | Syntax)
        && kind != planner_error.kind()
        && !rejection.error.message().starts_with("operator does not exist");
    rejection.is_conclusive
        && !may_be_planner_feature
        && planner_error.kind() != QueryCanceled
        && (kind != planner_error.kind() || planner_error.hint_text().is_none())
}

/// Returns true if the planner may have failed because of one of its limits, which the row executor does not have.
pub(super) fn may_be_planner_limit(error: &Error) -> bool {
    let sqlstate = error.kind().sqlstate();
    matches!(error.kind(), ErrorKind::NotSupported | ErrorKind::Internal | ErrorKind::NumericOutOfRange)
        || (sqlstate.starts_with("42") && error.kind() != ErrorKind::InsufficientPrivilege)
}
