//! The session state that functions such as `now()` and `current_setting(…)` can access.

use super::SessionState;
use super::pending::PendingSettings;
use crate::settings::Settings;
use crate::settings::modes::READ_ONLY;
use crate::shared::EngineShared;
use atoll_model::{Error, Result, Row};
use atoll_ports::cluster::Transaction;
use atoll_query::access::{InlineFunction, TriggerCall};
use atoll_query::authorization::AuthorizationContext;
use atoll_query::row::ValueSpool;
use atoll_sql::algebra::Routine;
use atoll_sql::syntax::Parsed;
use atoll_sql::types::Datum;
use futures::future::BoxFuture;
use std::fmt;
use std::sync::Arc;

/// Runs routines for statements. It is a trait because routines in turn run statements.
pub(crate) trait RoutineRunner: Sync {
    fn function<'a>(
        &self,
        view: SessionView,
        routine: &'a Routine,
        arguments: Vec<Datum>,
    ) -> BoxFuture<'a, Result<ValueSpool>>;

    fn inline(&self, view: SessionView, routine: &Routine) -> Option<InlineFunction>;

    fn trigger<'a>(&self, view: SessionView, call: TriggerCall<'a>) -> BoxFuture<'a, Result<Option<Vec<Datum>>>>;

    /// Calls the function of an event trigger with the values of `tg_event` and `tg_tag`.
    fn event_trigger<'a>(
        &self,
        view: SessionView,
        function: atoll_model::RelationId,
        variables: [&'a str; 2],
    ) -> BoxFuture<'a, Result<()>>;

    /// Runs the statements of an extension's script.
    fn script<'a>(&self, view: SessionView, script: &'a Script) -> BoxFuture<'a, Result<()>>;
}

/// The parsed script of an extension.
pub(crate) struct Script {
    /// The name of its file.
    pub(crate) file: String,
    pub(crate) text: String,
    pub(crate) statements: Vec<Parsed>,
}

impl Script {
    /// Adds the place of a byte in the script to an error. A position would refer to the client's statement.
    pub(crate) fn locate(&self, error: Error, offset: usize) -> Error {
        let line = 1 + self.text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
        error.without_position().within(format!("extension script file \"{}\", near line {line}", self.file))
    }
}

/// One statement's view of its session.
#[derive(Clone)]
pub(crate) struct SessionView {
    pub(crate) session: Arc<SessionState>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) txn: Arc<dyn Transaction>,
    /// The transaction's start time, in microseconds since the Unix epoch.
    pub(crate) transaction_start: i64,
    /// The time at which the client's statement or query string arrived, in the same unit.
    pub(crate) statement_start: i64,
    /// The time at which the client's statement began to run.
    pub(crate) execution_start: i64,
    /// The version of the pending settings that `settings` includes.
    pub(crate) settings_version: u64,
    /// The number of routines within which the statement runs.
    pub(crate) routine_depth: usize,
    /// The number of savepoints in the transaction.
    pub(crate) savepoints: usize,
    /// Rows of `pg_cursors`.
    pub(crate) cursors: Vec<Row>,
    pub(crate) routines: &'static dyn RoutineRunner,
}

impl fmt::Debug for SessionView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SessionView").field("process_id", &self.session.process_id).finish_non_exhaustive()
    }
}

impl SessionView {
    pub(super) fn shared(&self) -> &EngineShared {
        &self.session.shared
    }

    pub(super) fn role(&self) -> &str {
        &self.settings.identity().current_user
    }

    /// Returns true if the transaction is read-only, or the statement has made it so.
    pub(crate) fn is_read_only(&self) -> bool {
        let has_change =
            |pending: &PendingSettings| pending.value_since(self.settings_version, READ_ONLY, &self.settings).is_some();
        self.txn.options().read_only
            || self.settings.has_become_read_only()
            || self.session.pending_settings.is_used_and(has_change)
    }

    pub(super) fn authorization_context(&self) -> AuthorizationContext {
        AuthorizationContext::new(self.txn.catalog(), self.txn.latest_catalog())
            .with_isolation(self.txn.options().isolation)
    }
}
