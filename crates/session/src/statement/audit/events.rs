//! Records the work of a session that is no statement of its own.

use super::record::{Content, Record, begin_line, note_change};
use super::selection::is_selected_by_role;
use crate::settings::{AuditClass, AuditLevel, Settings};
use crate::statement::state::SessionState;
use crate::statement::view::SessionView;
use atoll_model::{BLOBS_TABLE, Error, Privileges, RelationName, Result, Routine};
use atoll_ports::audit::Protocol;
use atoll_query::row::UsedObject;
use atoll_sql::syntax::{leading_keywords, quote_literal};
use std::sync::atomic::Ordering;

/// Something that a session has done.
pub(crate) struct Event<'a> {
    pub(crate) class: AuditClass,
    pub(crate) command: &'a str,
    pub(crate) object: Option<UsedObject>,
    pub(crate) text: Option<&'a str>,
}

impl Event<'_> {
    /// Writes the record, regardless of the settings.
    pub(crate) fn record(&self, session: &SessionState, settings: &Settings, error: Option<&Error>) {
        self.write(session, settings, false, error);
    }

    /// Like [`Event::record`], for an event within a statement.
    pub(crate) fn record_nested(&self, view: &SessionView, error: Option<&Error>) {
        self.write(&view.session, &view.settings, true, error);
    }

    fn write(&self, session: &SessionState, settings: &Settings, is_nested: bool, error: Option<&Error>) {
        let objects: Vec<_> = self.object.iter().collect();
        let content =
            Content { objects: &objects, text: self.text, is_nested, ..Content::new(self.class, self.command) };
        Record::new(session, settings, &content).write(error.map_or(Ok(None), Err));
    }
}

impl SessionView {
    /// Checks that this node can record an event of the statement.
    pub(crate) fn check_audit_log(&self) -> Result<()> {
        self.txn.require_own_node()?;
        self.session.shared.audit().check()
    }
}

/// Returns true if the use of replication slots is recorded. A slot can read any table.
pub(crate) fn watches_slots(settings: &Settings) -> bool {
    let policy = settings.audit();
    policy.has_role
        || policy.covers(AuditClass::Replication, AuditLevel::Client)
        || policy.covers(AuditClass::Read, AuditLevel::Client)
}

/// Records that a statement calls a routine.
pub(crate) fn record_call(view: &SessionView, routine: &Routine) -> Result<()> {
    view.check_audit_log()?;
    let object = UsedObject::in_schema(routine.kind.noun(), &view.txn.catalog(), &routine.name);
    Event { class: AuditClass::Function, command: "EXECUTE", object: Some(object), text: None }
        .record_nested(view, None);
    Ok(())
}

/// Records the `result` of changing an audit setting within a statement, and returns it.
pub(crate) fn record_setting(view: &SessionView, name: &str, value: Option<&str>, result: Result<()>) -> Result<()> {
    view.check_audit_log()?;
    let text = match value {
        Some(value) => format!("SET {name} = {}", quote_literal(value)),
        None => format!("RESET {name}"),
    };
    let command = if value.is_some() { "SET" } else { "RESET" };
    Event { class: AuditClass::Config, command, object: None, text: Some(&text) }
        .record_nested(view, result.as_ref().err());
    result
}

/// Records a text that does not parse. Nothing tells its secrets from its other words, so only its start is kept.
pub(crate) fn record_syntax_error(session: &SessionState, settings: &Settings, text: &str, error: &Error) {
    let keywords = leading_keywords(text);
    let class = match keywords.split_once(' ').unwrap_or((keywords.as_str(), "")) {
        ("GRANT" | "REVOKE", _) | ("CREATE" | "ALTER" | "DROP", "ROLE" | "USER" | "GROUP") => AuditClass::Role,
        ("CREATE" | "ALTER" | "DROP", _) => AuditClass::Ddl,
        _ => AuditClass::Misc,
    };
    if settings.audit().covers(class, AuditLevel::Client) {
        session.audit.next_statement();
        // The message quotes a word of the text.
        session.audit.hide_values();
        let text = format!("{keywords} …");
        Event { class, command: "UNKNOWN", object: None, text: Some(text.trim_start()) }.record(
            session,
            settings,
            Some(error),
        );
    }
}

/// Records an upload or a download of a blob, as an access to its row.
pub(crate) async fn record_blob_access<T>(
    session: &SessionState,
    settings: &Settings,
    access: Privileges,
    id: &str,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    if !settings.audit().watches_tables(AuditLevel::Client) {
        return work.await;
    }
    let is_read = access == Privileges::SELECT;
    let class = if is_read { AuditClass::Read } else { AuditClass::Write };
    let catalog = session.shared.cluster.catalog();
    let objects = [
        UsedObject::table(&catalog, &RelationName::public(BLOBS_TABLE), access),
        UsedObject::named("blob", id.to_owned()),
    ];
    let is_object_audit = is_selected_by_role(session, settings, &catalog, &objects);
    if !is_object_audit && !settings.audit().covers(class, AuditLevel::Client) {
        return work.await;
    }
    session.shared.audit().check()?;
    session.audit.next_statement();
    let command = if is_read { "DOWNLOAD BLOB" } else { "UPLOAD BLOB" };
    let content = Content { is_object_audit, objects: &objects.each_ref(), ..Content::new(class, command) };
    let record = Record::new(session, settings, &content);
    let result = work.await;
    if result.is_ok() {
        note_change(session, class);
    }
    record.write(result.as_ref().map(|_| None));
    result
}

/// Records the end of a transaction that [has recorded changes](crate::statement::audit_state::SessionAudit::has_changes), unless it has
/// committed them.
pub(crate) fn record_transaction_end(session: &SessionState, settings: &Settings, committed: Result<bool, &Error>) {
    let first_change = session.audit.first_change.swap(0, Ordering::Relaxed);
    if !matches!(committed, Ok(true)) {
        let command = if committed.is_ok() { "ROLLBACK" } else { "COMMIT" };
        let mut line = begin_line(session, settings, AuditClass::Misc, command);
        line.number("first_statement_id", first_change as i64);
        session.shared.audit().write(line, committed.err());
    }
}

/// Records that a transaction with recorded changes has returned to a savepoint.
pub(crate) fn record_savepoint_rollback(session: &SessionState, settings: &Settings, name: &str) {
    // Otherwise the statement has a record of its own.
    if !settings.audit().covers(AuditClass::Misc, AuditLevel::Client) {
        let object = Some(UsedObject::named("savepoint", name.to_owned()));
        Event { class: AuditClass::Misc, command: "ROLLBACK", object, text: None }.record(session, settings, None);
    }
}

/// Records the end of a connection, if the settings ask for it.
pub(crate) fn record_logout(session: &SessionState, settings: &Settings) {
    if let Some(client) = session.audit.client.get().filter(|client| client.protocol != Protocol::Http)
        && settings.audit().covers(AuditClass::Logout, AuditLevel::Client)
    {
        let mut line = begin_line(session, settings, AuditClass::Logout, "LOGOUT");
        line.number("duration_ms", client.connected_at.elapsed().as_millis() as i64);
        session.shared.audit().write(line, None);
    }
}
