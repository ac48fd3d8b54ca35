//! The extended query protocol: Parse, Bind, Describe, Execute and Close.
//!
//! Invariant: a portal is bound once and executed at most once. It holds its unsent rows until it is closed, it is
//! rebound, or its transaction ends. The numbers of statements and portals are limited.

use super::backend;
use super::connection::{Connection, too_many_objects_error};
use super::cursor::Cursor;
use super::frontend::{Bind, Formats, Message, Target, protocol_violation};
use super::portal::{Portal, PortalState, Statement};
use super::results::Progress;
use super::stop::Stop;
use crate::encode::{self, Format};
use crate::params;
use crate::statement_metrics::{Entrance, StatementKind};
use atoll_model::{Error, ErrorKind, SqlType, TextBudget, Value};
use atoll_ports::session::Execution;
use std::time::Instant;

impl Connection {
    pub(super) async fn handle_extended_message(&mut self, message: Message<'_>) -> Result<(), Stop> {
        match message {
            Message::Parse { name, sql, types } => self.parse(name, sql, &types).await,
            Message::Bind(bind) => self.bind(bind),
            Message::Describe(target, name) => self.describe(target, name),
            Message::Execute { portal, max_rows } => self.execute_portal(portal, max_rows).await,
            Message::Close(target, name) => {
                match target {
                    Target::Statement => {
                        self.statements.remove(name);
                        self.session.close_statement(name);
                    }
                    Target::Portal => drop(self.portals.remove(name)),
                }
                self.channel.finalize_complete();
                backend::bodyless_message(&mut self.channel.out, backend::CLOSE_COMPLETE);
                Ok(())
            }
            // The caller handles all other messages.
            _ => Err(protocol_violation("unexpected message").into()),
        }
    }

    /// Looks up a statement that Parse or PREPARE has created.
    fn statement(&self, name: &str) -> Option<Statement> {
        let from_sql = || Some(Statement::Prepared(self.session.sql_statement(name)?, Vec::new().into()));
        self.statements.get(name).cloned().or_else(from_sql)
    }

    async fn parse(&mut self, name: &str, sql: &str, types: &[u32]) -> Result<(), Stop> {
        self.channel.finalize_complete();
        if name.is_empty() {
            self.statements.remove("");
        } else if self.statement(name).is_some() {
            let message = format!("prepared statement \"{name}\" already exists");
            return Err(Error::new(ErrorKind::DuplicatePrepared, message).into());
        }
        if self.statements.len() >= self.limits.max_statements {
            return Err(too_many_objects_error("prepared statements", self.limits.max_statements).into());
        }
        let mut parsed = self.session.parse(sql)?.into_iter();
        let statement = match (parsed.next(), parsed.next()) {
            (None, _) => Statement::Empty,
            (Some(parsed), None) => {
                let unsupported = (0..types.len()).filter(|position| params::needs_codec(types[*position])).collect();
                let types: Vec<_> = types.iter().map(|oid| params::declared_type(*oid)).collect();
                self.needs_sync = true;
                self.canceller.reset();
                let prepared = self.channel.drive(&self.canceller, self.session.prepare(parsed, &types)).await??;
                Statement::Prepared(prepared, unsupported)
            }
            (Some(_), Some(_)) => {
                let message = "cannot insert multiple commands into a prepared statement";
                return Err(Error::new(ErrorKind::Syntax, message).into());
            }
        };
        if !name.is_empty() {
            let prepared = if let Statement::Prepared(prepared, _) = &statement { Some(prepared) } else { None };
            self.session.name_statement(name, prepared);
        }
        self.statements.insert(name, statement);
        backend::bodyless_message(&mut self.channel.out, backend::PARSE_COMPLETE);
        Ok(())
    }

    fn bind(&mut self, bind: Bind<'_>) -> Result<(), Stop> {
        self.channel.finalize_complete();
        let statement = self.statement(bind.statement).ok_or_else(|| no_statement(bind.statement))?;
        let types = statement.param_types();
        if bind.values.len() != types.len() {
            return Err(protocol_violation(format!(
                "bind message supplies {} parameters, but prepared statement \"{}\" requires {}",
                bind.values.len(),
                bind.statement,
                types.len()
            ))
            .into());
        }
        if !bind.formats.matches_count(types.len()) {
            return Err(protocol_violation(format!(
                "bind message has {} parameter formats but {} parameters",
                bind.formats.len(),
                types.len()
            ))
            .into());
        }
        if let Statement::Prepared(prepared, _) = &statement
            && !prepared.columns.is_empty()
            && !bind.result_formats.matches_count(prepared.columns.len())
        {
            return Err(protocol_violation(format!(
                "bind message has {} result formats but query has {} columns",
                bind.result_formats.len(),
                prepared.columns.len()
            ))
            .into());
        }
        let zone = self.session.zone();
        let mut budget = TextBudget::default();
        let values: Result<Vec<Value>, Stop> = (bind.values.iter().zip(types).enumerate())
            .map(|(i, (bytes, ty))| {
                let format = bind.formats.of(i);
                let unsupported = matches!(&statement, Statement::Prepared(_, unsupported) if unsupported.contains(&i));
                let value = if let Some(codec) = statement.codec(i) {
                    params::decode_with(codec, format, *bytes).and_then(|value| budget.admit(value))
                } else if unsupported && format == Format::Binary && *ty == SqlType::Text && bytes.is_some() {
                    // The parameter's type is unsupported, so it was inferred as text. Decoding its binary data as
                    // text would produce a different value than the client sent.
                    Err(Error::unsupported("binary format is not supported for the type of this parameter")
                        .hint("Send the value in text format."))
                } else {
                    params::decode_parameter(ty, format, *bytes, &zone).and_then(|value| budget.admit(value))
                };
                value.map_err(|error| Stop::Failed { error, context: Some(parameter_context(bind.portal, i)) })
            })
            .collect();
        let state = PortalState::Bound(values?);
        if !bind.portal.is_empty() && self.portals.contains(bind.portal) {
            let message = format!("cursor \"{}\" already exists", bind.portal);
            return Err(Error::new(ErrorKind::DuplicateCursor, message).into());
        }
        if self.portals.len() >= self.limits.max_portals && !self.portals.contains(bind.portal) {
            return Err(too_many_objects_error("portals", self.limits.max_portals).into());
        }
        self.portals.insert(bind.portal, Portal { statement, formats: bind.result_formats, state });
        backend::bodyless_message(&mut self.channel.out, backend::BIND_COMPLETE);
        Ok(())
    }

    fn describe(&mut self, target: Target, name: &str) -> Result<(), Stop> {
        self.channel.finalize_complete();
        let text = Formats::All(Format::Text);
        let named;
        let (statement, formats) = match target {
            Target::Statement => {
                named = self.statement(name).ok_or_else(|| no_statement(name))?;
                backend::parameter_description(&mut self.channel.out, &named.param_oids());
                (&named, &text)
            }
            Target::Portal => {
                let Some(portal) = self.portals.get(name) else {
                    let columns = self.session.cursor_columns(name).ok_or_else(|| no_portal(name))?;
                    backend::row_description(&mut self.channel.out, &columns, &text);
                    return Ok(());
                };
                (&portal.statement, &portal.formats)
            }
        };
        match statement {
            Statement::Prepared(prepared, _) if prepared.returns_rows => {
                backend::row_description(&mut self.channel.out, &prepared.columns, formats);
            }
            _ => backend::bodyless_message(&mut self.channel.out, backend::NO_DATA),
        }
        Ok(())
    }

    async fn execute_portal(&mut self, name: &str, max_rows: usize) -> Result<(), Stop> {
        self.channel.finalize_complete();
        let started = Instant::now();
        self.needs_sync = true;
        self.canceller.reset();
        // A failed transaction refuses the fetch but keeps the portal, which ROLLBACK TO can make usable again.
        if let Some(Portal { statement: Statement::Prepared(prepared, _), state: PortalState::Open(_), .. }) =
            self.portals.get(name)
        {
            self.session.resume_statement(prepared)?;
        }
        // Remove the portal while it runs, so that an error cannot leave a partially read portal behind.
        let mut portal = self.portals.remove(name).ok_or_else(|| no_portal(name))?;
        let state = std::mem::replace(&mut portal.state, PortalState::Done);
        let is_resumed = matches!(state, PortalState::Open(_));
        let statement = &portal.statement;
        let formats = &portal.formats;
        let (kind, cursor) = match (state, statement) {
            (PortalState::Done, _) => {
                let message = format!("portal \"{name}\" cannot be run");
                return Err(Error::new(ErrorKind::NotInPrerequisiteState, message).into());
            }
            (PortalState::Open(cursor), _) => (StatementKind::from_tag(cursor.tag), Some(cursor)),
            (PortalState::Bound(_), Statement::Empty) => {
                backend::bodyless_message(&mut self.channel.out, backend::EMPTY_QUERY);
                (StatementKind::Other, None)
            }
            (PortalState::Bound(values), Statement::Prepared(prepared, _)) => {
                let mut columns = prepared.columns.iter().enumerate();
                let expects_sync = self.channel.is_sync_next()
                    && columns.all(|(index, column)| encode::cannot_fail(column, formats.of(index)));
                match self.execute(prepared, values, expects_sync).await? {
                    Execution::Done { tag, rows } => {
                        self.channel.complete(tag, rows);
                        (StatementKind::from_tag(tag), None)
                    }
                    Execution::CopyIn(copy) => (self.copy_in(*copy).await?, None),
                    Execution::CopyOut { options, columns, destination, progress, stream } => {
                        (self.copy_out(&options, &columns, destination, progress, stream).await?, None)
                    }
                    Execution::Batches { columns, stream, tag, .. } => {
                        (StatementKind::from_tag(tag), Some(Cursor::batches(columns, stream, tag)))
                    }
                    Execution::Rows { columns, rows, tag } => {
                        (StatementKind::from_tag(tag), Some(Cursor::rows(columns, rows, tag)))
                    }
                }
            }
        };
        if let Some(mut cursor) = cursor {
            let progress = self.fetch(&mut cursor, formats, max_rows).await?;
            // Drop a finished cursor to release its engine resources. Executing the portal again returns no rows.
            portal.state = PortalState::Open(match progress {
                Progress::Suspended => match statement {
                    Statement::Prepared(prepared, _) if !is_resumed => cursor.suspend(&mut self.session, prepared),
                    _ => cursor,
                },
                Progress::Finished => Cursor::rows(cursor.columns, Vec::new(), cursor.tag),
            });
        }
        self.portals.insert(name, portal);
        Entrance::Sql.record_statement(kind, started.elapsed());
        Ok(())
    }
}

fn no_statement(name: &str) -> Error {
    let message = if name.is_empty() {
        "unnamed prepared statement does not exist".to_string()
    } else {
        format!("prepared statement \"{name}\" does not exist")
    };
    Error::new(ErrorKind::InvalidStatementName, message).routine("FetchPreparedStatement")
}

fn no_portal(name: &str) -> Error {
    Error::new(ErrorKind::InvalidCursorName, format!("portal \"{name}\" does not exist"))
}

fn parameter_context(portal: &str, index: usize) -> String {
    if portal.is_empty() {
        format!("unnamed portal parameter ${}", index + 1)
    } else {
        format!("portal \"{portal}\" parameter ${}", index + 1)
    }
}
