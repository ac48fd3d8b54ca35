//! Bound statements: kind, parameter types, result columns, and the logical plan that repeated executions reuse.

use super::cache::CachePolicyMemo;
use super::context::{self, StatementContext};
use super::optimized::OptimizedQuery;
use super::statement_stats::StatementEntry;
use crate::dml::params;
use crate::keyed;
use crate::pg::OID;
use crate::pg::parse::Statement;
use crate::pg::rewrite::names;
use crate::privileges::{Identity, PrivilegeCheckCache};
use crate::read;
use crate::row::{Rejection, RowPlan};
use crate::syntax;
use atoll_model::{Catalog, Error, Result, SqlType};
use atoll_ports::session::ResultColumn;
use datafusion::arrow::datatypes::FieldRef;
use datafusion::logical_expr::LogicalPlan;
use datafusion::sql::sqlparser::ast::{Expr, Statement as Ast, VisitorMut};
use parking_lot::Mutex;
use std::ops::ControlFlow;
use std::sync::{Arc, Weak};

/// A bound statement.
pub(crate) struct Bound {
    pub(crate) statement: Arc<Statement>,
    pub(crate) kind: Kind,
    pub(crate) param_types: Arc<[SqlType]>,
    /// Positions of the parameters that are described to clients as `oid[]`.
    pub(crate) oid_params: Vec<usize>,
    /// True if the statement or one of its subqueries has FOR UPDATE or FOR SHARE.
    pub(crate) has_locking_clause: bool,
    /// True if a WITH query must be materialized before the statement runs. See [`volatile_ctes`].
    pub(crate) materializes_ctes: bool,
    /// The identity that the statement was bound for. Plans treat `current_user` as a constant.
    pub(crate) identity: Identity,
    /// The cached result of the last privilege check.
    pub(crate) privilege_check: PrivilegeCheckCache,
    /// True if the parameters are cast to their types before planning, because the planner could not infer them.
    pub(super) casts_parameters: bool,
    /// The statistics entry that counts this statement's executions.
    pub(crate) stats_entry: Mutex<Weak<StatementEntry>>,
    /// The cached optimized plan of a query.
    pub(super) optimized_query: Mutex<Option<Arc<OptimizedQuery>>>,
    /// The memoized policy for caching this statement's results.
    pub(super) cache_policy: CachePolicyMemo,
    /// For a statement that the planner runs: the row executor's plan, or the reason why it has none.
    pub(super) alternative: Option<Result<Arc<RowPlan>, Rejection>>,
}

/// The execution path of a statement.
pub(crate) enum Kind {
    /// A query.
    Query,
    /// A statement that accesses a single row by its primary key and bypasses the planner.
    Keyed(keyed::Plan),
    /// INSERT, UPDATE, DELETE.
    Dml,
    /// A query or a change that the row executor runs.
    Rows(Arc<RowPlan>),
    /// EXPLAIN.
    Explain,
    /// COPY.
    Copy,
    /// Any statement that changes the catalog.
    Ddl,
    /// Transaction control, settings and prepared statements. These are never planned.
    Control,
}

impl Kind {
    /// Returns true for a query or a change.
    pub(super) fn uses_rows(&self) -> bool {
        matches!(self, Kind::Query | Kind::Keyed(_) | Kind::Dml | Kind::Rows(_))
    }
}

impl Bound {
    pub(super) fn new(
        statement: Arc<Statement>,
        kind: Kind,
        param_types: Arc<[SqlType]>,
        identity: &Identity,
    ) -> Bound {
        Bound {
            statement,
            kind,
            param_types,
            oid_params: vec![],
            has_locking_clause: false,
            materializes_ctes: false,
            identity: identity.clone(),
            privilege_check: PrivilegeCheckCache::default(),
            casts_parameters: false,
            stats_entry: Mutex::default(),
            optimized_query: Mutex::default(),
            cache_policy: CachePolicyMemo::default(),
            alternative: None,
        }
    }

    pub(super) fn for_rows(statement: Arc<Statement>, plan: Arc<RowPlan>, identity: &Identity) -> Bound {
        let (param_types, has_locking_clause) = (plan.parameter_types.as_slice().into(), plan.locks_rows);
        Bound { has_locking_clause, ..Bound::new(statement, Kind::Rows(plan), param_types, identity) }
    }

    pub(super) fn with_alternative(self, plan: Result<Arc<RowPlan>, Rejection>) -> Bound {
        Bound { alternative: Some(plan), ..self }
    }

    /// Returns the optimized plan with the statement's parameter values substituted.
    ///
    /// # Errors
    /// Returns binding errors.
    pub(crate) async fn plan(&self, cx: &StatementContext) -> Result<LogicalPlan> {
        let optimized = self.optimize(cx).await?;
        match optimized.arguments(&cx.params, &cx.param_types, cx.zone())? {
            Some(arguments) => optimized.with_arguments(arguments),
            None => self.plan_with_literals(cx).await,
        }
    }

    /// Returns the cached optimized plan if it was built for `catalog`.
    pub(super) fn cached_plan(&self, catalog: &Arc<Catalog>) -> Option<Arc<OptimizedQuery>> {
        self.optimized_query.lock().as_ref().filter(|optimized| Arc::ptr_eq(&optimized.catalog, catalog)).cloned()
    }

    /// Returns the optimized plan for the statement's catalog, building and caching it if necessary.
    ///
    /// # Errors
    /// Returns binding errors.
    pub(super) async fn optimize(&self, cx: &StatementContext) -> Result<Arc<OptimizedQuery>> {
        let catalog = cx.txn.catalog();
        let optimized = match self.cached_plan(&catalog) {
            Some(optimized) => optimized,
            None => {
                let Statement::Sql(ast) = self.statement.as_ref() else {
                    return Err(Error::internal("statement is not a query"));
                };
                let mut ast = ast.as_ref().clone();
                if self.casts_parameters {
                    cast_parameters(&mut ast, &cx.param_types)?;
                }
                let plan = context::plan(&cx.state, ast).await?;
                let optimized =
                    OptimizedQuery::new(catalog, cx.engine.optimize(&cx.state, &plan)?, self.param_types.len())?;
                self.optimized_query.lock().insert(optimized).clone()
            }
        };

        Ok(optimized)
    }

    /// Returns the columns that the query filters on.
    pub(super) fn filter_columns(&self) -> Vec<read::FilterColumns> {
        match &self.kind {
            Kind::Rows(plan) if !plan.writes() => plan.filter_columns(),
            _ => Vec::new(),
        }
    }

    /// Builds a one-off plan with the parameter values as literals.
    async fn plan_with_literals(&self, cx: &StatementContext) -> Result<LogicalPlan> {
        let Statement::Sql(ast) = self.statement.as_ref() else {
            return Err(Error::internal("statement is not a query"));
        };
        let mut ast = ast.as_ref().clone();
        params::substitute(&mut ast, &cx.param_types, &cx.params)?;
        let plan = context::plan(&cx.state, ast).await?;
        cx.engine.optimize(&cx.state, &plan)
    }
}

/// Returns true for COMMIT and ROLLBACK, the only statements allowed in a failed transaction.
pub(crate) fn ends_transaction(statement: &Statement) -> bool {
    matches!(statement, Statement::Sql(ast) if matches!(ast.as_ref(), Ast::Commit { .. } | Ast::Rollback { .. }))
}

/// Returns the result columns for an Arrow schema.
///
/// # Errors
/// `NotSupported` for an Arrow type that has no SQL equivalent.
pub(crate) fn columns_of(schema: &datafusion::arrow::datatypes::Schema) -> Result<Vec<ResultColumn>> {
    let types = context::types_of(schema)?;
    let column = |(field, ty): (&FieldRef, SqlType)| ResultColumn {
        is_oid: ty == SqlType::Int8 && field.metadata().contains_key(OID),
        ..ResultColumn::new(names::shown(field.name()), ty)
    };
    Ok(schema.fields().iter().zip(types).map(column).collect())
}

pub(super) fn has_parameters(ast: &Ast) -> bool {
    syntax::any_expression(ast, |e| params::placeholder(e).is_some())
}

/// Casts every parameter to its type.
pub(super) fn cast_parameters(ast: &mut Ast, types: &[SqlType]) -> Result<()> {
    struct ParameterCaster<'a>(&'a [SqlType]);
    impl VisitorMut for ParameterCaster<'_> {
        type Break = Error;
        fn post_visit_expr(&mut self, e: &mut Expr) -> ControlFlow<Error> {
            // Only match the placeholder itself, because enclosing parentheses are visited after it.
            if let (Expr::Value(_), Some(ty)) = (&*e, params::placeholder(e).and_then(|at| self.0.get(at))) {
                match params::cast(e.clone(), ty) {
                    Ok(cast) => *e = cast,
                    Err(error) => return ControlFlow::Break(error),
                }
            }
            ControlFlow::Continue(())
        }
    }
    syntax::try_visit_mut(ast, &mut ParameterCaster(types))
}

/// Returns the highest parameter number in a statement.
pub(super) fn max_parameter_number(statement: &Statement) -> usize {
    let mut highest = 0;
    if let Statement::Sql(ast) = statement
        // The parameters inside PREPARE belong to the prepared statement.
        && !matches!(ast.as_ref(), Ast::Prepare { .. })
    {
        let _ = syntax::expressions(ast.as_ref(), |e| {
            highest = params::placeholder(e).map_or(highest, |param_index| highest.max(param_index + 1));
            ControlFlow::Continue(())
        });
    }
    highest
}
