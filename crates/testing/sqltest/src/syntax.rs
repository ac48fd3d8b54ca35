//! Compares the parser with PostgreSQL's grammar on SQL scripts, and checks that deparsed statements parse back.
//!
//! Invariant: no statement of a script is executed. PostgreSQL parses the whole text of a simple query first, so a
//! division by zero in front of the statement fails only if the syntax is valid, and then stops the execution.

use crate::catch_panic;
use crate::reference::Reference;
use crate::report::{Report, Verdict};
use crate::server::message::{Channel, Message, PROTOCOL_VERSION};
use atoll_e2e::server::Server;
use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::syntax::tree::Statement;
use atoll_sql::syntax::{self, Parsed};
use std::io;
use std::net::TcpStream;

const GUARD: &str = "SELECT 1/0; ";

/// Compares each statement of the scripts. Statements that the parser reports as unsupported are skipped.
///
/// # Errors
/// If the connection to PostgreSQL fails.
pub fn run(reference: &Reference, scripts: &[String]) -> io::Result<Report> {
    let mut channel = connect(reference)?;
    let mut report = Report::default();
    for sql in scripts.iter().flat_map(|script| split(script)).filter(|sql| !sql.contains('\0')) {
        let expected = parse_on_reference(&mut channel, sql)?;
        let actual = catch_panic(|| syntax::parse_standard(sql));
        let command: Vec<&str> = sql.split_whitespace().take(2).collect();
        let is_definition = ["create", "alter", "drop"].iter().any(|word| command[0].eq_ignore_ascii_case(word));
        let subject = if is_definition { command.join(" ") } else { command[0].to_owned() }.to_uppercase();
        report.record(&format!("syntax of {subject}"), compare(sql, expected.as_ref(), &actual));
        for parsed in actual.iter().flatten() {
            report.record(&format!("deparsing of {subject}"), check_round_trip(sql, &parsed.statement));
        }
    }
    Ok(report)
}

/// An error from either parser.
#[derive(Default)]
struct Rejection {
    sqlstate: String,
    position: Option<u32>,
    message: String,
}

impl From<&Error> for Rejection {
    fn from(error: &Error) -> Self {
        let sqlstate = error.kind().sqlstate().to_owned();
        let message = error.message().to_owned();
        Rejection { sqlstate, position: error.position_in_statement(), message }
    }
}

fn describe(rejection: Option<&Rejection>) -> String {
    match rejection {
        Some(Rejection { sqlstate, position, message }) => format!("{sqlstate} at {position:?}: {message}"),
        None => "accepted".to_owned(),
    }
}

fn compare(sql: &str, expected: Option<&Rejection>, actual: &Result<Vec<Parsed>>) -> Verdict {
    let is_unsupported = match actual {
        Ok(statements) => statements.iter().any(|parsed| matches!(parsed.statement, Statement::Unsupported { .. })),
        Err(error) => error.kind() == ErrorKind::NotSupported,
    };
    let actual = actual.as_ref().err().map(Rejection::from);
    let key = |rejection: &Rejection| (rejection.sqlstate.clone(), rejection.position);
    if expected.map(key) == actual.as_ref().map(key) {
        Verdict::Same
    } else if is_unsupported {
        Verdict::Skipped
    } else {
        Verdict::different(&format!("{sql};"), &describe(expected), &describe(actual.as_ref()))
    }
}

fn check_round_trip(sql: &str, statement: &Statement) -> Verdict {
    let mut text = String::new();
    let reparsed = catch_panic(|| {
        text = statement.to_string();
        syntax::parse_standard(&text)
    });
    let problem = match reparsed.as_deref() {
        Ok([parsed]) if parsed.statement == *statement => return Verdict::Same,
        Ok(_) => "the tree differs",
        Err(error) => error.message(),
    };
    Verdict::Different(format!("{sql};\n-- Deparsed as follows, and {problem}:\n{text};"))
}

/// Opens a connection. The client of the end-to-end tests does not report the positions of errors.
fn connect(reference: &Reference) -> io::Result<Channel> {
    let mut channel = Channel::new(TcpStream::connect(reference.address())?)?;
    let startup = Message { tag: None, body: Vec::new() }.int32(PROTOCOL_VERSION);
    let parameters = ["user", reference.user(), "database", reference.database(), "client_encoding", "UTF8", ""];
    channel.send(parameters.into_iter().fold(startup, Message::string));
    channel.flush()?;
    read_response(&mut channel)?.map_or(Ok(channel), |rejection| Err(io::Error::other(rejection.message)))
}

/// Returns the error of PostgreSQL's parser, if there is one.
fn parse_on_reference(channel: &mut Channel, sql: &str) -> io::Result<Option<Rejection>> {
    channel.send(Message::new(b'Q').string(&format!("{GUARD}{sql}")));
    channel.flush()?;
    let rejection = read_response(channel)?.filter(|error| error.sqlstate != ErrorKind::DivisionByZero.sqlstate());
    let without_guard = |position: u32| position.saturating_sub(GUARD.len() as u32);
    Ok(rejection.map(|rejection| Rejection { position: rejection.position.map(without_guard), ..rejection }))
}

/// Reads messages up to ReadyForQuery, and returns the error among them.
fn read_response(channel: &mut Channel) -> io::Result<Option<Rejection>> {
    let mut rejection = None;
    loop {
        let message = channel.receive()?;
        match message.tag {
            Some(b'Z') => return Ok(rejection),
            Some(b'E') => rejection = Some(read_error(&message.body)),
            _ => {}
        }
    }
}

fn read_error(body: &[u8]) -> Rejection {
    let mut rejection = Rejection::default();
    for (code, value) in body.split(|byte| *byte == 0).filter_map(|field| field.split_first()) {
        let value = String::from_utf8_lossy(value).into_owned();
        match *code {
            b'C' => rejection.sqlstate = value,
            b'M' => rejection.message = value,
            b'P' => rejection.position = value.parse().ok(),
            _ => {}
        }
    }
    rejection
}

/// Splits a psql script into statements, none of which is blank. Backslash commands and the data of COPY are omitted.
///
/// This does not use the lexer under test, which stops at the first invalid token.
fn split(script: &str) -> Vec<&str> {
    let mut statements = Vec::new();
    let mut start: Option<usize> = None;
    let mut offset: usize = 0;
    while let Some(first) = script[offset..].chars().next() {
        let rest = &script[offset..];
        let mut length = token_length(rest);
        if first == ';' || first == '\\' {
            let statement = start.take().map(|start| script[start..offset].trim_end());
            if statement.is_some_and(reads_stdin) {
                length = rest.find("\n\\.").map_or(length, |end| end + 3);
            }
            statements.extend(statement);
        } else if !first.is_whitespace() && !rest.starts_with("--") && !rest.starts_with("/*") {
            start = start.or(Some(offset));
        }
        offset += length;
    }
    statements.extend(start.map(|start| script[start..].trim_end()));
    statements
}

fn reads_stdin(statement: &str) -> bool {
    let statement = statement.to_ascii_lowercase();
    statement.starts_with("copy") && statement.contains("from stdin")
}

/// Returns the length of the comment, quoted text, backslash command or word at the start of `text`, or else that of
/// the first character.
fn token_length(text: &str) -> usize {
    let through = |from: usize, end: &str| text[from..].find(end).map_or(text.len(), |found| from + found + end.len());
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    match text.as_bytes() {
        [b'-', b'-', ..] | [b'\\', ..] => through(0, "\n"),
        [b'/', b'*', ..] => comment_length(text.as_bytes()),
        [b'e' | b'E', b'\'', ..] => escape_string_length(text.as_bytes()),
        [b'\'', ..] => through(1, "'"),
        [b'"', ..] => through(1, "\""),
        [b'$', ..] => match text[1..].find(|c: char| !is_word(c)) {
            Some(tag) if text[1 + tag..].starts_with('$') => through(tag + 2, &text[..tag + 2]),
            _ => 1,
        },
        _ if text.starts_with(is_word) => text.find(|c: char| !is_word(c) && c != '$').unwrap_or(text.len()),
        _ => text.chars().next().map_or(1, char::len_utf8),
    }
}

fn comment_length(bytes: &[u8]) -> usize {
    let mut length = 2;
    let mut depth = 1;
    while depth > 0 && length < bytes.len() {
        (length, depth) = match bytes[length..] {
            [b'/', b'*', ..] => (length + 2, depth + 1),
            [b'*', b'/', ..] => (length + 2, depth - 1),
            _ => (length + 1, depth),
        };
    }
    length
}

fn escape_string_length(bytes: &[u8]) -> usize {
    let mut length = 2;
    while length < bytes.len() {
        length += match bytes[length..] {
            [b'\\', _, ..] | [b'\'', b'\'', ..] => 2,
            [b'\'', ..] => return length + 1,
            _ => 1,
        };
    }
    length
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unquoted_semicolons_end_a_statement() {
        let script = "-- a;\nSELECT ';', \"a;\" /* ; /* ; */ ; */, E'\\';';;\n\\set a b;\nDO $x$ ; $$ $x$; SELECT $1";
        assert_eq!(split(script), ["SELECT ';', \"a;\" /* ; /* ; */ ; */, E'\\';'", "DO $x$ ; $$ $x$", "SELECT $1"]);
    }

    #[test]
    fn copy_data_is_omitted() {
        assert_eq!(split("COPY t FROM stdin;\n1\t';\n\\.\nTABLE t;"), ["COPY t FROM stdin", "TABLE t"]);
    }
}
