//! The text format of records, such as `(1,"a b",)`.
//!
//! Invariant: an empty field is NULL, so an empty string is always quoted.

use super::quote_from;
use crate::types::float::is_space;
use crate::types::{Datum, Record, Settings, Type};
use atoll_model::{Error, ErrorKind, Result, check_value_size};

pub(super) fn parse(text: &str, ty: &Type, settings: &Settings) -> Result<Record> {
    let row_type = ty.input_row()?;
    let malformed = |detail: &str| {
        Error::new(ErrorKind::InvalidText, format!("malformed record literal: \"{text}\"")).detail(detail)
    };
    let start = text.trim_start_matches(is_space);
    let mut rest = start.strip_prefix('(').ok_or_else(|| malformed("Missing left parenthesis."))?;
    let values = Datum::collect_within_limit(row_type.fields.iter().enumerate().map(|(index, field)| {
        // A stored value lacks the fields that were added to its type later.
        if index > 0 && !(settings.stored_form && rest == ")") {
            rest = rest.strip_prefix(',').ok_or_else(|| malformed("Too few columns."))?;
        }
        if rest.starts_with([',', ')']) {
            return Ok(Datum::Null);
        }
        let (content, after) = split_field(rest, &[',', ')']).ok_or_else(|| malformed("Unexpected end of input."))?;
        rest = after;
        Datum::parse(&content, &field.ty, settings)
    }))?;
    let end = rest.strip_prefix(')').ok_or_else(|| malformed("Too many columns."))?;
    if !end.chars().all(is_space) {
        return Err(malformed("Junk after right parenthesis."));
    }
    Ok(Record::new(row_type, values))
}

/// Returns the first field without its quotes and escapes, and the text from the delimiter after it.
pub(super) fn split_field<'t>(text: &'t str, delimiters: &[char]) -> Option<(String, &'t str)> {
    let mut content = String::new();
    let mut quoted = false;
    let mut chars = text.chars();
    loop {
        let rest = chars.as_str();
        match chars.next()? {
            c if !quoted && delimiters.contains(&c) => return Some((content, rest)),
            '\\' => content.push(chars.next()?),
            '"' if quoted && chars.as_str().starts_with('"') => content.push(chars.next()?),
            '"' => quoted = !quoted,
            c => content.push(c),
        }
    }
}

pub(super) fn write(record: &Record, settings: &Settings, out: &mut String) -> Result<()> {
    out.push('(');
    for (index, value) in record.values().iter().enumerate() {
        if index > 0 {
            out.push(',');
        }
        let start = out.len();
        super::write(value, settings, out)?;
        if !value.is_null() && needs_quotes(&out[start..]) {
            quote_from(start, |c| c, out)?;
        }
        check_value_size(out.len())?;
    }
    out.push(')');
    Ok(())
}

pub(super) fn needs_quotes(text: &str) -> bool {
    text.is_empty() || text.contains(|c: char| matches!(c, '"' | '\\' | '(' | ')' | ',') || is_space(c))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::TypeId;
    use crate::types::{Field, RowType};
    use std::sync::Arc;

    #[test]
    fn input_and_output_match_postgresql() {
        let fields = [TypeId::INT4, TypeId::TEXT].map(|id| Field { name: "f".into(), ty: id.into() }).to_vec();
        let ty = Type::record(Arc::new(RowType::new(fields)));
        let settings = Settings::default();
        for (text, expected) in [
            (r#" (1,a"b""c"\,d) "#, r#"(1,"ab""c,d")"#),
            (r#"(,"")"#, r#"(,"")"#),
            ("1,a", "Missing left parenthesis."),
            ("(1)", "Too few columns."),
            ("(1,a,b)", "Too many columns."),
            ("(1,a\\", "Unexpected end of input."),
            ("(1,a) x", "Junk after right parenthesis."),
        ] {
            let actual = match Datum::parse(text, &ty, &settings) {
                Ok(value) => value.to_text(&settings),
                Err(error) => error.detail_text().unwrap_or_default().to_string(),
            };
            assert_eq!(actual, expected);
        }
    }
}
