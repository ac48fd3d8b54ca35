//! Statement preparation. A statement is bound once for all sessions that can share its plan, and rebound if the
//! catalog or the session's identity changes.
//!
//! Invariant: a client that has received a result description gets those columns or an error.

use super::block::TransactionBlock;
use super::bound::{Bound, Portal, Syntax, foreign_statement};
use super::cursor::Cursors;
use super::template::Templated;
use super::{show, utility};
use crate::commands::cluster;
use crate::ddl;
use crate::shared::{MAX_STATEMENT_BYTES, PlanKey};
use atoll_model::{Catalog, Error, ErrorKind, Result, SqlType};
use atoll_ports::session::{Parsed, Prepared, ResultColumn};
use atoll_query::row::{BindOptions, RowPlan};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::tree::{CopyRelation, Dml, Execute, Prepare, Statement, TableSource};
use std::borrow::Cow;
use std::sync::Arc;

/// Prepares statements for a session.
pub(super) struct Preparer<'a> {
    pub(super) block: &'a TransactionBlock,
    pub(super) cursors: &'a Cursors,
    pub(super) catalog: Arc<Catalog>,
}

impl<'a> Preparer<'a> {
    pub(super) fn new(block: &'a TransactionBlock, cursors: &'a Cursors) -> Self {
        Preparer { block, cursors, catalog: block.catalog() }
    }

    /// Returns the result of [`Preparer::prepare`] if the plan cache has it.
    pub(super) fn cached(&self, statement: &Parsed, declared: &[Option<SqlType>]) -> Option<Arc<Prepared>> {
        let cached =
            |sql: &Arc<str>, declared: &[Option<SqlType>]| self.block.shared().plans.get(&self.key(sql, declared)?);
        if self.block.current.is_failed() || statement.tree.downcast_ref().is_some_and(|tree| !Syntax::is_dml(tree)) {
            return None;
        }
        let templated = statement.tree.downcast_ref::<Templated>().filter(|_| declared.is_empty());
        let instance = templated.and_then(|templated| {
            templated.instance(&statement.sql, cached(&templated.template.sql, &templated.declared_types())?)
        });
        instance.or_else(|| cached(&statement.sql, declared))
    }

    /// Prepares a client's statement, as an instance of its template if possible.
    pub(super) fn prepare(&self, statement: Parsed, declared: &[Option<SqlType>]) -> Result<Arc<Prepared>> {
        let syntax = match statement.tree.downcast::<Templated>() {
            Ok(templated) => {
                if declared.is_empty()
                    && let Ok(template) = self.prepare(templated.template.clone(), &templated.declared_types())
                    && let Some(instance) = templated.instance(&statement.sql, template)
                {
                    return Ok(instance);
                }
                // An error is reported for the statement as it was written.
                Arc::new(templated.original()?)
            }
            Err(tree) => tree.downcast().map_err(|_| foreign_statement())?,
        };
        self.block.check_allows(&syntax.statement)?;
        self.bind(statement.sql, syntax, declared)
    }

    /// Executes PREPARE.
    pub(super) fn prepare_named(&self, prepare: &Prepare, portal: Portal<'_>) -> Result<()> {
        let Prepare { name, parameter_types, statement } = prepare;
        let declared = parameter_types.iter().map(|ty| ddl::sql_type(ty).map(Some)).collect::<Result<Vec<_>>>()?;
        let syntax = Syntax { statement: Statement::Dml(statement.clone()), text: portal.bound.syntax.text.clone() };
        let prepared = self.bind(statement.to_string().into(), Arc::new(syntax), &declared)?;
        self.block.state.statements.lock().insert(name, prepared, portal.prepared.sql.clone())
    }

    /// Binds the arguments of EXECUTE as a query with one row. Also returns the statement that they are for.
    pub(super) fn bind_arguments(
        &self,
        execute: &Execute,
        text: &str,
        declared_types: &[Option<SqlType>],
    ) -> Result<(Arc<Prepared>, Arc<RowPlan>)> {
        let target = self.block.state.statements.lock().get(&execute.name)?;
        let types = &Portal::new(&target, &[])?.bound.plan.as_ref().ok_or_else(foreign_statement)?.algebra.parameters;
        let (expected, given) = (types.len(), execute.arguments.len());
        if expected != given {
            let message =
                format!("wrong number of parameters for prepared statement: expected {expected}, got {given}");
            return Err(Error::new(ErrorKind::Syntax, message));
        }
        let options = BindOptions { text, declared_types, ..BindOptions::default() };
        let definitions = self.block.shared().definitions(&self.catalog);
        let plan = RowPlan::arguments(&execute.arguments, types, &definitions, self.block.identity(), options)?;
        Ok((target, Arc::new(plan)))
    }

    /// Rebinds a statement after the catalog or the session's identity has changed.
    ///
    /// # Errors
    /// SQLSTATE 0A000 if the result types have changed, as in PostgreSQL.
    pub(super) fn rebind(&self, Portal { prepared, bound, .. }: Portal<'_>) -> Result<Arc<Bound>> {
        if let Some(replacement) = bound.replacement(&self.catalog, self.block.identity()) {
            return Ok(replacement);
        }
        // Text can stand for a type that clients cannot send, which must then be inferred again.
        let is_exact = |index| bound.plan.as_ref().is_some_and(|plan| plan.is_sent_as_itself(index));
        let types = prepared.param_types.iter().enumerate();
        let declared: Vec<_> = types.map(|(index, ty)| is_exact(index).then(|| ty.clone())).collect();
        // The tree may stem from another client's query string.
        let rebound =
            self.bind(prepared.sql.clone(), bound.syntax.clone(), &declared).map_err(Error::without_position)?;
        let type_of = |column: &ResultColumn| column.ty.pg_oid();
        if !prepared.columns.iter().map(type_of).eq(rebound.columns.iter().map(type_of)) {
            return Err(Error::unsupported("cached plan must not change result type")
                .hint("The tables have changed since the statement was prepared. Prepare it again."));
        }
        let replacement = rebound.plan.clone().downcast().map_err(|_| foreign_statement())?;
        bound.set_replacement(&replacement);
        Ok(replacement)
    }

    fn bind(&self, sql: Arc<str>, syntax: Arc<Syntax>, declared: &[Option<SqlType>]) -> Result<Arc<Prepared>> {
        let plans = &self.block.shared().plans;
        // An entry retains the whole query string.
        let is_cacheable = syntax.is_dml() && syntax.text.len() <= MAX_STATEMENT_BYTES;
        let key = if is_cacheable { self.key(&sql, declared) } else { None };
        if let Some(prepared) = key.as_ref().and_then(|key| plans.get(key)) {
            return Ok(prepared);
        }
        let plan = self.plan(&syntax, declared)?;
        // The arguments of EXECUTE are bound here only for the types of their parameters.
        let parameterized = match &syntax.statement {
            Statement::Execute(execute) if sql.contains('$') => {
                Some(self.bind_arguments(execute, &syntax.text, declared)?.1)
            }
            _ => plan.clone(),
        };
        let (param_types, oid_params) = match &parameterized {
            Some(plan) => (plan.parameter_types.clone(), oid_array_parameters(plan)),
            None => (declared.iter().map(|ty| ty.clone().unwrap_or(SqlType::Text)).collect(), vec![]),
        };
        let bound = Bound::new(syntax, plan, self.block.identity().clone());
        let columns = self.result_columns(&bound);
        let (returns_rows, columns) = (columns.is_some(), columns.unwrap_or_default());
        let prepared =
            Arc::new(Prepared { sql, param_types, oid_params, columns, returns_rows, plan: Arc::new(bound) });
        if let Some(key) = key {
            plans.insert(key, &self.catalog, &prepared);
        }
        Ok(prepared)
    }

    fn plan(&self, syntax: &Syntax, declared_types: &[Option<SqlType>]) -> Result<Option<Arc<RowPlan>>> {
        let Some(dml) = dml_of(&syntax.statement)? else { return Ok(None) };
        let options = BindOptions { text: &syntax.text, declared_types, ..BindOptions::default() };
        let definitions = self.block.shared().definitions(&self.catalog);
        Ok(Some(Arc::new(RowPlan::bind(&dml, &definitions, self.block.identity(), options)?)))
    }

    /// Returns a statement's result columns, or `None` if it returns no rows.
    fn result_columns(&self, bound: &Bound) -> Option<Vec<ResultColumn>> {
        match &bound.syntax.statement {
            Statement::Explain { .. } => Some(utility::explain_columns()),
            Statement::Show(name) => Some(show::columns(name.as_deref())),
            Statement::Fetch { cursor, .. } => self.cursors.columns(cursor),
            Statement::Execute(execute) => {
                let target = self.block.state.statements.lock().get(&execute.name).ok()?;
                target.returns_rows.then(|| target.columns.clone())
            }
            Statement::ClusterOperation(operation) => Some(cluster::columns(operation)).filter(|list| !list.is_empty()),
            _ => bound.dml_plan().filter(|plan| plan.returns_rows()).map(|plan| plan.columns.clone()),
        }
    }

    fn key(&self, sql: &Arc<str>, declared: &[Option<SqlType>]) -> Option<PlanKey> {
        let shared = self.block.shared();
        shared.plans.key(&self.catalog, &shared.cluster.catalog(), self.block.identity(), sql, declared)
    }
}

/// Returns the query or change that a statement runs, if any.
fn dml_of(statement: &Statement) -> Result<Option<Cow<'_, Dml>>> {
    let query = match statement {
        Statement::Dml(dml) => return Ok(Some(Cow::Borrowed(dml))),
        Statement::Copy(copy) if let CopyRelation::Query(dml) = &copy.relation => return Ok(Some(Cow::Borrowed(dml))),
        Statement::Explain { statement, .. } => {
            let command = match &**statement {
                Statement::Dml(_) => return dml_of(statement),
                Statement::Execute(_) => "EXECUTE",
                Statement::DeclareCursor(_) => "DECLARE",
                Statement::RefreshMaterializedView { .. } => "REFRESH",
                _ => "CREATE",
            };
            return Err(Error::unsupported(format!("EXPLAIN {command} is not supported")));
        }
        Statement::ShowCreate(object) => Box::new(show::definition_query(object)?),
        Statement::DeclareCursor(declare) => Box::new(declare.query.clone()),
        Statement::CreateTable(create) if let Some(query) = &create.query => match &query.source {
            TableSource::Query(query) => query.clone(),
            TableSource::Execute(_) => return Err(Error::unsupported("CREATE TABLE AS EXECUTE is not supported")),
        },
        _ => return Ok(None),
    };
    Ok(Some(Cow::Owned(Dml::Query(query))))
}

/// Returns the indexes of the parameters of type `oid[]`, with which drivers look up types.
fn oid_array_parameters(plan: &RowPlan) -> Vec<usize> {
    let types = &plan.algebra.parameters;
    (0..types.len()).filter(|index| types[*index].id.element() == Some(TypeId::OID)).collect()
}
