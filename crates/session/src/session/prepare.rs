//! Statement preparation. A statement is bound once for all sessions that can share its plan, and rebound if the
//! catalog or the session's identity changes.
//!
//! Invariants:
//! - A client that has received a result description gets those columns or an error.
//! - The literals of a prepared statement keep their values, whatever the settings and the time are later.

use super::block::TransactionBlock;
use super::bound::{Bound, Instance, Portal, Syntax, foreign_statement, parameter_types};
use super::cursor::Cursors;
use super::show;
use super::template::{self, Templated};
use crate::commands::{cluster, explain, utility};
use crate::shared::{CachedPattern, MAX_STATEMENT_BYTES, PlanKey};
use crate::statement::execute;
use crate::statement::named::PreparedSource;
use crate::{ddl, routines};
use atoll_model::{Catalog, Error, Result, SqlType};
use atoll_ports::session::{ParameterType, Parsed, Prepared, ResultColumn, TypeCodec};
use atoll_query::datums;
use atoll_query::read::ExplainOptions;
use atoll_query::row::{BindOptions, LiteralSettings, RowPlan};
use atoll_sql::algebra::RowIds;
use atoll_sql::bind::procedural;
use atoll_sql::syntax::redact_error;
use atoll_sql::syntax::tree::{Execute, Prepare, Statement};
use std::sync::Arc;

/// A statement that has been bound again.
pub(super) struct Rebound {
    pub(super) bound: Arc<Bound>,
    /// Present if an instance can no longer use its template. This statement has no parameters, and takes its place.
    pub(super) as_written: Option<Arc<Prepared>>,
}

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
    pub(super) fn cached(&self, statement: &Parsed, declared: &[Option<ParameterType>]) -> Option<Arc<Prepared>> {
        let cached = |sql: &Arc<str>, declared: &[Option<ParameterType>]| {
            self.block.shared().plans.get(&self.key(sql, declared)?)
        };
        if self.block.current.is_failed() || statement.tree.downcast_ref().is_some_and(|tree| !Syntax::is_dml(tree)) {
            return None;
        }
        let templated = statement.tree.downcast_ref::<Templated>().filter(|_| declared.is_empty());
        let instance = templated.and_then(|templated| {
            let pattern = templated.pattern.as_deref();
            if let Some(plan) = pattern.and_then(CachedPattern::last_plan).filter(|plan| self.is_current(plan)) {
                return templated.instance(&statement.sql, plan);
            }
            let plan = cached(&templated.template.sql, &templated.declared_types())?;
            if let Some(pattern) = pattern {
                pattern.set_last_plan(&plan);
            }
            templated.instance(&statement.sql, plan)
        });
        instance.or_else(|| cached(&statement.sql, declared))
    }

    /// Returns true if a statement was bound for this catalog and identity.
    fn is_current(&self, prepared: &Prepared) -> bool {
        prepared.plan.downcast_ref::<Bound>().is_some_and(|own| own.is_valid_for(&self.catalog, self.block.identity()))
    }

    /// Prepares a client's statement, as an instance of its template if possible.
    pub(super) fn prepare(&self, statement: Parsed, declared: &[Option<ParameterType>]) -> Result<Arc<Prepared>> {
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
        self.bind(statement.sql.clone(), syntax, declared).map_err(|error| redact_error(error, &statement.sql))
    }

    /// Executes PREPARE.
    pub(super) fn prepare_named(&self, prepare: &Prepare, portal: Portal<'_>) -> Result<()> {
        let Prepare { name, parameter_types: type_names, statement } = prepare;
        let definitions = self.block.shared().definitions(&self.catalog);
        let binder = ddl::Binder::new(
            &definitions,
            self.block.identity(),
            &portal.bound.syntax.text,
            &self.block.state.interrupt,
        );
        let declared = type_names.iter().map(|ty| ddl::parameter_type(&binder, ty).map(Some));
        let declared = declared.collect::<Result<Vec<_>>>()?;
        let syntax = Syntax { statement: Statement::Dml(statement.clone()), text: portal.bound.syntax.text.clone() };
        let prepared = self.bind(statement.to_string().into(), Arc::new(syntax), &declared)?;
        let source = PreparedSource {
            statement: Statement::Dml(statement.clone()),
            text: portal.bound.syntax.text.to_string(),
            parameters: parameter_types(&prepared),
        };
        self.block.state.statements.lock().insert(name, prepared, source, portal.prepared.sql.clone())
    }

    /// Binds the arguments of EXECUTE as a query with one row. Also returns the statement that they are for.
    pub(super) fn bind_arguments(
        &self,
        execute: &Execute,
        text: &str,
        declared_types: &[Option<ParameterType>],
    ) -> Result<(Arc<Prepared>, Arc<RowPlan>)> {
        let target = self.block.state.statements.lock().get(&execute.name)?;
        let types = parameter_types(&target);
        execute::check(execute, &Portal::new(&target, &[])?.bound.syntax.statement, types.len())?;
        let options = BindOptions { text, declared_types, ..BindOptions::default() };
        let definitions = self.block.shared().definitions(&self.catalog);
        let plan = RowPlan::arguments(&execute.arguments, &types, &definitions, self.block.identity(), options)?;
        Ok((target, Arc::new(plan)))
    }

    /// Returns the target of an EXECUTE, as it was written if it is an instance that can no longer use its template.
    pub(super) fn current_target(&self, target: Arc<Prepared>) -> Result<Arc<Prepared>> {
        let portal = Portal::new(&target, &[])?;
        if portal.instance.is_none() || portal.bound.is_valid_for(&self.catalog, self.block.identity()) {
            return Ok(target);
        }
        let as_written = self.rebind(portal)?.as_written;
        Ok(as_written.unwrap_or(target))
    }

    /// Returns what `outer` runs, given the `target` of its EXECUTE.
    pub(super) fn embed(&self, target: Arc<Prepared>, outer: Portal<'_>) -> Result<Arc<Prepared>> {
        let statement = &outer.bound.syntax.statement;
        if matches!(statement, Statement::Execute(_)) {
            return Ok(target);
        }
        let bound = Portal::new(&target, &[])?.bound;
        let Bound { syntax, plan, .. } = bound;
        let declared = plan.as_ref().map_or(&[][..], |plan| &plan.declared_types[..]);
        let is_explained =
            matches!(statement, Statement::Explain { statement, .. } if matches!(**statement, Statement::Execute(_)));
        let statement = execute::substitute(statement.clone(), &syntax.statement)?;
        let syntax = Arc::new(Syntax { statement, text: syntax.text.clone() });
        let sql = outer.prepared.sql.clone();
        // EXPLAIN shows the physical plan that EXECUTE would take from the cache.
        let Some(plan) = self.current_plan(bound).filter(|_| is_explained) else {
            let bound = self.bind_with_literals(sql, syntax, declared, bound.literals());
            return bound.map_err(Error::without_position);
        };
        let param_types = plan.parameter_types.clone();
        let param_codecs = parameter_codecs(&plan);
        let bound = Bound::new(syntax, Some(plan), self.block.identity().clone());
        let columns = self.result_columns(&bound).unwrap_or_default().into();
        Ok(Arc::new(Prepared { sql, param_types, param_codecs, columns, returns_rows: true, plan: Arc::new(bound) }))
    }

    /// Returns the plan with which a statement would run, unless it must first be bound again.
    fn current_plan(&self, bound: &Bound) -> Option<Arc<RowPlan>> {
        if bound.is_valid_for(&self.catalog, self.block.identity()) {
            return bound.dml_plan().cloned();
        }
        bound.replacement(&self.catalog, self.block.identity())?.dml_plan().cloned()
    }

    /// Rebinds a statement after the catalog or the session's identity has changed.
    ///
    /// # Errors
    /// SQLSTATE 0A000 if the names or types of the result columns have changed, unless the client accepts any.
    pub(super) fn rebind(&self, portal: Portal<'_>) -> Result<Rebound> {
        let Portal { prepared, bound, instance, .. } = portal;
        if let Some(replacement) = bound.replacement(&self.catalog, self.block.identity())
            && (instance.is_none() || template::takes_same_constants(bound, &replacement))
        {
            return Ok(Rebound { bound: replacement, as_written: None });
        }
        if let Some(instance) = instance {
            return self.rebind_instance(portal, instance);
        }
        // Text can stand for a type that clients cannot send, which must then be inferred again.
        let declare = |(index, ty): (usize, &SqlType)| match bound.plan.as_ref()? {
            plan if plan.is_sent_as_itself(index) => Some(ParameterType::Stored(ty.clone())),
            plan => plan.declared_types.get(index)?.clone(),
        };
        let declared: Vec<_> = prepared.param_types.iter().enumerate().map(declare).collect();
        // The tree may stem from another client's query string.
        let rebound = self
            .bind_with_literals(prepared.sql.clone(), bound.syntax.clone(), &declared, bound.literals())
            .map_err(Error::without_position)?;
        self.replace(portal, &rebound)
    }

    /// Unlike a client's parameter, a string constant does not keep its type: `'007'` must not stay the integer 7 if
    /// its column has become `text`.
    fn rebind_instance(&self, portal: Portal<'_>, instance: &Instance) -> Result<Rebound> {
        let Portal { prepared, bound, .. } = portal;
        let declared = bound.plan.as_ref().map_or(&[][..], |plan| &plan.declared_types[..]);
        let rebound = self.bind_with_literals(prepared.sql.clone(), bound.syntax.clone(), declared, bound.literals());
        if let Ok(rebound) = rebound
            && template::takes_same_constants(bound, Portal::new(&rebound, &[])?.bound)
        {
            return self.replace(portal, &rebound);
        }
        let now = bound.literals().and_then(|literals| literals.now);
        let literals = LiteralSettings { zone: bound.identity.zone.clone(), now };
        let syntax = Arc::new(template::parse_last(&instance.text)?);
        let as_written = self
            .bind_with_literals(instance.sql.clone(), syntax, &[], Some(&literals))
            .map_err(Error::without_position)?;
        self.compare_columns(prepared, &as_written)?;
        let bound = as_written.plan.clone().downcast().map_err(|_| foreign_statement())?;
        Ok(Rebound { bound, as_written: Some(as_written) })
    }

    /// Lets a statement run with a new binding of its text.
    fn replace(&self, portal: Portal<'_>, rebound: &Prepared) -> Result<Rebound> {
        let has_same_columns = self.compare_columns(portal.prepared, rebound)?;
        let replacement = rebound.plan.clone().downcast().map_err(|_| foreign_statement())?;
        // Other clients share the replacement, and do not compare its columns.
        if has_same_columns {
            portal.bound.set_replacement(&replacement);
        }
        Ok(Rebound { bound: replacement, as_written: None })
    }

    /// Returns true if a new binding has the same result columns. Otherwise it fails, unless the client accepts any.
    fn compare_columns(&self, prepared: &Prepared, rebound: &Prepared) -> Result<bool> {
        let type_of = |column: &ResultColumn| column.codec.as_ref().map_or(column.ty.pg_oid(), |codec| codec.oid());
        let describe = |column: &ResultColumn| (column.name.clone(), type_of(column));
        let has_same_columns = prepared.columns.iter().map(describe).eq(rebound.columns.iter().map(describe));
        if !has_same_columns && !self.block.accepts_any_columns {
            return Err(Error::unsupported("cached plan must not change result type")
                .routine("RevalidateCachedQuery")
                .hint("The tables have changed since the statement was prepared. Prepare it again."));
        }
        Ok(has_same_columns)
    }

    fn bind(&self, sql: Arc<str>, syntax: Arc<Syntax>, declared: &[Option<ParameterType>]) -> Result<Arc<Prepared>> {
        self.bind_with_literals(sql, syntax, declared, None)
    }

    /// Binds a statement. `literals` comes from the plan with which it was prepared, if it is bound again.
    fn bind_with_literals(
        &self,
        sql: Arc<str>,
        syntax: Arc<Syntax>,
        declared: &[Option<ParameterType>],
        literals: Option<&LiteralSettings>,
    ) -> Result<Arc<Prepared>> {
        let plans = &self.block.shared().plans;
        let earlier = literals.filter(|literals| !literals.are_current(&self.block.identity().zone));
        // An entry retains the whole query string.
        let is_cacheable = syntax.is_dml() && syntax.text.len() <= MAX_STATEMENT_BYTES;
        let key = if is_cacheable { self.key(&sql, declared).map(|key| key.with_literals(earlier)) } else { None };
        if let Some(prepared) = key.as_ref().and_then(|key| plans.get(key)) {
            return Ok(prepared);
        }
        let execute = execute::find(&syntax.statement);
        let plan = if execute.is_some() { None } else { self.plan(&syntax, declared, earlier)? };
        // A plan that has read the clock is of no use to later statements with the same text.
        let key = key.filter(|_| plan.as_ref().and_then(|plan| plan.earlier_literals()) == earlier);
        // The arguments of EXECUTE are bound here only for the types of their parameters.
        let parameterized = match execute {
            Some(execute) if sql.contains('$') => Some(self.bind_arguments(execute, &syntax.text, declared)?.1),
            _ => plan.clone(),
        };
        let sent_type = |declared: &Option<ParameterType>| match declared {
            Some(ParameterType::Stored(ty)) => ty.clone(),
            _ => SqlType::Text,
        };
        let (param_types, param_codecs) = match &parameterized {
            Some(plan) => (plan.parameter_types.clone(), parameter_codecs(plan)),
            None => (declared.iter().map(sent_type).collect(), vec![]),
        };
        let bound = Bound::new(syntax, plan, self.block.identity().clone());
        let columns = self.result_columns(&bound);
        let returns_rows = columns.is_some();
        let columns = columns.unwrap_or_default().into();
        let prepared =
            Arc::new(Prepared { sql, param_types, param_codecs, columns, returns_rows, plan: Arc::new(bound) });
        if let Some(key) = key {
            plans.insert(key, &self.catalog, &prepared);
        }
        Ok(prepared)
    }

    fn plan(
        &self,
        syntax: &Syntax,
        declared_types: &[Option<ParameterType>],
        earlier: Option<&LiteralSettings>,
    ) -> Result<Option<Arc<RowPlan>>> {
        let literals = Some(LiteralSettings {
            zone: earlier.map_or(&self.block.identity().zone, |earlier| &earlier.zone).clone(),
            now: earlier.and_then(|earlier| earlier.now).or_else(|| Some(self.block.transaction_start())),
        });
        let is_job = self.block.state.process_id < 0;
        let built_ins_only = is_job || matches!(syntax.statement, Statement::ShowCreate(_));
        let options =
            BindOptions { text: &syntax.text, declared_types, built_ins_only, literals, ..BindOptions::default() };
        let definitions = || self.block.shared().definitions(&self.catalog);
        let identity = self.block.identity();
        let planned = match &syntax.statement {
            Statement::Explain { statement, .. } if matches!(**statement, Statement::CreateTable(_)) => &**statement,
            statement => statement,
        };
        let plan = match (planned, utility::dml_of(planned)?) {
            (Statement::DeclareCursor(_), Some(dml)) => {
                RowPlan::bind(&dml, &definitions(), identity, BindOptions { row_ids: RowIds::Locked, ..options })?
            }
            (Statement::CreateTable(create), Some(dml)) => {
                let is_never_run = create.query.as_ref().is_some_and(|query| !query.with_data);
                RowPlan::bind(&dml, &definitions(), identity, BindOptions { is_never_run, ..options })?
            }
            (_, Some(dml)) => {
                RowPlan::bind(&dml, &definitions(), identity, BindOptions { inlines_functions: true, ..options })?
            }
            (Statement::ShowCreate(object), _) => {
                RowPlan::bind(&show::definition_query(object)?.into(), &definitions(), identity, options)?
            }
            (Statement::Call(call), _) => RowPlan::new(&definitions(), identity, options, &|context, declared| {
                procedural::procedure_call(context, call, declared)
            })?,
            _ => return Ok(None),
        };
        if let Statement::Explain { options, .. } = &syntax.statement
            && !plan.parameter_types.is_empty()
            && ExplainOptions::parse(options, false).is_ok_and(|options| options.generic_plan)
        {
            return Err(Error::unsupported("EXPLAIN option GENERIC_PLAN is not supported with parameters")
                .hint("Use PREPARE and EXPLAIN EXECUTE."));
        }
        Ok(Some(Arc::new(plan)))
    }

    /// Returns a statement's result columns, or `None` if it returns no rows.
    fn result_columns(&self, bound: &Bound) -> Option<Vec<ResultColumn>> {
        match &bound.syntax.statement {
            Statement::Explain { options, .. } => {
                // An invalid option is reported when the statement runs.
                let options = ExplainOptions::parse(options, self.block.settings().explains_internally());
                Some(explain::columns(&options.unwrap_or_default()))
            }
            Statement::Call(_) => {
                let procedure = bound.plan.as_ref()?.algebra.procedure.as_ref()?;
                procedure.routine.result.row.as_deref().map(routines::client_columns)
            }
            Statement::Show(name) => Some(show::columns(name.as_deref())),
            Statement::Fetch { cursor, .. } => self.cursors.columns(cursor),
            Statement::Execute(execute) => {
                let target = self.block.state.statements.lock().get(&execute.name).ok()?;
                target.returns_rows.then(|| target.columns.to_vec())
            }
            Statement::UndoTransaction { .. } => Some(crate::commands::undo::columns()),
            Statement::ClusterOperation(operation) => Some(cluster::columns(operation)).filter(|list| !list.is_empty()),
            _ => bound.dml_plan().filter(|plan| plan.returns_rows()).map(|plan| plan.columns.to_vec()),
        }
    }

    fn key(&self, sql: &Arc<str>, declared: &[Option<ParameterType>]) -> Option<PlanKey> {
        if !Arc::ptr_eq(&self.catalog, &self.block.state.committed_catalog()) {
            return None;
        }
        let shared = self.block.shared();
        shared.plans.key(&self.catalog, &shared.cluster.catalog(), self.block.identity(), sql, declared)
    }
}

fn parameter_codecs(plan: &RowPlan) -> Vec<(usize, Arc<dyn TypeCodec>)> {
    let carried = plan.algebra.parameters.iter().enumerate().filter(|(index, _)| !plan.is_sent_as_itself(*index));
    carried.filter_map(|(index, ty)| Some((index, datums::codec(ty)?))).collect()
}
