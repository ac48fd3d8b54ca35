//! Builds the SQL statement for a request under `/data`.
//!
//! Invariant: the SQL text contains only catalog identifiers and parameter placeholders, never text from the request.

use crate::http::HttpError;
use crate::http::built_in::quote_identifier;
use crate::http::json::RawParam;
use atoll_model::{Column, Error, ErrorKind, Result, Table};
use axum::http::StatusCode;

pub(super) struct Statement<'a> {
    pub(super) table: &'a Table,
    /// The primary key columns.
    pub(super) key: Vec<&'a Column>,
    /// The values of the leading key columns that the request specifies.
    pub(super) fixed: Vec<String>,
    conditions: Vec<String>,
    pub(super) params: Vec<RawParam>,
}

impl<'a> Statement<'a> {
    /// Creates a statement that matches all rows of `table`.
    pub(super) fn for_table(table: &'a Table) -> Self {
        let key = table.key_positions().into_iter().map(|position| &table.columns[position]).collect();
        Statement { table, key, fixed: vec![], conditions: vec![], params: vec![] }
    }

    /// Restricts the statement to rows whose key starts with `values`.
    ///
    /// # Errors
    /// 404 if there are more values than key columns.
    pub(super) fn fix_key(&mut self, values: &[impl AsRef<str>]) -> Result<(), HttpError> {
        if values.len() > self.key.len() {
            let message =
                format!("too many values for the primary key of table \"{}\" ({})", self.table.name, self.key_names());
            let error = Error::new(ErrorKind::UndefinedObject, message).hint("Encode a slash within a value as %2F.");
            return Err(HttpError::with_status(StatusCode::NOT_FOUND, error));
        }
        for (position, value) in values.iter().enumerate() {
            self.add_comparison(self.key[position], "=", value.as_ref().to_owned());
            self.fixed.push(value.as_ref().to_owned());
        }
        Ok(())
    }

    pub(super) fn is_single_row(&self) -> bool {
        self.fixed.len() == self.key.len()
    }

    /// Adds the condition `column operator value`.
    pub(super) fn add_comparison(&mut self, column: &Column, operator: &'static str, value: String) {
        let value = self.parameter(RawParam::UrlValues(vec![value]));
        self.conditions.push(format!("{} {operator} {value}", quote_identifier(&column.name)));
    }

    /// Restricts the statement to rows after a key. `values` holds the values of the key columns that follow the prefix
    /// in `fixed`.
    pub(super) fn start_after(&mut self, values: Vec<String>) {
        let names: Vec<String> =
            self.key[self.fixed.len()..].iter().map(|column| quote_identifier(&column.name)).collect();
        let values: Vec<String> =
            values.into_iter().map(|value| self.parameter(RawParam::UrlValues(vec![value]))).collect();
        // The separate `>=` condition lets the scan start at that key.
        let condition = names.iter().zip(values).rfold(None, |rest, (name, value)| {
            Some(match rest {
                None => format!("{name} > {value}"),
                Some(rest) => format!("{name} >= {value} AND ({name} > {value} OR {rest})"),
            })
        });
        self.conditions.extend(condition);
    }

    /// Adds a parameter and returns its placeholder.
    pub(super) fn parameter(&mut self, value: RawParam) -> String {
        self.params.push(value);
        format!("${}", self.params.len())
    }

    /// Looks up a column by its name or by the camel case form of its name.
    ///
    /// # Errors
    /// 42703 if there is no such column.
    pub(super) fn column(&self, name: &str) -> Result<&'a Column> {
        let find_column = |name: &str| self.table.columns.iter().find(|column| column.name == name && !column.hidden);
        find_column(name).or_else(|| find_column(&snake_case(name))).ok_or_else(|| {
            let names: Vec<&str> =
                self.table.columns.iter().filter(|column| !column.hidden).map(|column| column.name.as_str()).collect();
            Error::new(ErrorKind::UndefinedColumn, format!("table \"{}\" has no column \"{name}\"", self.table.name))
                .hint(format!("Columns: {}.", names.join(", ")))
        })
    }

    /// Returns the schema-qualified table name, so that a system table cannot shadow it.
    pub(super) fn table_name(&self) -> String {
        format!("public.{}", quote_identifier(&self.table.name))
    }

    pub(super) fn key_names(&self) -> String {
        self.key.iter().map(|column| quote_identifier(&column.name)).collect::<Vec<_>>().join(", ")
    }

    /// Returns the WHERE clause with a leading space, or an empty string if there are no conditions.
    pub(super) fn filter(&self) -> String {
        if self.conditions.is_empty() { String::new() } else { format!(" WHERE {}", self.conditions.join(" AND ")) }
    }
}

fn snake_case(name: &str) -> String {
    let letter = |c: char| c.is_ascii_uppercase().then_some('_').into_iter().chain([c.to_ascii_lowercase()]);
    name.chars().flat_map(letter).collect()
}
