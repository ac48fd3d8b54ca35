//! Binds statements for the planner: chooses their kind, and infers their parameter types and result columns.

use super::bound::{Bound, Kind, cast_parameters, columns_of, has_parameters, max_parameter_number};
use super::optimized::OptimizedQuery;
use super::{context, describe, locking, volatile_ctes};
use crate::dml::{self, params};
use crate::keyed;
use crate::pg::parse::Statement;
use crate::privileges::Identity;
use crate::read::{self, Engine};
use crate::syntax::{self, fold};
use atoll_model::{Catalog, Error, ErrorKind, Result, SqlType, Table};
use atoll_ports::session::ResultColumn;
use datafusion::execution::SessionState;
use datafusion::logical_expr::LogicalPlan;
use datafusion::sql::sqlparser::ast::{
    AssignmentTarget, Expr, FromTable, Insert, Query, SelectItem, SetExpr, Statement as Ast, TableFactor, TableObject,
    Visitor, With,
};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

/// Maximum number of parameters that the wire protocol can carry.
const MAX_PARAMETERS: usize = 65_535;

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
