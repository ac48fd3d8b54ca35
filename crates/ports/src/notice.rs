//! The messages to a client that are not errors.

/// A message that is not an error.
#[derive(Clone, Debug)]
pub struct Notice {
    /// `NOTICE`, `WARNING` …
    pub severity: &'static str,
    /// The SQLSTATE, which is `00000` for a plain notice.
    pub sqlstate: String,
    /// The text.
    pub message: String,
    /// An optional hint.
    pub hint: Option<String>,
    /// Optional further information.
    pub detail: Option<String>,
}

impl Notice {
    /// Creates a notice without a detail or a hint.
    pub fn new(severity: &'static str, sqlstate: &str, message: impl Into<String>) -> Self {
        Notice { severity, sqlstate: sqlstate.to_owned(), message: message.into(), hint: None, detail: None }
    }

    /// Adds PostgreSQL's DETAIL line.
    #[must_use]
    pub fn detail(self, detail: impl Into<String>) -> Self {
        Notice { detail: Some(detail.into()), ..self }
    }

    /// Adds PostgreSQL's HINT line.
    #[must_use]
    pub fn hint(self, hint: impl Into<String>) -> Self {
        Notice { hint: Some(hint.into()), ..self }
    }
}
