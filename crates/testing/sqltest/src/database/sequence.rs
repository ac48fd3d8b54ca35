//! Sequences.
//!
//! Invariant: all snapshots share a sequence's position, so a rollback does not return values to it.

use super::rejection::unsupported;
use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::bind::Context;
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::tree::SequenceOption;
use parking_lot::Mutex;
use std::mem;

pub(super) struct Sequence {
    increment: i64,
    minimum: i64,
    maximum: i64,
    start: i64,
    cycle: bool,
    /// The current value, and whether it has been returned.
    position: Mutex<(i64, bool)>,
}

impl Sequence {
    /// Creates a sequence whose type is `ty`, unless the options name another.
    pub fn new(context: Context<'_>, mut ty: TypeId, options: &[SequenceOption]) -> Result<Sequence> {
        let mut increment = 1;
        let mut minimum = None;
        let mut maximum = None;
        let mut start = None;
        let mut cycle = false;
        for (index, option) in options.iter().enumerate() {
            if options[..index].iter().any(|earlier| mem::discriminant(earlier) == mem::discriminant(option)) {
                return Err(Error::new(ErrorKind::Syntax, "conflicting or redundant options"));
            }
            match option {
                SequenceOption::As(name) => ty = context.type_name(name)?.id,
                SequenceOption::Increment(value) => increment = *value,
                SequenceOption::MinValue(value) => minimum = *value,
                SequenceOption::MaxValue(value) => maximum = *value,
                SequenceOption::Start(value) => start = Some(*value),
                SequenceOption::Cycle(value) => cycle = *value,
                SequenceOption::Cache(1) | SequenceOption::OwnedBy(None) => {}
                _ => return Err(unsupported("this sequence option")),
            }
        }
        let invalid = |message: String| Error::new(ErrorKind::InvalidParameterValue, message);
        let (lowest, highest) = match ty {
            TypeId::INT2 => (i64::from(i16::MIN), i64::from(i16::MAX)),
            TypeId::INT4 => (i64::from(i32::MIN), i64::from(i32::MAX)),
            TypeId::INT8 => (i64::MIN, i64::MAX),
            _ => return Err(invalid("sequence type must be smallint, integer, or bigint".to_owned())),
        };
        let minimum = minimum.unwrap_or(if increment > 0 { 1 } else { lowest });
        let maximum = maximum.unwrap_or(if increment > 0 { highest } else { -1 });
        let start = start.unwrap_or(if increment > 0 { minimum } else { maximum });
        let problem = if increment == 0 {
            "INCREMENT must not be zero".to_owned()
        } else if maximum > highest {
            format!("MAXVALUE ({maximum}) is out of range for sequence data type {ty}")
        } else if minimum < lowest {
            format!("MINVALUE ({minimum}) is out of range for sequence data type {ty}")
        } else if minimum >= maximum {
            format!("MINVALUE ({minimum}) must be less than MAXVALUE ({maximum})")
        } else if start < minimum {
            format!("START value ({start}) cannot be less than MINVALUE ({minimum})")
        } else if start > maximum {
            format!("START value ({start}) cannot be greater than MAXVALUE ({maximum})")
        } else {
            return Ok(Sequence { increment, minimum, maximum, start, cycle, position: Mutex::new((start, false)) });
        };
        Err(invalid(problem))
    }

    /// Returns an independent sequence with the same options, at its start value.
    pub fn restarted(&self) -> Sequence {
        Sequence { position: Mutex::new((self.start, false)), ..*self }
    }

    /// Returns the next value. `name` is for the error message.
    pub fn advance(&self, name: &str) -> Result<i64> {
        let (current, is_called) = &mut *self.position.lock();
        if !mem::replace(is_called, true) {
            return Ok(*current);
        }
        let (first, last, limit) = if self.increment > 0 {
            (self.minimum, self.maximum, "maximum")
        } else {
            (self.maximum, self.minimum, "minimum")
        };
        let next = current.checked_add(self.increment).filter(|value| self.contains(*value));
        let value = next.or(self.cycle.then_some(first)).ok_or_else(|| {
            let message = format!("nextval: reached {limit} value of sequence \"{name}\" ({last})");
            Error::new(ErrorKind::SequenceExhausted, message)
        })?;
        *current = value;
        Ok(value)
    }

    /// Sets the position, as `setval` does.
    pub fn set(&self, name: &str, value: i64, is_called: bool) -> Result<()> {
        if !self.contains(value) {
            let bounds = format!("{}..{}", self.minimum, self.maximum);
            let message = format!("setval: value {value} is out of bounds for sequence \"{name}\" ({bounds})");
            return Err(Error::new(ErrorKind::NumericOutOfRange, message));
        }
        *self.position.lock() = (value, is_called);
        Ok(())
    }

    fn contains(&self, value: i64) -> bool {
        (self.minimum..=self.maximum).contains(&value)
    }
}
