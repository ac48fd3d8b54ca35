//! Converts the rows of a CSV file to the rows that are sent to COPY.
//!
//! Invariant: fields are split as the server splits them, and a field that needs no conversion is sent byte for byte.

use memchr::{memchr, memchr_iter};

use super::layout::Layout;
use super::numbers::PointCheck;
use super::records::split_fields;
use super::values::{BadRow, EXTRA_DATA, Kind, Replacement, ValueRules};

/// The number of rows that are examined for warnings.
const SAMPLE_ROWS: usize = 100;

/// Converts the rows of one CSV file.
pub struct CsvRows {
    /// The file's layout.
    pub layout: Layout,
    rules: ValueRules,
    /// The kinds of the loaded columns, up to the last one that is not text.
    kinds: Vec<Kind>,
    /// True if the command-line options may change any row, which disables the fast path.
    converts_all: bool,
    /// The number of rows that remain to be examined for warnings.
    remaining_samples: usize,
    /// The first line that has blanks after its delimiters, if one was seen.
    padded_line: Option<u64>,
    point_check: PointCheck,
}

impl CsvRows {
    /// Creates a converter for rows with this layout.
    pub fn new(layout: Layout, rules: ValueRules) -> Self {
        let mut kinds: Vec<Kind> = layout.columns.iter().map(|column| Kind::of(&column.data_type)).collect();
        while kinds.last() == Some(&Kind::Text) {
            kinds.pop();
        }
        let converts_all = rules.trim || !rules.numbers.is_default() || layout.loaded.contains(&false);
        let point_check = PointCheck::default();
        Self { layout, rules, kinds, converts_all, remaining_samples: SAMPLE_ROWS, padded_line: None, point_check }
    }

    /// Appends the converted row to `out`, without a line end. After an error, `out` may contain a part of it.
    pub fn convert(&mut self, line: u64, row: &[u8], out: &mut Vec<u8>) -> Result<(), BadRow> {
        if self.remaining_samples > 0 {
            self.remaining_samples -= 1;
            self.examine(line, row);
        }
        if memchr(b'\n', row).is_some() {
            self.check_line_breaks(row)?;
        }
        let start = out.len();
        if self.converts_all || self.may_need_conversion(row) {
            self.convert_fields(row, out)?;
        } else {
            out.extend_from_slice(row);
        }
        if out[start..] == *b"\\." {
            // Servers before PostgreSQL 18 would treat this line as the end-of-data marker.
            return Err(BadRow::malformed("a line that is only \\. ends a COPY; quote it"));
        }
        Ok(())
    }

    /// Returns warnings about values that may have been misread.
    pub fn warnings(&self) -> Vec<String> {
        let padding = self.padded_line.map(|line| {
            format!("line {line} has blanks after its delimiters, and text values keep them; --trim removes them")
        });
        padding.into_iter().chain(self.point_check.warning()).collect()
    }

    /// Collects the evidence for [`Self::warnings`].
    fn examine(&mut self, line: u64, row: &[u8]) {
        if !self.rules.trim && self.padded_line.is_none() && self.is_padded(row) {
            self.padded_line = Some(line);
        }
        // Check for ambiguous points only in semicolon-delimited files. Spreadsheets use that delimiter in locales
        // whose decimal separator is a comma, where a point may group thousands.
        if self.layout.delimiter != b';' || !self.rules.numbers.is_default() {
            return;
        }
        let fields = split_fields(row, b';').zip(&self.layout.loaded);
        let fields = fields.filter_map(|(field, &is_loaded)| is_loaded.then_some(field));
        for (field, &kind) in fields.zip(&self.kinds) {
            if kind == Kind::Decimal
                && let Ok(text) = std::str::from_utf8(unquote(field))
            {
                self.point_check.observe(line, text.trim_ascii());
            }
        }
    }

    /// True if every unquoted value after a delimiter starts with a blank, and one of them is text.
    fn is_padded(&self, row: &[u8]) -> bool {
        let mut columns = self.layout.columns.iter();
        let mut has_text = false;
        for (i, (field, &is_loaded)) in split_fields(row, self.layout.delimiter).zip(&self.layout.loaded).enumerate() {
            let column = if is_loaded { columns.next() } else { None };
            match field.first() {
                _ if i == 0 => {}
                None | Some(b'"') => {}
                Some(b' ' | b'\t') => has_text |= column.is_some_and(|c| Kind::of(&c.data_type) == Kind::Text),
                Some(_) => return false,
            }
        }
        has_text
    }

    /// Returns false if the default rules certainly leave the row unchanged. This is the fast path, and makes one pass
    /// over the row.
    fn may_need_conversion(&self, row: &[u8]) -> bool {
        let Some(&first) = self.kinds.first() else { return false };
        let mut kind = first;
        let mut field = 0usize;
        let mut quoted = false;
        let needs_marker = |kind: Kind| kind != Kind::Text && !self.rules.null.is_empty();
        let mut is_empty = true;
        for &byte in row {
            if byte == self.layout.delimiter && !quoted {
                if is_empty && needs_marker(kind) {
                    return true;
                }
                field += 1;
                let Some(&next) = self.kinds.get(field) else { return false };
                (kind, is_empty) = (next, true);
                continue;
            }
            is_empty = false;
            match (kind, byte) {
                (Kind::Text, b'"') => quoted = !quoted,
                (_, b'"') | (Kind::Integer, b'.' | b'e' | b'E') | (Kind::Integer | Kind::Decimal, 0x80..=0xff) => {
                    return true;
                }
                _ => {}
            }
        }
        is_empty && needs_marker(kind)
    }

    fn convert_fields(&self, row: &[u8], out: &mut Vec<u8>) -> Result<(), BadRow> {
        self.check_structure(row)?;
        let fields = split_fields(row, self.layout.delimiter).zip(&self.layout.loaded);
        let fields = fields.filter_map(|(field, &is_loaded)| is_loaded.then_some(field));
        for (i, (field, column)) in fields.zip(&self.layout.columns).enumerate() {
            if i > 0 {
                out.push(self.layout.delimiter);
            }
            let field = if self.rules.trim { field.trim_ascii() } else { field };
            let kind = self.kinds.get(i).copied().unwrap_or(Kind::Text);
            let needs_no_rules = kind == Kind::Text || field == self.rules.null.as_bytes();
            // Pass a field that is not UTF-8 through unchanged. The server rejects it.
            let text = if needs_no_rules { None } else { std::str::from_utf8(unquote(field)).ok() };
            let replacement = match text {
                Some(text) => self.rules.replacement(kind, &column.data_type, text)?,
                None => None,
            };
            match replacement {
                None => out.extend_from_slice(field),
                Some(Replacement::Null) => out.extend_from_slice(self.rules.null.as_bytes()),
                // In quotes, a number cannot be mistaken for the NULL marker or contain the delimiter.
                Some(Replacement::Number(number)) => {
                    out.push(b'"');
                    out.extend_from_slice(number.as_bytes());
                    out.push(b'"');
                }
            }
        }
        Ok(())
    }

    /// Rejects stray quotes, as in `5" disk`. COPY would read the rows between two of them as one value.
    fn check_line_breaks(&self, row: &[u8]) -> Result<(), BadRow> {
        let is_joined = |field: &[u8]| field.contains(&b'\n') && !field.trim_ascii_start().starts_with(b"\"");
        match split_fields(row, self.layout.delimiter).position(is_joined) {
            Some(i) => Err(BadRow::malformed(format!("a quote within unquoted field {} joins several lines", i + 1))),
            None => Ok(()),
        }
    }

    /// Checks the quotes and the number of fields. The server cannot check them, because skipped fields are not sent to
    /// it.
    fn check_structure(&self, row: &[u8]) -> Result<(), BadRow> {
        if !memchr_iter(b'"', row).count().is_multiple_of(2) {
            return Err(BadRow::malformed("unterminated CSV quoted field"));
        }
        let count = split_fields(row, self.layout.delimiter).count();
        let expected = self.layout.loaded.len();
        if count > expected {
            return Err(BadRow::malformed(EXTRA_DATA));
        }
        if count < expected {
            return Err(BadRow::malformed(format!("missing data: the row has {count} of {expected} fields")));
        }
        Ok(())
    }
}

fn unquote(field: &[u8]) -> &[u8] {
    match field.trim_ascii() {
        [b'"', inner @ .., b'"'] => inner,
        _ => field,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::layout::{LayoutOptions, TableColumn};
    use crate::load::numbers::{DecimalSeparator, NumberFormat};

    fn rows(header: &str, rules: ValueRules) -> CsvRows {
        let column = |(name, data_type): (&str, &str)| TableColumn {
            name: name.into(),
            data_type: data_type.into(),
            nullable: true,
        };
        let table = [("id", "integer"), ("name", "text"), ("price", "numeric")].map(column);
        let options = LayoutOptions { table: "t", delimiter: None, columns: &[], null: "", ignore_extra: true };
        CsvRows::new(Layout::new(Some(header.as_bytes()), &table, &options).expect("a valid header"), rules)
    }

    /// Returns the converted row, or the reason for its rejection.
    fn convert(rows: &mut CsvRows, row: &str) -> String {
        let mut out = Vec::new();
        match rows.convert(2, row.as_bytes(), &mut out) {
            Ok(()) => String::from_utf8(out).expect("UTF-8"),
            Err(bad) => bad.reason,
        }
    }

    #[test]
    fn without_flags_only_invalid_values_change() {
        let mut rows = rows("name,id,price\n", ValueRules::default());
        for row in ["1.0,1,1.000", "\"a,1.0\",\"1\",\"1.50\"", " a ,1, 2 ", "\"\",,", "a, ,\"1,5\""] {
            assert_eq!(convert(&mut rows, row), row);
        }
        assert_eq!(convert(&mut rows, "\"a,b\",1.0,\u{2212}2.50"), "\"a,b\",\"1\",\"-2.50\"");
        assert_eq!(convert(&mut rows, "\"\",\"\",\"\""), "\"\",,");
        assert_eq!(convert(&mut rows, "a,1.000,1"), "invalid input syntax for type integer: \"1.000\"");
    }

    #[test]
    fn empty_numbers_get_the_null_marker() {
        let mut rows = rows("id,name,price\n", ValueRules { null: "n/a".into(), ..ValueRules::default() });
        for (row, result) in [(",,1", "n/a,,1"), ("1,a,", "1,a,n/a"), ("1,,n/a", "1,,n/a")] {
            assert_eq!(convert(&mut rows, row), result);
        }
    }

    #[test]
    fn decimal_commas_apply_to_number_columns_only() {
        let numbers = NumberFormat::new(Some(DecimalSeparator::Comma), None).expect("valid flags");
        let mut rows = rows("id;name;price\n", ValueRules { numbers, ..ValueRules::default() });
        assert_eq!(convert(&mut rows, "1,0;2,5;\"2,5\""), "\"1\";2,5;\"2.5\"");
        for row in ["1;a;1.234", "1;a; \"1.234\""] {
            assert_eq!(convert(&mut rows, row), "invalid input syntax for type numeric: \"1.234\"");
        }
    }

    #[test]
    fn blanks_are_trimmed_or_reported() {
        let mut trimmed = rows("id, name, price\n", ValueRules { trim: true, ..ValueRules::default() });
        assert_eq!(convert(&mut trimmed, " 1 , \" a, b\" , "), "1,\" a, b\",");
        assert!(trimmed.warnings().is_empty());
        let mut untrimmed = rows("id, name, price\n", ValueRules::default());
        assert_eq!(convert(&mut untrimmed, "1, a,2"), "1, a,2");
        assert!(untrimmed.warnings().is_empty());
        assert_eq!(convert(&mut untrimmed, "1, a, 2"), "1, a, 2");
        assert!(untrimmed.warnings().concat().contains("--trim"));
    }

    #[test]
    fn points_that_may_group_thousands_are_reported() {
        let mut rows = rows("id;name;price\n", ValueRules::default());
        for (row, warns) in [("1;1.234;12", false), ("2;a;1.234", true), ("3;a;1.234,5", true), ("4;a;1.5", false)] {
            assert_eq!(convert(&mut rows, row), row);
            assert_eq!(rows.warnings().concat().contains("--thousands point"), warns, "{row}");
        }
    }

    #[test]
    fn stray_quotes_do_not_merge_rows() {
        let mut rows = rows("id,name\n", ValueRules::default());
        assert_eq!(convert(&mut rows, "1,\"a\nb\""), "1,\"a\nb\"");
        let merged = convert(&mut rows, "1,5\" disk\n2,3\" disk");
        assert_eq!(merged, "a quote within unquoted field 2 joins several lines");
    }

    #[test]
    fn skipped_fields_do_not_hide_malformed_rows() {
        let mut rows = rows(",name,note\n", ValueRules::default());
        for (row, result) in [
            ("0,a,\"x,\ny\"", "a"),
            ("0,Smith, Jo,x", EXTRA_DATA),
            ("0,a", "missing data: the row has 2 of 3 fields"),
            ("0,a,\"x\n1,b,y", "unterminated CSV quoted field"),
            ("0,a,5\" disk\n1,b,3\" disk", "a quote within unquoted field 3 joins several lines"),
            ("0,\\.,x", "a line that is only \\. ends a COPY; quote it"),
        ] {
            assert_eq!(convert(&mut rows, row), result, "{row}");
        }
    }
}
