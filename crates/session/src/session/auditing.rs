//! Records a client's statements in the audit log.
//!
//! Invariant: with auditing off, a query or a change costs the test of one flag here, and one when it is authorized.

use super::block::TransactionBlock;
use super::bound::{Portal, Syntax};
use super::template::Templated;
use crate::settings::{AuditClass, AuditLevel};
use crate::shared::audit_log::is_denial;
use crate::statement::audit::{self, AuditedStatement, Event, StatementSource};
use atoll_model::{Error, Result, Value};
use atoll_ports::session::{Execution, Parsed, Prepared};
use atoll_query::row::RowPlan;
use std::sync::Arc;

/// A client's statement while auditing is on.
pub(super) struct ClientAudit<'a> {
    source: StatementSource<'a>,
    /// `None` if the statement needs a record only if it is denied.
    statement: Option<Box<AuditedStatement<'a>>>,
}

impl<'a> ClientAudit<'a> {
    /// Begins a statement. `prepared` and `parameters` are as the client has sent them.
    #[inline]
    pub(super) fn begin(
        block: &mut TransactionBlock,
        portal: Portal<'a>,
        prepared: &'a Prepared,
        parameters: &'a [Value],
    ) -> Result<Option<Self>> {
        if !(block.settings().audit().is_on() || portal.bound.changes_auditing) || is_job(block) {
            return Ok(None);
        }
        let source = StatementSource {
            parameters,
            parameter_types: &prepared.param_types,
            ..StatementSource::new(&portal.bound.syntax.statement, &prepared.sql, AuditLevel::Client)
        };
        // The record needs the role and the settings with which the statement will run.
        block.apply_pending_settings();
        block.follow_roles();
        block.state.audit.next_statement();
        let begin = || AuditedStatement::begin(&block.state, block.settings(), source, &|| block.catalog());
        let statement = source.may_need_record(block.settings()).then(begin).transpose()?;
        Ok(Some(ClientAudit { source, statement }))
    }

    /// Records the statement's result, and returns it.
    #[inline]
    pub(super) fn finish(
        audit: Option<Self>,
        block: &TransactionBlock,
        result: Result<Execution>,
    ) -> Result<Execution> {
        match audit {
            None => result,
            Some(ClientAudit { statement: Some(mut statement), .. }) => statement.follow(result),
            Some(ClientAudit { source, statement: None }) => result.inspect_err(|error| {
                if is_denial(error) {
                    record_failure(block, source, error);
                }
            }),
        }
    }
}

/// Returns true for a background job, whose own statements only poll and clean up. The routines that they fire are
/// recorded.
fn is_job(block: &TransactionBlock) -> bool {
    block.state.process_id < 0
}

fn record_failure(block: &TransactionBlock, source: StatementSource<'_>, error: &Error) {
    AuditedStatement::record_failure(&block.state, block.settings(), source, &|| block.catalog(), error);
}

/// Records a statement that could not be bound.
pub(super) fn record_unbound(block: &TransactionBlock, parsed: &Parsed, error: &Error) {
    let tree = parsed.tree.downcast_ref::<Templated>().map_or(&parsed.tree, |templated| &templated.template.tree);
    if let Some(syntax) = tree.downcast_ref::<Syntax>().filter(|_| block.settings().audit().is_on() && !is_job(block)) {
        block.state.audit.next_statement();
        record_failure(block, StatementSource::new(&syntax.statement, &parsed.sql, AuditLevel::Client), error);
    }
}

/// Records an attempt to authorize the plan of a client's statement.
#[inline]
pub(super) fn note_plan(block: &TransactionBlock, plan: &Arc<RowPlan>, is_authorized: bool) -> Result<()> {
    if !block.settings().audit().is_on() || is_job(block) {
        return Ok(());
    }
    audit::note_plan(&block.state, block.settings(), AuditLevel::Client, plan, is_authorized)
}

/// Records a change of the audit settings that the text of the client's statement does not show.
pub(super) fn record_indirect_change(block: &TransactionBlock, command: &str, text: &str) -> Result<()> {
    block.shared().audit().check()?;
    Event { class: AuditClass::Config, command, object: None, text: Some(text) }.record(
        &block.state,
        block.settings(),
        None,
    );
    Ok(())
}
