//! The node's audit log, and the JSON lines that it receives.
//!
//! Invariant: every text is escaped and cut to a bounded length, so a record is one line of a bounded size.

use crate::settings::{AuditClass, AuditClasses};
use atoll_model::text::{self, json};
use atoll_model::{Catalog, DatabaseId, Error, ErrorKind, Outcome, Result, SqlType, Value, clock};
use atoll_ports::audit::{Login, Protocol, RequestedElection};
use std::fmt::{self, Write as _};
use std::net::SocketAddr;
use std::sync::Arc;

/// The length at which a statement is cut.
pub(crate) const MAX_STATEMENT_TEXT_BYTES: usize = 64 << 10;

/// The length at which any other text is cut.
const MAX_TEXT_BYTES: usize = 1 << 10;

const MICROS_PER_SECOND: i64 = 1_000_000;

/// The destination of audit records.
pub trait AuditSink: Send + Sync + fmt::Debug {
    /// Queues one JSON object, which ends with a newline. It never waits.
    fn append(&self, line: &str);

    /// Returns true while records cannot be written, if work that needs one must then be refused.
    fn refuses_work(&self) -> bool;

    /// Counts a record that was left out.
    fn count_lost_record(&self);
}

/// A node's audit log.
#[derive(Clone, Debug, Default)]
pub struct AuditLog {
    /// Without a sink, records are discarded.
    pub sink: Option<Arc<dyn AuditSink>>,
    /// The classes that are recorded for all sessions, in the syntax of `pgaudit.log`.
    pub classes: String,
    /// The ID of a cluster node.
    pub node: Option<u16>,
}

impl AuditLog {
    /// Records that the server starts or stops, with the classes of its configuration.
    pub fn record_server_event(&self, command: &str) {
        let mut line = self.line(AuditClass::Config, command);
        line.text("log", &self.classes);
        self.write(line, None);
    }

    pub(crate) fn refuses_work(&self) -> bool {
        self.sink.as_ref().is_some_and(|sink| sink.refuses_work())
    }

    /// Checks that work which needs a record may start.
    pub(crate) fn check(&self) -> Result<()> {
        if !self.refuses_work() {
            return Ok(());
        }
        metrics::counter!("atoll_audit_refusals_total").increment(1);
        Err(Error::new(ErrorKind::Io, "could not write the audit log")
            .detail("This server refuses the work that it cannot record.")
            .hint("The server's log shows the cause."))
    }

    /// Begins a record.
    pub(crate) fn line(&self, class: AuditClass, command: &str) -> AuditLine {
        let now = clock::now();
        let second = text::to_text(&SqlType::Timestamp(None), &Value::Timestamp(now - now % MICROS_PER_SECOND));
        let (date, time) = second.split_once(' ').unwrap_or_default();
        let mut line = AuditLine(String::with_capacity(640));
        _ = write!(line.0, "{{\"time\":\"{date}T{time}.{:06}Z\"", now % MICROS_PER_SECOND);
        if let Some(node) = self.node {
            line.number("node", node.into());
        }
        line.text("class", class.name());
        line.text("command", command);
        line
    }

    /// Completes a record with its outcome, and queues it.
    pub(crate) fn write(&self, mut line: AuditLine, error: Option<&Error>) {
        line.text("outcome", error.map_or("ok", outcome_of));
        if let Some(error) = error {
            line.text("sqlstate", error.sqlstate());
        }
        line.0.push_str("}\n");
        if let Some(sink) = &self.sink {
            sink.append(&line.0);
        }
    }

    /// Returns the classes that apply to a client which has no session.
    pub(crate) fn classes_for(&self, catalog: &Catalog, user: &str, database: &str) -> AuditClasses {
        AuditClasses::at_login(&self.classes, catalog, user, database)
    }

    /// Implements [`Database::record_login`](atoll_ports::session::Database::record_login).
    pub(crate) fn record_login(&self, catalog: &Catalog, login: &Login<'_>, error: Option<&Error>) -> Result<()> {
        let classes = self.classes_for(catalog, login.user, login.database);
        if error.is_none() && classes.contains(AuditClass::Login) {
            self.check()?;
            self.write_login(login, None);
        } else if error.is_some() && (classes.contains(AuditClass::Login) || classes.contains(AuditClass::Denied)) {
            self.write_login(login, error);
        }
        Ok(())
    }

    pub(crate) fn write_login(&self, login: &Login<'_>, error: Option<&Error>) {
        let mut line = self.line(AuditClass::Login, "LOGIN");
        line.text("user", login.user);
        line.text("role", login.user);
        line.text("database", login.database);
        line.client(login.address, login.protocol);
        line.optional_text("method", Some(login.method).filter(|method| !method.is_empty()));
        line.optional_text("identity", login.identity);
        if let Some(rule) = login.rule {
            line.number("rule", rule.into());
        }
        line.optional_text("reason", login.reason);
        line.optional_text("error", error.map(Error::message));
        self.write(line, error);
    }

    /// Implements [`Database::record_denied_request`](atoll_ports::session::Database::record_denied_request).
    pub(crate) fn record_denied_request(
        &self,
        catalog: &Catalog,
        user: &str,
        address: SocketAddr,
        request: &str,
        error: &Error,
    ) {
        let database = catalog.databases().name_of(DatabaseId::DEFAULT);
        if self.classes_for(catalog, user, database).contains(AuditClass::Denied) {
            let mut line = self.request_line(AuditClass::Denied, request, catalog, user, address);
            line.text("error", error.message());
            self.write(line, Some(error));
        }
    }

    /// Returns true if a login would be refused now, because its record cannot be written.
    pub(crate) fn refuses_login(&self, catalog: &Catalog, user: &str, database: &str) -> bool {
        self.refuses_work() && self.classes_for(catalog, user, database).contains(AuditClass::Login)
    }

    pub(crate) fn count_lost_record(&self) {
        if let Some(sink) = &self.sink {
            sink.count_lost_record();
        }
    }

    /// Checks that a user may start an election, as far as its record is concerned.
    ///
    /// # Errors
    /// `Io` if the election needs a record that cannot be written.
    pub(crate) fn check_election(&self, catalog: &Catalog, user: &str) -> Result<()> {
        if self.records_elections(catalog, user) { self.check() } else { Ok(()) }
    }

    fn records_elections(&self, catalog: &Catalog, user: &str) -> bool {
        self.classes_for(catalog, user, catalog.databases().name_of(DatabaseId::DEFAULT)).contains(AuditClass::Ddl)
    }

    /// Records an election that an HTTP client has started, with the group and the policy of its request.
    pub(crate) fn record_election(&self, catalog: &Catalog, election: RequestedElection<'_>, error: Option<&Error>) {
        let RequestedElection { user, address, group, policy } = election;
        if self.records_elections(catalog, user) {
            let mut line = self.request_line(AuditClass::Ddl, "POST /elect-leader", catalog, user, address);
            line.object("group", group);
            line.optional_text("policy", policy);
            line.optional_text("error", error.map(Error::message));
            self.write(line, error);
        }
    }

    /// Begins the record of an HTTP request that has no session.
    fn request_line(
        &self,
        class: AuditClass,
        request: &str,
        catalog: &Catalog,
        user: &str,
        address: SocketAddr,
    ) -> AuditLine {
        let mut line = self.line(class, request);
        line.text("user", user);
        line.text("role", user);
        line.text("database", catalog.databases().name_of(DatabaseId::DEFAULT));
        line.client(address, Protocol::Http);
        line
    }

    /// Records a backup that no statement has started.
    pub(crate) fn record_scheduled_backup(&self, catalog: &Catalog, repository: &str, error: Option<&Error>) {
        if self.classes_for(catalog, "", "").contains(AuditClass::Backup) {
            let mut line = self.line(AuditClass::Backup, "BACKUP");
            line.object("repository", Some(repository));
            self.write(line, error);
        }
    }
}

/// Returns true if an error denies a privilege or a login.
pub(crate) fn is_denial(error: &Error) -> bool {
    error.sqlstate() == ErrorKind::InsufficientPrivilege.sqlstate() || error.sqlstate().starts_with("28")
}

fn outcome_of(error: &Error) -> &'static str {
    if error.outcome() == Outcome::Indeterminate {
        "unknown"
    } else if is_denial(error) {
        "denied"
    } else {
        "error"
    }
}

/// A JSON object that has at least one member, and is not closed yet.
#[derive(Clone)]
pub(crate) struct AuditLine(String);

impl AuditLine {
    fn name(&mut self, name: &'static str) {
        self.0.extend([",\"", name, "\":"]);
    }

    /// Appends JSON as it is.
    pub(crate) fn raw(&mut self, json: &'static str) {
        self.0.push_str(json);
    }

    /// Appends a string, of which at most `max_bytes` are kept.
    pub(crate) fn string(&mut self, value: &str, max_bytes: usize) {
        if value.len() <= max_bytes {
            json::write_quoted(value, &mut self.0);
        } else {
            json::write_quoted(&format!("{}…", &value[..value.floor_char_boundary(max_bytes)]), &mut self.0);
        }
    }

    pub(crate) fn text(&mut self, name: &'static str, value: &str) {
        self.name(name);
        self.string(value, MAX_TEXT_BYTES);
    }

    pub(crate) fn optional_text(&mut self, name: &'static str, value: Option<&str>) {
        if let Some(value) = value {
            self.text(name, value);
        }
    }

    /// Adds the text of a statement, from which the caller has removed any secret.
    pub(crate) fn statement(&mut self, name: &'static str, value: &str) {
        self.name(name);
        self.string(value, MAX_STATEMENT_TEXT_BYTES);
    }

    pub(crate) fn number(&mut self, name: &'static str, value: i64) {
        self.name(name);
        _ = write!(self.0, "{value}");
    }

    pub(crate) fn client(&mut self, address: SocketAddr, protocol: Protocol) {
        _ = write!(self.0, ",\"address\":\"{}\"", address.ip().to_canonical());
        self.number("port", address.port().into());
        self.text("protocol", protocol.name());
    }

    /// Adds `objects`, with at most one item.
    fn object(&mut self, kind: &'static str, name: Option<&str>) {
        self.list("objects", name, |item, name| {
            item.0.extend(["{\"type\":\"", kind, "\""]);
            item.text("name", name);
            item.0.push('}');
        });
    }

    /// Adds an array. `write` appends one item.
    pub(crate) fn list<T>(
        &mut self,
        name: &'static str,
        items: impl IntoIterator<Item = T>,
        mut write: impl FnMut(&mut AuditLine, T),
    ) {
        self.name(name);
        self.0.push('[');
        for (index, item) in items.into_iter().enumerate() {
            if index > 0 {
                self.0.push(',');
            }
            write(self, item);
        }
        self.0.push(']');
    }
}
