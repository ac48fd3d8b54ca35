//! The context of a running statement: its transaction, the planner states for its catalog, and its parameters.

use super::access::SessionView;
use crate::dml::params;
use crate::pg;
use crate::read::{self, Engine, Interrupt};
use crate::rows;
use atoll_model::{Error, ErrorKind, RelationId, Result, Row, SqlType, Value, Zone};
use atoll_ports::cluster::{Cluster, Transaction};
use atoll_ports::session::BatchStream;
use atoll_ports::session::{Canceller, ResultColumn};
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::common::DFSchema;
use datafusion::execution::SessionState;
use datafusion::logical_expr::{EmptyRelation, Expr, LogicalPlan, LogicalPlanBuilder};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::sql::parser::Statement as PlannedStatement;
use datafusion::sql::sqlparser::ast::{Expr as AstExpr, Query, Statement as Ast};
use futures::TryStreamExt;
use parking_lot::Mutex;
use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

/// The last values that a session obtained from sequences.
#[derive(Debug, Default)]
pub(crate) struct SequenceValues {
    /// The last value of each sequence.
    pub(crate) by_sequence: HashMap<RelationId, i64>,
    /// The most recent value of any sequence.
    pub(crate) last: Option<i64>,
}

/// The name of the row number column used to evaluate constant expressions. No expression can reference it by accident.
const ROW_NUMBER_COLUMN: &str = "\u{1}row";

/// The context of a running statement.
#[derive(Clone)]
pub(crate) struct StatementContext {
    pub(crate) engine: Arc<Engine>,
    pub(crate) session_view: Arc<SessionView>,
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) txn: Arc<dyn Transaction>,
    /// The planner state for the transaction's catalog.
    pub(crate) state: Arc<SessionState>,
    /// The planner state in which hidden columns are visible.
    pub(crate) state_with_hidden_columns: Arc<SessionState>,
    pub(crate) param_types: Arc<[SqlType]>,
    pub(crate) params: Arc<[Value]>,
    pub(crate) canceller: Arc<Canceller>,
    pub(crate) sequences: Arc<Mutex<SequenceValues>>,
    /// True if ON CONFLICT DO UPDATE may change a row more than once, because each input row represents a separate
    /// statement.
    pub(crate) allows_repeated_upserts: bool,
}

impl StatementContext {
    /// Returns the session's time zone.
    pub(crate) fn zone(&self) -> &Zone {
        &self.session_view.identity.zone
    }

    /// Returns the type and value of a parameter, or `None` if the expression is not a parameter.
    ///
    /// # Errors
    /// `UndefinedParameter`.
    pub(crate) fn parameter(&self, expr: &AstExpr) -> Result<Option<(SqlType, Value)>> {
        let Some(param_index) = params::placeholder(expr) else { return Ok(None) };
        match (self.param_types.get(param_index), self.params.get(param_index)) {
            (Some(ty), Some(value)) => Ok(Some((ty.clone(), value.clone()))),
            _ => Err(params::undefined(param_index)),
        }
    }

    /// Compiles an SQL expression over rows of a schema.
    ///
    /// # Errors
    /// Returns binding errors, and `NotSupported` for subqueries.
    pub(crate) fn compile(&self, sql: &str, schema: &DFSchema) -> Result<Arc<dyn PhysicalExpr>> {
        self.to_physical(bind(&self.state, sql, schema, ExprSource::Statement)?, schema)
    }

    /// Compiles an expression that is stored in a table definition.
    ///
    /// # Errors
    /// Returns binding errors.
    pub(crate) fn compile_stored(&self, sql: &str, schema: &DFSchema) -> Result<Arc<dyn PhysicalExpr>> {
        self.to_physical(bind(&self.state, sql, schema, ExprSource::Definition)?, schema)
    }

    fn to_physical(&self, expr: Expr, schema: &DFSchema) -> Result<Arc<dyn PhysicalExpr>> {
        let session_state;
        let state = if pg::expression_depends_on_session(&expr) {
            session_state = self.engine.with_session_access(&self.state, self.session_view.clone());
            &session_state
        } else {
            self.state.as_ref()
        };
        state.create_physical_expr(expr, schema).map_err(read::map_error)
    }

    /// Evaluates an expression without column references `count` times. Volatile functions are called each time.
    ///
    /// # Errors
    /// Returns errors from binding or evaluating the expression.
    pub(crate) async fn evaluate_constant(&self, sql: &str, count: usize) -> Result<(Vec<SqlType>, Vec<Row>)> {
        // Parameters and subqueries need a plan. Other expressions are compiled directly, at a tenth of the cost.
        if count == 1 && (sql.contains('$') || sql.to_ascii_lowercase().contains("select")) {
            return self.query_rows(&format!("SELECT {sql}")).await;
        }
        self.evaluate_repeatedly(ExprSource::Statement, sql, count)
    }

    /// Evaluates a column's DEFAULT for `count` rows.
    ///
    /// # Errors
    /// Returns errors from binding or evaluating the expression.
    pub(crate) fn evaluate_default(&self, sql: &str, count: usize) -> Result<(Vec<SqlType>, Vec<Row>)> {
        self.evaluate_repeatedly(ExprSource::Definition, sql, count)
    }

    fn evaluate_repeatedly(&self, source: ExprSource, sql: &str, count: usize) -> Result<(Vec<SqlType>, Vec<Row>)> {
        let (types, schema) = (vec![SqlType::Int8], rows::schema_of([(ROW_NUMBER_COLUMN, &SqlType::Int8)]));
        let df_schema = DFSchema::try_from(schema.clone()).map_err(read::map_error)?;
        let expr = self.to_physical(bind(&self.state, sql, &df_schema, source)?, &df_schema)?;
        let numbers: Vec<Row> = (0..count as i64).map(|n| vec![Value::Int8(n)]).collect();
        crate::dml::evaluate(&[expr], &schema, &types, &numbers)
    }

    /// Runs a query and collects its rows.
    ///
    /// # Errors
    /// Returns errors from planning or executing the query.
    pub(crate) async fn query_rows(&self, sql: &str) -> Result<(Vec<SqlType>, Vec<Row>)> {
        self.rows_of(&self.state, sql).await
    }

    /// Runs a query with hidden columns visible, and returns its schema and rows.
    ///
    /// # Errors
    /// Returns errors from planning or executing the query.
    pub(crate) async fn query_rows_with_hidden(&self, sql: &str) -> Result<(SchemaRef, Vec<Row>)> {
        let mut ast = crate::session::sql::parse_one(sql)?;
        params::substitute(&mut ast, &self.param_types, &self.params)?;
        self.rows_of_ast(&self.state_with_hidden_columns, ast).await
    }

    async fn rows_of(&self, state: &Arc<SessionState>, sql: &str) -> Result<(Vec<SqlType>, Vec<Row>)> {
        let mut ast = crate::session::sql::parse_one(sql)?;
        params::substitute(&mut ast, &self.param_types, &self.params)?;
        let (schema, rows) = self.rows_of_ast(state, ast).await?;
        Ok((types_of(&schema)?, rows))
    }

    /// Runs a parsed query without parameters, and returns its column types and rows.
    ///
    /// # Errors
    /// Returns errors from planning or executing the query.
    pub(crate) async fn rows_of_query(&self, query: Query, with_hidden: bool) -> Result<(Vec<SqlType>, Vec<Row>)> {
        let state = if with_hidden { &self.state_with_hidden_columns } else { &self.state };
        let (schema, rows) = self.rows_of_ast(state, Ast::Query(Box::new(query))).await?;
        Ok((types_of(&schema)?, rows))
    }

    /// Runs a parsed query without parameters, and returns its result columns and rows.
    ///
    /// # Errors
    /// Returns errors from planning or executing the query.
    pub(crate) async fn result_of_query(&self, query: Query) -> Result<(Vec<ResultColumn>, Vec<Row>)> {
        let (schema, rows) = self.rows_of_ast(&self.state, Ast::Query(Box::new(query))).await?;
        Ok((super::bound::columns_of(&schema)?, rows))
    }

    async fn rows_of_ast(&self, state: &Arc<SessionState>, ast: Ast) -> Result<(SchemaRef, Vec<Row>)> {
        let plan = plan(state, ast).await?;
        self.rows_of_plan(state, &self.engine.optimize(state, &plan)?).await
    }

    /// Runs an optimized plan and collects its rows.
    ///
    /// # Errors
    /// Returns errors from executing the plan.
    pub(crate) async fn rows_of_plan(
        &self,
        state: &Arc<SessionState>,
        plan: &LogicalPlan,
    ) -> Result<(SchemaRef, Vec<Row>)> {
        let (schema, mut stream) = self.execute_in(state, plan).await?;
        let types = types_of(&schema)?;
        let mut rows = vec![];
        while let Some(batch) = stream.try_next().await? {
            self.check_cancelled()?;
            rows.append(&mut rows::from_batch(&batch, &types)?);
        }
        Ok((schema, rows))
    }

    /// Runs an optimized plan whose parameters are already bound.
    ///
    /// # Errors
    /// Returns planning errors. Execution errors are returned through the stream.
    pub(crate) async fn execute(&self, plan: &LogicalPlan) -> Result<(SchemaRef, BatchStream)> {
        self.execute_in(&self.state, plan).await
    }

    async fn execute_in(&self, state: &Arc<SessionState>, plan: &LogicalPlan) -> Result<(SchemaRef, BatchStream)> {
        let interrupt = Interrupt::new(self.canceller.clone(), self.session_view.settings.statement_timeout());
        let state = self.execution_state(state, plan);
        self.engine.execute(&state, plan, self.txn.clone(), Some(Arc::new(interrupt))).await
    }

    /// Returns the planner state for executing `plan`. It gives access to the session if the plan's functions need it.
    pub(crate) fn execution_state<'s>(
        &self,
        state: &'s Arc<SessionState>,
        plan: &LogicalPlan,
    ) -> Cow<'s, SessionState> {
        if pg::plan_depends_on_session(plan) {
            Cow::Owned(self.engine.with_session_access(state, self.session_view.clone()))
        } else {
            Cow::Borrowed(state)
        }
    }

    /// Records a sequence's value for `currval` and `lastval`.
    pub(crate) fn record_sequence_value(&self, sequence: RelationId, value: i64) {
        let mut sequences = self.sequences.lock();
        sequences.by_sequence.insert(sequence, value);
        sequences.last = Some(value);
    }

    /// Checks for a cancel request. Call it in long-running loops.
    ///
    /// # Errors
    /// `QueryCanceled`.
    pub(crate) fn check_cancelled(&self) -> Result<()> {
        if self.canceller.is_cancelled() { Err(cancelled()) } else { Ok(()) }
    }
}

/// Builds the logical plan for a statement's syntax tree.
///
/// # Errors
/// Returns binding errors.
pub(crate) async fn plan(state: &SessionState, ast: Ast) -> Result<LogicalPlan> {
    let ast = read::rewritten(state, ast).await?;
    let plan = state.statement_to_plan(PlannedStatement::Statement(Box::new(ast))).await.map_err(read::map_error)?;
    read::check_complexity(&plan).map_err(read::map_error)?;
    read::check_dependencies(&plan).map_err(read::map_error)?;
    let plan = read::keep_order(plan).map_err(read::map_error)?;
    pg::vectors_as_text(plan).map_err(read::map_error)
}

/// Compiles an SQL expression over rows of a schema.
///
/// # Errors
/// Returns binding errors, and `NotSupported` for subqueries.
pub(crate) fn compile(state: &SessionState, sql: &str, schema: &DFSchema) -> Result<Arc<dyn PhysicalExpr>> {
    let expr = bind(state, sql, schema, ExprSource::Statement)?;
    state.create_physical_expr(expr, schema).map_err(read::map_error)
}

/// The origin of an expression's text, which determines the time zone of its literals. See [`pg::zones`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExprSource {
    Statement,
    Definition,
}

fn bind(state: &SessionState, sql: &str, schema: &DFSchema, source: ExprSource) -> Result<Expr> {
    let expr = pg::parse_expression(sql)?;
    let expr = state.create_logical_expr_from_sql_expr(expr, schema).map_err(read::map_error)?;
    analyze_expr(state, expr, schema, source).map_err(read::map_error)
}

/// Runs the analyzer on an expression, as for a query. This coerces types and adds overflow checks to arithmetic.
fn analyze_expr(
    state: &SessionState,
    expr: Expr,
    schema: &DFSchema,
    source: ExprSource,
) -> datafusion::common::Result<Expr> {
    let rows = LogicalPlan::EmptyRelation(EmptyRelation { produce_one_row: false, schema: Arc::new(schema.clone()) });
    let plan = LogicalPlanBuilder::from(rows).project([expr])?.build()?;
    let plan = if source == ExprSource::Definition { pg::zones::resolve_stored_literals(plan)? } else { plan };
    match state.analyzer().execute_and_check(plan, state.config_options(), |_, _| {})? {
        LogicalPlan::Projection(projection) if projection.expr.len() == 1 => {
            Ok(projection.expr.into_iter().next().expect("the projection has exactly one expression").unalias())
        }
        _ => Err(read::external(Error::internal("analysis of an expression did not produce a single projection"))),
    }
}

/// Returns the SQL types of a result's columns.
///
/// # Errors
/// `NotSupported` for an Arrow type that has no SQL equivalent.
pub(crate) fn types_of(schema: &datafusion::arrow::datatypes::Schema) -> Result<Vec<SqlType>> {
    schema
        .fields()
        .iter()
        .map(|f| {
            SqlType::of_field(f).ok_or_else(|| {
                Error::unsupported(format!(
                    "column \"{}\" has Arrow type {}, which has no SQL equivalent",
                    f.name(),
                    f.data_type()
                ))
            })
        })
        .collect()
}

/// Returns the error for a cancelled statement.
pub(crate) fn cancelled() -> Error {
    Error::new(ErrorKind::QueryCanceled, "canceling statement due to user request")
}
