//! One client's connection: the startup, and the simple and extended query protocols.
//!
//! Invariant: an error or panic in a request aborts the transaction, and leaves the connection usable.

use super::message::{self, Channel, Fields, Message, PROTOCOL_VERSION};
use super::response::{self, Formats};
use crate::catch_panic;
use crate::database::{Database, Output, Prepared};
use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax;
use atoll_sql::types::Datum;
use std::collections::HashMap;
use std::io;
use std::net::TcpStream;
use std::sync::Arc;

const SSL_REQUEST: i32 = 80_877_103;
const GSS_REQUEST: i32 = 80_877_104;

const REPORTED_PARAMETERS: [(&str, &str); 7] = [
    ("server_version", "15.0"),
    ("server_encoding", "UTF8"),
    ("client_encoding", "UTF8"),
    ("DateStyle", "ISO, MDY"),
    ("TimeZone", "UTC"),
    ("integer_datetimes", "on"),
    ("standard_conforming_strings", "on"),
];

/// Serves a client until it disconnects.
pub(super) fn serve(stream: TcpStream, database: &mut Database) -> io::Result<()> {
    let mut connection = Connection { channel: Channel::new(stream)?, database, portals: HashMap::new() };
    let startup = loop {
        let request = connection.channel.receive_untagged()?;
        if !matches!(request.fields().int32(), Ok(SSL_REQUEST | GSS_REQUEST)) {
            break request;
        }
        connection.channel.send_byte(b'N');
        connection.channel.flush()?;
    };
    match connection.start_session(startup.fields()) {
        Ok(()) => connection.run(),
        Err(error) => {
            connection.channel.send(response::error("FATAL", &error));
            connection.channel.flush()
        }
    }
}

/// A prepared statement with its parameter values.
struct Portal {
    prepared: Arc<Prepared>,
    parameters: Vec<Datum>,
    formats: Formats,
    /// After the first Execute message, the result without the rows that have been sent.
    output: Option<Output>,
}

struct Connection<'a> {
    channel: Channel,
    database: &'a mut Database,
    portals: HashMap<String, Portal>,
}

impl Connection<'_> {
    fn start_session(&mut self, mut fields: Fields<'_>) -> Result<()> {
        if fields.int32()? != PROTOCOL_VERSION {
            return Err(Error::unsupported("unsupported frontend protocol"));
        }
        let mut user = "";
        let mut database = None;
        loop {
            match fields.string()? {
                "" => break,
                "user" => user = fields.string()?,
                "database" => database = Some(fields.string()?),
                // The client learns the actual encoding from the reported parameters.
                "application_name" | "client_encoding" => {
                    fields.string()?;
                }
                name => return Err(Error::unsupported(format!("startup parameter \"{name}\" is not supported"))),
            }
        }
        self.database.connect(user, database.unwrap_or(user));
        self.channel.send(Message::new(b'R').int32(0));
        for (name, value) in REPORTED_PARAMETERS {
            self.channel.send(Message::new(b'S').string(name).string(value));
        }
        Ok(())
    }

    fn run(&mut self) -> io::Result<()> {
        self.send_ready()?;
        // After an error in the extended protocol, requests are skipped until the next Sync.
        let mut is_skipping = false;
        loop {
            let request = self.channel.receive()?;
            let tag = request.tag.unwrap_or_default();
            match tag {
                b'X' => return Ok(()),
                b'S' => {
                    is_skipping = false;
                    self.send_ready()?;
                }
                b'H' => self.channel.flush()?,
                // COPY data can still arrive after the COPY has failed.
                b'd' | b'c' | b'f' => {}
                _ if is_skipping => {}
                _ => {
                    if let Err(error) = catch_panic(|| self.handle(tag, request.fields())) {
                        self.database.fail();
                        self.channel.send(response::error("ERROR", &error));
                        is_skipping = tag != b'Q';
                    }
                    if tag == b'Q' {
                        self.send_ready()?;
                    }
                }
            }
        }
    }

    fn send_ready(&mut self) -> io::Result<()> {
        self.database.sync();
        let status = self.database.transaction_status();
        if status == b'I' {
            self.portals.clear();
        }
        self.channel.send(Message::new(b'Z').bytes(&[status]));
        self.channel.flush()
    }

    fn handle(&mut self, tag: u8, mut fields: Fields<'_>) -> Result<()> {
        self.database.start_request();
        match tag {
            b'Q' => self.query(fields.string()?),
            b'P' => self.parse(fields),
            b'B' => self.bind(fields),
            b'D' => self.describe(fields),
            b'E' => self.execute(fields),
            b'C' => self.close(fields),
            _ => Err(Error::new(ErrorKind::ProtocolViolation, format!("invalid frontend message type {tag}"))),
        }
    }

    fn query(&mut self, text: &str) -> Result<()> {
        let statements = syntax::parse_standard(text)?;
        if statements.is_empty() {
            self.channel.send(response::completion(""));
        }
        let text: Arc<str> = text.into();
        let formats = Formats::default();
        for parsed in statements {
            let prepared = Prepared::new(Arc::clone(&text), Some(parsed.statement));
            let output = self.database.execute(&prepared, &[], &mut |count| receive_copy(&mut self.channel, count))?;
            if output.columns.is_some() {
                self.channel.send(response::row_description(output.columns.as_deref(), &formats));
            }
            let settings = self.database.settings();
            for row in &output.rows {
                self.channel.send(response::data_row(row, &formats, &settings));
            }
            self.channel.send(response::completion(&output.tag));
        }
        Ok(())
    }

    fn parse(&mut self, mut fields: Fields<'_>) -> Result<()> {
        let name = fields.string()?;
        let text = fields.string()?;
        let types = fields.list(Fields::oid)?.into_iter().map(declared_type).collect::<Result<_>>()?;
        self.database.prepare(name, text, types)?;
        self.channel.send(Message::new(b'1'));
        Ok(())
    }

    fn bind(&mut self, mut fields: Fields<'_>) -> Result<()> {
        let name = fields.string()?;
        let statement = fields.string()?;
        let parameter_formats = Formats(fields.list(Fields::int16)?);
        let values = fields.list(Fields::value)?;
        let formats = Formats(fields.list(Fields::int16)?);
        let prepared = self.database.prepared(statement)?;
        let actual = values.len();
        let expected = prepared.parameters.len();
        if actual != expected {
            let message = format!(
                "bind message supplies {actual} parameters, but prepared statement \"{statement}\" requires {expected}"
            );
            return Err(Error::new(ErrorKind::ProtocolViolation, message));
        }
        let settings = self.database.settings();
        let mut parameters = Vec::new();
        for (index, (value, ty)) in values.into_iter().zip(&prepared.parameters).enumerate() {
            parameters.push(match value {
                None => Datum::Null,
                Some(bytes) if parameter_formats.is_binary(index) => Datum::decode(bytes, ty, &settings)?,
                Some(bytes) => Datum::parse(message::text(bytes)?, ty, &settings)?,
            });
        }
        self.portals.insert(name.to_owned(), Portal { prepared, parameters, formats, output: None });
        self.channel.send(Message::new(b'2'));
        Ok(())
    }

    fn describe(&mut self, mut fields: Fields<'_>) -> Result<()> {
        match (fields.byte()?, fields.string()?) {
            (b'S', name) => {
                let prepared = self.database.prepared(name)?;
                self.channel.send(response::parameter_description(&prepared.parameters));
                self.channel.send(response::row_description(prepared.columns.as_deref(), &Formats::default()));
            }
            (b'P', name) => {
                let portal = self.portals.get(name).ok_or_else(|| missing_portal(name))?;
                self.channel.send(response::row_description(portal.prepared.columns.as_deref(), &portal.formats));
            }
            _ => return Err(message::malformed()),
        }
        Ok(())
    }

    fn execute(&mut self, mut fields: Fields<'_>) -> Result<()> {
        let name = fields.string()?;
        let limit = usize::try_from(fields.int32()?).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        let portal = self.portals.get_mut(name).ok_or_else(|| missing_portal(name))?;
        let mut output = match portal.output.take() {
            Some(output) => output,
            None => {
                let mut input = |count: usize| receive_copy(&mut self.channel, count);
                self.database.execute(&portal.prepared, &portal.parameters, &mut input)?
            }
        };
        let settings = self.database.settings();
        let count = limit.min(output.rows.len());
        for row in output.rows.drain(..count) {
            self.channel.send(response::data_row(&row, &portal.formats, &settings));
        }
        self.channel.send(if count == limit { Message::new(b's') } else { response::completion(&output.tag) });
        portal.output = Some(output);
        Ok(())
    }

    fn close(&mut self, mut fields: Fields<'_>) -> Result<()> {
        match (fields.byte()?, fields.string()?) {
            (b'S', name) => self.database.deallocate(name),
            (b'P', name) => {
                self.portals.remove(name);
            }
            _ => return Err(message::malformed()),
        }
        self.channel.send(Message::new(b'3'));
        Ok(())
    }
}

/// Returns the type that a client declares for a parameter, or `None` if the binder is to infer it.
fn declared_type(oid: u32) -> Result<Option<TypeId>> {
    if oid == 0 || oid == TypeId::UNKNOWN.oid() {
        return Ok(None);
    }
    let missing = || Error::new(ErrorKind::UndefinedObject, format!("type with OID {oid} does not exist"));
    TypeId::from_oid(oid).map(Some).ok_or_else(missing)
}

fn missing_portal(name: &str) -> Error {
    Error::new(ErrorKind::InvalidCursorName, format!("portal \"{name}\" does not exist"))
}

/// Requests the data of a COPY FROM STDIN, and reads all of it.
fn receive_copy(channel: &mut Channel, columns: usize) -> Result<Vec<u8>> {
    let lost =
        |error: io::Error| Error::new(ErrorKind::ProtocolViolation, format!("could not read COPY data: {error}"));
    channel.send(response::copy_in(columns));
    channel.flush().map_err(lost)?;
    let mut data = Vec::new();
    loop {
        let request = channel.receive().map_err(lost)?;
        match request.tag {
            Some(b'd') => data.extend(request.body),
            Some(b'c') => return Ok(data),
            Some(b'f') => {
                let message = format!("COPY from stdin failed: {}", request.fields().string()?);
                return Err(Error::new(ErrorKind::QueryCanceled, message));
            }
            Some(b'H' | b'S') => {}
            _ => return Err(Error::new(ErrorKind::ProtocolViolation, "unexpected message during COPY from stdin")),
        }
    }
}
