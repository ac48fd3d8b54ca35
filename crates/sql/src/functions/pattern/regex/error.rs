//! The reasons for which a pattern is rejected.
//!
//! Invariant: each has the SQLSTATE 2201B and PostgreSQL's message.

use atoll_model::{Error, ErrorKind};

/// The result of reading or compiling a pattern.
pub(super) type PatternResult<T> = Result<T, PatternError>;

/// A defect in a pattern or its flags.
#[derive(Clone, Copy, Debug)]
pub(super) enum PatternError {
    BackReference,
    Braces,
    Brackets,
    Class,
    CollatingElement,
    EmbeddedOption,
    Escape,
    IncompatibleFlags,
    Parentheses,
    QuantifierOperand,
    Range,
    RepetitionCount,
    TooComplex,
    /// The pattern starts with `***?`.
    VersionQuery,
}

impl From<PatternError> for Error {
    fn from(error: PatternError) -> Self {
        let reason = match error {
            PatternError::BackReference => "invalid backreference number",
            PatternError::Braces => "braces {} not balanced",
            PatternError::Brackets => "brackets [] not balanced",
            PatternError::Class => "invalid character class",
            PatternError::CollatingElement => "invalid collating element",
            PatternError::EmbeddedOption => "invalid embedded option",
            PatternError::Escape => "invalid escape \\ sequence",
            PatternError::IncompatibleFlags => "invalid argument to regex function",
            PatternError::Parentheses => "parentheses () not balanced",
            PatternError::QuantifierOperand => "quantifier operand invalid",
            PatternError::Range => "invalid character range",
            PatternError::RepetitionCount => "invalid repetition count(s)",
            PatternError::TooComplex => "regular expression is too complex",
            PatternError::VersionQuery => "invalid regexp (reg version 0.8)",
        };
        Error::new(ErrorKind::InvalidRegex, format!("invalid regular expression: {reason}"))
    }
}
