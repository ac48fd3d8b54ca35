//! Records a session's work in the audit log.
//!
//! A client's statement and each statement of a routine is an [`AuditedStatement`] while it runs. It collects the plans
//! that are [authorized](note_plan) meanwhile, and decides at its end whether it needs a record. The objects of a record
//! therefore do not depend on the statement's route. Work that is no statement is an [`Event`].
//!
//! Invariants:
//! - An authorized plan that the settings select is recorded, even if no statement is open.
//! - Only the session's node writes records. The host of a shipped call declines it if it would need one.

mod classify;
mod events;
mod objects;
mod record;
mod selection;
mod statements;

pub(crate) use classify::changes_auditing;
pub(crate) use events::{
    Event, record_blob_access, record_call, record_logout, record_savepoint_rollback, record_setting,
    record_syntax_error, record_transaction_end, watches_slots,
};
pub(crate) use statements::{AuditedStatement, StatementSource, note_plan};
