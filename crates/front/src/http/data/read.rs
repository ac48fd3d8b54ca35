//! Reading under `/data`: a row, or rows in the order of their keys, a page at a time.
//!
//! Invariant: a page begins behind a key and not at a number, so a row that is there all the while is on exactly one page, whatever is written meanwhile.

#![expect(unused_qualifications, reason = "in what utoipa makes of `Paging`")]

use super::statement::Statement;
use crate::http::built_in::{Caller, Parameters, invalid};
use crate::http::carried::Carried;
use crate::http::json::Given;
use crate::http::query::Terms;
use crate::http::{ErrorAnswer, Failure};
use atoll_model::{Column, Error, ErrorKind, Result, Returns, Zone, text};
use axum::Json;
use axum::http::{Uri, header};
use axum::response::{IntoResponse, Response};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::Serialize;
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::sync::Arc;
use utoipa::{IntoParams, ToSchema};

/// Rows of a page, unless the request says otherwise.
const DEFAULT_LIMIT: usize = 1000;

/// A request that reads.
pub(super) struct Reading<'a> {
    pub(super) caller: &'a Caller<'a>,
    pub(super) carried: Arc<Carried>,
    pub(super) statement: Statement<'a>,
    pub(super) parameters: Parameters,
    pub(super) uri: &'a Uri,
}

/// Rows in the order of their keys.
#[derive(Serialize, ToSchema)]
struct Page {
    /// Of a search in an index: the values that these rows have in the first column of their key, each once.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Vec<Value>>)]
    keys: Option<Vec<Box<RawValue>>>,
    /// The rows, each an object with the columns' names.
    #[schema(value_type = Vec<Object>)]
    data: Vec<Box<RawValue>>,
    /// The path and query string of the next page. Null: this is the last.
    next: Option<String>,
}

/// Which page is wanted.
#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
struct Paging {
    /// Rows of the page, at most: 1000 if nothing is said, 10,000 at most.
    limit: Option<usize>,
    /// The key behind which it begins, as `next` has it: once for each column that the request leaves open.
    #[param(required = false)]
    after: Vec<String>,
}

/// Gives the row of a key. With fewer values than the key has columns, gives a page of the rows whose keys begin so.
#[utoipa::path(
    get,
    path = "/data/{table}/{key}",
    params(
        ("table" = String, Path),
        ("key" = String, Path, description = "The values of the primary key, with slashes between them"),
        ("Atoll-Session" = Option<String>, Header, description = "As the last answer had it"),
    ),
    responses((status = 200, description = "The row", body = Object), (status = "default", description = "404: there is none", body = ErrorAnswer)),
    security((), ("basic" = []), ("bearer" = [])),
)]
pub(super) async fn row(
    Reading { caller, carried, statement, parameters, .. }: Reading<'_>,
) -> Result<Response, Failure> {
    parameters.end()?;
    let sql = format!("SELECT * FROM {}{}", statement.table_name(), statement.filter());
    let terms = Terms { returns: Some(Returns::Row), carried, ..Terms::default() };
    let answer = caller.ask(sql, statement.params, terms).await?;
    let rows = answer.data.get();
    Ok(([(header::CONTENT_TYPE, "application/json")], rows[1..rows.len() - 1].to_owned()).into_response())
}

/// Gives a page of a table's rows.
#[utoipa::path(
    get,
    path = "/data/{table}",
    params(("table" = String, Path), Paging, ("Atoll-Session" = Option<String>, Header, description = "As the last answer had it")),
    responses((status = 200, description = "The page", body = Page), (status = "default", description = "It cannot be read", body = ErrorAnswer)),
    security((), ("basic" = []), ("bearer" = [])),
)]
pub(super) async fn rows(reading: Reading<'_>) -> Result<Response, Failure> {
    Ok(Json(reading.page().await?).into_response())
}

/// Gives a page of the rows whose keys begin with some values, and lie in a range in the next column.
#[utoipa::path(
    get,
    path = "/data/{table}/scan_range",
    params(
        ("table" = String, Path),
        ("partition_key" = Option<Vec<String>>, Query, description = "The first values of the key"),
        ("start_ck" = Option<String>, Query, description = "The least value in the key's next column"),
        ("end_ck" = Option<String>, Query, description = "The greatest"),
        Paging,
        ("Atoll-Session" = Option<String>, Header, description = "As the last answer had it"),
    ),
    responses((status = 200, description = "The page", body = Page), (status = "default", description = "It cannot be read", body = ErrorAnswer)),
    security((), ("basic" = []), ("bearer" = [])),
)]
pub(super) async fn range(mut reading: Reading<'_>) -> Result<Response, Failure> {
    let Reading { statement, parameters, .. } = &mut reading;
    let first = parameters.all("partition_key");
    let Some(column) = statement.key.get(first.len()).copied() else {
        let error =
            invalid(format!("partition_key leaves no column of the key ({}) for a range", statement.key_names()));
        return Err(error.into());
    };
    statement.fix_key(&first)?;
    for (name, operator) in [("start_ck", ">="), ("end_ck", "<=")] {
        if let Some(value) = parameters.optional(name)? {
            statement.compare(column, operator, value);
        }
    }
    rows(reading).await
}

/// Gives a page of the rows that have a value in a column with which an index begins.
#[utoipa::path(
    get,
    path = "/data/query_index",
    params(
        ("table" = Option<String>, Query, description = "`records`, if nothing is said"),
        ("field" = String, Query, description = "The column"),
        ("value" = String, Query),
        Paging,
        ("Atoll-Session" = Option<String>, Header, description = "As the last answer had it"),
    ),
    responses((status = 200, description = "The page", body = Page), (status = "default", description = "It cannot be read", body = ErrorAnswer)),
    security((), ("basic" = []), ("bearer" = [])),
)]
pub(super) async fn index(mut reading: Reading<'_>) -> Result<Response, Failure> {
    let Reading { statement, parameters, .. } = &mut reading;
    let (table, first) = (statement.table, statement.key[0]);
    let column = statement.column(&parameters.required::<String>("field")?)?;
    if column.id != first.id && table.indexes.iter().all(|index| index.columns.first() != Some(&column.id)) {
        let message = format!("table \"{}\" has no index that begins with \"{}\"", table.name, column.name);
        return Err(Error::new(ErrorKind::UndefinedObject, message).hint("CREATE INDEX makes one.").into());
    }
    statement.compare(column, "=", parameters.required("value")?);
    let page = reading.page().await?;
    let mut keys = page.data.iter().map(|row| field(row, first)).collect::<Result<Vec<_>>>()?;
    keys.dedup_by(|a, b| a.get() == b.get());
    Ok(Json(Page { keys: Some(keys), ..page }).into_response())
}

impl Reading<'_> {
    async fn page(self) -> Result<Page> {
        let Reading { caller, carried, mut statement, mut parameters, uri } = self;
        let Paging { limit, after } = Paging { limit: parameters.optional("limit")?, after: parameters.all("after") };
        parameters.end()?;
        let most = caller.queries.limits.max_http_rows;
        let limit = limit.unwrap_or(DEFAULT_LIMIT.min(most));
        if !(1..=most).contains(&limit) {
            return Err(invalid(format!("a page has 1 to {most} rows")));
        }
        let open = statement.key[statement.fixed.len()..].to_vec();
        if !after.is_empty() && after.len() != open.len() {
            let error =
                invalid(format!("\"after\" is given once for each of the last {} columns of the key", open.len()));
            return Err(error.hint("\"next\" of the page before has it."));
        }
        statement.after(after);
        let (table, filter) = (statement.table_name(), statement.filter());
        // One more tells whether there is another page.
        let sql = format!("SELECT * FROM {table}{filter} ORDER BY {} LIMIT {}", statement.key_names(), limit + 1);
        let answer = caller.ask(sql, statement.params, Terms { carried, ..Terms::default() }).await?;
        let mut data: Vec<Box<RawValue>> = serde_json::from_str(answer.data.get()).map_err(unreadable)?;
        data.truncate(limit);
        let last = data.last().filter(|_| answer.rows_affected > limit as u64);
        let next = last.map(|last| behind(uri, last, &open)).transpose()?;
        Ok(Page { keys: None, data, next })
    }
}

/// The same request, for what comes behind a row.
fn behind(uri: &Uri, row: &RawValue, open: &[&Column]) -> Result<String> {
    let is_after = |pair: &str| percent_decode_str(pair.split('=').next().unwrap_or_default()).eq(*b"after");
    let kept = uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty() && !is_after(pair));
    let mut pairs: Vec<String> = kept.map(str::to_owned).collect();
    for column in open {
        let value = Given::Document(field(row, column)?).value(&column.ty, &Zone::UTC)?;
        pairs.push(format!("after={}", utf8_percent_encode(&text::to_text(&column.ty, &value), NON_ALPHANUMERIC)));
    }
    Ok(format!("{}?{}", uri.path(), pairs.join("&")))
}

fn field(row: &RawValue, column: &Column) -> Result<Box<RawValue>> {
    let mut fields: BTreeMap<String, Box<RawValue>> = serde_json::from_str(row.get()).map_err(unreadable)?;
    fields.remove(&column.name).ok_or_else(|| Error::internal(format!("a row has no \"{}\"", column.name)))
}

fn unreadable(error: serde_json::Error) -> Error {
    Error::internal(format!("the answer is not JSON: {error}"))
}
