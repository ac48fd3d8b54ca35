//! The statement of a request under `/data`, while it is put together.
//!
//! Invariant: its text has names from the catalog and numbers of parameters, and nothing that a request has said.

use crate::http::Failure;
use crate::http::built_in::quoted;
use crate::http::json::Given;
use atoll_model::{Column, Error, ErrorKind, Result, Table};
use axum::http::StatusCode;

pub(super) struct Statement<'a> {
    pub(super) table: &'a Table,
    /// The columns of the primary key.
    pub(super) key: Vec<&'a Column>,
    /// The values that the first of those have.
    pub(super) fixed: Vec<String>,
    conditions: Vec<String>,
    pub(super) params: Vec<Given>,
}

impl<'a> Statement<'a> {
    /// About all rows, so far.
    pub(super) fn about(table: &'a Table) -> Self {
        let key = table.key_positions().into_iter().map(|at| &table.columns[at]).collect();
        Statement { table, key, fixed: vec![], conditions: vec![], params: vec![] }
    }

    /// About those whose keys begin with these values.
    ///
    /// # Errors
    /// 404: keys are shorter.
    pub(super) fn fix_key(&mut self, values: &[impl AsRef<str>]) -> Result<(), Failure> {
        if values.len() > self.key.len() {
            let message = format!("the key of table \"{}\" is ({})", self.table.name, self.key_names());
            let error = Error::new(ErrorKind::UndefinedObject, message).hint("A slash in a value is written %2F.");
            return Err(Failure::with_status(StatusCode::NOT_FOUND, error));
        }
        for (at, value) in values.iter().enumerate() {
            self.compare(self.key[at], "=", value.as_ref().to_owned());
            self.fixed.push(value.as_ref().to_owned());
        }
        Ok(())
    }

    pub(super) fn is_of_one_row(&self) -> bool {
        self.fixed.len() == self.key.len()
    }

    /// About those of them whose column compares so.
    pub(super) fn compare(&mut self, column: &Column, operator: &'static str, value: String) {
        let value = self.parameter(Given::Texts(vec![value]));
        self.conditions.push(format!("{} {operator} {value}", quoted(&column.name)));
    }

    /// About those of them that come after a key, of which the values are given that are not fixed.
    pub(super) fn after(&mut self, values: Vec<String>) {
        let names: Vec<String> = self.key[self.fixed.len()..].iter().map(|column| quoted(&column.name)).collect();
        let values: Vec<String> = values.into_iter().map(|value| self.parameter(Given::Texts(vec![value]))).collect();
        // With `>=` apart, so that a scan can begin there.
        let condition = names.iter().zip(values).rfold(None, |rest, (name, value)| {
            Some(match rest {
                None => format!("{name} > {value}"),
                Some(rest) => format!("{name} >= {value} AND ({name} > {value} OR {rest})"),
            })
        });
        self.conditions.extend(condition);
    }

    /// What stands for a value in the text.
    pub(super) fn parameter(&mut self, value: Given) -> String {
        self.params.push(value);
        format!("${}", self.params.len())
    }

    /// The column that a request calls so: by its name, or by that in camel case.
    ///
    /// # Errors
    /// 42703
    pub(super) fn column(&self, name: &str) -> Result<&'a Column> {
        let named = |name: &str| self.table.columns.iter().find(|column| column.name == name);
        named(name).or_else(|| named(&snake_case(name))).ok_or_else(|| {
            let names: Vec<&str> = self.table.columns.iter().map(|column| column.name.as_str()).collect();
            Error::new(ErrorKind::UndefinedColumn, format!("table \"{}\" has no column \"{name}\"", self.table.name))
                .hint(format!("Columns: {}.", names.join(", ")))
        })
    }

    /// The table, which no system table of that name hides.
    pub(super) fn table_name(&self) -> String {
        format!("public.{}", quoted(&self.table.name))
    }

    pub(super) fn key_names(&self) -> String {
        self.key.iter().map(|column| quoted(&column.name)).collect::<Vec<_>>().join(", ")
    }

    /// The WHERE clause, if there is any, with a space before it.
    pub(super) fn filter(&self) -> String {
        if self.conditions.is_empty() { String::new() } else { format!(" WHERE {}", self.conditions.join(" AND ")) }
    }
}

fn snake_case(name: &str) -> String {
    let letter = |c: char| c.is_ascii_uppercase().then_some('_').into_iter().chain([c.to_ascii_lowercase()]);
    name.chars().flat_map(letter).collect()
}
