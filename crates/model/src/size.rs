//! Size limits for values that can be far larger than their input.
//!
//! Invariant: code whose output can be much larger than its input checks the size before it allocates, or as the value
//! grows.

use crate::{Error, ErrorKind, Result, Value};

/// The maximum size of a function result, and of the total text in one array literal or one set of parameters.
pub const MAX_VALUE_BYTES: usize = 256 << 20;

/// Checks the size of a value that is about to be built.
///
/// # Errors
/// 54000 above [`MAX_VALUE_BYTES`].
pub fn check_value_size(bytes: usize) -> Result<()> {
    if bytes <= MAX_VALUE_BYTES {
        return Ok(());
    }
    Err(Error::new(ErrorKind::ProgramLimit, "requested length too large")
        .detail(format!("A value may have at most {MAX_VALUE_BYTES} bytes.")))
}

/// Tracks the total size of the text values decoded from one message. A `jsonb` value can be 140 times as long as its
/// input.
#[derive(Debug, Default)]
pub struct TextBudget {
    used: usize,
}

impl TextBudget {
    /// Adds the size of `value` to the total and returns the value.
    ///
    /// # Errors
    /// 54000 when the total exceeds [`MAX_VALUE_BYTES`].
    pub fn admit(&mut self, value: Value) -> Result<Value> {
        self.used += text_bytes(&value);
        check_value_size(self.used).map(|()| value)
    }
}

fn text_bytes(value: &Value) -> usize {
    match value {
        Value::Text(text) => text.len(),
        Value::Array(items) => items.iter().map(text_bytes).sum(),
        Value::Exact(exact) => exact.text().len(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_counts_text_in_arrays() {
        let mut budget = TextBudget { used: MAX_VALUE_BYTES - 3 };
        assert!(budget.admit(Value::Array(vec![Value::Text("abc".into()), Value::Null])).is_ok());
        assert!(budget.admit(Value::Int4(1)).is_ok());
        assert_eq!(budget.admit(Value::Text("d".into())).map_err(|e| e.kind()), Err(ErrorKind::ProgramLimit));
    }
}
