//! A blocking client for PostgreSQL wire protocol 3.0 that returns the server's responses without interpreting them.
//!
//! Values are returned as the text that the server sent, so results from two servers can be compared exactly. An error
//! consists of its SQLSTATE and message. A connection is unusable after an [`Error::Io`].

mod replication;

pub use replication::{ReplicationStream, StreamMessage};

use bytes::{Bytes, BytesMut};
use fallible_iterator::FallibleIterator;
use postgres_protocol::IsNull;
use postgres_protocol::message::{backend, frontend};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// A connection failure or an error reported by the server.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The connection failed, or the server violated the protocol.
    #[error("connection: {0}")]
    Io(#[from] io::Error),
    /// The server returned an error.
    #[error("{sqlstate}: {message}")]
    Sql {
        /// The five-character SQLSTATE code.
        sqlstate: String,
        /// The primary message.
        message: String,
    },
}

impl Error {
    /// Returns the SQLSTATE, or `None` for a connection failure.
    pub fn sqlstate(&self) -> Option<&str> {
        match self {
            Error::Io(_) => None,
            Error::Sql { sqlstate, .. } => Some(sqlstate),
        }
    }
}

/// A result column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    /// The column name.
    pub name: String,
    /// The OID of the column's type.
    pub type_oid: u32,
}

/// A result row. Each value is in text format, or `None` for NULL.
pub type Row = Vec<Option<String>>;

/// The result of one statement.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reply {
    /// The columns, if the statement returns rows.
    pub columns: Option<Vec<Column>>,
    /// The rows.
    pub rows: Vec<Row>,
    /// The command tag.
    pub tag: String,
}

impl Reply {
    /// Returns the value if the result has exactly one row and one column and the value is not NULL.
    pub fn scalar(&self) -> Option<&str> {
        match self.rows.as_slice() {
            [row] if row.len() == 1 => row[0].as_deref(),
            _ => None,
        }
    }
}

/// The query protocol used to send statements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// The simple query protocol: one `Query` message.
    Simple,
    /// The extended query protocol: `Parse`, `Bind`, `Describe`, `Execute` and `Sync`.
    Extended,
}

/// A connection to a server.
#[derive(Debug)]
pub struct Client {
    stream: TcpStream,
    input: BytesMut,
    output: BytesMut,
    status: u8,
    cancel_key: Option<(i32, i32)>,
    address: SocketAddr,
    detail_and_hint: String,
    constraint: Option<String>,
    notices: Vec<String>,
    notifications: Vec<String>,
}

impl Client {
    /// Connects as `user` to `database`.
    pub fn connect(address: SocketAddr, user: &str, database: &str) -> Result<Self, Error> {
        Client::open(address, &[("user", user), ("database", database)])
    }

    /// Opens a connection that also accepts the commands of logical replication.
    pub fn connect_for_replication(address: SocketAddr, user: &str, database: &str) -> Result<Self, Error> {
        Client::open(address, &[("user", user), ("database", database), ("replication", "database")])
    }

    /// Connects with these startup parameters.
    ///
    /// # Errors
    /// As [`Client::connect`].
    pub fn open(address: SocketAddr, parameters: &[(&str, &str)]) -> Result<Self, Error> {
        let stream = TcpStream::connect_timeout(&address, Duration::from_secs(10))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(120)))?;
        let mut client = Client {
            stream,
            input: BytesMut::new(),
            output: BytesMut::new(),
            status: b'?',
            cancel_key: None,
            address,
            detail_and_hint: String::new(),
            constraint: None,
            notices: vec![],
            notifications: vec![],
        };
        let parameters = parameters.iter().copied().chain([("client_encoding", "UTF8")]);
        frontend::startup_message(parameters, &mut client.output)?;
        client.flush()?;
        client.read_response()?;
        Ok(client)
    }

    /// Removes and returns the notifications that have arrived, each as `channel:payload`.
    pub fn take_notifications(&mut self) -> Vec<String> {
        std::mem::take(&mut self.notifications)
    }

    /// Sends nothing, and waits for a notification or a fatal error.
    pub fn await_notification(&mut self) -> Result<String, Error> {
        while self.notifications.is_empty() {
            if let backend::Message::ErrorResponse(body) = self.receive()? {
                return Err(self.parse_error_response(&body)?);
            }
        }
        Ok(self.notifications.remove(0))
    }

    /// Sets how long a read waits for the server.
    pub fn set_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.stream.set_read_timeout(Some(timeout))
    }

    /// Returns the last transaction status reported by the server: `I` (idle), `T` (in a transaction) or `E` (in a
    /// failed transaction).
    pub fn transaction_status(&self) -> char {
        char::from(self.status)
    }

    /// Returns the DETAIL and HINT of the last error.
    pub fn detail_and_hint(&self) -> &str {
        &self.detail_and_hint
    }

    /// Returns the constraint name reported with the last error.
    pub fn constraint(&self) -> Option<&str> {
        self.constraint.as_deref()
    }

    /// Returns the messages of the notices received with the last result.
    pub fn notices(&self) -> &[String] {
        &self.notices
    }

    /// Runs `sql` with the simple query protocol. If it contains several statements, returns the last result.
    pub fn query(&mut self, sql: &str) -> Result<Reply, Error> {
        frontend::query(sql, &mut self.output)?;
        self.flush()?;
        self.read_response()
    }

    /// Runs one statement with the given protocol.
    pub fn run(&mut self, sql: &str, protocol: Protocol) -> Result<Reply, Error> {
        match protocol {
            Protocol::Simple => self.query(sql),
            Protocol::Extended => self.execute(sql, &[]),
        }
    }

    /// Runs one statement with the extended query protocol. Parameters and results use text format.
    pub fn execute(&mut self, sql: &str, parameters: &[Option<&str>]) -> Result<Reply, Error> {
        let parameters: Vec<_> = parameters.iter().map(|text| text.map(str::as_bytes)).collect();
        self.execute_typed(sql, &[], false, &parameters)
    }

    /// Like [`Client::execute`], but declares the parameters' type OIDs and can send the parameters in binary format.
    pub fn execute_typed(
        &mut self,
        sql: &str,
        types: &[u32],
        binary: bool,
        parameters: &[Option<&[u8]>],
    ) -> Result<Reply, Error> {
        frontend::parse("", sql, types.iter().copied(), &mut self.output)?;
        frontend::bind(
            "",
            "",
            binary.then_some(1),
            parameters,
            |parameter, out| {
                Ok(match parameter {
                    Some(bytes) => {
                        out.extend_from_slice(bytes);
                        IsNull::No
                    }
                    None => IsNull::Yes,
                })
            },
            [],
            &mut self.output,
        )
        .map_err(|_| io::Error::other("a parameter is too large for the protocol"))?;
        frontend::describe(b'P', "", &mut self.output)?;
        frontend::execute("", 0, &mut self.output)?;
        frontend::sync(&mut self.output);
        self.flush()?;
        self.read_response()
    }

    /// Sends encoded messages, and returns those that the server sends before `ReadyForQuery`.
    pub fn exchange(&mut self, request: &[u8]) -> io::Result<Vec<backend::Message>> {
        self.stream.write_all(request)?;
        let mut messages = Vec::new();
        loop {
            match self.receive()? {
                backend::Message::ReadyForQuery(body) => {
                    self.status = body.status();
                    return Ok(messages);
                }
                message => messages.push(message),
            }
        }
    }

    /// Runs `COPY ... FROM STDIN` and sends `data` as its input.
    pub fn copy_in(&mut self, sql: &str, data: &[u8]) -> Result<Reply, Error> {
        frontend::query(sql, &mut self.output)?;
        self.flush()?;
        loop {
            match self.receive()? {
                backend::Message::CopyInResponse(_) => break,
                backend::Message::ErrorResponse(body) => {
                    let error = self.parse_error_response(&body)?;
                    self.skip_until_ready()?;
                    return Err(error);
                }
                _ => {}
            }
        }
        for chunk in data.chunks(32 * 1024) {
            frontend::CopyData::new(Bytes::copy_from_slice(chunk))?.write(&mut self.output);
            self.flush()?;
        }
        frontend::copy_done(&mut self.output);
        self.flush()?;
        self.read_response()
    }

    /// Runs `COPY ... TO STDOUT` and returns all of its output.
    pub fn copy_out(&mut self, sql: &str) -> Result<Vec<u8>, Error> {
        frontend::query(sql, &mut self.output)?;
        self.flush()?;
        let mut data = Vec::new();
        let mut error = None;
        loop {
            match self.receive()? {
                backend::Message::CopyData(body) => data.extend_from_slice(body.data()),
                backend::Message::ErrorResponse(body) => error = Some(self.parse_error_response(&body)?),
                backend::Message::ReadyForQuery(body) => {
                    self.status = body.status();
                    return error.map_or(Ok(data), Err);
                }
                _ => {}
            }
        }
    }

    /// Returns a function that cancels this connection's current statement by sending a cancel request on a new
    /// connection.
    pub fn cancel_handle(&self) -> Option<impl FnOnce() -> io::Result<()> + Send + use<>> {
        let (process, secret) = self.cancel_key?;
        let address = self.address;
        Some(move || {
            let mut message = BytesMut::new();
            frontend::cancel_request(process, secret, &mut message);
            TcpStream::connect(address)?.write_all(&message)
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.write_all(&self.output)?;
        self.output.clear();
        Ok(())
    }

    fn receive(&mut self) -> io::Result<backend::Message> {
        loop {
            if let Some(message) = backend::Message::parse(&mut self.input)? {
                if let backend::Message::NotificationResponse(body) = &message {
                    self.notifications.push(format!("{}:{}", body.channel()?, body.message()?));
                }
                return Ok(message);
            }
            self.fill_input()?;
        }
    }

    fn fill_input(&mut self) -> io::Result<()> {
        let mut chunk = [0; 16 * 1024];
        let n = self.stream.read(&mut chunk)?;
        if n == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.input.extend_from_slice(&chunk[..n]);
        Ok(())
    }

    fn record_notice(&mut self, body: &backend::NoticeResponseBody) -> io::Result<()> {
        let message = body.fields().find(|field| Ok(field.type_() == b'M'))?;
        self.notices.extend(message.map(|field| String::from_utf8_lossy(field.value_bytes()).into_owned()));
        Ok(())
    }

    fn skip_until_ready(&mut self) -> io::Result<()> {
        loop {
            if let backend::Message::ReadyForQuery(body) = self.receive()? {
                self.status = body.status();
                return Ok(());
            }
        }
    }

    /// Reads a response up to `ReadyForQuery`, or until the connection closes, as it does after a fatal error at
    /// startup.
    fn read_response(&mut self) -> Result<Reply, Error> {
        let mut reply = Reply::default();
        let mut error = None;
        self.notices.clear();
        loop {
            let message = match self.receive() {
                Ok(message) => message,
                Err(io_error) => return Err(error.unwrap_or(Error::Io(io_error))),
            };
            match message {
                backend::Message::RowDescription(body) => {
                    let columns = body
                        .fields()
                        .map(|f| Ok(Column { name: f.name().to_string(), type_oid: f.type_oid() }))
                        .collect()?;
                    reply = Reply { columns: Some(columns), ..Reply::default() };
                }
                backend::Message::DataRow(body) => {
                    let row = body
                        .ranges()
                        .map(|range| Ok(range.map(|r| String::from_utf8_lossy(&body.buffer()[r]).into_owned())))
                        .collect()?;
                    reply.rows.push(row);
                }
                backend::Message::CommandComplete(body) => reply.tag = body.tag()?.to_string(),
                backend::Message::BackendKeyData(body) => {
                    self.cancel_key = Some((body.process_id(), body.secret_key()))
                }
                backend::Message::ErrorResponse(body) => error = Some(self.parse_error_response(&body)?),
                backend::Message::NoticeResponse(body) => self.record_notice(&body)?,
                // This method has no COPY data to send. Abort the COPY so that the server reports an error.
                backend::Message::CopyInResponse(_) => {
                    frontend::copy_fail("not expected", &mut self.output)?;
                    self.flush()?;
                }
                backend::Message::ReadyForQuery(body) => {
                    self.status = body.status();
                    return error.map_or(Ok(reply), Err);
                }
                _ => {}
            }
        }
    }

    fn parse_error_response(&mut self, body: &backend::ErrorResponseBody) -> io::Result<Error> {
        let mut sqlstate = String::new();
        let mut message = String::new();
        self.detail_and_hint.clear();
        self.constraint = None;
        let mut fields = body.fields();
        while let Some(field) = fields.next()? {
            let value = || String::from_utf8_lossy(field.value_bytes()).into_owned();
            match field.type_() {
                b'C' => sqlstate = value(),
                b'M' => message = value(),
                b'n' => self.constraint = Some(value()),
                b'D' | b'H' => self.detail_and_hint += &(value() + "\n"),
                _ => {}
            }
        }
        Ok(Error::Sql { sqlstate, message })
    }
}
