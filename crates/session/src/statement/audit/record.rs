//! Formats the record of a statement or an event, and writes it once its outcome is known.
//!
//! Invariant: if a statement is confidential, its record has none of its strings, parameters or error messages.

use crate::settings::{AuditClass, Settings};
use crate::shared::EngineShared;
use crate::shared::audit_log::{AuditLine, MAX_STATEMENT_TEXT_BYTES};
use crate::statement::cancel::cancelled_error;
use crate::statement::state::SessionState;
use arrow_array::RecordBatch;
use atoll_macros::dyn_async;
use atoll_model::{Error, Privileges, Result, SqlType, Value, text};
use atoll_ports::progress::ProgressState;
use atoll_ports::session::{BatchStream, Execution, RowSink};
use atoll_query::row::UsedObject;
use atoll_sql::syntax::{is_confidential, redact, without_values};
use futures::{StreamExt as _, stream};
use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Poll, ready};

/// The maximum number of objects in one line. Further ones continue in the next line.
const MAX_OBJECTS_PER_LINE: usize = 256;

const HIDDEN: &str = "…";

const ACCESSES: [(Privileges, &str); 5] = [
    (Privileges::SELECT, "\"select\""),
    (Privileges::INSERT, "\"insert\""),
    (Privileges::UPDATE, "\"update\""),
    (Privileges::DELETE, "\"delete\""),
    (Privileges::TRUNCATE, "\"truncate\""),
];

/// What a record says, apart from its session and its outcome.
pub(super) struct Content<'a> {
    pub(super) class: AuditClass,
    pub(super) command: &'a str,
    /// True if `pgaudit.role` has selected the statement.
    pub(super) is_object_audit: bool,
    pub(super) objects: &'a [&'a UsedObject],
    pub(super) text: Option<&'a str>,
    /// The statement that EXECUTE runs.
    pub(super) prepared: Option<&'a str>,
    pub(super) parameters: &'a [Value],
    pub(super) parameter_types: &'a [SqlType],
    pub(super) is_nested: bool,
}

impl<'a> Content<'a> {
    pub(super) fn new(class: AuditClass, command: &'a str) -> Self {
        Content {
            class,
            command,
            is_object_audit: false,
            objects: &[],
            text: None,
            prepared: None,
            parameters: &[],
            parameter_types: &[],
            is_nested: false,
        }
    }
}

/// A record that lacks only its outcome. If it is dropped, its statement counts as canceled.
pub(super) struct Record {
    shared: Arc<EngineShared>,
    /// Empty once the record has been written.
    lines: Vec<AuditLine>,
    is_confidential: bool,
    logs_rows: bool,
}

impl Record {
    pub(super) fn new(session: &SessionState, settings: &Settings, content: &Content<'_>) -> Record {
        let policy = settings.audit();
        let has_secret = content.text.into_iter().chain(content.prepared).any(is_confidential);
        let mut progress = session.audit.progress.lock();
        progress.is_confidential |= has_secret;
        progress.records += 1;
        let is_confidential = progress.is_confidential;
        let statement_id = progress.statement_id;
        let substatement_id = progress.records;
        drop(progress);

        let mut head = begin_line(session, settings, content.class, content.command);
        head.number("statement_id", statement_id as i64);
        if content.is_nested {
            head.number("substatement_id", substatement_id as i64);
        }
        head.text("type", if content.is_object_audit { "object" } else { "session" });
        let per_line = if policy.logs_each_relation { 1 } else { MAX_OBJECTS_PER_LINE };
        let mut lines = vec![head; content.objects.len().div_ceil(per_line).max(1)];
        let mut groups = content.objects.chunks(per_line);
        for (index, line) in lines.iter_mut().enumerate() {
            line.list("objects", groups.next().unwrap_or_default(), |line, object| write_object(line, object));
            // The change of an audit setting must show what it has changed.
            let shows_text = policy.logs_text || content.class == AuditClass::Config;
            if shows_text && (index == 0 || !policy.logs_text_once) {
                write_texts(line, settings, content, is_confidential);
            }
        }
        Record { shared: session.shared.clone(), lines, is_confidential, logs_rows: policy.logs_rows }
    }

    /// Writes the record. `result` has the number of rows, if it is known.
    pub(super) fn write(mut self, result: Result<Option<u64>, &Error>) {
        self.write_lines(result);
    }

    fn write_lines(&mut self, result: Result<Option<u64>, &Error>) {
        for mut line in std::mem::take(&mut self.lines) {
            match result {
                Ok(Some(rows)) if self.logs_rows => line.number("rows", rows as i64),
                Err(error) if !self.is_confidential && matches!(redact(error.message()), Cow::Borrowed(_)) => {
                    line.text("error", error.message());
                }
                _ => {}
            }
            self.shared.audit().write(line, result.err());
        }
    }

    /// Writes the record of a statement that has returned, or attaches it to the work that is still to come.
    pub(super) fn follow(self, execution: Execution) -> Execution {
        match execution {
            Execution::Done { rows, .. } => {
                self.write(Ok(rows));
                execution
            }
            Execution::Rows { ref rows, .. } => {
                self.write(Ok(Some(rows.len() as u64)));
                execution
            }
            Execution::Batches { columns, schema, stream, tag } => {
                Execution::Batches { columns, schema, stream: self.follow_stream(stream), tag }
            }
            Execution::CopyOut { options, columns, destination, progress, stream } => {
                Execution::CopyOut { options, columns, destination, progress, stream: self.follow_stream(stream) }
            }
            Execution::CopyIn(mut copy) => {
                copy.sink = Box::new(AuditedSink { sink: copy.sink, record: self });
                Execution::CopyIn(copy)
            }
        }
    }

    /// Writes the record before the first row leaves, so that a client cannot delay it by leaving the result open. A
    /// later error gets a second record. With `pgaudit.log_rows`, the only record waits for the end.
    fn follow_stream(self, mut inner: BatchStream) -> BatchStream {
        let mut result = StreamRecord { record: self, rows: 0, has_reported_success: false };
        stream::poll_fn(move |context| {
            let item = ready!(inner.poll_next_unpin(context));
            result.observe(item.as_ref());
            Poll::Ready(item)
        })
        .boxed()
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        if !self.lines.is_empty() {
            self.write_lines(Err(&cancelled_error()));
        }
    }
}

/// The record of a result that is being read.
struct StreamRecord {
    record: Record,
    rows: u64,
    has_reported_success: bool,
}

impl StreamRecord {
    fn observe(&mut self, item: Option<&Result<RecordBatch>>) {
        match item {
            Some(Err(error)) => self.record.write_lines(Err(error)),
            Some(Ok(batch)) if self.record.logs_rows => self.rows += batch.num_rows() as u64,
            Some(Ok(_)) if !self.has_reported_success => {
                let lines = self.record.lines.clone();
                self.record.write_lines(Ok(None));
                self.record.lines = lines;
                self.has_reported_success = true;
            }
            Some(Ok(_)) => {}
            None => self.finish(),
        }
    }

    fn finish(&mut self) {
        if self.has_reported_success {
            self.record.lines.clear();
        }
        self.record.write_lines(Ok(Some(self.rows)));
    }
}

impl Drop for StreamRecord {
    fn drop(&mut self) {
        // A client may stop reading once it has the rows that it wants.
        if self.has_reported_success || self.rows > 0 {
            self.finish();
        }
    }
}

/// The destination of a COPY that has a record.
struct AuditedSink {
    sink: Box<dyn RowSink>,
    record: Record,
}

#[dyn_async]
impl RowSink for AuditedSink {
    async fn push(&mut self, batch: RecordBatch) -> Result<()> {
        let result = self.sink.push(batch).await;
        result.inspect_err(|error| self.record.write_lines(Err(error)))
    }

    fn report(&self, state: &mut ProgressState) {
        self.sink.report(state);
    }

    async fn finish(self: Box<Self>) -> Result<u64> {
        let AuditedSink { sink, record } = *self;
        let result = sink.finish().await;
        record.write(result.as_ref().map(|rows| Some(*rows)));
        result
    }
}

/// Begins a line with the fields that identify a session.
pub(super) fn begin_line(session: &SessionState, settings: &Settings, class: AuditClass, command: &str) -> AuditLine {
    let identity = settings.identity();
    let mut line = session.shared.audit().line(class, command);
    line.text("user", settings.authenticated_user());
    line.text("role", &identity.current_user);
    line.text("database", session.shared.cluster.catalog().databases().name_of(identity.database));
    if let Some(client) = session.audit.client.get() {
        line.client(client.address, client.protocol);
    }
    line.text("application", settings.application_name());
    line.number("session", session.process_id.into());
    line
}

/// Remembers that a record reports a change which the end of the transaction can still undo.
pub(super) fn note_change(session: &SessionState, class: AuditClass) {
    if matches!(class, AuditClass::Write | AuditClass::Ddl | AuditClass::Role | AuditClass::Config)
        && !session.audit.has_changes()
    {
        let statement_id = session.audit.progress.lock().statement_id;
        // A job does not number its statements.
        session.audit.first_change.store(statement_id.max(1), Ordering::Relaxed);
    }
}

fn write_object(line: &mut AuditLine, object: &UsedObject) {
    line.raw("{\"type\":");
    line.string(&object.kind, usize::MAX);
    line.text("name", &object.name);
    if !object.access.is_empty() {
        let accesses = ACCESSES.into_iter().filter(|(access, _)| object.access.contains(*access));
        line.list("access", accesses, |line, (_, name)| line.raw(name));
    }
    if object.is_cascade {
        line.raw(",\"cascade\":true");
    }
    line.raw("}");
}

fn write_texts(line: &mut AuditLine, settings: &Settings, content: &Content<'_>, hides_values: bool) {
    for (name, written) in [("statement", content.text), ("prepared", content.prepared)] {
        match written {
            Some(written) if hides_values => line.statement(name, &without_values(written)),
            Some(written) => line.statement(name, written),
            None => {}
        }
    }
    let policy = settings.audit();
    if !policy.logs_parameters || content.parameters.is_empty() {
        return;
    }
    // The parameters share the space of one statement.
    let mut available = MAX_STATEMENT_TEXT_BYTES;
    let limit = if policy.max_parameter_bytes == 0 { usize::MAX } else { policy.max_parameter_bytes as usize };
    line.list("parameters", content.parameters.iter().zip(content.parameter_types), |line, (value, ty)| {
        if matches!(value, Value::Null) {
            return line.raw("null");
        }
        let shown = (!hides_values && value.size() <= MAX_STATEMENT_TEXT_BYTES).then(|| text::to_text(ty, value));
        let shown = shown.filter(|shown| shown.len() <= limit.min(available) && !is_confidential(shown));
        available -= shown.as_ref().map_or(0, String::len);
        line.string(shown.as_deref().unwrap_or(HIDDEN), usize::MAX);
    });
}
