//! Execution of DDL and EXPLAIN.

use super::bound::Bound;
use super::context::{self, StatementContext};
use super::materialized::populate_table;
use super::{SqlSession, locking, text_rows};
use crate::ddl::{self, DdlStep};
use crate::dml;
use crate::pg::parse::{Statement, TableKind};
use crate::privileges::{self, Identity};
use crate::read;
use crate::syntax::fold;
use atoll_model::{BOOTSTRAP_ROLE, Catalog, CatalogCommand, Error, ErrorKind, Result, Value};
use atoll_ports::cluster::Transaction;
use atoll_ports::session::Execution;
use atoll_ports::site::Isolation;
use datafusion::sql::sqlparser::ast::{CreateView, Query, SetExpr, Statement as Ast, TableObject};
use std::sync::Arc;

impl SqlSession {
    pub(super) async fn run_ddl(
        &mut self,
        txn: &Arc<dyn Transaction>,
        bound: &Arc<Bound>,
        values: Vec<Value>,
    ) -> Result<Execution> {
        let cx = self.context(txn, bound, values)?;
        let auth = self.authorization_context(txn.catalog());
        privileges::check_before_binding(&bound.statement, auth.current(), &self.identity().current_user)?;
        if let Statement::Sql(ast) = bound.statement.as_ref()
            && let Ast::CreateView(create) = ast.as_ref()
        {
            check_view(&cx, create).await?;
        }
        if let Statement::CreateEndpoint(endpoint) = bound.statement.as_ref() {
            self.check_endpoint(&endpoint.definition()?).await?;
        }
        if let Statement::Refresh { name, with_data } = bound.statement.as_ref() {
            return self.refresh(&cx, bound, name, *with_data).await;
        }
        let is_consumer_ddl =
            matches!(bound.statement.as_ref(), Statement::CreateConsumer(_) | Statement::AlterConsumer { .. });
        if is_consumer_ddl && txn.options().isolation != Isolation::ReadCommitted {
            // Events committed after the transaction's snapshot would be missed.
            return Err(Error::new(
                ErrorKind::ActiveTransaction,
                "consumers can only be created or altered at isolation level READ COMMITTED",
            ));
        }
        if let Statement::CreateConsumer(consumer) = bound.statement.as_ref() {
            self.check_consumer(&consumer.definition()?).await?;
        }
        if let Statement::CreateTable(create) = bound.statement.as_ref()
            && let Some(query) = &create.query
        {
            return self.create_table_as(&cx, create, query).await;
        }
        // Binding evaluates defaults such as `now()` to validate them, so they need access to the session.
        let state = cx.engine.with_session_access(&cx.state, cx.session_view.clone());
        if let Statement::ImportSchema { schema, tables, site } = bound.statement.as_ref() {
            let catalog = txn.catalog();
            let site = catalog
                .site(site)
                .ok_or_else(|| Error::new(ErrorKind::UndefinedObject, format!("site \"{site}\" does not exist")))?;
            let external_tables = cx.cluster.sites().site_tables(site.id, schema).await?;
            let binder = ddl::Binder { catalog: &catalog, state: &state };
            let definition = binder.import_schema(site, schema, tables, &external_tables)?;
            let tag = definition.tag;
            self.execute_ddl_steps(txn, bound, definition).await?;
            return Ok(Execution::Done { tag, rows: None });
        }
        let definition = match privileges::bind(&bound.statement, &txn.catalog(), self.identity())? {
            Some(definition) => definition,
            None => ddl::bind(&bound.statement, &txn.catalog(), &state)?
                .ok_or_else(|| Error::unsupported(format!("{} is not supported", first_words(&bound.statement))))?,
        };
        let tag = definition.tag;
        self.execute_ddl_steps(txn, bound, definition).await?;
        Ok(Execution::Done { tag, rows: None })
    }

    /// Executes the steps of a DDL statement. Each step sees the catalog that the previous ones produced.
    async fn execute_ddl_steps(
        &mut self,
        txn: &Arc<dyn Transaction>,
        bound: &Bound,
        definition: ddl::BoundDdl,
    ) -> Result<()> {
        let identity = self.identity().clone();
        let checked_catalog = txn.catalog();
        privileges::check_steps(&definition.steps, &checked_catalog, &identity)?;
        // Some DDL statements have no catalog command, but must still be checked against the latest catalog.
        self.recheck_privileges(&definition.steps, &checked_catalog, &identity)?;
        let commands: Vec<DdlStep> =
            definition.steps.iter().filter(|s| matches!(s, DdlStep::Apply(_))).cloned().collect();
        let mut first = true;
        self.notices.extend(definition.notices);
        for step in definition.steps {
            match step {
                DdlStep::Apply(command) => {
                    apply_as_owner(txn, command.clone(), &identity.current_user).await?;
                    if std::mem::take(&mut first) {
                        self.recheck_privileges(&commands, &checked_catalog, &identity)?;
                    }
                    self.engine.external.prepare(&txn.catalog(), &command).await?;
                    // Send the notice only for CREATE TABLE, because ALTER TABLE also creates a table when it rewrites
                    // one.
                    if definition.tag == "CREATE TABLE" {
                        self.notice_unreplicated(&txn.catalog(), &command);
                    }
                }
                DdlStep::Check { locked_tables, sql, error } => {
                    let catalog = txn.catalog();
                    let locked_tables: Vec<_> =
                        locked_tables.iter().filter_map(|name| catalog.table(name).cloned()).collect();
                    txn.lock_definitions(&locked_tables).await?;
                    let cx = self.context(txn, bound, vec![])?;
                    if !cx.query_rows(&sql).await?.1.is_empty() {
                        return Err(error);
                    }
                }
                DdlStep::Run(sql) => {
                    let cx = self.context(txn, bound, vec![])?;
                    dml::run(&cx, &crate::session::sql::parse_one(&sql)?).await?;
                }
                DdlStep::Restart { sequence, value } => {
                    let catalog = txn.catalog();
                    let id = catalog.sequence(&sequence).map(|s| s.id).ok_or_else(|| {
                        Error::new(ErrorKind::UndefinedTable, format!("relation \"{sequence}\" does not exist"))
                    })?;
                    self.engine.cluster.sequences().set_sequence(id, value, false).await?;
                    // RESTART gives the sequence a new ID. Carry its `currval` over to that ID, because a restart must
                    // not change `currval`.
                    let mut values = self.sequences.lock();
                    let current =
                        checked_catalog.sequence(&sequence).and_then(|old| values.by_sequence.get(&old.id).copied());
                    values.by_sequence.extend(current.map(|current| (id, current)));
                }
            }
        }
        for warning in txn.catalog().newly_disabled_endpoints(&checked_catalog) {
            self.notice("WARNING", "01000", warning);
        }
        Ok(())
    }

    /// Rechecks privileges if the catalog has changed since `checked_catalog`. The first command acquires the catalog
    /// lock, and may have waited for other DDL that changed the privileges.
    fn recheck_privileges(&self, steps: &[DdlStep], checked_catalog: &Arc<Catalog>, identity: &Identity) -> Result<()> {
        let latest_catalog = self.engine.cluster.catalog();
        if latest_catalog.version <= checked_catalog.version {
            Ok(())
        } else {
            privileges::check_steps(steps, &latest_catalog, identity)
        }
    }

    async fn create_table_as(
        &mut self,
        cx: &StatementContext,
        create: &crate::pg::parse::CreateTable,
        query: &Query,
    ) -> Result<Execution> {
        if cx.txn.catalog().names.contains_key(&create.name) {
            if create.if_not_exists {
                self.notice("NOTICE", "42P07", format!("relation \"{}\" already exists, skipping", create.name));
                return Ok(Execution::Done { tag: "CREATE TABLE AS", rows: None });
            }
            return Err(Error::new(ErrorKind::DuplicateTable, format!("relation \"{}\" already exists", create.name)));
        }
        let plan = context::plan(&cx.state, crate::session::sql::parse_one(&query.to_string())?).await?;
        // Optimize first, because the types of a UNION's branches are only unified during optimization.
        let plan = cx.engine.optimize(&cx.state, &plan)?;
        let mut columns = ddl::columns_from_schema(plan.schema().as_arrow(), &create.column_names)?;
        if create.kind == TableKind::Materialized {
            super::materialized::widen_numeric_scales(&mut columns, plan.schema().as_arrow());
        }
        let catalog = cx.txn.catalog();
        let binder = ddl::Binder { catalog: &catalog, state: &cx.state };
        let definition = binder.create_table(create, Some(columns))?;
        let tag = if create.kind == TableKind::Plain { "CREATE TABLE AS" } else { definition.tag };
        privileges::check_steps(&definition.steps, &catalog, self.identity())?;
        let identity = self.identity().clone();
        for step in &definition.steps {
            if let DdlStep::Apply(command) = step {
                apply_as_owner(&cx.txn, command.clone(), &identity.current_user).await?;
                self.recheck_privileges(&definition.steps, &catalog, &identity)?;
                self.notice_unreplicated(&cx.txn.catalog(), command);
            }
        }
        if create.no_data {
            return Ok(Execution::Done { tag, rows: None });
        }
        let query_result = cx.query_rows(&query.to_string()).await?;
        let rows = populate_table(cx, &create.name, query_result).await?;
        Ok(Execution::Done { tag: "SELECT", rows: Some(rows) })
    }

    pub(super) async fn explain(
        &mut self,
        txn: &Arc<dyn Transaction>,
        bound: &Arc<Bound>,
        values: Vec<Value>,
    ) -> Result<Execution> {
        let cx = self.context(txn, bound, values)?;
        let Statement::Sql(ast) = bound.statement.as_ref() else {
            return Err(Error::internal("statement is not EXPLAIN"));
        };
        let Ast::Explain { statement, analyze, verbose, format, options, .. } = ast.as_ref() else {
            return Err(Error::internal("statement is not EXPLAIN"));
        };
        let mut inner = statement.as_ref().clone();
        dml::params::substitute(&mut inner, &cx.param_types, &cx.params)?;
        let options = read::ExplainOptions::parse(*analyze, *verbose, format.as_ref(), options.as_deref())?;
        if !matches!(&inner, Ast::Query(query) if !dml::changes_rows(query)) {
            return self.explain_dml(&cx, inner, &options).await;
        }
        let inner = locking::without_locks(inner);
        let plan = context::plan(&cx.state, inner).await?;
        let lines = cx.engine.explain(&cx.execution_state(&cx.state, &plan), &plan, txn.clone(), &options).await?;
        Ok(text_rows("QUERY PLAN", lines, "EXPLAIN"))
    }
}

impl SqlSession {
    /// Explains a DML statement: its operation, and the query that finds or produces the rows.
    async fn explain_dml(
        &mut self,
        cx: &StatementContext,
        statement: Ast,
        options: &read::ExplainOptions,
    ) -> Result<Execution> {
        if options.analyze || options.json {
            return Err(Error::unsupported(
                "EXPLAIN with ANALYZE or FORMAT JSON is not supported for data-modifying statements",
            )
            .hint("Use EXPLAIN on a SELECT that finds the same rows."));
        }
        let (with, statement) = match statement {
            Ast::Query(query) => match dml::dml_body(&query) {
                Some(statement)
                    if !query.with.iter().flat_map(|w| &w.cte_tables).any(|c| dml::changes_rows(&c.query)) =>
                {
                    (query.with.clone(), statement.clone())
                }
                _ => {
                    return Err(Error::unsupported("EXPLAIN is not supported for data-modifying statements in WITH"));
                }
            },
            other => (None, other),
        };
        let catalog = cx.txn.catalog();
        let (head, query) = match &statement {
            Ast::Insert(insert) => {
                let TableObject::TableName(name) = &insert.table else {
                    return Err(Error::unsupported("INSERT into something other than a table is not supported"));
                };
                let head = format!("Insert on {}", dml::target_table(&catalog, name)?.name);
                match &insert.source {
                    Some(source) => match source.body.as_ref() {
                        SetExpr::Values(values) if with.is_none() => {
                            let count = values.rows.len();
                            let lines =
                                vec![head, format!("  Values ({count} row{})", if count == 1 { "" } else { "s" })];
                            return Ok(text_rows("QUERY PLAN", lines, "EXPLAIN"));
                        }
                        _ => {
                            let mut query = source.as_ref().clone();
                            query.with = dml::with::merge_with_clauses(with.as_ref(), query.with.as_ref())?;
                            (head, query.to_string())
                        }
                    },
                    None => return Ok(text_rows("QUERY PLAN", vec![head, "  Values (1 row)".into()], "EXPLAIN")),
                }
            }
            other => {
                let operation = if matches!(other, Ast::Update(_)) { "Update" } else { "Delete" };
                let (sql, table) = dml::target_query_sql(&catalog, other, with.as_ref())?.ok_or_else(|| {
                    Error::unsupported(format!(
                        "EXPLAIN {} is not supported",
                        first_words(&Statement::Sql(Box::new(other.clone())))
                    ))
                })?;
                (format!("{operation} on {table}"), sql)
            }
        };
        let ast = locking::without_locks(crate::session::sql::parse_one(&query)?);
        // The generated query that selects the target rows references hidden columns. An INSERT's source query must not
        // see them.
        let state = if matches!(statement, Ast::Insert(_)) { &cx.state } else { &cx.state_with_hidden_columns };
        let plan = context::plan(state, ast).await?;
        let lines = cx.engine.explain(&cx.execution_state(state, &plan), &plan, cx.txn.clone(), options).await?;
        let lines = std::iter::once(head).chain(lines.into_iter().map(|l| format!("  {l}"))).collect();
        Ok(text_rows("QUERY PLAN", lines, "EXPLAIN"))
    }
}

/// Applies an authorized catalog command, and makes `owner` the owner of the objects that it creates.
pub(super) async fn apply_as_owner(txn: &Arc<dyn Transaction>, command: CatalogCommand, owner: &str) -> Result<()> {
    let created = match &command {
        CatalogCommand::CreateTable(new) => vec![new.name.clone()],
        CatalogCommand::CreateTopic { table, .. } | CatalogCommand::CreateMaterialized { table, .. } => {
            vec![table.name.clone()]
        }
        CatalogCommand::CreateSequence(new) => vec![new.name.clone()],
        // A replaced object keeps its owner.
        CatalogCommand::CreateView { name, .. } if txn.catalog().view(name).is_none() => vec![name.clone()],
        CatalogCommand::CreateEndpoint { definition, .. } if txn.catalog().endpoint(&definition.name()).is_none() => {
            vec![definition.name()]
        }
        CatalogCommand::CreateConsumer { definition, .. } if txn.catalog().consumer(&definition.name).is_none() => {
            vec![definition.queue_table_name(), definition.dead_letter_table_name()]
        }
        _ => vec![],
    };
    txn.apply(command).await?;
    if owner != BOOTSTRAP_ROLE {
        for relation in created {
            txn.apply(CatalogCommand::SetOwner { relation, owner: owner.into() }).await?;
        }
    }
    Ok(())
}

/// Validates a view's query, and its compatibility with the view that it replaces.
async fn check_view(cx: &StatementContext, create: &CreateView) -> Result<()> {
    let ast = Ast::Query(create.query.clone());
    if locking::has_locking_clause(&ast) {
        return Err(Error::unsupported("FOR UPDATE in a view is not supported"));
    }
    let plan = context::plan(&cx.state, ast).await?;
    if !plan.get_parameter_names().map_err(read::map_error)?.is_empty() {
        return Err(Error::new(ErrorKind::UndefinedParameter, "views cannot have parameters"));
    }
    crate::pg::zones::check_definitions(&plan, cx.zone())?;
    let mut columns = super::bound::columns_of(plan.schema().as_arrow())?;
    if create.columns.len() > columns.len() {
        return Err(Error::new(ErrorKind::Syntax, "CREATE VIEW specifies more column names than columns"));
    }
    for (column, name) in columns.iter_mut().zip(&create.columns) {
        column.name = fold(&name.name);
    }
    for (position, column) in columns.iter().enumerate() {
        if columns[..position].iter().any(|c| c.name == column.name) {
            return Err(Error::new(
                ErrorKind::DuplicateColumn,
                format!("column \"{}\" specified more than once", column.name),
            ));
        }
    }
    let name = super::names::relation(&create.name)?;
    if !create.or_replace || cx.txn.catalog().view(&name).is_none() {
        return Ok(());
    }
    let old = crate::session::sql::parse_one(&format!("SELECT * FROM {}", dml::quote(&name)))?;
    let old = super::bound::columns_of(context::plan(&cx.state, old).await?.schema().as_arrow())?;
    let reject = |message: String| Err(Error::new(ErrorKind::InvalidTableDefinition, message));
    if old.len() > columns.len() {
        return reject("cannot drop columns from view".into());
    }
    for (old, new) in old.iter().zip(&columns) {
        if old.name != new.name {
            return reject(format!("cannot change name of view column \"{}\" to \"{}\"", old.name, new.name));
        }
        if old.ty != new.ty {
            return reject(format!(
                "cannot change data type of view column \"{}\" from {} to {}",
                old.name, old.ty, new.ty
            ));
        }
    }
    Ok(())
}

fn first_words(statement: &Statement) -> String {
    match statement {
        Statement::Sql(ast) => {
            let count = if matches!(**ast, Ast::ShowCreate { .. }) { 3 } else { 2 };
            ast.to_string().split_whitespace().take(count).collect::<Vec<_>>().join(" ")
        }
        other => format!("{other:?}"),
    }
}
