//! The message loop of an established connection, simple queries, and the end of implicit transactions.
//!
//! Invariant: after an error in the extended protocol, every message up to Sync is skipped. Each Sync and each simple
//! query produces exactly one ReadyForQuery. A commit error replaces the preceding CommandComplete, so a client that
//! stops reading at CommandComplete never mistakes a failed transaction for a committed one.

use super::backend::{self, Severity};
use super::channel::{Channel, SEND_THRESHOLD};
use super::frontend::{Formats, Frame, Message, protocol_violation};
use super::portal::{Named, Portal, Statement};
use super::replication;
use super::stop::Stop;
use super::threads::ThreadPlacement;
use super::workers::{OffloadingSession, Workers};
use crate::access::DatabaseAccess;
use crate::config::Limits;
use crate::encode::Format;
use crate::statement_metrics::{Entrance, StatementKind, record_error};
use atoll_model::{Error, ErrorKind};
use atoll_ports::counters::Event;
use atoll_ports::mailbox::Mailbox;
use atoll_ports::session::{Canceller, Execution, Parsed, Prepared, ReplicationReply, TransactionStatus};
use std::sync::Arc;
use std::time::Instant;

/// An authenticated client connection.
pub(super) struct Connection {
    pub(super) channel: Channel,
    pub(super) session: OffloadingSession,
    pub(super) canceller: Arc<Canceller>,
    pub(super) mailbox: Arc<Mailbox>,
    pub(super) access: DatabaseAccess,
    pub(super) workers: Workers,
    pub(super) limits: Arc<Limits>,
    /// The statements that Parse has created. The unnamed one has the empty name. The session has those of PREPARE.
    pub(super) statements: Named<Statement>,
    /// Portals by name. The unnamed portal has the empty name.
    pub(super) portals: Named<Portal>,
    /// The time by which the client must send its next message. Set from ReadyForQuery until that message.
    pub(super) idle_deadline: Option<tokio::time::Instant>,
    /// True if the session has been used since the last sync.
    pub(super) needs_sync: bool,
    /// True if an extended protocol message has failed. Messages are skipped until the next Sync.
    pub(super) skip_until_sync: bool,
    /// True if a simple query can be a replication command.
    pub(super) is_replication: bool,
}

impl Connection {
    /// Processes messages until the connection ends.
    pub(super) async fn run(mut self, placement: Arc<ThreadPlacement>) {
        self.channel.placement = Some(placement);
        self.channel.mailbox = self.mailbox.clone();
        self.start_idle_timer();
        let stop = loop {
            if let Err(stop) = self.process_next_message().await {
                break stop;
            }
        };
        let reason = if let Stop::Fatal(error) = &stop {
            Some(error.kind())
        } else {
            self.mailbox.check_open().err().map(|error| error.kind())
        };
        self.mailbox.set_end(Some(match reason {
            Some(ErrorKind::AdminShutdown) => Event::KilledSession,
            Some(_) => Event::FatalSession,
            None => Event::AbandonedSession,
        }));
        if let Stop::Fatal(error) = stop {
            record_error(&error);
            backend::error(&mut self.channel.out, Severity::Fatal, &error, None);
            self.channel.mark_all_due();
        }
        // Release the session's locks first, because the client may not be reading.
        drop((self.portals, self.session));
        self.channel.close().await;
    }

    fn start_idle_timer(&mut self) {
        self.idle_deadline =
            self.session.idle_timeout().and_then(|timeout| tokio::time::Instant::now().checked_add(timeout));
    }

    /// Waits for the client's next message. Returns `None` if the mailbox needs attention first.
    async fn wait_for_frame(&mut self) -> Result<Option<Frame>, Stop> {
        let is_idle = !self.needs_sync && self.session.status() == TransactionStatus::Idle;
        let next = self.channel.next_frame_unless(is_idle, self.mailbox.wait(is_idle));
        let Some(deadline) = self.idle_deadline else { return next.await };
        Box::pin(tokio::time::timeout_at(deadline, next)).await.map_err(|_| idle_timeout_error(is_idle))?
    }

    async fn process_next_message(&mut self) -> Result<(), Stop> {
        // The messages from Bind to Sync arrive together.
        let frame = match self.channel.buffered_frame()? {
            Some(frame) => Some(frame),
            None => self.wait_for_frame().await?,
        };
        self.check_not_terminated()?;
        let Some(frame) = frame else { return self.write_notifications().await };
        self.idle_deadline = None;
        if self.skip_until_sync && !matches!(frame.tag, b'S' | b'X') {
            return Ok(());
        }
        let message = match self.wait_for_database(frame.tag).await?.and_then(|()| frame.decode()) {
            Ok(message) => message,
            Err(error) if matches!(frame.tag, b'Q' | b'F') => {
                self.fail(&error, None);
                return self.sync_and_send_ready(true).await;
            }
            Err(error) => {
                self.fail_extended(&error, None);
                return Ok(());
            }
        };
        match message {
            Message::Query(sql) => self.simple_query(sql).await,
            Message::Sync => {
                let failed = std::mem::take(&mut self.skip_until_sync);
                self.sync_and_send_ready(failed).await
            }
            Message::Flush => {
                self.channel.finalize_complete();
                self.channel.mark_all_due();
                self.channel.send_due().await
            }
            Message::Terminate => {
                self.mailbox.set_end(None);
                Err(Stop::Disconnected)
            }
            // Ignore leftover messages of a COPY that has already failed.
            Message::CopyData(_) | Message::CopyDone | Message::CopyFail(_) => Ok(()),
            Message::FunctionCall(call) => {
                let result = Box::pin(self.call_function(call)).await;
                self.finish_request(result).await
            }
            Message::Password => Err(Stop::Fatal(protocol_violation("unexpected password message"))),
            extended => match self.handle_extended_message(extended).await {
                Err(Stop::Failed { error, context }) => {
                    self.fail_extended(&error, context.as_deref());
                    Ok(())
                }
                other => other,
            },
        }
    }

    /// Ends the connection if its session was terminated. The open transaction is then rolled back.
    fn check_not_terminated(&mut self) -> Result<(), Stop> {
        self.mailbox.check_open().inspect_err(|_| self.channel.retract_complete()).map_err(Stop::Fatal)
    }

    async fn write_notifications(&mut self) -> Result<(), Stop> {
        for notification in self.mailbox.take() {
            backend::notification(&mut self.channel.out, &notification);
            self.channel.mark_all_due();
            if self.channel.out.len() >= SEND_THRESHOLD {
                self.channel.send_due().await?;
            }
        }
        Ok(())
    }

    /// Waits for the database to become available if the message would start a transaction.
    async fn wait_for_database(&mut self, tag: u8) -> Result<Result<(), Error>, Stop> {
        let starts_transaction =
            matches!(tag, b'Q' | b'P' | b'B' | b'E' | b'F') && self.session.status() == TransactionStatus::Idle;
        if !starts_transaction || self.access.is_still_available() {
            return Ok(Ok(()));
        }
        let access = self.access.clone();
        Ok(self.channel.drive(&self.canceller, access.wait_for_database()).await?.map(drop))
    }

    fn fail_extended(&mut self, error: &Error, context: Option<&str>) {
        self.fail(error, context);
        // Send the error now. A client that uses Flush instead of Sync is waiting for the error, but its Flush will be
        // skipped.
        self.channel.mark_all_due();
        self.skip_until_sync = true;
    }

    /// Reports a statement error and fails the current transaction. As in PostgreSQL, this includes errors that do not
    /// reach the engine, such as a malformed parameter or an invalid COPY line.
    fn fail(&mut self, error: &Error, context: Option<&str>) {
        self.session.fail();
        self.needs_sync = true;
        // A terminated session reports only its fatal error.
        if self.mailbox.check_open().is_ok() {
            self.write_error(error, context);
        }
    }

    /// Writes pending notices, followed by the error.
    pub(super) fn write_error(&mut self, error: &Error, context: Option<&str>) {
        self.write_notices();
        record_error(error);
        self.channel.finalize_complete();
        backend::error(&mut self.channel.out, Severity::Error, error, context);
    }

    /// Writes the session's pending notices.
    pub(super) fn write_notices(&mut self) {
        for notice in self.session.notices() {
            self.channel.finalize_complete();
            backend::notice(&mut self.channel.out, &notice);
        }
    }

    async fn simple_query(&mut self, sql: &str) -> Result<(), Stop> {
        // A simple query destroys the unnamed statement and portal.
        self.statements.remove("");
        self.portals.remove("");
        let result = self.run_simple_statements(sql).await;
        self.finish_request(result).await
    }

    /// Ends a request that no Sync follows.
    async fn finish_request(&mut self, result: Result<(), Stop>) -> Result<(), Stop> {
        let failed = match result {
            Ok(()) => false,
            Err(Stop::Failed { error, context }) => {
                self.fail(&error, context.as_deref());
                true
            }
            Err(stop) => return Err(stop),
        };
        self.sync_and_send_ready(failed).await
    }

    async fn run_simple_statements(&mut self, sql: &str) -> Result<(), Stop> {
        if self.is_replication && Box::pin(self.run_replication_command(sql)).await? {
            return Ok(());
        }
        let statements = self.session.parse(sql)?;
        if statements.is_empty() {
            backend::bodyless_message(&mut self.channel.out, backend::EMPTY_QUERY);
        }
        let is_alone = statements.len() == 1;
        let mut from = 0;
        for statement in statements {
            let offset = statement_offset(sql, &statement, &mut from);
            self.channel.finalize_complete();
            self.run_simple_statement(statement, is_alone).await.map_err(|stop| shift_error_position(stop, offset))?;
        }
        Ok(())
    }

    /// Returns false if the text is SQL.
    async fn run_replication_command(&mut self, text: &str) -> Result<bool, Stop> {
        self.needs_sync = true;
        self.canceller.reset();
        match self.channel.drive(&self.canceller, self.session.replicate(text)).await?? {
            Some(ReplicationReply::Result(execution)) => {
                self.send_result(execution, &Formats::All(Format::Text), true).await?;
            }
            Some(ReplicationReply::Stream(stream)) => {
                replication::send(&mut self.channel, &self.canceller, stream).await?;
            }
            None => return Ok(false),
        }
        Ok(true)
    }

    async fn run_simple_statement(&mut self, statement: Parsed, is_alone: bool) -> Result<(), Stop> {
        self.check_not_terminated()?;
        let started = Instant::now();
        self.needs_sync = true;
        self.canceller.reset();
        let prepared = self.channel.drive(&self.canceller, self.session.prepare(statement, &[])).await??;
        self.session.accept_any_columns();
        let execution = self.execute(&prepared, Vec::new(), is_alone).await?;
        let text_formats = Formats::All(Format::Text);
        let kind = self.send_result(execution, &text_formats, true).await?;
        Entrance::Sql.record_statement(kind, started.elapsed());
        Ok(())
    }

    /// Executes a statement. For `expects_sync`, see [`atoll_ports::session::Session::expect_sync`].
    pub(super) async fn execute(
        &mut self,
        prepared: &Arc<Prepared>,
        params: Vec<atoll_model::Value>,
        expects_sync: bool,
    ) -> Result<Execution, Stop> {
        if expects_sync {
            self.session.expect_sync();
        }
        let execution = self.channel.drive(&self.canceller, self.session.execute(prepared, params)).await??;
        if let Execution::Done { tag: "DEALLOCATE ALL" | "DISCARD ALL", .. } = execution {
            self.statements.clear();
        } else if let Execution::Done { tag: "DEALLOCATE", .. } = execution
            && let Some(name) = self.session.take_deallocated()
        {
            self.statements.remove(&name);
        }
        self.write_notices();
        Ok(execution)
    }

    /// Sends the complete result of a statement.
    async fn send_result(
        &mut self,
        execution: Execution,
        formats: &Formats,
        describe: bool,
    ) -> Result<StatementKind, Stop> {
        use crate::wire::cursor::Cursor;
        match execution {
            Execution::Done { tag, rows } => {
                self.channel.complete(tag, rows);
                Ok(StatementKind::from_tag(tag))
            }
            Execution::CopyIn(copy) => self.copy_in(*copy).await,
            Execution::CopyOut { options, columns, destination, progress, stream } => {
                self.copy_out(&options, &columns, destination, progress, stream).await
            }
            Execution::Batches { columns, stream, tag, .. } => {
                if describe {
                    backend::row_description(&mut self.channel.out, &columns, formats);
                }
                let mut cursor = Cursor::batches(columns, stream, tag);
                self.fetch(&mut cursor, formats, 0).await?;
                Ok(StatementKind::from_tag(tag))
            }
            Execution::Rows { columns, rows, tag } => {
                if describe {
                    backend::row_description(&mut self.channel.out, &columns, formats);
                }
                let mut cursor = Cursor::rows(columns, rows, tag);
                self.fetch(&mut cursor, formats, 0).await?;
                Ok(StatementKind::from_tag(tag))
            }
        }
    }

    /// Ends the implicit transaction and writes ReadyForQuery.
    async fn sync_and_send_ready(&mut self, failed: bool) -> Result<(), Stop> {
        self.check_not_terminated()?;
        if std::mem::take(&mut self.needs_sync) {
            let sync_result = self.channel.drive(&self.canceller, self.session.sync(failed)).await?;
            if let Err(error) = sync_result {
                self.channel.retract_complete();
                self.write_error(&error, None);
            }
            self.write_notices();
            for (name, value) in self.session.changed_settings() {
                backend::parameter_status(&mut self.channel.out, &name, &value);
            }
        }
        self.channel.finalize_complete();
        let status = self.session.status();
        if status == TransactionStatus::Idle {
            // Portals live as long as their transaction.
            self.portals.clear();
            self.write_notifications().await?;
        }
        backend::ready(&mut self.channel.out, status);
        self.start_idle_timer();
        self.channel.mark_all_due();
        Ok(())
    }
}

fn idle_timeout_error(is_outside_transaction: bool) -> Stop {
    Stop::Fatal(if is_outside_transaction {
        Error::new(ErrorKind::IdleSessionTimeout, "terminating connection due to idle-session timeout")
    } else {
        Error::new(ErrorKind::IdleInTransactionTimeout, "terminating connection due to idle-in-transaction timeout")
    })
}

/// Returns the character offset of `statement` in `sql`, which is added to its error positions.
fn statement_offset(sql: &str, statement: &Parsed, from: &mut usize) -> u32 {
    let rest = sql.get(*from..).unwrap_or_default().trim_ascii_start();
    // Setting up a search takes longer than a short statement's lookup in the plan cache.
    let found = if rest.starts_with(&*statement.sql) { Some(0) } else { rest.find(&*statement.sql) };
    let Some(found) = found else { return 0 };
    let byte_offset = sql.len() - rest.len() + found;
    *from = byte_offset + statement.sql.len();
    u32::try_from(sql[..byte_offset].chars().count()).unwrap_or(u32::MAX)
}

fn shift_error_position(stop: Stop, offset: u32) -> Stop {
    match stop {
        Stop::Failed { error, context } => {
            let error = match error.position_in_statement() {
                Some(position) => error.position(position.saturating_add(offset)),
                None => error,
            };
            Stop::Failed { error, context }
        }
        other => other,
    }
}

/// Builds the error for exceeding the limit on prepared statements or portals.
pub(super) fn too_many_objects_error(objects: &str, limit: usize) -> Error {
    Error::new(ErrorKind::ProgramLimit, format!("too many {objects} (limit is {limit})"))
        .hint("Close those that are no longer needed.")
}
