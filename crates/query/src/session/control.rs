//! Statements that bypass the planner: transaction control, settings and prepared statements.

use super::bound::Bound;
use super::session_views::NamedStatement;
use super::set::apply_modes;
use super::settings::{self, Settings};
use super::{SqlSession, text_rows};
use crate::dml::params;
use crate::pg::AdvisoryCall;
use crate::pg::parse::Statement;
use crate::syntax::fold;
use atoll_model::{Error, ErrorKind, Result, SqlType, Value};
use atoll_ports::cluster::TableLock;
use atoll_ports::session::{Execution, ResultColumn};
use atoll_ports::site::BranchOptions;
use datafusion::sql::sqlparser::ast::{
    CloseCursor, DiscardObject, Expr, Ident, Lock, LockTableMode, Reset, Statement as Ast, TransactionMode,
};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of statements that one session can create with PREPARE.
const MAX_PREPARED_STATEMENTS: usize = 4096;

/// Returns true if this module executes the given sqlparser statement.
pub(crate) fn is_control(ast: &Ast) -> bool {
    matches!(
        ast,
        Ast::StartTransaction { .. }
            | Ast::Commit { .. }
            | Ast::Rollback { .. }
            | Ast::Savepoint { .. }
            | Ast::ReleaseSavepoint { .. }
            | Ast::Set(_)
            | Ast::Reset(_)
            | Ast::ShowVariable { .. }
            | Ast::Discard { .. }
            | Ast::Prepare { .. }
            | Ast::Execute { .. }
            | Ast::Deallocate { .. }
            | Ast::Declare { .. }
            | Ast::Fetch { .. }
            | Ast::Close { .. }
            | Ast::Lock(_)
            | Ast::LISTEN { .. }
            | Ast::UNLISTEN { .. }
            | Ast::NOTIFY { .. }
    )
}

/// Returns true if a control statement runs no other statement and does not block, except on a commit.
pub(super) fn is_short_control(statement: &Statement) -> bool {
    let Statement::Sql(ast) = statement else { return false };
    matches!(
        ast.as_ref(),
        Ast::StartTransaction { .. }
            | Ast::Commit { .. }
            | Ast::Rollback { .. }
            | Ast::Savepoint { .. }
            | Ast::ReleaseSavepoint { .. }
            | Ast::Set(_)
            | Ast::Reset(_)
            | Ast::ShowVariable { .. }
            | Ast::Discard { .. }
            | Ast::Deallocate { .. }
            | Ast::UNLISTEN { .. }
    )
}

/// Returns true if this module executes the given statement from Atoll's own grammar.
pub(crate) fn is_atoll_control(statement: &Statement) -> bool {
    matches!(
        statement,
        Statement::Vacuum { .. }
            | Statement::Analyze { .. }
            | Statement::Checkpoint
            | Statement::SetConstraints { .. }
            | Statement::CreateExtension
            | Statement::Verify { .. }
            | Statement::MoveFragment { .. }
            | Statement::CancelMove { .. }
            | Statement::Repair(_)
            | Statement::AddNode(_)
            | Statement::Splitting(_)
            | Statement::Rebalance(_)
    )
}

/// Returns the result columns of a control statement from Atoll's own grammar.
pub(crate) fn atoll_control_columns(statement: &Statement) -> Vec<ResultColumn> {
    match statement {
        Statement::Verify { .. } => super::verify::columns(),
        Statement::Splitting(statement) => super::splits::columns(statement),
        _ => vec![],
    }
}

/// Returns the result columns of SHOW.
pub(crate) fn show_columns(variable: &[Ident]) -> Vec<ResultColumn> {
    let text = |name: &str| ResultColumn::new(name, SqlType::Text);
    match setting_name(variable).as_str() {
        "all" => vec![text("name"), text("setting"), text("description")],
        name => vec![text(&Settings::display_name(name))],
    }
}

/// Returns the setting that SHOW refers to. Forms such as `SHOW TIME ZONE` use special names.
fn setting_name(variable: &[Ident]) -> String {
    let words: Vec<String> = variable.iter().map(|i| i.value.to_lowercase()).collect();
    match words.join(" ").as_str() {
        "transaction isolation level" => "transaction_isolation".into(),
        "time zone" => "TimeZone".into(),
        "session authorization" => "session_authorization".into(),
        _ => words.join("."),
    }
}

impl SqlSession {
    /// Checks that all named tables exist.
    ///
    /// # Errors
    /// `UndefinedTable` for the first missing table.
    fn check_tables_exist(&self, tables: &[String]) -> Result<()> {
        let catalog = self.catalog();
        match tables.iter().find(|name| !catalog.names.contains_key(*name)) {
            None => Ok(()),
            Some(name) => Err(Error::new(ErrorKind::UndefinedTable, format!("relation \"{name}\" does not exist"))),
        }
    }

    /// Runs a control statement.
    pub(super) async fn control(&mut self, bound: &Bound, sql: &Arc<str>, values: &[Value]) -> Result<Execution> {
        let done = |tag| Ok(Execution::Done { tag, rows: None });
        let ast = match bound.statement.as_ref() {
            Statement::Sql(ast) => ast.as_ref(),
            Statement::Verify { tables } => {
                self.check_not_failed()?;
                let catalog = self.catalog();
                return self.verify(tables.as_deref(), &catalog);
            }
            other if is_atoll_control(other) => {
                self.check_not_failed()?;
                // VACUUM, ANALYZE and CHECKPOINT are no-ops. The store collects old versions continuously, and every
                // commit updates the statistics and is durable.
                return match other {
                    Statement::Vacuum { tables, .. } => self.check_tables_exist(tables).and_then(|()| done("VACUUM")),
                    Statement::MoveFragment { .. } | Statement::CancelMove { .. } => self.move_fragment(other).await,
                    Statement::SetConstraints { names, deferred } => {
                        if !self.is_in_block() {
                            self.notice("WARNING", "25P01", "SET CONSTRAINTS can only be used in transaction blocks");
                            return done("SET CONSTRAINTS");
                        }
                        let txn = self.transaction()?;
                        txn.begin_statement().await?;
                        txn.set_constraints(names.as_deref(), *deferred).await?;
                        done("SET CONSTRAINTS")
                    }
                    Statement::Splitting(statement) => self.split(statement).await,
                    Statement::Repair(repair) => self.repair(repair).await,
                    Statement::AddNode(address) => self.add_node(address).await,
                    Statement::Rebalance(rebalance) => self.rebalance(*rebalance).await,
                    Statement::Analyze { tables } => self.check_tables_exist(tables).and_then(|()| done("ANALYZE")),
                    Statement::CreateExtension => done("CREATE EXTENSION"),
                    _ => done("CHECKPOINT"),
                };
            }
            _ => return Err(Error::internal("statement is not a control statement")),
        };
        if !matches!(ast, Ast::Commit { .. } | Ast::Rollback { .. }) {
            self.check_not_failed()?;
        }
        match ast {
            Ast::StartTransaction { modes, begin, .. } => {
                self.begin_block(modes)?;
                done(if *begin { "BEGIN" } else { "START TRANSACTION" })
            }
            Ast::Commit { chain, .. } => {
                self.warn_outside_block(*chain, "COMMIT")?;
                let options = self.block_options;
                // Materialize cursors first, because those declared WITH HOLD outlive the transaction.
                if !self.current.is_failed() {
                    self.materialize_cursors().await?;
                }
                self.apply_pending_settings();
                let committed = self.commit().await;
                self.after_transaction_end(matches!(committed, Ok(true))).await;
                let committed = committed?;
                self.chain(*chain, options);
                done(if committed { "COMMIT" } else { "ROLLBACK" })
            }
            Ast::Rollback { chain, savepoint: None } => {
                self.warn_outside_block(*chain, "ROLLBACK")?;
                let options = self.block_options;
                self.current.rollback();
                self.after_transaction_end(false).await;
                self.chain(*chain, options);
                done("ROLLBACK")
            }
            Ast::Rollback { savepoint: Some(name), .. } => {
                if !self.current.is_failed() {
                    self.materialize_cursors().await?;
                }
                let (savepoint_index, settings) = self.current.rollback_to(&fold(name))?;
                self.pending_settings.lock().clear();
                Arc::make_mut(&mut self.settings).restore(&settings);
                self.end_cursors_since(savepoint_index);
                self.advisory.rollback_to_savepoint(savepoint_index).await;
                done("ROLLBACK")
            }
            Ast::Savepoint { name } => {
                self.current.savepoint(fold(name), self.settings.clone())?;
                done("SAVEPOINT")
            }
            Ast::ReleaseSavepoint { name } => {
                self.current.release(&fold(name))?;
                done("RELEASE")
            }
            Ast::Set(set) => {
                self.settings_at_begin.get_or_insert_with(|| self.settings.clone());
                self.set(set)?;
                done("SET")
            }
            Ast::Reset(reset) => {
                self.settings_at_begin.get_or_insert_with(|| self.settings.clone());
                match &reset.reset {
                    Reset::ALL => Arc::make_mut(&mut self.settings).reset(),
                    Reset::ConfigurationParameter(name) if name.to_string().eq_ignore_ascii_case("role") => {
                        self.set_role(None, false)?;
                    }
                    Reset::ConfigurationParameter(name) => {
                        Arc::make_mut(&mut self.settings).set(&name.to_string(), None)?
                    }
                }
                done("RESET")
            }
            Ast::ShowVariable { variable } => self.show(variable),
            Ast::Discard { object_type } => {
                if self.current.is_explicit() && matches!(object_type, DiscardObject::ALL) {
                    return Err(Error::new(
                        ErrorKind::ActiveTransaction,
                        "DISCARD ALL cannot run inside a transaction block",
                    ));
                }
                match object_type {
                    DiscardObject::ALL => {
                        self.settings_at_begin.get_or_insert_with(|| self.settings.clone());
                        self.set_role(None, false)?;
                        self.advisory.call(AdvisoryCall::UnlockAll, 0, Duration::ZERO).await?;
                        Arc::make_mut(&mut self.settings).reset();
                        self.sql_prepared = Arc::default();
                        self.protocol_prepared = Arc::default();
                        self.cursors.clear();
                        *self.sequences.lock() = super::SequenceValues::default();
                        done("DISCARD ALL")
                    }
                    DiscardObject::SEQUENCES => {
                        *self.sequences.lock() = super::SequenceValues::default();
                        done("DISCARD SEQUENCES")
                    }
                    // Plans are invalidated automatically when the catalog changes, and there are no temporary tables.
                    DiscardObject::PLANS => done("DISCARD PLANS"),
                    DiscardObject::TEMP => done("DISCARD TEMP"),
                }
            }
            Ast::Prepare { name, data_types, statement } => {
                let name = fold(name);
                if self.sql_prepared.contains_key(&name) {
                    return Err(Error::new(
                        ErrorKind::DuplicatePrepared,
                        format!("prepared statement \"{name}\" already exists"),
                    ));
                }
                if self.sql_prepared.len() >= MAX_PREPARED_STATEMENTS {
                    return Err(Error::new(
                        ErrorKind::ProgramLimit,
                        format!("session cannot have more than {MAX_PREPARED_STATEMENTS} prepared statements"),
                    )
                    .hint("Use DEALLOCATE to remove statements that are no longer needed."));
                }
                let declared =
                    data_types.iter().map(|t| crate::ddl::sql_type(t).map(Some)).collect::<Result<Vec<_>>>()?;
                let inner = Arc::new(Statement::Sql(statement.clone()));
                let text = crate::pg::parse::inner_statement(sql).unwrap_or_else(|| statement.to_string());
                let prepared = self.bind(text.into(), inner, &declared).await?;
                Arc::make_mut(&mut self.sql_prepared).insert(name, NamedStatement::new(prepared, sql.clone()));
                done("PREPARE")
            }
            Ast::Execute { name: Some(name), parameters, .. } => {
                let name = name.0.last().and_then(|p| p.as_ident()).map(fold).unwrap_or_default();
                let Some(prepared) = self.sql_prepared.get(&name).map(|named| named.prepared.clone()) else {
                    return Err(Error::new(
                        ErrorKind::InvalidStatementName,
                        format!("prepared statement \"{name}\" does not exist"),
                    ));
                };
                let params = self.execute_params(&prepared.param_types, parameters, bound, values).await?;
                Box::pin(self.run(&prepared, params)).await
            }
            Ast::Deallocate { name, .. } => {
                if name.quote_style.is_none() && name.value.eq_ignore_ascii_case("all") {
                    self.sql_prepared = Arc::default();
                    self.protocol_prepared = Arc::default();
                    return done("DEALLOCATE ALL");
                }
                let name = fold(name);
                if Arc::make_mut(&mut self.sql_prepared).remove(&name).is_none() {
                    return Err(Error::new(
                        ErrorKind::InvalidStatementName,
                        format!("prepared statement \"{name}\" does not exist"),
                    ));
                }
                done("DEALLOCATE")
            }
            Ast::Declare { stmts } => self.declare(stmts, bound, sql, values).await,
            Ast::Fetch { name, direction, into: None, .. } => self.fetch(name, direction).await,
            Ast::Close { cursor } => match cursor {
                CloseCursor::All => self.close(None),
                CloseCursor::Specific { name } => self.close(Some(name)),
            },
            Ast::Lock(lock) => self.lock_tables(lock, bound).await,
            // A no-op, accepted because connection pools send it when a connection is returned.
            Ast::UNLISTEN { .. } => done("UNLISTEN"),
            other => Err(Error::unsupported(format!("{} is not supported", first_words(other)))
                .hint("Notifications between sessions are not supported.")),
        }
    }

    async fn execute_params(
        &mut self,
        types: &[SqlType],
        arguments: &[Expr],
        bound: &Bound,
        values: &[Value],
    ) -> Result<Vec<Value>> {
        if arguments.len() != types.len() {
            return Err(Error::new(
                ErrorKind::Syntax,
                format!(
                    "wrong number of parameters for prepared statement: expected {}, got {}",
                    types.len(),
                    arguments.len()
                ),
            ));
        }
        let mut params = Vec::with_capacity(arguments.len());
        for (expr, ty) in arguments.iter().zip(types) {
            let (from, value) = match params::plain_literal(expr) {
                Some(typed) => typed,
                None => {
                    // Reject subqueries, because privileges on their tables have not been checked.
                    crate::ddl::reject_subqueries(expr, "EXECUTE parameter")?;
                    let txn = self.transaction()?;
                    let cx = self.context(&txn, bound, values.to_vec())?;
                    let (mut from, mut rows) = cx.evaluate_constant(&expr.to_string(), 1).await?;
                    (from.pop().unwrap_or(SqlType::Text), rows.pop().and_then(|mut r| r.pop()).unwrap_or(Value::Null))
                }
            };
            params.push(crate::dml::assign::convert_parameter(value, &from, ty, &self.identity().zone)?);
        }
        Ok(params)
    }

    fn warn_outside_block(&mut self, chain: bool, command: &str) -> Result<()> {
        if !self.current.is_explicit() {
            if chain {
                return Err(Error::new(
                    ErrorKind::NoActiveTransaction,
                    format!("{command} AND CHAIN can only be used in transaction blocks"),
                ));
            }
            self.notice("WARNING", "25P01", "there is no transaction in progress");
        }
        Ok(())
    }

    /// Implements AND CHAIN: begins a new transaction block with the previous block's options.
    fn chain(&mut self, chain: bool, options: Option<BranchOptions>) {
        if chain {
            let options = options.unwrap_or_else(|| self.options());
            self.block_options = Some(options);
            self.settings_at_begin = Some(self.settings.clone());
            let cluster = self.engine.cluster.clone();
            self.current.begin_block(|| cluster.begin(options));
        }
    }

    /// Executes LOCK TABLE. Modes that do not conflict with writers take no lock, because reads need none and writes
    /// take their own.
    async fn lock_tables(&mut self, lock: &Lock, bound: &Bound) -> Result<Execution> {
        if !self.is_in_block() {
            return Err(Error::new(
                ErrorKind::NoActiveTransaction,
                "LOCK TABLE can only be used in transaction blocks",
            ));
        }
        if lock.nowait {
            return Err(Error::unsupported("LOCK TABLE ... NOWAIT is not supported")
                .hint("Use SET LOCAL lock_timeout before LOCK TABLE."));
        }
        let lock_kind = match lock.lock_mode {
            Some(LockTableMode::AccessShare | LockTableMode::RowShare) => None,
            Some(LockTableMode::RowExclusive) => Some(TableLock::Write),
            _ => Some(TableLock::Exclusive),
        };
        self.materialize_cursors().await?;
        let txn = self.transaction()?;
        txn.begin_statement().await?;
        self.authorize(bound, txn.catalog())?;
        for target in &lock.tables {
            let name = super::names::relation(&target.name)?;
            let catalog = txn.catalog();
            let table = match (catalog.table(&name), catalog.fragment(&name)) {
                (Some(table), _) | (_, Some((table, _))) => table,
                _ if catalog.names.contains_key(&name) => {
                    return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a table")));
                }
                _ => {
                    return Err(Error::new(ErrorKind::UndefinedTable, format!("relation \"{name}\" does not exist")));
                }
            };
            if let Some(lock_kind) = lock_kind {
                txn.lock_table(table, lock_kind).await?;
            }
        }
        Ok(Execution::Done { tag: "LOCK TABLE", rows: None })
    }

    fn begin_block(&mut self, modes: &[TransactionMode]) -> Result<()> {
        if self.current.is_explicit() {
            self.notice("WARNING", "25001", "there is already a transaction in progress");
            return Ok(());
        }
        let mut options = self.block_options.unwrap_or_else(|| self.options());
        apply_modes(&mut options, modes)?;
        self.settings_at_begin.get_or_insert_with(|| self.settings.clone());
        self.block_options = Some(options);
        let cluster = self.engine.cluster.clone();
        self.current.begin_block(|| cluster.begin(options));
        Ok(())
    }

    fn show(&mut self, variable: &[Ident]) -> Result<Execution> {
        self.apply_clock_changes();
        let name = setting_name(variable);
        let current_options = self.current.txn().map(|txn| txn.options());
        let options = current_options.or(self.block_options).unwrap_or_else(|| self.options());
        if name == "all" {
            let row = |(name, value): (&str, &str)| {
                let value = settings::mode(&options, name).unwrap_or(value);
                vec![Value::Text(name.into()), Value::Text(value.into()), Value::Text(String::new())]
            };
            let rows = self.settings.all().map(row).collect();
            return Ok(Execution::Rows { columns: show_columns(variable), rows, tag: "SHOW" });
        }
        let clock_value = super::leaderless::clock_setting(&name, &self.clock, &*self.engine.cluster);
        if let Some(value) = clock_value.or_else(|| settings::mode(&options, &name).map(str::to_owned)) {
            return Ok(text_rows(&name, vec![value], "SHOW"));
        }
        Ok(text_rows(&Settings::display_name(&name), vec![self.settings.get(&name)?.to_owned()], "SHOW"))
    }
}

fn first_words(ast: &Ast) -> String {
    ast.to_string().split_whitespace().take(2).collect::<Vec<_>>().join(" ")
}
