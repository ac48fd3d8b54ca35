//! COPY FROM STDIN in text format.
//!
//! Invariant: each row is stored by a bound INSERT, so it gets the same defaults and checks.

use super::catalog::qualified_name;
use super::names;
use super::rejection::{reject, unsupported};
use super::scope::Scope;
use super::session::{CopyInput, Output};
use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::algebra::{Column, ColumnDefault, Table};
use atoll_sql::functions::Environment;
use atoll_sql::syntax::quote_identifier;
use atoll_sql::syntax::tree::{CopyLocation, CopyRelation, CopyStatement, Name, OptionValue, UtilityOption};
use atoll_sql::types::{Datum, Settings};

pub(super) fn load(scope: &mut Scope<'_>, statement: &CopyStatement, input: CopyInput<'_>) -> Result<Output> {
    reject(&[
        (!statement.from || statement.location != CopyLocation::Client, "COPY other than FROM STDIN"),
        (statement.filter.is_some(), "COPY with WHERE"),
    ])?;
    let CopyRelation::Table { name, columns } = &statement.relation else { return Err(unsupported("COPY of a query")) };
    let format = Format::new(&statement.options)?;
    let object = names::require(scope, name)?;
    let (table, _) = object.table()?;
    let columns = target_columns(table, columns)?;
    reject(&[(columns.is_empty(), "COPY without columns")])?;

    let names: Vec<_> = columns.iter().map(|column| quote_identifier(&column.name)).collect();
    let values: Vec<String> = (1..=columns.len()).map(|number| format!("${number}")).collect();
    let target = qualified_name(table);
    let names = names.join(", ");
    let values = values.join(", ");
    let insert = format!("INSERT INTO {target} ({names}) OVERRIDING SYSTEM VALUE VALUES ({values})");
    let types: Vec<_> = columns.iter().map(|column| Some(column.ty.id)).collect();
    let plan = scope.bind_generated(&insert, &types)?;

    let data = input(columns.len())?;
    let lines = split_unescaped(&data, b'\n');
    let mut rows = Vec::new();
    for (index, line) in lines.iter().enumerate() {
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        if line == b"\\." || (line.is_empty() && index + 1 == lines.len()) {
            break;
        }
        rows.push(format.parse_row(line, &columns, scope.settings())?);
    }
    scope.run(&plan, &rows)?;
    Ok(Output::command(format!("COPY {}", rows.len())))
}

fn target_columns<'a>(table: &'a Table, names: &[Name]) -> Result<Vec<&'a Column>> {
    let is_generated = |column: &Column| matches!(column.default, Some(ColumnDefault::Generated(_)));
    if names.is_empty() {
        return Ok(table.columns.iter().filter(|column| !is_generated(column)).collect());
    }
    let resolve = |name: &Name| match table.column_index(name).map(|index| &table.columns[index]) {
        Some(column) if is_generated(column) => {
            Err(Error::new(ErrorKind::InvalidColumnReference, format!("column \"{name}\" is a generated column")))
        }
        Some(column) => Ok(column),
        None => {
            let message = format!("column \"{name}\" of relation \"{}\" does not exist", table.name);
            Err(Error::new(ErrorKind::UndefinedColumn, message))
        }
    };
    names.iter().map(resolve).collect()
}

struct Format {
    delimiter: u8,
    null: Name,
}

impl Format {
    fn new(options: &[UtilityOption]) -> Result<Format> {
        let mut format = Format { delimiter: b'\t', null: "\\N".into() };
        for option in options {
            match (option.name.as_str(), &option.value) {
                ("format", Some(OptionValue::String(name))) if name.as_str() == "text" => {}
                ("delimiter", Some(OptionValue::String(text))) if text.len() == 1 => {
                    format.delimiter = text.as_bytes()[0]
                }
                ("null", Some(OptionValue::String(text))) => format.null = text.clone(),
                (name, _) => return Err(unsupported(&format!("this use of the COPY option \"{name}\""))),
            }
        }
        Ok(format)
    }

    fn parse_row(&self, line: &[u8], columns: &[&Column], settings: &Settings) -> Result<Vec<Datum>> {
        let fields = split_unescaped(line, self.delimiter);
        if fields.len() > columns.len() {
            return Err(Error::new(ErrorKind::BadCopyFormat, "extra data after last expected column"));
        }
        let parse = |(index, column): (usize, &&Column)| match fields.get(index) {
            Some(field) if *field == self.null.as_bytes() => Ok(Datum::Null),
            Some(field) => Datum::parse(&unescape(field)?, &column.ty, settings),
            None => Err(Error::new(ErrorKind::BadCopyFormat, format!("missing data for column \"{}\"", column.name))),
        };
        columns.iter().enumerate().map(parse).collect()
    }
}

/// Splits `bytes` at each separator that does not follow a backslash.
fn split_unescaped(bytes: &[u8], separator: u8) -> Vec<&[u8]> {
    let mut is_escaped = false;
    let is_separator = |byte: &u8| {
        let splits = !is_escaped && *byte == separator;
        is_escaped = !is_escaped && *byte == b'\\';
        splits
    };
    bytes.split(is_separator).collect()
}

fn unescape(field: &[u8]) -> Result<String> {
    let mut bytes = Vec::with_capacity(field.len());
    let mut rest = field;
    while !rest.is_empty() {
        let (byte, tail) = match rest {
            [b'\\', b'0'..=b'7', ..] => leading_number(&rest[1..], 8, 3),
            [b'\\', b'x', digit, ..] if digit.is_ascii_hexdigit() => leading_number(&rest[2..], 16, 2),
            [b'\\', letter, tail @ ..] => (escaped_byte(*letter), tail),
            _ => (rest[0], &rest[1..]),
        };
        bytes.push(byte);
        rest = tail;
    }
    let text = String::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    text.ok_or_else(|| Error::new(ErrorKind::InvalidEncoding, "invalid byte sequence for encoding \"UTF8\""))
}

fn escaped_byte(letter: u8) -> u8 {
    match letter {
        b'b' => 0x08,
        b'f' => 0x0c,
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'v' => 0x0b,
        other => other,
    }
}

/// Reads up to `max_digits` digits. Returns the low byte of their value, and the remaining bytes.
fn leading_number(bytes: &[u8], radix: u32, max_digits: usize) -> (u8, &[u8]) {
    let digits = bytes.iter().take(max_digits).map_while(|byte| char::from(*byte).to_digit(radix));
    let (value, count) = digits.fold((0_u32, 0_usize), |(value, count), digit| (value * radix + digit, count + 1));
    (value as u8, &bytes[count..])
}
