//! Reads under `/data`: a single row, or pages of rows in key order.
//!
//! Invariant: pagination is by key, not by offset. A row that exists for as long as the client is paging appears on
//! exactly one page, regardless of concurrent writes.

#![expect(unused_qualifications, reason = "triggered by the code that utoipa derives for `Paging`")]

use super::statement::Statement;
use crate::http::caller::{Caller, Parameters};
use crate::http::error::{ErrorAnswer, HttpError};
use crate::http::json::RawParam;
use crate::http::query::ExecutionOptions;
use crate::http::session_context::SessionContext;
use atoll_model::{Column, Error, ErrorKind, Result, Returns, text};
use axum::Json;
use axum::http::{Uri, header};
use axum::response::{IntoResponse, Response};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::Serialize;
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::sync::Arc;
use utoipa::{IntoParams, ToSchema};

/// Default number of rows per page.
const DEFAULT_LIMIT: usize = 1000;

/// A read request.
pub(super) struct ReadRequest<'a> {
    pub(super) caller: &'a Caller<'a>,
    pub(super) session_context: Arc<SessionContext>,
    pub(super) statement: Statement<'a>,
    pub(super) parameters: Parameters,
    pub(super) uri: &'a Uri,
}

/// A page of rows in primary key order.
#[derive(Serialize, ToSchema)]
struct Page {
    /// For an index lookup, the distinct values of the first primary key column in these rows.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Vec<Value>>)]
    keys: Option<Vec<Box<RawValue>>>,
    /// The rows, as objects keyed by column name.
    #[schema(value_type = Vec<Object>)]
    data: Vec<Box<RawValue>>,
    /// The path and query string of the next page, or null on the last page.
    next: Option<String>,
}

/// Pagination parameters.
#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
struct Paging {
    /// The maximum number of rows in the page. Defaults to 1000 and cannot exceed 10,000.
    limit: Option<usize>,
    /// The key after which the page starts, as given in `next`. Repeat it for each primary key column whose value the
    /// request does not specify.
    #[param(required = false)]
    after: Vec<String>,
}

/// Returns the row with a primary key. Given only a key prefix, returns a page of the matching rows.
#[utoipa::path(
    get,
    path = "/data/{table}/{key}",
    params(
        ("table" = String, Path),
        ("key" = String, Path, description = "The primary key values, separated by slashes"),
        ("Atoll-Session" = Option<String>, Header, description = "The session clock from the last response"),
    ),
    responses((status = 200, description = "The row", body = Object), (status = "default", description = "The request failed; 404 if the row does not exist", body = ErrorAnswer)),
    security((), ("basic" = []), ("bearer" = [])),
)]
pub(super) async fn row(
    ReadRequest { caller, session_context, statement, parameters, .. }: ReadRequest<'_>,
) -> Result<Response, HttpError> {
    parameters.reject_remaining()?;
    let sql = format!("SELECT * FROM {}{}", statement.table_name(), statement.filter());
    let options = ExecutionOptions { returns: Some(Returns::Row), session_context, ..ExecutionOptions::default() };
    let result = caller.execute(sql, statement.params, options).await?;
    let rows = result.data.get();
    Ok(([(header::CONTENT_TYPE, "application/json")], rows[1..rows.len() - 1].to_owned()).into_response())
}

/// Returns a page of a table's rows.
#[utoipa::path(
    get,
    path = "/data/{table}",
    params(("table" = String, Path), Paging, ("Atoll-Session" = Option<String>, Header, description = "The session clock from the last response")),
    responses((status = 200, description = "The page", body = Page), (status = "default", description = "The request failed", body = ErrorAnswer)),
    security((), ("basic" = []), ("bearer" = [])),
)]
pub(super) async fn rows(read_request: ReadRequest<'_>) -> Result<Response, HttpError> {
    Ok(Json(read_request.page().await?).into_response())
}

/// Returns a page of the rows that match a key prefix and a range on the next key column.
#[utoipa::path(
    get,
    path = "/data/{table}/scan_range",
    params(
        ("table" = String, Path),
        ("partition_key" = Option<Vec<String>>, Query, description = "The leading primary key values"),
        ("start_ck" = Option<String>, Query, description = "The inclusive lower bound for the next key column"),
        ("end_ck" = Option<String>, Query, description = "The inclusive upper bound for the next key column"),
        Paging,
        ("Atoll-Session" = Option<String>, Header, description = "The session clock from the last response"),
    ),
    responses((status = 200, description = "The page", body = Page), (status = "default", description = "The request failed", body = ErrorAnswer)),
    security((), ("basic" = []), ("bearer" = [])),
)]
pub(super) async fn range(mut read_request: ReadRequest<'_>) -> Result<Response, HttpError> {
    let ReadRequest { statement, parameters, .. } = &mut read_request;
    let key_prefix = parameters.take_all("partition_key");
    let Some(column) = statement.key.get(key_prefix.len()).copied() else {
        let error = Error::invalid_value(format!(
            "partition_key must have fewer values than the primary key ({})",
            statement.key_names()
        ));
        return Err(error.into());
    };
    statement.fix_key(&key_prefix)?;
    for (name, operator) in [("start_ck", ">="), ("end_ck", "<=")] {
        if let Some(value) = parameters.optional(name)? {
            statement.add_comparison(column, operator, value);
        }
    }
    rows(read_request).await
}

/// Returns a page of the rows with a given value in the first column of an index.
#[utoipa::path(
    get,
    path = "/data/query_index",
    params(
        ("table" = Option<String>, Query, description = "The table name. Defaults to `records`"),
        ("field" = String, Query, description = "The column"),
        ("value" = String, Query),
        Paging,
        ("Atoll-Session" = Option<String>, Header, description = "The session clock from the last response"),
    ),
    responses((status = 200, description = "The page", body = Page), (status = "default", description = "The request failed", body = ErrorAnswer)),
    security((), ("basic" = []), ("bearer" = [])),
)]
pub(super) async fn index(mut read_request: ReadRequest<'_>) -> Result<Response, HttpError> {
    let ReadRequest { statement, parameters, .. } = &mut read_request;
    let table = statement.table;
    let first_key_column = statement.key[0];
    let column = statement.column(&parameters.required::<String>("field")?)?;
    if column.id != first_key_column.id && table.indexes.iter().all(|index| index.columns.first() != Some(&column.id)) {
        let message = format!("table \"{}\" has no index whose first column is \"{}\"", table.name, column.name);
        return Err(Error::new(ErrorKind::UndefinedObject, message).hint("Use CREATE INDEX to create one.").into());
    }
    statement.add_comparison(column, "=", parameters.required("value")?);
    let page = read_request.page().await?;
    let mut keys = page.data.iter().map(|row| column_json(row, first_key_column)).collect::<Result<Vec<_>>>()?;
    keys.dedup_by(|a, b| a.get() == b.get());
    Ok(Json(Page { keys: Some(keys), ..page }).into_response())
}

impl ReadRequest<'_> {
    async fn page(self) -> Result<Page> {
        let ReadRequest { caller, session_context, mut statement, mut parameters, uri } = self;
        let Paging { limit, after } =
            Paging { limit: parameters.optional("limit")?, after: parameters.take_all("after") };
        parameters.reject_remaining()?;
        let max_rows = caller.queries.limits.max_http_rows;
        let limit = limit.unwrap_or(DEFAULT_LIMIT.min(max_rows));
        if !(1..=max_rows).contains(&limit) {
            return Err(Error::invalid_value(format!("limit must be between 1 and {max_rows}")));
        }
        let unfixed_columns = statement.key[statement.fixed.len()..].to_vec();
        if !after.is_empty() && after.len() != unfixed_columns.len() {
            let error = Error::invalid_value(format!(
                "parameter \"after\" must be specified once for each of the last {} key columns",
                unfixed_columns.len()
            ));
            return Err(error.hint("Use the \"next\" URL of the previous page."));
        }
        statement.start_after(after);
        let table = statement.table_name();
        let filter = statement.filter();
        // Fetch one extra row to detect whether there is another page.
        let sql = format!("SELECT * FROM {table}{filter} ORDER BY {} LIMIT {}", statement.key_names(), limit + 1);
        let result = caller
            .execute(sql, statement.params, ExecutionOptions { session_context, ..ExecutionOptions::default() })
            .await?;
        let mut data: Vec<Box<RawValue>> = serde_json::from_str(result.data.get()).map_err(invalid_json)?;
        data.truncate(limit);
        let last = data.last().filter(|_| result.rows_affected > limit as u64);
        let next = last.map(|last| next_page_url(uri, last, &unfixed_columns)).transpose()?;
        Ok(Page { keys: None, data, next })
    }
}

/// Returns the URL of the page that starts after `row`.
fn next_page_url(uri: &Uri, row: &RawValue, unfixed_columns: &[&Column]) -> Result<String> {
    let is_after = |pair: &str| percent_decode_str(pair.split('=').next().unwrap_or_default()).eq(*b"after");
    let other_pairs = uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty() && !is_after(pair));
    let mut pairs: Vec<String> = other_pairs.map(str::to_owned).collect();
    for column in unfixed_columns {
        let value = RawParam::Document(column_json(row, column)?).key_value(&column.ty)?;
        pairs.push(format!("after={}", utf8_percent_encode(&text::to_text(&column.ty, &value), NON_ALPHANUMERIC)));
    }
    Ok(format!("{}?{}", uri.path(), pairs.join("&")))
}

fn column_json(row: &RawValue, column: &Column) -> Result<Box<RawValue>> {
    let mut fields: BTreeMap<String, Box<RawValue>> = serde_json::from_str(row.get()).map_err(invalid_json)?;
    fields.remove(&column.name).ok_or_else(|| Error::internal(format!("result row has no column \"{}\"", column.name)))
}

fn invalid_json(error: serde_json::Error) -> Error {
    Error::internal(format!("query result is not valid JSON: {error}"))
}
