//! Rules for single values that CSV and JSON share, and the hints for values that are rejected.
//!
//! Invariant: without a flag, a value is changed only if the server would reject it, or if it is empty.

use super::encoding;
use super::layout::{JSON_ARRAY, TEXT_ARRAY};
use super::numbers::{self, NumberConversion, NumberFormat};

/// Common placeholders for a missing value. None of them is a valid number, boolean, date, time, UUID, address or
/// array.
const PLACEHOLDERS: [&str; 11] = ["", "-", "?", ".", "\\N", "NA", "N/A", "#N/A", "NULL", "None", "nil"];

/// The start of the server's message for a malformed value. The type and the quoted value follow.
const INVALID_SYNTAX: &str = "invalid input syntax for type ";

/// The server's message for a row with too many fields.
pub const EXTRA_DATA: &str = "extra data after last expected column";

/// A row that the reader rejects without sending it.
#[derive(Debug, PartialEq, Eq)]
pub struct BadRow {
    /// The SQLSTATE for the reject file.
    pub sqlstate: &'static str,
    /// The message.
    pub reason: String,
}

impl BadRow {
    /// A row whose structure is wrong.
    pub fn malformed(reason: impl Into<String>) -> Self {
        Self { sqlstate: "22P04", reason: reason.into() }
    }
}

/// Column types, grouped by the rules that apply to their values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// `smallint`, `integer` and `bigint`.
    Integer,
    /// `numeric`, `money` and the floating-point types.
    Decimal,
    /// `json` and `jsonb`.
    Json,
    /// Other types that accept none of the placeholders.
    Typed,
    /// Text, and all unrecognized types.
    Text,
}

impl Kind {
    /// Classifies a type by its name in `information_schema`.
    pub fn of(data_type: &str) -> Self {
        match data_type {
            "smallint" | "integer" | "bigint" => Self::Integer,
            "numeric" | "money" | "real" | "double precision" => Self::Decimal,
            "json" | "jsonb" => Self::Json,
            "boolean" | "date" | "interval" | "uuid" | "inet" | "ARRAY" | JSON_ARRAY | TEXT_ARRAY => Self::Typed,
            _ if data_type.starts_with("time") => Self::Typed,
            _ => Self::Text,
        }
    }
}

/// A replacement for a value.
#[derive(Debug, PartialEq, Eq)]
pub enum Replacement {
    /// NULL.
    Null,
    /// A number in SQL's format.
    Number(String),
}

/// The flags that affect values.
#[derive(Clone, Debug, Default)]
pub struct ValueRules {
    /// `--decimal` and `--thousands`.
    pub numbers: NumberFormat,
    /// `--null`.
    pub null: String,
    /// `--trim`.
    pub trim: bool,
}

impl ValueRules {
    /// Examines a value without its quotes. Returns `None` if it is sent unchanged.
    pub fn replacement(&self, kind: Kind, data_type: &str, text: &str) -> Result<Option<Replacement>, BadRow> {
        let text = if self.trim { text.trim_ascii() } else { text };
        match kind {
            Kind::Text => Ok(None),
            // `null` is valid JSON.
            Kind::Json if text == "null" => Ok(None),
            // Empty values are NULL too, because a file with a NULL marker such as `n/a` often also has empty cells.
            _ if text.is_empty() => Ok(Some(Replacement::Null)),
            // Some programs quote every field, including the NULL marker. A quoted marker that is also a valid value,
            // such as "-999", is loaded as that value.
            _ if text == self.null && is_placeholder(text) => Ok(Some(Replacement::Null)),
            Kind::Json | Kind::Typed => Ok(None),
            Kind::Integer | Kind::Decimal => match self.numbers.read(text, kind == Kind::Integer) {
                NumberConversion::Unchanged => Ok(None),
                NumberConversion::Converted(number) => Ok(Some(Replacement::Number(number))),
                NumberConversion::Invalid => {
                    Err(BadRow { sqlstate: "22P02", reason: format!("{INVALID_SYNTAX}{data_type}: \"{text}\"") })
                }
            },
        }
    }
}

fn is_placeholder(text: &str) -> bool {
    PLACEHOLDERS.iter().any(|placeholder| placeholder.eq_ignore_ascii_case(text))
}

/// Returns a hint about the flag that would load a row rejected with this message.
///
/// The hint is derived from the message, so it adds no cost for valid rows.
pub fn hint(reason: &str) -> Option<String> {
    if reason.starts_with("invalid byte sequence") && !reason.ends_with("0x00") {
        return Some(encoding::HINT.into());
    }
    if reason == EXTRA_DATA {
        let hint = "quote values that contain the delimiter, or skip extra fields with --columns and --ignore-extra";
        return Some(hint.into());
    }
    let (data_type, rest) = reason.strip_prefix(INVALID_SYNTAX)?.split_once(": \"")?;
    let (text, _) = rest.rsplit_once('"')?;
    let value = text.trim_ascii();
    let trim = (value != text).then(|| "use --trim to remove the blanks around values".to_owned());
    if is_placeholder(value) {
        return trim.or_else(|| Some(format!("use --null '{value}' if it means NULL")));
    }
    match Kind::of(data_type) {
        Kind::Integer => numbers::hint(value, true),
        Kind::Decimal => numbers::hint(value, false),
        // Suggest `--trim` only for types that reject surrounding blanks. Dates and booleans accept them.
        _ => trim.filter(|_| matches!(data_type, "uuid" | "inet")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_marker_is_null_only_if_it_is_not_a_valid_value() {
        for (data_type, null, is_null) in [
            ("integer", "", true),
            ("date", "n/a", true),
            ("jsonb", "", true),
            ("text", "", false),
            ("bytea", "", false),
            ("jsonb", "null", false),
            ("integer", "-999", false),
            ("real", "NaN", false),
        ] {
            let rules = ValueRules { null: null.into(), ..ValueRules::default() };
            let replacement = rules.replacement(Kind::of(data_type), data_type, null);
            assert_eq!(replacement, Ok(is_null.then_some(Replacement::Null)), "{data_type} {null:?}");
        }
    }

    #[test]
    fn an_empty_value_is_null_with_any_marker() {
        let rules = ValueRules { null: "n/a".into(), ..ValueRules::default() };
        assert_eq!(rules.replacement(Kind::Typed, "date", ""), Ok(Some(Replacement::Null)));
        assert_eq!(rules.replacement(Kind::Text, "text", ""), Ok(None));
    }

    #[test]
    fn money_is_a_number() {
        let numbers = NumberFormat::new(Some(numbers::DecimalSeparator::Comma), None).expect("valid flags");
        let rules = ValueRules { numbers, ..ValueRules::default() };
        let read = |text: &str| rules.replacement(Kind::of("money"), "money", text);
        assert_eq!(read("1,50"), Ok(Some(Replacement::Number("1.50".into()))));
        assert_eq!(read(""), Ok(Some(Replacement::Null)));
        assert!(read("$1,50").is_err());
    }

    #[test]
    fn hints_name_the_flag() {
        for (reason, flag) in [
            ("invalid byte sequence for encoding \"UTF8\": 0xeb", "--encoding"),
            ("invalid input syntax for type integer: \" \"", "--trim"),
            ("invalid input syntax for type date: \"n/a\"", "--null 'n/a'"),
            ("invalid input syntax for type double precision: \" 1,5\"", "--decimal comma"),
            (EXTRA_DATA, "--ignore-extra"),
        ] {
            assert!(hint(reason).is_some_and(|hint| hint.contains(flag)), "{reason}");
        }
        for reason in
            ["invalid byte sequence for encoding \"UTF8\": 0x00", "invalid input syntax for type integer: \"x\""]
        {
            assert_eq!(hint(reason), None, "{reason}");
        }
    }
}
