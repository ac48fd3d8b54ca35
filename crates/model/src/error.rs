//! The error type shared by all crates. Each error has a stable code and an SQLSTATE.
//!
//! Invariant: every error states whether its outcome is determinate. Only the user may retry after an
//! [`Outcome::Indeterminate`] error, such as a commit whose acknowledgement was lost.

mod cause;
mod kind;
mod panics;
mod violation;
mod wording;

pub use cause::Cause;
pub use kind::ErrorKind;
pub use panics::{catch_library_panic, is_expected_panic};

use crate::{ColumnId, RelationId};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::fmt;
use std::panic::Location;
use std::sync::OnceLock;

/// `Result` with Atoll's [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Whether the effects of the failed operation are known.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Outcome {
    /// The operation had no effect, so it is safe to retry.
    Determinate,
    /// The operation may or may not have taken effect.
    Indeterminate,
}

/// A user-facing error with a message and an optional detail, hint and position.
#[derive(Clone, Debug, thiserror::Error, Serialize)]
#[error("{}", self.0.message)]
pub struct Error(Box<Inner>);

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Inner {
    kind: ErrorKind,
    message: Cow<'static, str>,
    detail: Option<String>,
    hint: Option<String>,
    position: Option<u32>,
    constraint: Option<String>,
    table: Option<String>,
    outcome: Outcome,
    no_effect: bool,
    /// The encoding between nodes is not self-describing, so it cannot have further fields.
    #[serde(skip)]
    local: LocalFields,
    #[serde(skip)]
    cause: Cause,
}

/// The fields of an error that are set on the node that runs the statement.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct LocalFields {
    sqlstate: Option<String>,
    context: Option<String>,
    schema: Option<String>,
    column: Option<String>,
    data_type: Option<String>,
    routine: Option<Cow<'static, str>>,
    detail_values: DetailValues,
}

/// The stored values that the detail of an error shows.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub enum DetailValues {
    /// The detail may show any values.
    #[default]
    Unknown,
    /// The detail shows no values.
    None,
    /// The detail shows a key.
    Key {
        /// The table that the values belong to.
        table: RelationId,
        /// The columns of the key.
        columns: Vec<ColumnId>,
        /// The detail without the values.
        redacted: String,
    },
}

/// Receives an internal error, and the place in the source that has created it.
pub type InternalErrorObserver = fn(&Error, &'static Location<'static>);

static OBSERVER: OnceLock<InternalErrorObserver> = OnceLock::new();

/// Sets the process's observer, unless it already has one. It sees each internal error where that is created, so a caller
/// that retries hides nothing. An error that arrives from another node has been reported there.
pub fn observe_internal_errors(observer: InternalErrorObserver) {
    OBSERVER.get_or_init(|| observer);
}

/// The length beyond which the context of an error gets no further lines.
const MAX_CONTEXT_BYTES: usize = 16 << 10;

impl Error {
    /// Creates a determinate error. An internal one is reported as a bug, even if the caller then drops it.
    #[track_caller]
    pub fn new(kind: ErrorKind, message: impl Into<Cow<'static, str>>) -> Self {
        let error = Self::unreported(kind, message.into());
        if kind == ErrorKind::Internal
            && let Some(observer) = OBSERVER.get()
        {
            observer(&error, Location::caller());
        }
        error
    }

    fn unreported(kind: ErrorKind, message: Cow<'static, str>) -> Self {
        Error(Box::new(Inner {
            kind,
            message,
            detail: None,
            hint: None,
            position: None,
            constraint: None,
            table: None,
            outcome: Outcome::Determinate,
            no_effect: false,
            local: LocalFields::default(),
            cause: Cause::Other,
        }))
    }
    /// Creates an error of a routine. Its kind is [`ErrorKind::Raised`], so the server never acts on its SQLSTATE.
    pub fn with_sqlstate(sqlstate: &str, message: impl Into<Cow<'static, str>>) -> Self {
        let mut error = Self::new(ErrorKind::Raised, message);
        error.0.local.sqlstate = Some(sqlstate.to_owned());
        error
    }

    /// Shorthand for [`ErrorKind::NotSupported`].
    pub fn unsupported(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorKind::NotSupported, message)
    }
    /// Shorthand for [`ErrorKind::InvalidParameterValue`].
    pub fn invalid_value(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorKind::InvalidParameterValue, message)
    }
    /// Shorthand for [`ErrorKind::Internal`], which indicates a bug in Atoll.
    #[track_caller]
    pub fn internal(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorKind::Internal, message)
    }
    /// Creates the internal error that replaces a caught panic. It is not reported, because the panic has been.
    pub fn panicked(message: impl Into<Cow<'static, str>>) -> Self {
        Self::unreported(ErrorKind::Internal, message.into())
    }
    /// Creates the error for a failure of another server that has no kind in Atoll. It is treated like an internal
    /// error, but is not reported as a bug.
    pub fn unclassified(message: impl Into<Cow<'static, str>>) -> Self {
        Self::unreported(ErrorKind::Internal, message.into())
    }
    /// Returns an error with the same kind and cause, another message, and no other fields.
    pub fn reworded(&self, message: impl Into<Cow<'static, str>>) -> Self {
        Self::unreported(self.kind(), message.into()).because(self.cause())
    }
    /// Sets the cause. Other nodes see only the causes of errors from constructors such as [`Error::site_outage`].
    pub fn because(mut self, cause: Cause) -> Self {
        self.0.cause = cause;
        self
    }
    /// Puts `context` and a colon before the message, and keeps all other fields.
    pub fn context(mut self, context: impl fmt::Display) -> Self {
        self.0.message = format!("{context}: {}", self.0.message).into();
        self
    }
    /// Adds PostgreSQL's DETAIL line.
    pub fn detail(mut self, detail: impl Into<String>) -> Self {
        self.0.detail = Some(detail.into());
        self.showing(DetailValues::Unknown)
    }
    /// States which values the current detail shows.
    pub fn showing(mut self, values: DetailValues) -> Self {
        self.0.local.detail_values = values;
        self
    }
    /// Adds PostgreSQL's HINT line, which suggests what to do next.
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.0.hint = Some(hint.into());
        self
    }
    /// Sets the position in the statement, as a 1-based character offset.
    pub fn position(mut self, position: u32) -> Self {
        self.0.position = Some(position);
        self
    }
    /// Removes the position. Use this when it refers to text other than the client's statement.
    pub fn without_position(mut self) -> Self {
        self.0.position = None;
        self
    }
    /// Sets the name of the violated constraint.
    pub fn constraint(mut self, name: impl Into<String>) -> Self {
        self.0.constraint = Some(name.into());
        self
    }
    /// Sets the name of the affected table.
    pub fn table(mut self, name: impl Into<String>) -> Self {
        self.0.table = Some(name.into());
        self
    }
    /// Sets the name of the affected schema.
    pub fn schema(mut self, name: impl Into<String>) -> Self {
        self.0.local.schema = Some(name.into());
        self
    }

    /// Sets the name of the affected column.
    pub fn column(mut self, name: impl Into<String>) -> Self {
        self.0.local.column = Some(name.into());
        self
    }

    /// Names the function of PostgreSQL that raises this error, for drivers that recognize the error by that name.
    pub fn routine(mut self, name: &'static str) -> Self {
        self.0.local.routine = Some(name.into());
        self
    }

    /// Sets the name of the affected data type.
    pub fn data_type(mut self, name: impl Into<String>) -> Self {
        self.0.local.data_type = Some(name.into());
        self
    }

    /// Appends a line to PostgreSQL's CONTEXT, which lists the running routines from the innermost to the outermost.
    pub fn within(mut self, line: impl Into<String>) -> Self {
        self.0.local.context = Some(match self.0.local.context.take() {
            Some(lines) if lines.len() > MAX_CONTEXT_BYTES => lines,
            Some(lines) => format!("{lines}\n{}", line.into()),
            None => line.into(),
        });
        self
    }

    /// Removes the mark of [`Error::before_any_effect`].
    pub fn after_effects(mut self) -> Self {
        self.0.no_effect = false;
        self
    }

    /// Rewrites the message, the detail, the hint and the context.
    pub fn map_texts(mut self, rewrite: impl Fn(&str) -> String) -> Self {
        let inner = &mut *self.0;
        inner.message = rewrite(&inner.message).into();
        for text in [&mut inner.detail, &mut inner.hint, &mut inner.local.context].into_iter().flatten() {
            *text = rewrite(text);
        }
        self
    }

    /// Removes the detail.
    pub fn without_detail(mut self) -> Self {
        self.0.detail = None;
        self
    }

    /// Marks the outcome as unknown.
    pub fn indeterminate(mut self) -> Self {
        self.0.outcome = Outcome::Indeterminate;
        self
    }
    /// Marks the error as raised before the statement had any effect, so the statement can be retried in the same
    /// transaction.
    pub fn before_any_effect(mut self) -> Self {
        self.0.no_effect = true;
        self
    }
    /// Returns true if the error was raised before the statement had any effect.
    pub fn is_before_any_effect(&self) -> bool {
        self.0.no_effect
    }
    /// Returns the error's kind.
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }
    /// Returns the error's cause.
    pub fn cause(&self) -> Cause {
        self.0.cause
    }
    /// Returns the SQLSTATE that the client receives.
    pub fn sqlstate(&self) -> &str {
        self.0.local.sqlstate.as_deref().unwrap_or(self.0.kind.sqlstate())
    }

    /// Returns the CONTEXT lines.
    pub fn context_text(&self) -> Option<&str> {
        self.0.local.context.as_deref()
    }

    /// Returns the name of the affected schema.
    pub fn schema_name(&self) -> Option<&str> {
        self.0.local.schema.as_deref()
    }

    /// Returns the name of the affected column.
    pub fn column_name(&self) -> Option<&str> {
        self.0.local.column.as_deref()
    }

    /// Returns the name of the affected data type.
    pub fn data_type_name(&self) -> Option<&str> {
        self.0.local.data_type.as_deref()
    }

    /// Returns the name that [`Error::routine`] has set.
    pub fn routine_name(&self) -> Option<&str> {
        self.0.local.routine.as_deref()
    }

    /// Returns the primary message.
    pub fn message(&self) -> &str {
        &self.0.message
    }
    /// Returns the DETAIL line.
    pub fn detail_text(&self) -> Option<&str> {
        self.0.detail.as_deref()
    }
    /// Returns the values that the DETAIL line shows.
    pub fn detail_values(&self) -> &DetailValues {
        &self.0.local.detail_values
    }
    /// Returns the HINT line.
    pub fn hint_text(&self) -> Option<&str> {
        self.0.hint.as_deref()
    }
    /// Returns the position in the statement, as a 1-based character offset.
    pub fn position_in_statement(&self) -> Option<u32> {
        self.0.position
    }
    /// Returns the name of the violated constraint.
    pub fn constraint_name(&self) -> Option<&str> {
        self.0.constraint.as_deref()
    }
    /// Returns the name of the affected table.
    pub fn table_name(&self) -> Option<&str> {
        self.0.table.as_deref()
    }
    /// Returns whether the effects of the failed operation are known.
    pub fn outcome(&self) -> Outcome {
        self.0.outcome
    }
    /// Returns true if the error is the statement's own, and not caused by a failure in the cluster or concurrent DDL.
    pub fn is_caused_by_statement(&self) -> bool {
        !matches!(self.kind(), ErrorKind::CoordinatorChanged | ErrorKind::SiteUnavailable | ErrorKind::AdminShutdown)
            && self.outcome() == Outcome::Determinate
            && !self.is_before_any_effect()
    }
}

/// An error that keeps all its fields when it is serialized.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CompleteError(Error, Box<LocalFields>);

impl From<Error> for CompleteError {
    fn from(mut error: Error) -> Self {
        let local = Box::new(std::mem::take(&mut error.0.local));
        CompleteError(error, local)
    }
}

impl CompleteError {
    /// Returns the original error.
    pub fn into_error(self) -> Error {
        let CompleteError(mut error, local) = self;
        error.0.local = *local;
        error
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_survives_serialization_round_trip() -> Result<(), serde_json::Error> {
        let error = Error::new(ErrorKind::UniqueViolation, "twice").detail("d").constraint("t_pkey").indeterminate();
        let decoded: Error = serde_json::from_str(&serde_json::to_string(&error)?)?;
        assert_eq!(format!("{error:?}"), format!("{decoded:?}"));
        assert_eq!(serde_json::from_str::<ErrorKind>("\"of_a_later_version\"")?, ErrorKind::Internal);
        Ok(())
    }
}
