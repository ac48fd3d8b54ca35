//! Follows a statement from its beginning to its outcome.
//!
//! Invariant: if the log cannot be written, a statement that needs a record is refused before it has an effect. The end
//! of a transaction is never refused.

use super::classify::{changes_auditing, class_of, command_of};
use super::objects;
use super::record::{Content, Record, note_change};
use super::selection::{class_of_plan, is_plan_selected_by_role, is_selected_by_class, is_selected_by_role};
use crate::ddl::Binder;
use crate::settings::{AuditClass, AuditLevel, Settings};
use crate::shared::audit_log::is_denial;
use crate::statement::cancel::cancelled_error;
use crate::statement::execute;
use crate::statement::named::PreparedSource;
use crate::statement::state::SessionState;
use crate::statement::view::SessionView;
use atoll_model::{Catalog, Error, ErrorKind, Result, SqlType, Value};
use atoll_ports::session::Execution;
use atoll_query::row::{RowPlan, UsedObject};
use atoll_sql::syntax::tree::{Statement, TransactionControl};
use std::sync::Arc;

/// The maximum number of plans that wait for the end of their statements. A further one gets a record of its own.
const MAX_OPEN_PLANS: usize = 4096;

/// A statement as it was sent.
#[derive(Clone, Copy)]
pub(crate) struct StatementSource<'a> {
    pub(crate) statement: &'a Statement,
    /// For a routine, this is the text that contains the statement.
    pub(crate) text: &'a str,
    pub(crate) parameters: &'a [Value],
    pub(crate) parameter_types: &'a [SqlType],
    pub(crate) level: AuditLevel,
}

impl<'a> StatementSource<'a> {
    /// Describes a statement without parameters.
    pub(crate) fn new(statement: &'a Statement, text: &'a str, level: AuditLevel) -> Self {
        StatementSource { statement, text, parameters: &[], parameter_types: &[], level }
    }

    /// Returns false for the frequent statements that need a record only if they are denied.
    #[inline]
    pub(crate) fn may_need_record(&self, settings: &Settings) -> bool {
        let policy = settings.audit();
        match self.statement {
            Statement::Dml(_) => policy.watches_tables(self.level),
            statement if undoes_prepared_changes(statement) => policy.is_on(),
            Statement::Transaction(_) => policy.covers(AuditClass::Misc, self.level),
            statement => policy.is_on() || changes_auditing(statement),
        }
    }
}

/// A running statement that may need a record. If it is dropped, it counts as canceled.
pub(crate) struct AuditedStatement<'a> {
    session: Arc<SessionState>,
    settings: Arc<Settings>,
    source: StatementSource<'a>,
    /// The statement that EXECUTE names.
    prepared: Option<Arc<PreparedSource>>,
    class: AuditClass,
    /// The objects that the statement names outside its plans.
    objects: Vec<UsedObject>,
    has_audited_object: bool,
    /// The position of the statement's first plan among those of the session, until the statement is closed.
    first_plan: Option<usize>,
}

impl<'a> AuditedStatement<'a> {
    /// Begins a statement that sees `catalog`.
    ///
    /// # Errors
    /// `Io` if the statement needs a record that cannot be written.
    pub(crate) fn begin(
        session: &Arc<SessionState>,
        settings: &Arc<Settings>,
        source: StatementSource<'a>,
        catalog: &dyn Fn() -> Arc<Catalog>,
    ) -> Result<Box<Self>> {
        let statement = AuditedStatement::open(session, settings, source, catalog);
        // A query or a change is checked with its plan.
        let is_exempt = matches!(source.statement, Statement::Dml(_) | Statement::Transaction(_));
        if !is_exempt && (statement.has_audited_object || settings.audit().covers(statement.class, source.level)) {
            check_log(session)?;
        }
        Ok(Box::new(statement))
    }

    /// Like [`AuditedStatement::begin`], for a statement of a routine or a consumer.
    ///
    /// # Errors
    /// Also one that declines a shipped call.
    #[inline]
    pub(crate) fn begin_nested(view: &SessionView, source: StatementSource<'a>) -> Result<Option<Box<Self>>> {
        if !source.may_need_record(&view.settings) {
            return Ok(None);
        }
        if view.session.interrupt.is_shipped() {
            // The statements within CALL and DO decide for themselves.
            let is_routine = class_of(source.statement) == AuditClass::Function;
            let may_stay = is_routine && !view.settings.audit().watches_routines();
            return if may_stay { Ok(None) } else { view.txn.require_own_node().map(|()| None) };
        }
        AuditedStatement::begin(&view.session, &view.settings, source, &|| view.txn.catalog()).map(Some)
    }

    /// Records a statement that has failed without having been begun.
    pub(crate) fn record_failure(
        session: &Arc<SessionState>,
        settings: &Arc<Settings>,
        source: StatementSource<'a>,
        catalog: &dyn Fn() -> Arc<Catalog>,
        error: &Error,
    ) {
        AuditedStatement::open(session, settings, source, catalog).finish(Err(error));
    }

    /// Records the result of [`AuditedStatement::begin_nested`] and of its statement. `rows` counts its rows.
    #[inline]
    pub(crate) fn finish_nested<T>(
        statement: Option<Box<Self>>,
        view: &SessionView,
        source: StatementSource<'a>,
        result: Result<T>,
        rows: impl FnOnce(&T) -> Option<u64>,
    ) -> Result<T> {
        match (statement, &result) {
            (Some(mut statement), result) => statement.finish(result.as_ref().map(rows)),
            // An exception handler may hide the error from the client's statement.
            (None, Err(error))
                if is_denial(error) && view.settings.audit().covers(AuditClass::Denied, source.level) =>
            {
                view.txn.require_own_node()?;
                AuditedStatement::record_failure(&view.session, &view.settings, source, &|| view.txn.catalog(), error);
            }
            (None, _) => {}
        }
        result
    }

    /// Records the result of a client's statement, which may be a stream that has yet to be read or written.
    pub(crate) fn follow(&mut self, result: Result<Execution>) -> Result<Execution> {
        match (self.close(result.as_ref().err()), result) {
            (Some(record), Ok(execution)) => Ok(record.follow(execution)),
            (Some(record), Err(error)) => {
                record.write(Err(&error));
                Err(error)
            }
            (None, result) => result,
        }
    }

    fn open(
        session: &Arc<SessionState>,
        settings: &Arc<Settings>,
        source: StatementSource<'a>,
        catalog: &dyn Fn() -> Arc<Catalog>,
    ) -> Self {
        let prepared = execute::find(source.statement).and_then(|own| session.statements.lock().source(&own.name).ok());
        let statement = executed(source.statement, prepared.as_deref());
        let class = match statement {
            // A routine changes a setting as `set_config` does, which has its own record.
            Statement::Set { .. } | Statement::Reset(_) if source.level == AuditLevel::Routine => AuditClass::MiscSet,
            statement => class_of(statement),
        };
        let mut objects = Vec::new();
        let mut has_audited_object = false;
        if !matches!(statement, Statement::Dml(_) | Statement::Transaction(_)) {
            session.audit.note_text(source.text);
            let catalog = catalog();
            let definitions = session.shared.definitions(&catalog);
            objects =
                objects::named_by(&Binder::new(&definitions, settings.identity(), "", &session.interrupt), statement);
            has_audited_object =
                is_selected_by_role(session, settings, &catalog, &objects) || names_audit_role(settings, &objects);
        }
        let mut progress = session.audit.progress.lock();
        progress.depth += 1;
        let first_plan = Some(progress.plans.len());
        let session = session.clone();
        let settings = settings.clone();
        AuditedStatement { session, settings, source, prepared, class, objects, has_audited_object, first_plan }
    }

    fn finish(&mut self, result: Result<Option<u64>, &Error>) {
        if let Some(record) = self.close(result.err()) {
            record.write(result);
        }
    }

    /// Ends the statement, and returns its record if it needs one.
    fn close(&mut self, error: Option<&Error>) -> Option<Record> {
        let first_plan = self.first_plan.take()?;
        let mut progress = self.session.audit.progress.lock();
        progress.depth -= 1;
        let first_plan = first_plan.min(progress.plans.len());
        let mut plans = progress.plans.split_off(first_plan);
        plans.extend(progress.denied_plan.take().filter(|_| error.is_some()));
        if progress.is_refused && error.is_some() && self.session.shared.audit().refuses_work() {
            return None;
        }
        drop(progress);

        let policy = self.settings.audit();
        let level = self.source.level;
        let is_object_audit = self.has_audited_object
            || plans.iter().any(|plan| is_plan_selected_by_role(&self.session, &self.settings, plan));
        let is_access = matches!(self.class, AuditClass::Read | AuditClass::Write);
        let is_selected = if is_access && !plans.is_empty() {
            // The arguments of EXECUTE have a plan of their own, which does not make a change count as a read.
            let counts = |plan: &RowPlan| self.class == AuditClass::Read || !plan.used_objects().is_empty();
            plans.iter().any(|plan| counts(plan) && is_selected_by_class(&self.settings, level, plan))
        } else if is_access && level == AuditLevel::Routine && matches!(self.source.statement, Statement::Dml(_)) {
            // An expression, which uses no table.
            false
        } else {
            let reads_tables = |plan: &Arc<RowPlan>| {
                !plan.used_objects().is_empty() && is_selected_by_class(&self.settings, level, plan)
            };
            policy.covers(self.class, level)
                || plans.iter().any(reads_tables)
                || undoes_prepared_changes(self.source.statement)
        };
        let is_denied = error.is_some_and(is_denial) && policy.covers(AuditClass::Denied, level);
        if !(is_object_audit || is_selected || is_denied) {
            return None;
        }
        let class = if is_access && plans.iter().any(|plan| plan.writes()) { AuditClass::Write } else { self.class };
        if error.is_none() {
            note_change(&self.session, class);
        }
        Some(self.record(class, is_object_audit, &plans, error))
    }

    fn record(
        &self,
        class: AuditClass,
        is_object_audit: bool,
        plans: &[Arc<RowPlan>],
        error: Option<&Error>,
    ) -> Record {
        let mut objects: Vec<&UsedObject> = self.objects.iter().collect();
        for plan in plans {
            // A statement has several plans if it was bound again.
            let known = objects.len();
            for object in plan.used_objects() {
                if !objects[..known].iter().any(|own| own.name == object.name && own.access == object.access) {
                    objects.push(object);
                }
            }
        }
        let is_nested = self.source.level == AuditLevel::Routine;
        let mut own_text = is_nested.then(|| self.source.statement.to_string());
        // Nothing tells the secrets of a body that does not parse from its other words.
        let has_body = matches!(self.source.statement, Statement::Do { .. } | Statement::CreateFunction(_));
        if has_body && error.is_some_and(|error| error.kind() == ErrorKind::Syntax) {
            self.session.audit.hide_values();
            own_text = Some(format!("{} …", command_of(self.source.statement)));
        }
        let prepared = self.prepared.as_ref().map(|prepared| prepared.statement.to_string());
        let command = command_of(executed(self.source.statement, self.prepared.as_deref()));
        let content = Content {
            is_object_audit,
            objects: &objects,
            text: Some(own_text.as_deref().unwrap_or(self.source.text)),
            prepared: prepared.as_deref(),
            parameters: self.source.parameters,
            parameter_types: self.source.parameter_types,
            is_nested,
            ..Content::new(class, &command)
        };
        Record::new(&self.session, &self.settings, &content)
    }
}

impl Drop for AuditedStatement<'_> {
    fn drop(&mut self) {
        if self.first_plan.is_some() {
            self.finish(Err(&cancelled_error()));
        }
    }
}

/// Returns the statement that has the effect. The client protocol can prepare any statement for EXECUTE, even DDL.
fn executed<'s>(statement: &'s Statement, prepared: Option<&'s PreparedSource>) -> &'s Statement {
    match (statement, prepared) {
        (Statement::Execute(_), Some(prepared)) => &prepared.statement,
        _ => statement,
    }
}

/// Returns true for ROLLBACK PREPARED. The records of its changes may come from any session.
fn undoes_prepared_changes(statement: &Statement) -> bool {
    matches!(statement, Statement::Transaction(TransactionControl::RollbackPrepared(_)))
}

/// Returns true if a statement names the audit role. A table's owner can stop the audit of the table that way.
fn names_audit_role(settings: &Settings, objects: &[UsedObject]) -> bool {
    let role = atoll_sql::syntax::quote_identifier(settings.audit_role());
    settings.audit().has_role && objects.iter().any(|object| object.kind == "role" && object.name == role)
}

fn check_log(session: &SessionState) -> Result<()> {
    session.shared.audit().check().inspect_err(|_| session.audit.progress.lock().is_refused = true)
}

/// Adds a plan to the innermost open statement, after an attempt to authorize it. Call it only if auditing is on.
///
/// # Errors
/// `Io` if the plan needs a record that cannot be written.
pub(crate) fn note_plan(
    session: &SessionState,
    settings: &Settings,
    level: AuditLevel,
    plan: &Arc<RowPlan>,
    is_authorized: bool,
) -> Result<()> {
    if !is_authorized {
        session.audit.progress.lock().denied_plan = Some(plan.clone());
        return Ok(());
    }
    // The session's node has the same plan as the host of its call.
    if !settings.audit().watches_tables(level) || session.interrupt.is_shipped() {
        return Ok(());
    }
    let is_selected =
        || is_selected_by_class(settings, level, plan) || is_plan_selected_by_role(session, settings, plan);
    if session.shared.audit().refuses_work() && is_selected() {
        check_log(session)?;
    }
    let mut progress = session.audit.progress.lock();
    if progress.depth > 0 && progress.plans.len() < MAX_OPEN_PLANS {
        progress.plans.push(plan.clone());
        return Ok(());
    }
    drop(progress);
    if is_selected() {
        let objects: Vec<_> = plan.used_objects().iter().collect();
        let content = Content {
            is_object_audit: is_plan_selected_by_role(session, settings, plan),
            objects: &objects,
            is_nested: true,
            ..Content::new(class_of_plan(plan), "ACCESS")
        };
        Record::new(session, settings, &content).write(Ok(None));
    }
    Ok(())
}
