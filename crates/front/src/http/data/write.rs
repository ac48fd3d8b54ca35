//! Writes under `/data`. Each request writes one row.
//!
//! Invariant: a request with an `Idempotency-Key` is applied at most once or is rejected. The header is never ignored.

use super::statement::Statement;
use crate::http::built_in::{Caller, Parameters, invalid, quoted};
use crate::http::carried::{Achieved, Carried};
use crate::http::json::Given;
use crate::http::query::Terms;
use crate::http::{ErrorAnswer, Failure, body, once};
use atoll_model::leaderless::REQUEST_CONSTRAINT;
use atoll_model::{Column, Error, ErrorKind, Privileges, Result, Returns, Securable, Table, Zone};
use axum::Json;
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::sync::Arc;
use utoipa::ToSchema;

/// A write request.
pub(super) struct Writing<'a> {
    pub(super) caller: &'a Caller<'a>,
    pub(super) carried: Arc<Carried>,
    pub(super) statement: Statement<'a>,
    pub(super) parameters: Parameters,
}

/// The fields of a JSON request body.
type Fields = BTreeMap<String, Box<RawValue>>;

/// The result of a committed write.
#[derive(Serialize, ToSchema)]
struct Written {
    /// Always true.
    success: bool,
    /// The inserted row, including default values. Present only if the caller may read the table.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    row: Option<Box<RawValue>>,
    /// The acknowledgment counts. Present only for a leaderless table.
    #[serde(skip_serializing_if = "Option::is_none")]
    achieved: Option<Achieved>,
}

/// Returns the request ID from the `Idempotency-Key` header, if present.
///
/// # Errors
/// 22023 for an invalid key, or 0A000 if the table is not leaderless.
pub(super) fn request_id<'a>(table: &Table, headers: &'a HeaderMap) -> Result<Option<&'a str>> {
    let Some(key) = headers.get(once::HEADER) else { return Ok(None) };
    if table.leaderless().is_none() {
        let message =
            format!("Idempotency-Key is not supported for table \"{}\" because it is not leaderless", table.name);
        return Err(Error::unsupported(message).hint("Omit the header, or write through an endpoint."));
    }
    once::key(key).map(Some)
}

/// Inserts a row.
#[utoipa::path(
    post,
    path = "/data/{table}",
    params(
        ("table" = String, Path),
        ("Atoll-Session" = Option<String>, Header, description = "The session clock from the last response"),
        ("Idempotency-Key" = Option<String>, Header, description = "For leaderless tables: retries with the same key are applied only once"),
    ),
    request_body(content = Object, description = "The values, keyed by column name"),
    responses((status = 201, description = "The write was committed", body = Written), (status = "default", description = "The request failed; 409 if the key already exists", body = ErrorAnswer)),
    security((), ("basic" = []), ("bearer" = [])),
)]
pub(super) async fn insert(writing: Writing<'_>, request: Request) -> Result<Response, Failure> {
    let Writing { caller, carried, mut statement, parameters } = writing;
    parameters.end()?;
    let given = columns(&statement, vec![], body::required(request).await?)?;
    let (names, values): (Vec<_>, Vec<_>) =
        given.into_iter().map(|(column, value)| (quoted(&column.name), statement.parameter(value))).unzip();
    let mut sql = match names.is_empty() {
        true => format!("INSERT INTO {} DEFAULT VALUES", statement.table_name()),
        false => {
            format!("INSERT INTO {} ({}) VALUES ({})", statement.table_name(), names.join(", "), values.join(", "))
        }
    };
    if caller.catalog.privileges_of(&caller.user, Securable::Relation(statement.table.id)).contain(Privileges::SELECT) {
        sql += " RETURNING *";
    }
    commit(caller, carried, sql, statement.params, StatusCode::CREATED).await
}

/// Updates a row with the column values from the query string or the body.
#[utoipa::path(
    put,
    path = "/data/{table}/{key}",
    params(
        ("table" = String, Path),
        ("key" = String, Path, description = "The primary key values, separated by slashes"),
        ("Atoll-Session" = Option<String>, Header, description = "The session clock from the last response"),
        ("Idempotency-Key" = Option<String>, Header, description = "For leaderless tables: retries with the same key are applied only once"),
    ),
    request_body(content = Option<Object>, description = "The values, keyed by column name"),
    responses((status = 200, description = "The write was committed", body = Written), (status = "default", description = "The request failed; 404 if the row does not exist", body = ErrorAnswer)),
    security((), ("basic" = []), ("bearer" = [])),
)]
pub(super) async fn update(writing: Writing<'_>, request: Request) -> Result<Response, Failure> {
    let Writing { caller, carried, mut statement, parameters } = writing;
    let mut assignments = vec![];
    for (column, value) in columns(&statement, parameters.rest(), body::optional(request).await?)? {
        let Some(at) = statement.key.iter().position(|key| key.id == column.id) else {
            assignments.push(format!("{} = {}", quoted(&column.name), statement.parameter(value)));
            continue;
        };
        // Accept unchanged key columns, so that a client can send back a row that it has read.
        let (ty, in_path) = (column.ty.of_parameter(), Given::Texts(vec![statement.fixed[at].clone()]));
        if !value.value(&ty, &Zone::UTC)?.matches(&in_path.value(&ty, &Zone::UTC)?) {
            let error = invalid(format!("value of primary key column \"{}\" does not match the path", column.name));
            return Err(error.hint("To change the key, delete the row and insert a new one.").into());
        }
    }
    if assignments.is_empty() {
        let error = Error::new(ErrorKind::UndefinedParameter, "no columns to update were specified");
        return Err(error.hint("Specify values as ?column=value or as a JSON object.").into());
    }
    let sql = format!("UPDATE {} SET {}{}", statement.table_name(), assignments.join(", "), statement.filter());
    commit(caller, carried, sql, statement.params, StatusCode::OK).await
}

/// Deletes a row.
#[utoipa::path(
    delete,
    path = "/data/{table}/{key}",
    params(
        ("table" = String, Path),
        ("key" = String, Path, description = "The primary key values, separated by slashes"),
        ("Atoll-Session" = Option<String>, Header, description = "The session clock from the last response"),
        ("Idempotency-Key" = Option<String>, Header, description = "For leaderless tables: retries with the same key are applied only once"),
    ),
    responses((status = 200, description = "The write was committed", body = Written), (status = "default", description = "The request failed; 404 if the row does not exist", body = ErrorAnswer)),
    security((), ("basic" = []), ("bearer" = [])),
)]
pub(super) async fn delete(writing: Writing<'_>, request: Request) -> Result<Response, Failure> {
    let Writing { caller, carried, statement, parameters } = writing;
    parameters.end()?;
    body::none(request).await?;
    let sql = format!("DELETE FROM {}{}", statement.table_name(), statement.filter());
    commit(caller, carried, sql, statement.params, StatusCode::OK).await
}

/// Collects the column values from the query string and the body. Rejects duplicate columns.
fn columns<'a>(
    statement: &Statement<'a>,
    texts: Vec<(String, String)>,
    fields: Fields,
) -> Result<Vec<(&'a Column, Given)>> {
    let texts = texts.into_iter().map(|(name, text)| (name, Given::Texts(vec![text])));
    let mut given: Vec<(&Column, Given)> = vec![];
    for (name, value) in texts.chain(fields.into_iter().map(|(name, json)| (name, Given::Document(json)))) {
        let column = statement.column(&name)?;
        if given.iter().any(|(known, _)| known.id == column.id) {
            return Err(Error::new(
                ErrorKind::DuplicateColumn,
                format!("column \"{}\" specified more than once", column.name),
            ));
        }
        given.push((column, value));
    }
    // Sort the columns so that the SQL text, and thus the cached plan, does not depend on their order in the request.
    given.sort_by_key(|(column, _)| column.id);
    Ok(given)
}

async fn commit(
    caller: &Caller<'_>,
    carried: Arc<Carried>,
    sql: String,
    params: Vec<Given>,
    status: StatusCode,
) -> Result<Response, Failure> {
    match caller.ask(sql, params, Terms { returns: Some(Returns::Row), carried, ..Terms::default() }).await {
        Ok(answer) => {
            let row = serde_json::from_str::<[Box<RawValue>; 1]>(answer.data.get()).ok().map(|[row]| row);
            Ok((status, Json(Written { success: true, row, achieved: answer.achieved })).into_response())
        }
        Err(error)
            if error.kind() == ErrorKind::UniqueViolation && error.constraint_name() == Some(REQUEST_CONSTRAINT) =>
        {
            let written = Written { success: true, row: None, achieved: None };
            Ok((status, [(once::REPLAYED, "true")], Json(written)).into_response())
        }
        Err(error) => Err(error.into()),
    }
}
