//! Statement preparation. A statement is bound once for all sessions that can share its plan, and rebound if the
//! catalog or the session's role changes.
//!
//! Invariant: a client that has received a result description gets those columns or an error.

use super::binder::Binder;
use super::bound::{Bound, Kind};
use super::constants::Templated;
use super::routing::{Executor, Router};
use super::{SqlSession, plans};
use crate::pg::parse::{self, Statement};
use crate::read;
use crate::syntax::fold;
use atoll_model::{Catalog, Error, ErrorKind, MAX_SECOND_DIGITS, Result, SqlType};
use atoll_ports::cluster::Transaction;
use atoll_ports::session::{Parsed, Prepared, ResultColumn};
use datafusion::sql::sqlparser::ast::Statement as Ast;
use std::sync::Arc;

impl SqlSession {
    /// Prepares a client's statement, as an instance of its template if possible.
    pub(super) async fn prepare_statement(
        &mut self,
        statement: Parsed,
        declared: &[Option<SqlType>],
    ) -> Result<Arc<Prepared>> {
        let tree = match statement.tree.downcast::<Templated>() {
            Ok(templated) => {
                // An error is reported for the statement as it was written.
                let Parsed { sql, tree } = templated.template.clone();
                if declared.is_empty()
                    && !self.current.is_failed()
                    && let Ok(tree) = tree.downcast()
                    && let Ok(template) = self.bind(sql, tree, &templated.declared_types()).await
                    && let Some(instance) = templated.instance(&statement.sql, template)
                {
                    return Ok(instance);
                }
                parse::parse(&statement.sql)?.pop().map(|item| Arc::new(item.statement))
            }
            Err(tree) => tree.downcast::<Statement>().ok(),
        };
        let tree = tree.ok_or_else(|| Error::internal("statement was parsed by a different engine"))?;
        for name in crate::ddl::types_with_excess_precision(&tree) {
            self.notice(
                "WARNING",
                "22023",
                format!("{name} precision reduced to maximum allowed, {MAX_SECOND_DIGITS}"),
            );
        }
        if self.current.is_failed() && !super::bound::ends_transaction(&tree) {
            return Err(super::transaction::failed());
        }
        self.bind(statement.sql, tree, declared).await
    }

    pub(super) async fn bind(
        &mut self,
        sql: Arc<str>,
        statement: Arc<Statement>,
        declared: &[Option<SqlType>],
    ) -> Result<Arc<Prepared>> {
        self.bind_for(self.settings.executor(), sql, statement, declared).await
    }

    pub(super) async fn bind_for(
        &mut self,
        executor: Executor,
        sql: Arc<str>,
        statement: Arc<Statement>,
        declared: &[Option<SqlType>],
    ) -> Result<Arc<Prepared>> {
        let catalog = self.catalog();
        let key = self.plan_key(executor, &catalog, &sql, declared);
        if let Some(prepared) = key.as_ref().and_then(|k| self.engine.plans.get(k)) {
            return Ok(prepared);
        }
        let state = self.state(&catalog, false)?;
        let planner =
            Binder { engine: &self.engine.read_engine, state: &state, catalog: &catalog, identity: self.identity() };
        let offset = self.last_parsed.as_ref().filter(|(text, _)| Arc::ptr_eq(text, &sql)).map(|(_, offset)| *offset);
        let definitions = &self.engine.definitions(&catalog);
        let router = Router { planner, definitions, executor, offset };
        let (bound, columns) = router.bind(&sql, statement, declared).await?;
        if matches!(bound.kind, Kind::Dml) {
            // Type inference ignores planning errors. If planning was interrupted, the inferred types are incomplete
            // and must not be cached.
            read::check_planning().map_err(read::map_error)?;
        }
        let columns = self.session_result_columns(&bound.statement).unwrap_or(columns);
        let prepared = Arc::new(Prepared {
            sql,
            param_types: bound.param_types.to_vec(),
            oid_params: bound.oid_params.clone(),
            returns_rows: match &bound.kind {
                Kind::Rows(plan) => plan.returns_rows(),
                kind => !columns.is_empty() || matches!(kind, Kind::Query),
            },
            columns,
            plan: Arc::new(bound),
        });
        if let Some(key) = key {
            self.engine.plans.insert(key, &catalog, &prepared);
        }
        Ok(prepared)
    }

    /// Returns the result columns of EXECUTE and FETCH, which depend on session state.
    fn session_result_columns(&self, statement: &Statement) -> Option<Vec<ResultColumn>> {
        let Statement::Sql(ast) = statement else { return None };
        match ast.as_ref() {
            Ast::Execute { name: Some(name), .. } => {
                let name = name.0.last().and_then(|p| p.as_ident()).map(fold)?;
                self.sql_prepared.get(&name).map(|named| named.prepared.columns.clone())
            }
            Ast::Fetch { name, .. } => Some(self.cursor_columns(name)),
            _ => None,
        }
    }

    /// Rebinds a statement after the catalog or the session's role has changed.
    pub(super) async fn rebind(
        &mut self,
        txn: &Arc<dyn Transaction>,
        prepared: &Prepared,
        bound: &Bound,
    ) -> Result<Arc<Bound>> {
        let rebound = self.bind(prepared.sql.clone(), bound.statement.clone(), &declared_types(bound)).await?;
        check_result_types(prepared, rebound.columns.iter().map(|c| &c.ty))?;
        let bound = rebound
            .plan
            .clone()
            .downcast::<Bound>()
            .map_err(|_| Error::internal("statement was prepared by a different engine"))?;
        self.authorize(&bound, txn.catalog())?;
        Ok(bound)
    }

    /// Returns a statement's plan cache key, or `None` if it cannot be cached.
    pub(super) fn plan_key(
        &self,
        executor: Executor,
        catalog: &Arc<Catalog>,
        sql: &Arc<str>,
        declared: &[Option<SqlType>],
    ) -> Option<plans::Key> {
        self.engine.plans.key(catalog, &self.engine.cluster.catalog(), (self.identity(), executor), sql, declared)
    }
}

/// Checks that the result types match those described to the client.
///
/// # Errors
/// SQLSTATE 0A000 if they differ, as in PostgreSQL.
pub(super) fn check_result_types<'t>(
    prepared: &Prepared,
    types: impl ExactSizeIterator<Item = &'t SqlType>,
) -> Result<()> {
    let types_match = prepared.columns.len() == types.len()
        && prepared.columns.iter().zip(types).all(|(a, ty)| a.ty.pg_oid() == ty.pg_oid());
    if types_match {
        return Ok(());
    }
    Err(Error::new(ErrorKind::NotSupported, "cached plan must not change result type")
        .hint("The tables have changed since the statement was prepared. Prepare it again."))
}

fn declared_types(bound: &Bound) -> Vec<Option<SqlType>> {
    let declared = bound.param_types.iter().cloned().map(Some);
    match &bound.kind {
        // Text can stand for a type that clients cannot send, which must then be inferred again.
        Kind::Rows(plan) => declared.enumerate().map(|(at, ty)| ty.filter(|_| plan.is_sent_as_itself(at))).collect(),
        _ => declared.collect(),
    }
}
