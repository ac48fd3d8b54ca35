//! Ambiguous dates: the `--date-order` flag, and the warning that is printed if the flag is omitted.
//!
//! Invariant: this module never changes a value. The server parses every date, according to its `DateStyle`.

use atoll_model::text::{DateOrder, DateStyle, parse_in};
use atoll_model::{SqlType, Value, Zone};
use clap::ValueEnum;

use super::layout::TableColumn;
use super::records::split_fields;
use atoll_cli::client::{ClientError, Target};

/// The values of `--date-order`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum DateOrderArg {
    /// Month, day, year
    Mdy,
    /// Day, month, year
    Dmy,
    /// Year, month, day
    Ymd,
}

impl DateOrderArg {
    /// Returns the `DateStyle` that reads dates in this order.
    pub fn date_style(self) -> &'static str {
        match self {
            Self::Mdy => "ISO, MDY",
            Self::Dmy => "ISO, DMY",
            Self::Ymd => "ISO, YMD",
        }
    }
}

/// True for date and timestamp columns.
pub fn has_date(column: &TableColumn) -> bool {
    column.data_type == "date" || column.data_type.starts_with("timestamp")
}

/// True if the session has the default date order. Any other order was configured on purpose and needs no warning.
pub async fn server_reads_month_first(target: &Target) -> Result<bool, ClientError> {
    let client = target.connect().await?;
    let is_default = client.parameter("DateStyle").is_none_or(|style| style.contains("MDY"));
    client.close().await;
    Ok(is_default)
}

/// A value that would be a different date if its fields were read in another order.
#[derive(Debug)]
pub struct AmbiguousDate {
    column: String,
    line: u64,
    value: String,
}

impl AmbiguousDate {
    /// Returns the text of the warning. `unit` is the unit of positions: "line" or "object".
    pub fn warning(&self, unit: &str) -> String {
        let Self { column, line, value } = self;
        format!(
            "the dates in column \"{column}\" are ambiguous (\"{value}\" in {unit} {line}) and were read as month, day, \
             year; specify the order with --date-order mdy, dmy or ymd"
        )
    }
}

/// Finds the date columns of a file that may not be in month-first order. `DateCheck::default()` checks no column.
#[derive(Default)]
pub struct DateCheck {
    delimiter: u8,
    /// The date columns in field order.
    columns: Vec<DateColumn>,
}

impl DateCheck {
    /// Creates a check for CSV rows that have these columns.
    pub fn new(columns: &[TableColumn], delimiter: u8) -> Self {
        let date_columns = columns.iter().enumerate().filter(|(_, column)| has_date(column));
        let columns = date_columns.map(|(field, column)| DateColumn {
            field,
            name: column.name.clone(),
            alternatives: [(DateOrder::Dmy, Evidence::Absent), (DateOrder::Ymd, Evidence::Absent)],
        });
        Self { delimiter, columns: columns.collect() }
    }

    /// Examines one CSV row.
    pub fn observe(&mut self, line: u64, row: &[u8]) {
        let mut fields = split_fields(row, self.delimiter);
        let mut next = 0;
        for column in &mut self.columns {
            let Some(field) = fields.nth(column.field - next) else { return };
            next = column.field + 1;
            if let Ok(text) = std::str::from_utf8(field) {
                column.observe(line, text.trim_matches(|c: char| c == '"' || c.is_ascii_whitespace()));
            }
        }
    }

    /// Returns one example for each column that is still ambiguous.
    pub fn ambiguities(self) -> Vec<AmbiguousDate> {
        let ambiguity = |column: DateColumn| {
            let (line, value) = column.alternatives.into_iter().find_map(|(_, evidence)| match evidence {
                Evidence::Possible(line, value) | Evidence::Required(line, value) => Some((line, value)),
                Evidence::Absent | Evidence::Excluded => None,
            })?;
            Some(AmbiguousDate { column: column.name, line, value })
        };
        self.columns.into_iter().filter_map(ambiguity).collect()
    }
}

struct DateColumn {
    field: usize,
    name: String,
    /// The orders other than month first.
    alternatives: [(DateOrder, Evidence); 2],
}

/// The evidence that a column's values give for one alternative order.
enum Evidence {
    /// Every value is the same date as in month-first order.
    Absent,
    /// The value in this line is valid in both orders, as different dates.
    Possible(u64, String),
    /// The value in this line is valid in this order, but not month first.
    Required(u64, String),
    /// A value is valid month first, but not in this order.
    Excluded,
}

impl DateColumn {
    fn observe(&mut self, line: u64, text: &str) {
        if !depends_on_order(text) {
            return;
        }
        for (order, evidence) in &mut self.alternatives {
            if matches!(evidence, Evidence::Required(..) | Evidence::Excluded) {
                continue;
            }
            match (parse(text, DateOrder::Mdy), parse(text, *order)) {
                (Some(_), None) => *evidence = Evidence::Excluded,
                (None, Some(_)) => *evidence = Evidence::Required(line, text.to_owned()),
                (default, other) if default != other && matches!(evidence, Evidence::Absent) => {
                    *evidence = Evidence::Possible(line, text.to_owned());
                }
                _ => {}
            }
        }
    }
}

/// True if the text starts with one or two digits and contains no month name. This rules out ISO dates quickly.
fn depends_on_order(text: &str) -> bool {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    matches!(digits, 1 | 2)
        && !text.bytes().take_while(|byte| *byte != b':').any(|b| b.is_ascii_alphabetic() && b != b'T')
}

fn parse(text: &str, order: DateOrder) -> Option<Value> {
    parse_in(&SqlType::Date, text, &Zone::UTC.with_dates(DateStyle { order, ..DateStyle::default() })).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the lines reported as ambiguous for a file with a text column and a date column.
    fn ambiguous_lines(dates: &[&str]) -> Vec<u64> {
        let column = |name: &str| TableColumn { name: name.into(), data_type: name.into(), nullable: true };
        let mut check = DateCheck::new(&[column("text"), column("date")], b';');
        for (line, date) in (1..).zip(dates) {
            check.observe(line, format!("\"a;03.04.2001;\";{date}").as_bytes());
        }
        check.ambiguities().iter().map(|ambiguity| ambiguity.line).collect()
    }

    #[test]
    fn ambiguous_dates_are_reported() {
        assert_eq!(ambiguous_lines(&["01.01.2001", "02.01.2001", "03.01.2001"]), [2]);
        assert_eq!(ambiguous_lines(&["", "\"2/1/2001 10:30 PM\""]), [2]);
        assert_eq!(ambiguous_lines(&["02.01.2001", "13.01.2001"]), [2]);
        assert_eq!(ambiguous_lines(&["24-06-30"]), [1]);
    }

    #[test]
    fn unambiguous_dates_are_not_reported() {
        assert!(
            ambiguous_lines(&["2001-01-02", "2001/01/02", "20010102", "2-Jan-01", "05/05/2001", "junk"]).is_empty()
        );
        assert!(ambiguous_lines(&["02/01/2001", "02/13/2001", "03/01/2001"]).is_empty());
    }
}
