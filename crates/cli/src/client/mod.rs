//! A minimal streaming PostgreSQL client for the simple query protocol and COPY, on one connection.
//!
//! The `tokio-postgres` driver hides details that a shell must show (command tags, notices, column types of simple
//! queries) and that a loader needs (the full error of a rejected COPY). The subcommands therefore use the
//! `postgres-protocol` codec directly.
//!
//! Invariant: a server error leaves the connection usable. A connection error ([`ClientError::Io`]) ends it, and the
//! outcome of the last statement is then unknown.

mod connect;
mod error;
mod target;

use std::collections::BTreeMap;
use std::io;

use bytes::{Bytes, BytesMut};
use fallible_iterator::FallibleIterator;
use postgres_protocol::message::backend::Message;
use postgres_protocol::message::frontend;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

pub use error::{ClientError, ServerError};
use target::Stream;
pub use target::{CancelToken, Target};

/// Bytes to buffer before writing to the socket.
const WRITE_BUFFER: usize = 64 << 10;

/// The search path of the queries that tools write. In any other schema, a role could overload a built-in function or
/// operator, and its code would run with the privileges of the tool's user.
pub const SYSTEM_SEARCH_PATH: &str = "pg_catalog, pg_temp";

/// One column of a result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    /// The column name.
    pub name: String,
    /// The type OID.
    pub type_oid: u32,
}

impl Column {
    /// Returns true if the column is numeric. Such columns are right-aligned in tabular output.
    pub fn is_numeric(&self) -> bool {
        // int8, int2, int4, oid, float4, float8, money, numeric.
        matches!(self.type_oid, 20 | 21 | 23 | 26 | 700 | 701 | 790 | 1700)
    }
}

/// One row of a result, in text format.
#[derive(Clone, Debug)]
pub struct Row {
    buffer: Bytes,
    fields: Vec<Option<(u32, u32)>>,
}

impl Row {
    fn decode(buffer: Bytes) -> io::Result<Self> {
        let truncated = || io::Error::new(io::ErrorKind::InvalidData, "truncated DataRow message");
        let mut offset = 0usize;
        let mut fields = Vec::new();
        while offset < buffer.len() {
            let length = buffer.get(offset..offset + 4).and_then(|b| b.try_into().ok()).ok_or_else(truncated)?;
            offset += 4;
            match usize::try_from(i32::from_be_bytes(length)) {
                Err(_) => fields.push(None),
                Ok(length) => {
                    let end = offset.checked_add(length).filter(|end| *end <= buffer.len()).ok_or_else(truncated)?;
                    // The offsets fit in `u32`, because the length field limits a message to less than 4 GiB.
                    fields.push(Some((offset as u32, end as u32)));
                    offset = end;
                }
            }
        }
        Ok(Self { buffer, fields })
    }

    /// Returns the number of columns.
    pub fn len(&self) -> usize {
        self.fields.len()
    }

    /// Returns true if the row has no columns.
    pub fn is_empty(&self) -> bool {
        self.fields.is_empty()
    }

    /// Returns the value of a column, or `None` for NULL. Invalid UTF-8 becomes replacement characters.
    pub fn get(&self, column: usize) -> Option<std::borrow::Cow<'_, str>> {
        let (start, end) = (*self.fields.get(column)?)?;
        Some(String::from_utf8_lossy(&self.buffer[start as usize..end as usize]))
    }
}

/// An event from the server while a statement runs.
#[derive(Debug)]
pub enum Event {
    /// The start of a result set.
    Columns(Vec<Column>),
    /// A result row.
    Row(Row),
    /// The command tag of a completed statement.
    Complete(String),
    /// The statement was empty.
    Empty,
    /// The statement failed.
    Error(ServerError),
    /// A notice or warning.
    Notice(ServerError),
    /// The server is ready for the data of `COPY ... FROM STDIN`.
    CopyIn,
    /// The start of the data of `COPY ... TO STDOUT`.
    CopyOut,
    /// A chunk of COPY data.
    CopyData(Bytes),
    /// The end of the COPY data.
    CopyDone,
    /// The server is ready for the next statement.
    Ready,
}

/// A fully buffered result, for statements that return few rows.
#[derive(Clone, Debug, Default)]
pub struct QueryResult {
    /// The columns of the last result set.
    pub columns: Vec<Column>,
    /// The rows of the last result set.
    pub rows: Vec<Row>,
    /// The last command tag.
    pub tag: String,
}

impl QueryResult {
    /// Returns the row count from the command tag.
    pub fn affected(&self) -> u64 {
        self.tag.rsplit(' ').next().and_then(|n| n.parse().ok()).unwrap_or(0)
    }
}

/// A connection to a server.
pub struct Client {
    stream: Box<dyn Stream>,
    input: BytesMut,
    output: BytesMut,
    parameters: BTreeMap<String, String>,
    cancel: Option<CancelToken>,
    transaction_status: u8,
}

impl Client {
    fn new(stream: Box<dyn Stream>) -> Self {
        Self {
            stream,
            input: BytesMut::with_capacity(16 << 10),
            output: BytesMut::with_capacity(WRITE_BUFFER),
            parameters: BTreeMap::new(),
            cancel: None,
            transaction_status: b'I',
        }
    }

    /// Returns a setting that the server reported, such as `server_version`.
    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.parameters.get(name).map(String::as_str)
    }

    /// Returns a token that can cancel this connection's running statement.
    pub fn cancel_token(&self) -> Option<CancelToken> {
        self.cancel.clone()
    }

    /// Returns the transaction status: `I` for idle, `T` for in a transaction, `E` for failed.
    pub fn transaction_status(&self) -> char {
        char::from(self.transaction_status)
    }

    /// Sends statements. Call [`Self::next`] until [`Event::Ready`] to read the results.
    pub async fn send(&mut self, sql: &str) -> Result<(), ClientError> {
        frontend::query(sql, &mut self.output)?;
        self.flush().await
    }

    /// Returns the next event from the server.
    pub async fn next(&mut self) -> Result<Event, ClientError> {
        loop {
            return Ok(match self.message().await? {
                Message::RowDescription(body) => Event::Columns(
                    body.fields()
                        .map(|f| Ok(Column { name: f.name().to_owned(), type_oid: f.type_oid() }))
                        .collect()?,
                ),
                Message::DataRow(body) => Event::Row(Row::decode(body.buffer_bytes().clone())?),
                Message::CommandComplete(body) => Event::Complete(body.tag()?.to_owned()),
                Message::EmptyQueryResponse => Event::Empty,
                Message::ErrorResponse(body) => Event::Error(ServerError::read(body.fields())?),
                Message::NoticeResponse(body) => Event::Notice(ServerError::read(body.fields())?),
                Message::CopyInResponse(_) => Event::CopyIn,
                Message::CopyOutResponse(_) => Event::CopyOut,
                Message::CopyData(body) => Event::CopyData(body.into_bytes()),
                Message::CopyDone => Event::CopyDone,
                Message::ReadyForQuery(body) => {
                    self.transaction_status = body.status();
                    Event::Ready
                }
                Message::ParameterStatus(body) => {
                    self.parameters.insert(body.name()?.to_owned(), body.value()?.to_owned());
                    continue;
                }
                _ => continue,
            });
        }
    }

    /// Runs statements and returns the last result.
    pub async fn query(&mut self, sql: &str) -> Result<QueryResult, ClientError> {
        self.send(sql).await?;
        self.collect_result().await
    }

    /// Runs a query with [`SYSTEM_SEARCH_PATH`]. The session's own path and its open transaction are unaffected.
    pub async fn query_catalog(&mut self, sql: &str) -> Result<QueryResult, ClientError> {
        let (begin, end) = match self.transaction_status() {
            'I' => ("BEGIN", "ROLLBACK"),
            _ => ("SAVEPOINT atoll_catalog", "ROLLBACK TO atoll_catalog; RELEASE atoll_catalog"),
        };
        self.query(&format!("{begin}; SET LOCAL search_path = {SYSTEM_SEARCH_PATH}")).await?;
        let result = self.query(sql).await;
        let ended = self.query(end).await;
        result.and_then(|result| ended.map(|_| result))
    }

    /// Starts `COPY ... FROM STDIN`. The connection remains usable if the server rejects it.
    pub async fn copy_start(&mut self, sql: &str) -> Result<(), ClientError> {
        self.send(sql).await?;
        loop {
            match self.next().await? {
                Event::CopyIn => return Ok(()),
                Event::Error(error) => {
                    while !matches!(self.next().await?, Event::Ready) {}
                    return Err(error.into());
                }
                Event::Ready => {
                    return Err(ClientError::Unexpected("statement did not start COPY FROM STDIN"));
                }
                _ => {}
            }
        }
    }

    /// Sends COPY data.
    pub async fn copy_data(&mut self, data: &[u8]) -> Result<(), ClientError> {
        for chunk in data.chunks(WRITE_BUFFER) {
            frontend::CopyData::new(chunk)?.write(&mut self.output);
            if self.output.len() >= WRITE_BUFFER {
                self.flush().await?;
            }
        }
        Ok(())
    }

    /// Ends the COPY data. Call [`Self::next`] to read the outcome.
    pub async fn copy_finish(&mut self) -> Result<(), ClientError> {
        frontend::copy_done(&mut self.output);
        self.flush().await
    }

    /// Ends a COPY and returns the number of rows added.
    pub async fn copy_end(&mut self) -> Result<u64, ClientError> {
        self.copy_finish().await?;
        Ok(self.collect_result().await?.affected())
    }

    /// Aborts a COPY.
    pub async fn copy_fail(&mut self, reason: &str) -> Result<(), ClientError> {
        frontend::copy_fail(reason, &mut self.output)?;
        self.flush().await
    }

    /// Sends Terminate and closes the connection. Dropping the client also closes it.
    pub async fn close(mut self) {
        frontend::terminate(&mut self.output);
        // If this fails, the server detects the closed socket instead.
        let _ = self.flush().await;
    }

    async fn collect_result(&mut self) -> Result<QueryResult, ClientError> {
        let mut result = QueryResult::default();
        let mut error_response = None;
        loop {
            match self.next().await? {
                Event::Columns(columns) => {
                    result.columns = columns;
                    result.rows.clear();
                }
                Event::Row(row) => result.rows.push(row),
                Event::Complete(tag) => result.tag = tag,
                Event::Error(error) => error_response = Some(error),
                Event::CopyIn => self.copy_fail("COPY FROM STDIN is not expected here").await?,
                Event::Ready => return error_response.map_or(Ok(result), |error| Err(error.into())),
                _ => {}
            }
        }
    }

    async fn flush(&mut self) -> Result<(), ClientError> {
        self.stream.write_all(&self.output).await?;
        self.output.clear();
        self.stream.flush().await?;
        Ok(())
    }

    async fn message(&mut self) -> Result<Message, ClientError> {
        loop {
            if let Some(message) = Message::parse(&mut self.input)? {
                return Ok(message);
            }
            if self.input.capacity() - self.input.len() < 4096 {
                self.input.reserve(16 << 10);
            }
            if self.stream.read_buf(&mut self.input).await? == 0 {
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the server closed the connection").into());
            }
        }
    }
}

/// Formats `name` as a SQL identifier, quoting it if necessary.
pub fn quote_ident(name: &str) -> String {
    let plain = name.starts_with(|c: char| c.is_ascii_lowercase() || c == '_')
        && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_');
    if plain && !RESERVED.contains(&name) { name.to_owned() } else { format!("\"{}\"", name.replace('"', "\"\"")) }
}

/// Formats `text` as a SQL string literal.
pub fn quote_literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Reserved words that PostgreSQL does not accept as unquoted column names.
const RESERVED: &[&str] = &[
    "all",
    "analyse",
    "analyze",
    "and",
    "any",
    "array",
    "as",
    "asc",
    "asymmetric",
    "authorization",
    "binary",
    "both",
    "case",
    "cast",
    "check",
    "collate",
    "collation",
    "column",
    "concurrently",
    "constraint",
    "create",
    "cross",
    "current_catalog",
    "current_date",
    "current_role",
    "current_schema",
    "current_time",
    "current_timestamp",
    "current_user",
    "default",
    "deferrable",
    "desc",
    "distinct",
    "do",
    "else",
    "end",
    "except",
    "false",
    "fetch",
    "for",
    "foreign",
    "freeze",
    "from",
    "full",
    "grant",
    "group",
    "having",
    "ilike",
    "in",
    "initially",
    "inner",
    "intersect",
    "into",
    "is",
    "isnull",
    "join",
    "lateral",
    "leading",
    "left",
    "like",
    "limit",
    "localtime",
    "localtimestamp",
    "natural",
    "not",
    "notnull",
    "null",
    "offset",
    "on",
    "only",
    "or",
    "order",
    "outer",
    "overlaps",
    "placing",
    "primary",
    "references",
    "returning",
    "right",
    "select",
    "session_user",
    "similar",
    "some",
    "symmetric",
    "system_user",
    "table",
    "tablesample",
    "then",
    "to",
    "trailing",
    "true",
    "union",
    "unique",
    "user",
    "using",
    "variadic",
    "verbose",
    "when",
    "where",
    "window",
    "with",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_rows_and_rejects_truncated_ones() {
        let row = Row::decode(Bytes::from_static(b"\0\0\0\x02ab\xff\xff\xff\xff\0\0\0\0")).expect("valid row");
        assert_eq!(row.len(), 3);
        assert_eq!(row.get(0).as_deref(), Some("ab"));
        assert_eq!(row.get(1), None);
        assert_eq!(row.get(2).as_deref(), Some(""));
        assert!(Row::decode(Bytes::from_static(b"\0\0\0\x05ab")).is_err());
        assert!(Row::decode(Bytes::from_static(b"\0\0")).is_err());
    }

    #[test]
    fn quotes_identifiers_and_literals_when_needed() {
        assert_eq!(quote_ident("users_bj"), "users_bj");
        assert_eq!(quote_ident("User"), "\"User\"");
        assert_eq!(quote_ident("left"), "\"left\"");
        assert_eq!(quote_ident("order"), "\"order\"");
        assert_eq!(quote_ident("a\"b"), "\"a\"\"b\"");
        assert_eq!(quote_literal("it's"), "'it''s'");
    }
}
