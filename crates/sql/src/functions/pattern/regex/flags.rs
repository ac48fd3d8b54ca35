//! The options that change how a pattern is read and matched.
//!
//! Invariant: the defaults are those of the `~` operator.

use super::error::PatternError;
use crate::functions::string::ctype::Locale;
use atoll_model::Result;

/// The grammar of a pattern.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Syntax {
    /// Extended syntax with escapes, non-greedy quantifiers, lookaround constraints and embedded options.
    #[default]
    Advanced,
    /// POSIX extended syntax.
    Extended,
    /// POSIX basic syntax.
    Basic,
}

/// The options of a regular expression.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Flags {
    /// Letters match in either case.
    pub(crate) ignore_case: bool,
    /// `.` and negated bracket expressions do not match a newline.
    pub(crate) dot_excludes_newline: bool,
    /// `^` and `$` also match at the start and the end of each line.
    pub(crate) multiline: bool,
    /// White space and `#` comments in the pattern are ignored.
    pub(crate) expanded: bool,
    /// All characters in the pattern are ordinary characters.
    pub(crate) literal: bool,
    /// The grammar, unless the pattern is literal.
    pub(crate) syntax: Syntax,
    /// The definition of character classes and case.
    pub(crate) locale: Locale,
}

impl Flags {
    /// Applies an option letter, or returns `None` if it is unknown.
    pub(crate) fn with_option(self, letter: char) -> Option<Flags> {
        Some(match letter {
            'b' => Flags { syntax: Syntax::Basic, literal: false, ..self },
            'c' => Flags { ignore_case: false, ..self },
            'e' => Flags { syntax: Syntax::Extended, literal: false, ..self },
            'i' => Flags { ignore_case: true, ..self },
            'm' | 'n' => Flags { dot_excludes_newline: true, multiline: true, ..self },
            'p' => Flags { dot_excludes_newline: true, multiline: false, ..self },
            'q' => Flags { literal: true, ..self },
            's' => Flags { dot_excludes_newline: false, multiline: false, ..self },
            't' => Flags { expanded: false, ..self },
            'w' => Flags { dot_excludes_newline: false, multiline: true, ..self },
            'x' => Flags { expanded: true, ..self },
            _ => return None,
        })
    }

    /// Checks the flags that were passed to an SQL function.
    ///
    /// # Errors
    /// 2201B if the pattern is literal and another flag only applies to special characters.
    pub(crate) fn check_compatible(self) -> Result<()> {
        if self.literal && (self.expanded || self.dot_excludes_newline || self.multiline) {
            return Err(PatternError::IncompatibleFlags.into());
        }
        Ok(())
    }
}
