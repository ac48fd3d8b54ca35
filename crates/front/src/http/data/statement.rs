//! Builds the SQL statement for a request under `/data`.
//!
//! Invariant: the SQL text contains only catalog identifiers and parameter placeholders, never text from the request.

use crate::http::error::HttpError;
use crate::http::json::RawParam;
use atoll_model::{Catalog, Column, DatabaseId, Error, ErrorKind, Result, Table, TypeKind, TypeRef, quote};
use atoll_sql::catalog::{TypeId, extension_of};
use axum::http::StatusCode;

pub(super) struct Statement<'a> {
    catalog: &'a Catalog,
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
    pub(super) fn for_table(catalog: &'a Catalog, table: &'a Table) -> Self {
        let key = table
            .primary_key_columns()
            .into_iter()
            .filter_map(|id| Some(&table.columns[table.position(id)?]))
            .collect();
        Statement { catalog, table, key, fixed: vec![], conditions: vec![], params: vec![] }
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
        self.conditions.push(self.comparison(column, operator, &value));
    }

    /// Returns a comparison that uses the type's own operator, whatever overloads other roles have created.
    fn comparison(&self, column: &Column, operator: &str, value: &str) -> String {
        let name = quote::identifier(&column.name);
        match column.declared.and_then(|declared| self.extension_type(declared.ty)) {
            Some((schema, ty)) => format!("{name}::{schema}.{ty} OPERATOR({schema}.{operator}) {value}"),
            None => format!("{name} OPERATOR(pg_catalog.{operator}) {value}"),
        }
    }

    /// Returns the quoted schema and the name of a type or a domain's base type, if it belongs to an extension.
    fn extension_type(&self, ty: TypeRef) -> Option<(String, &'static str)> {
        if ty.array {
            return None;
        }
        if let Some(TypeKind::Domain(domain)) = ty.object().and_then(|id| Some(&self.catalog.types().get(&id)?.kind)) {
            return self.extension_type(domain.base);
        }
        let extension = self.catalog.extension(DatabaseId::DEFAULT, extension_of(ty.oid)?.name)?;
        Some((
            quote::identifier(self.catalog.schemas().name_of(extension.name.schema())),
            TypeId::from_oid(ty.oid)?.info().name,
        ))
    }

    /// Restricts the statement to rows after a key. `values` holds the values of the key columns that follow the prefix
    /// in `fixed`.
    pub(super) fn start_after(&mut self, values: Vec<String>) {
        let values: Vec<String> =
            values.into_iter().map(|value| self.parameter(RawParam::UrlValues(vec![value]))).collect();
        // The separate `>=` condition lets the scan start at that key.
        let condition = self.key[self.fixed.len()..].iter().zip(values).rfold(None, |rest, (column, value)| {
            let greater = self.comparison(column, ">", &value);
            Some(match rest {
                None => greater,
                Some(rest) => format!("{} AND ({greater} OR {rest})", self.comparison(column, ">=", &value)),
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
        format!("public.{}", quote::identifier(&self.table.name))
    }

    pub(super) fn key_names(&self) -> String {
        self.key.iter().map(|column| quote::identifier(&column.name)).collect::<Vec<_>>().join(", ")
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
