//! The binder and bound statements: kind, parameter types, result columns, and the logical plan that repeated
//! executions reuse.

use super::cache::CachePolicyMemo;
use super::context::{self, StatementContext};
use super::describe;
use super::locking;
use super::optimized::OptimizedQuery;
use super::statement_stats::StatementEntry;
use super::volatile_ctes;
use crate::dml::{self, params};
use crate::keyed;
use crate::pg::OID;
use crate::pg::parse::Statement;
use crate::pg::rewrite::names;
use crate::privileges::{Identity, PrivilegeCheckCache};
use crate::read::{self, Engine};
use crate::row::RowPlan;
use crate::syntax::{self, fold};
use atoll_model::{Catalog, Error, ErrorKind, Result, SqlType, Table};
use atoll_ports::session::ResultColumn;
use datafusion::arrow::datatypes::FieldRef;
use datafusion::execution::SessionState;
use datafusion::logical_expr::LogicalPlan;
use datafusion::sql::sqlparser::ast::{
    AssignmentTarget, Expr, FromTable, Insert, Query, SelectItem, SetExpr, Statement as Ast, TableFactor, TableObject,
    Visitor, VisitorMut, With,
};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::{Arc, Weak};

/// Maximum number of parameters that the wire protocol can carry.
const MAX_PARAMETERS: usize = 65_535;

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
    casts_parameters: bool,
    /// The statistics entry that counts this statement's executions.
    pub(crate) stats_entry: Mutex<Weak<StatementEntry>>,
    /// The cached optimized plan of a query.
    optimized_query: Mutex<Option<Arc<OptimizedQuery>>>,
    /// The memoized policy for caching this statement's results.
    pub(super) cache_policy: CachePolicyMemo,
    /// The row executor's plan for a statement that the planner runs.
    pub(super) alternative: Option<Arc<RowPlan>>,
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

    pub(super) fn with_alternative(self, plan: Arc<RowPlan>) -> Bound {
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
        optimized.compile(&cx.state, &*cx.cluster);
        Ok(optimized)
    }

    /// Returns the columns that the query filters on.
    pub(super) fn filter_columns(&self) -> Vec<read::FilterColumns> {
        self.optimized_query
            .lock()
            .as_ref()
            .map(|optimized| read::FilterColumns::collect_from_plan(&optimized.plan))
            .unwrap_or_default()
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

/// A query's unoptimized plan.
struct PlannedQuery {
    plan: LogicalPlan,
    /// True if the parameters had to be cast to their types.
    casts_parameters: bool,
}

/// Binds statements against a catalog.
pub(crate) struct Binder<'a> {
    pub(crate) engine: &'a Arc<Engine>,
    pub(crate) state: &'a Arc<SessionState>,
    pub(crate) catalog: &'a Arc<Catalog>,
    pub(crate) identity: &'a Identity,
}

impl Binder<'_> {
    /// Binds a statement, given the parameter types that the client declared.
    ///
    /// # Errors
    /// Fails if the statement is invalid.
    pub(crate) async fn bind(
        &self,
        statement: Arc<Statement>,
        declared: &[Option<SqlType>],
    ) -> Result<(Bound, Vec<ResultColumn>)> {
        // A parameter has no fractional-seconds precision, regardless of what it is compared with or assigned to.
        let declared: Vec<_> = declared.iter().map(|ty| ty.as_ref().map(SqlType::without_second_digits)).collect();
        let mut inferred: BTreeMap<usize, SqlType> = BTreeMap::new();
        let mut columns = vec![];
        let mut cached = None;
        let mut casts_parameters = false;
        let has_locking_clause = matches!(statement.as_ref(), Statement::Sql(ast) if locking::has_locking_clause(ast));
        let materializes_ctes = match statement.as_ref() {
            Statement::Sql(ast) => volatile_ctes::needs_materialization(self.state, self.catalog, ast)?,
            _ => false,
        };
        let kind = match statement.as_ref() {
            Statement::Sql(ast) => match ast.as_ref() {
                Ast::Query(query) if !dml::changes_rows(query) => {
                    if !query.locks.is_empty() {
                        locking::check(self.catalog, query)?;
                    }
                    // Try the keyed path first, because it does not need the planner.
                    match if has_locking_clause { None } else { self.try_keyed_plan(&statement, &mut inferred)? } {
                        Some(plan) => {
                            columns = plan.columns().to_vec();
                            Kind::Keyed(plan)
                        }
                        None => {
                            let ast = if has_locking_clause {
                                locking::without_locks(ast.as_ref().clone())
                            } else {
                                ast.as_ref().clone()
                            };
                            let planned = self
                                .plan_query(ast, max_parameter_number(&statement), &declared, &mut inferred)
                                .await?;
                            casts_parameters = planned.casts_parameters;
                            columns = columns_of(planned.plan.schema().as_arrow())?;
                            if !has_locking_clause {
                                let reads_only_catalogs = describe::reads_catalogs_alone(&planned.plan);
                                let plan = self.engine.optimize(self.state, &planned.plan)?;
                                // The types of a UNION's branches are only unified during optimization.
                                columns = columns_of(plan.schema().as_arrow())?;
                                if reads_only_catalogs {
                                    describe::mark_oids(&mut columns);
                                }
                                cached = Some(plan);
                            }
                            Kind::Query
                        }
                    }
                }
                Ast::Query(query) => {
                    columns = self.bind_with(query, &mut inferred).await?;
                    Kind::Dml
                }
                Ast::Insert(_) | Ast::Delete(_) => {
                    columns = self.bind_dml(ast, None, &mut inferred).await?;
                    Kind::Dml
                }
                Ast::Update(_) => {
                    columns = self.bind_dml(ast, None, &mut inferred).await?;
                    keyed::Plan::of(self.state, self.catalog, statement.as_ref(), &mut inferred)?
                        .map_or(Kind::Dml, Kind::Keyed)
                }
                Ast::Explain { .. } => {
                    columns = vec![ResultColumn::new("QUERY PLAN", SqlType::Text)];
                    Kind::Explain
                }
                Ast::Copy { .. } => Kind::Copy,
                Ast::ShowVariable { variable } => {
                    columns = super::control::show_columns(variable);
                    Kind::Control
                }
                Ast::Declare { stmts } => {
                    // The statement's parameters are those of the cursor's query.
                    for query in stmts.iter().filter_map(|d| d.for_query.as_ref()) {
                        let ast = locking::without_locks(Ast::Query(query.clone()));
                        self.plan_query(ast, max_parameter_number(&statement), &declared, &mut inferred).await?;
                    }
                    Kind::Control
                }
                ast if super::control::is_control(ast) => Kind::Control,
                Ast::Merge(_) => return Err(Error::unsupported("the planner does not run MERGE")),
                _ => Kind::Ddl,
            },
            other if super::control::is_atoll_control(other) => {
                columns = super::control::atoll_control_columns(other);
                Kind::Control
            }
            _ => Kind::Ddl,
        };
        let count =
            declared.len().max(inferred.keys().last().map_or(0, |n| n + 1)).max(max_parameter_number(&statement));
        if let Statement::Sql(ast) = statement.as_ref()
            && inferred.len() < count
        {
            describe::counts_of_rows(ast, &mut inferred);
        }
        if count > MAX_PARAMETERS {
            return Err(Error::new(
                ErrorKind::ProgramLimit,
                format!("statement cannot have more than {MAX_PARAMETERS} parameters"),
            ));
        }
        let param_types = (0..count)
            .map(|param_index| {
                let declared = declared.get(param_index).cloned().flatten();
                declared.or_else(|| inferred.get(&param_index).cloned()).unwrap_or(SqlType::Text)
            })
            .collect();
        let cached = cached.map(|plan| OptimizedQuery::new(self.catalog.clone(), plan, count)).transpose()?;
        let oid_params = describe::oid_parameters(&statement);
        Ok((
            Bound {
                oid_params,
                has_locking_clause,
                materializes_ctes,
                casts_parameters,
                optimized_query: Mutex::new(cached),
                ..Bound::new(statement, kind, param_types, self.identity)
            },
            columns,
        ))
    }

    /// Returns true if a query reads one row by its key.
    pub(super) fn is_keyed(&self, statement: &Statement) -> bool {
        matches!(self.try_keyed_plan(statement, &mut BTreeMap::new()), Ok(Some(_)))
    }

    /// Tries to bind the statement as a keyed plan. Updates `inferred` only on success.
    fn try_keyed_plan(
        &self,
        statement: &Statement,
        inferred: &mut BTreeMap<usize, SqlType>,
    ) -> Result<Option<keyed::Plan>> {
        let mut candidate_types = inferred.clone();
        let plan = keyed::Plan::of(self.state, self.catalog, statement, &mut candidate_types)?;
        if plan.is_some() {
            *inferred = candidate_types;
        }
        Ok(plan)
    }

    /// Plans a query with `count` parameters.
    async fn plan_query(
        &self,
        ast: Ast,
        count: usize,
        declared: &[Option<SqlType>],
        inferred: &mut BTreeMap<usize, SqlType>,
    ) -> Result<PlannedQuery> {
        describe::casts_of_parameters(&ast, inferred);
        let planned = self.plan_and_infer(ast.clone(), inferred).await;
        // A declared type or a cast can supply a type that the planner cannot infer.
        let known_type = |param_index: usize| {
            declared.get(param_index).cloned().flatten().or_else(|| inferred.get(&param_index).cloned())
        };
        let needs_casts = match &planned {
            Err(_) => count > 0 && (0..count).all(|param_index| known_type(param_index).is_some()),
            Ok(plan) => describe::untyped(plan)?.into_iter().any(|param_index| known_type(param_index).is_some()),
        };
        if !needs_casts {
            return Ok(PlannedQuery { plan: planned?, casts_parameters: false });
        }
        let types: Vec<SqlType> =
            (0..count).map(|param_index| known_type(param_index).unwrap_or(SqlType::Text)).collect();
        let mut ast = ast;
        cast_parameters(&mut ast, &types)?;
        Ok(PlannedQuery { plan: self.plan_and_infer(ast, inferred).await?, casts_parameters: true })
    }

    fn table(&self, name: &datafusion::sql::sqlparser::ast::ObjectName) -> Option<Arc<Table>> {
        super::names::relation(name).ok().and_then(|n| self.catalog.table(&n).cloned())
    }

    async fn plan_and_infer(&self, ast: Ast, inferred: &mut BTreeMap<usize, SqlType>) -> Result<LogicalPlan> {
        let plan = context::plan(self.state, ast).await?;
        self.infer(&plan, inferred)?;
        Ok(plan)
    }

    fn infer(&self, plan: &LogicalPlan, inferred: &mut BTreeMap<usize, SqlType>) -> Result<()> {
        describe::infer_others(plan, inferred)?;
        for (name, field) in plan.get_parameter_fields().map_err(read::map_error)? {
            let param_index =
                name.strip_prefix('$').and_then(|n| n.parse::<usize>().ok()).and_then(|n| n.checked_sub(1));
            if let (Some(param_index), Some(ty)) = (param_index, field.and_then(|field| SqlType::of_field(&field))) {
                inferred.entry(param_index).or_insert_with(|| ty.parameter_type());
            }
        }
        Ok(())
    }

    /// Infers parameter types from `column <op> $n` in expressions over one table. Other parameters default to text,
    /// which is converted on assignment.
    fn infer_exprs(&self, table: &Table, exprs: &[&Expr], inferred: &mut BTreeMap<usize, SqlType>) {
        struct ParameterTypeFinder<'a>(&'a Table, &'a mut BTreeMap<usize, SqlType>);
        impl ParameterTypeFinder<'_> {
            fn column(&self, e: &Expr) -> Option<SqlType> {
                let ident = match e {
                    Expr::Identifier(i) => i,
                    Expr::CompoundIdentifier(parts) => parts.last()?,
                    Expr::Nested(e) => return self.column(e),
                    Expr::BinaryOp { left, right, .. } => return self.column(left).or_else(|| self.column(right)),
                    _ => return None,
                };
                self.0.position_of(&fold(ident)).map(|p| self.0.columns[p].ty.parameter_type())
            }
        }
        impl Visitor for ParameterTypeFinder<'_> {
            type Break = ();
            fn pre_visit_expr(&mut self, e: &Expr) -> ControlFlow<()> {
                let pairs: Vec<(&Expr, &Expr)> = match e {
                    Expr::BinaryOp { left, right, .. } => vec![(left, right), (right, left)],
                    Expr::InList { expr, list, .. } => list.iter().map(|l| (expr.as_ref(), l)).collect(),
                    Expr::Between { expr, low, high, .. } => {
                        vec![(expr.as_ref(), low.as_ref()), (expr.as_ref(), high.as_ref())]
                    }
                    Expr::Like { expr, pattern, .. } => vec![(expr.as_ref(), pattern.as_ref())],
                    _ => vec![],
                };
                for (column, param) in pairs {
                    if let (Some(ty), Some(at)) = (self.column(column), params::placeholder(param)) {
                        self.1.entry(at).or_insert(ty);
                    }
                }
                ControlFlow::Continue(())
            }
        }
        for e in exprs {
            let _ = syntax::visit(*e, &mut ParameterTypeFinder(table, inferred));
        }
        for e in exprs {
            describe::alternatives_to_columns(table, e, inferred);
        }
    }

    fn infer_insert(&self, insert: &Insert, inferred: &mut BTreeMap<usize, SqlType>) -> Result<()> {
        let TableObject::TableName(name) = &insert.table else { return Ok(()) };
        let Some(table) = self.table(name) else { return Ok(()) };
        let visible: Vec<usize> = (0..table.columns.len()).filter(|p| !table.columns[*p].hidden).collect();
        let positions: Vec<usize> = if insert.columns.is_empty() {
            visible
        } else {
            let named = insert.columns.iter().filter_map(|c| c.0.last().and_then(|p| p.as_ident()));
            named.map(|c| dml::column_position(&table, c)).collect::<Result<_>>()?
        };
        match insert.source.as_ref().map(|s| s.body.as_ref()) {
            Some(SetExpr::Values(values)) => {
                for row in &values.rows {
                    for (expr, column_position) in row.content.iter().zip(&positions) {
                        if let Some(n) = params::placeholder(expr) {
                            inferred
                                .entry(n)
                                .or_insert_with(|| table.columns[*column_position].ty.without_second_digits());
                        }
                    }
                }
            }
            Some(SetExpr::Select(select)) => {
                for (item, column_position) in select.projection.iter().zip(&positions) {
                    if let SelectItem::UnnamedExpr(e) = item
                        && let Some(n) = params::placeholder(e)
                    {
                        inferred.entry(n).or_insert_with(|| table.columns[*column_position].ty.without_second_digits());
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Infers the parameter types of a DML statement and returns its result columns. `with` is the enclosing WITH
    /// clause.
    async fn bind_dml(
        &self,
        ast: &Ast,
        with: Option<&With>,
        inferred: &mut BTreeMap<usize, SqlType>,
    ) -> Result<Vec<ResultColumn>> {
        match ast {
            Ast::Insert(insert) => {
                self.infer_insert(insert, inferred)?;
                if let Some(source) = &insert.source
                    && !matches!(source.body.as_ref(), SetExpr::Values(_))
                {
                    self.infer_query(with, source, inferred).await;
                }
            }
            Ast::Update(update) => {
                let name = match &update.table.relation {
                    TableFactor::Table { name, .. } => Some(name),
                    _ => None,
                };
                if let Some(table) = name.and_then(|n| self.table(n)) {
                    for a in &update.assignments {
                        if let AssignmentTarget::ColumnName(n) = &a.target
                            && let Some(param_index) = params::placeholder(&a.value)
                            && let Some(ident) = n.0.last().and_then(|p| p.as_ident())
                            && let Some(p) = table.position_of(&fold(ident))
                        {
                            inferred.insert(param_index, table.columns[p].ty.without_second_digits());
                        }
                    }
                    let exprs: Vec<&Expr> =
                        update.assignments.iter().map(|a| &a.value).chain(&update.selection).collect();
                    self.infer_exprs(&table, &exprs, inferred);
                }
            }
            Ast::Delete(delete) => {
                let (FromTable::WithFromKeyword(from) | FromTable::WithoutKeyword(from)) = &delete.from;
                if let Some(TableFactor::Table { name, .. }) = from.first().map(|t| &t.relation)
                    && let Some(table) = self.table(name)
                {
                    self.infer_exprs(&table, &delete.selection.iter().collect::<Vec<_>>(), inferred);
                }
            }
            other => return Err(Error::unsupported(format!("{other} is not supported"))),
        }
        dml::returned_columns(self.state, self.catalog, ast, with).await
    }

    /// Infers the parameter types of a query that has DML in its body or its WITH clause, and returns its result
    /// columns.
    async fn bind_with(&self, query: &Query, inferred: &mut BTreeMap<usize, SqlType>) -> Result<Vec<ResultColumn>> {
        let mut scope = query.with.clone().map(|with| With { cte_tables: vec![], ..with });
        for cte in query.with.iter().flat_map(|w| &w.cte_tables) {
            let mut cte = cte.clone();
            match dml::dml_body(&cte.query) {
                Some(statement) => {
                    let inner = dml::with::merge_with_clauses(scope.as_ref(), cte.query.with.as_ref())?;
                    let columns = self.bind_dml(statement, inner.as_ref(), inferred).await?;
                    if columns.is_empty() {
                        continue;
                    }
                    // Binding only needs the columns, not the rows.
                    *cte.query = dml::with::returned_query(&columns, &[])?;
                }
                None => self.infer_query(scope.as_ref(), &cte.query, inferred).await,
            }
            if let Some(scope) = &mut scope {
                scope.cte_tables.push(cte);
            }
        }
        let scope = scope.filter(|s| !s.cte_tables.is_empty());
        match dml::dml_body(query) {
            Some(statement) => self.bind_dml(statement, scope.as_ref(), inferred).await,
            None => {
                let query = Query { with: scope, ..query.clone() };
                let plan = context::plan(self.state, locking::without_locks(Ast::Query(Box::new(query)))).await?;
                self.infer(&plan, inferred)?;
                columns_of(plan.schema().as_arrow())
            }
        }
    }

    /// Infers the types of those parameters of a query that the planner can determine. Errors are ignored here and
    /// reported at execution.
    async fn infer_query(&self, with: Option<&With>, query: &Query, inferred: &mut BTreeMap<usize, SqlType>) {
        let Ok(with) = dml::with::merge_with_clauses(with, query.with.as_ref()) else { return };
        let query = Query { with, ..query.clone() };
        let ast = locking::without_locks(Ast::Query(Box::new(query)));
        if !has_parameters(&ast) {
            return;
        }
        let mut candidate_types = BTreeMap::new();
        if let Ok(plan) = context::plan(self.state, ast).await
            && self.infer(&plan, &mut candidate_types).is_ok()
        {
            for (param_index, ty) in candidate_types {
                inferred.entry(param_index).or_insert(ty);
            }
        }
    }
}

pub(super) fn has_parameters(ast: &Ast) -> bool {
    syntax::any_expression(ast, |e| params::placeholder(e).is_some())
}

/// Casts every parameter to its type.
fn cast_parameters(ast: &mut Ast, types: &[SqlType]) -> Result<()> {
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
