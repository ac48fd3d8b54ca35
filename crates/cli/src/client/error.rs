//! Client errors, and errors and notices from the server.

use std::fmt;
use std::io;

use fallible_iterator::FallibleIterator;
use postgres_protocol::message::backend::ErrorFields;

/// The reason why an operation failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The server returned an error. The connection is still usable.
    #[error("{0}")]
    Server(Box<ServerError>),
    /// The connection was lost. The outcome of the last statement is unknown.
    #[error("connection lost: {0}")]
    Io(#[from] io::Error),
    /// The connection could not be established.
    #[error("could not connect to {address}: {reason}")]
    Connect {
        /// Host and port.
        address: String,
        /// The cause of the failure.
        reason: String,
    },
    /// The connection string is invalid.
    #[error("invalid connection string \"{url}\": {reason}")]
    Url {
        /// The connection string.
        url: String,
        /// The reason why it is invalid.
        reason: String,
    },
    /// The server sent an unexpected response.
    #[error("unexpected response from server: {0}")]
    Unexpected(&'static str),
}

impl From<ServerError> for ClientError {
    fn from(error: ServerError) -> Self {
        Self::Server(Box::new(error))
    }
}

impl ClientError {
    /// Returns the SQLSTATE of a server error.
    pub fn sqlstate(&self) -> Option<&str> {
        match self {
            Self::Server(error) => Some(&error.code),
            _ => None,
        }
    }
}

/// An error or notice from the server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerError {
    /// `ERROR`, `FATAL`, `NOTICE` ...
    pub severity: String,
    /// The SQLSTATE.
    pub code: String,
    /// The primary message.
    pub message: String,
    /// The DETAIL field.
    pub detail: Option<String>,
    /// The HINT field.
    pub hint: Option<String>,
    /// The 1-based character position of the error in the statement.
    pub position: Option<usize>,
    /// The CONTEXT field.
    pub context: Option<String>,
}

impl ServerError {
    pub(super) fn read(mut fields: ErrorFields<'_>) -> io::Result<Self> {
        let mut error = Self::default();
        while let Some(field) = fields.next()? {
            let value = String::from_utf8_lossy(field.value_bytes()).into_owned();
            match field.type_() {
                b'S' => error.severity = value,
                b'C' => error.code = value,
                b'M' => error.message = value,
                b'D' => error.detail = Some(value),
                b'H' => error.hint = Some(value),
                b'P' => error.position = value.parse().ok(),
                b'W' => error.context = Some(value),
                _ => {}
            }
        }
        Ok(error)
    }

    /// Formats the message as psql does, including the line of `statement` that it refers to.
    pub fn render(&self, statement: &str) -> String {
        let mut out = format!("{}:  {}\n", self.severity, self.message);
        if let Some((number, line, column)) = self.position.and_then(|p| locate(statement, p)) {
            let head = format!("LINE {number}: ");
            // Preserve tabs, so that the caret lines up in any terminal.
            let indent: String = line.chars().take(column).map(|c| if c == '\t' { '\t' } else { ' ' }).collect();
            out.push_str(&format!("{head}{line}\n{}{indent}^\n", " ".repeat(head.len())));
        }
        for (name, value) in [("DETAIL", &self.detail), ("HINT", &self.hint), ("CONTEXT", &self.context)] {
            if let Some(value) = value {
                out.push_str(&format!("{name}:  {value}\n"));
            }
        }
        if !matches!(self.code.as_str(), "" | "00000") {
            out.push_str(&format!("SQLSTATE:  {}\n", self.code));
        }
        out
    }
}

impl fmt::Display for ServerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (SQLSTATE {})", self.message, self.code)?;
        if let Some(detail) = &self.detail {
            write!(f, "; {detail}")?;
        }
        Ok(())
    }
}

/// Returns the line number, line text and column of a 1-based character position.
fn locate(statement: &str, position: usize) -> Option<(usize, &str, usize)> {
    let mut remaining = position.checked_sub(1)?;
    for (i, line) in statement.split('\n').enumerate() {
        let length = line.chars().count();
        if remaining <= length {
            return Some((i + 1, line, remaining));
        }
        remaining -= length + 1;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renders_error_with_caret() {
        let error = ServerError {
            severity: "ERROR".into(),
            code: "42703".into(),
            message: "column \"foo\" does not exist".into(),
            hint: Some("Perhaps \"fo\".".into()),
            position: Some(12),
            ..ServerError::default()
        };
        assert_eq!(
            error.render("SELECT é,\n\tfoo\nFROM t"),
            "ERROR:  column \"foo\" does not exist\nLINE 2: \tfoo\n        \t^\nHINT:  Perhaps \"fo\".\nSQLSTATE:  42703\n"
        );
        assert_eq!(locate("a", 3), None);
        assert_eq!(locate("a\nb", 3), Some((2, "b", 0)));
    }
}
