//! Writes under `/data`. Each request writes one row.
//!
//! Invariant: a request with an `Idempotency-Key` is applied at most once or is rejected. The header is never ignored.

use super::statement::Statement;
use crate::http::caller::{Caller, Parameters};
use crate::http::error::{ErrorAnswer, HttpError};
use crate::http::json::RawParam;
use crate::http::query::ExecutionOptions;
use crate::http::session_context::{Achieved, SessionContext};
use crate::http::{body, idempotency};
use atoll_model::leaderless::REQUEST_CONSTRAINT;
use atoll_model::{Column, Error, ErrorKind, Privileges, Result, Returns, Securable, Table, quote};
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
pub(super) struct WriteRequest<'a> {
    pub(super) caller: &'a Caller<'a>,
    pub(super) session_context: Arc<SessionContext>,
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
    let Some(key) = headers.get(idempotency::HEADER) else { return Ok(None) };
    if table.leaderless().is_none() {
        let message =
            format!("Idempotency-Key is not supported for table \"{}\" because it is not leaderless", table.name);
        return Err(Error::unsupported(message).hint("Omit the header, or write through an endpoint."));
    }
    idempotency::parse_key(key).map(Some)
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
pub(super) async fn insert(write_request: WriteRequest<'_>, request: Request) -> Result<Response, HttpError> {
    let WriteRequest { caller, session_context, mut statement, parameters } = write_request;
    parameters.reject_remaining()?;
    let column_values = collect_column_values(&statement, vec![], body::required(request).await?)?;
    let (names, values): (Vec<_>, Vec<_>) = column_values
        .into_iter()
        .map(|(column, value)| (quote::identifier(&column.name), statement.parameter(value)))
        .unzip();
    let mut sql = match names.is_empty() {
        true => format!("INSERT INTO {} DEFAULT VALUES", statement.table_name()),
        false => {
            format!("INSERT INTO {} ({}) VALUES ({})", statement.table_name(), names.join(", "), values.join(", "))
        }
    };
    if caller
        .catalog
        .security()
        .privileges_of(&caller.login.role, Securable::Relation(statement.table.id))
        .contains(Privileges::SELECT)
    {
        sql += " RETURNING *";
    }
    commit(caller, session_context, sql, statement.params, StatusCode::CREATED).await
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
pub(super) async fn update(write_request: WriteRequest<'_>, request: Request) -> Result<Response, HttpError> {
    let WriteRequest { caller, session_context, mut statement, parameters } = write_request;
    let mut assignments = vec![];
    for (column, value) in
        collect_column_values(&statement, parameters.into_remaining(), body::optional(request).await?)?
    {
        let Some(key_position) = statement.key.iter().position(|key| key.id == column.id) else {
            assignments.push(format!("{} = {}", quote::identifier(&column.name), statement.parameter(value)));
            continue;
        };
        // Accept unchanged key columns, so that a client can send back a row that it has read.
        let in_path = RawParam::UrlValues(vec![statement.fixed[key_position].clone()]);
        if !value.key_value(&column.ty)?.matches(&in_path.key_value(&column.ty)?) {
            let error = Error::invalid_value(format!(
                "value of primary key column \"{}\" does not match the path",
                column.name
            ));
            return Err(error.hint("To change the key, delete the row and insert a new one.").into());
        }
    }
    if assignments.is_empty() {
        let error = Error::new(ErrorKind::UndefinedParameter, "no columns to update were specified");
        return Err(error.hint("Specify values as ?column=value or as a JSON object.").into());
    }
    let sql = format!("UPDATE {} SET {}{}", statement.table_name(), assignments.join(", "), statement.filter());
    commit(caller, session_context, sql, statement.params, StatusCode::OK).await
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
pub(super) async fn delete(write_request: WriteRequest<'_>, request: Request) -> Result<Response, HttpError> {
    let WriteRequest { caller, session_context, statement, parameters } = write_request;
    parameters.reject_remaining()?;
    body::expect_empty(request).await?;
    let sql = format!("DELETE FROM {}{}", statement.table_name(), statement.filter());
    commit(caller, session_context, sql, statement.params, StatusCode::OK).await
}

/// Collects the column values from the query string and the body. Rejects duplicate columns.
fn collect_column_values<'a>(
    statement: &Statement<'a>,
    query_params: Vec<(String, String)>,
    fields: Fields,
) -> Result<Vec<(&'a Column, RawParam)>> {
    let query_params = query_params.into_iter().map(|(name, text)| (name, RawParam::UrlValues(vec![text])));
    let mut column_values: Vec<(&Column, RawParam)> = vec![];
    for (name, value) in query_params.chain(fields.into_iter().map(|(name, json)| (name, RawParam::Document(json)))) {
        let column = statement.column(&name)?;
        if column_values.iter().any(|(existing, _)| existing.id == column.id) {
            return Err(Error::new(
                ErrorKind::DuplicateColumn,
                format!("column \"{}\" specified more than once", column.name),
            ));
        }
        column_values.push((column, value));
    }
    // Sort the columns so that the SQL text, and thus the cached plan, does not depend on their order in the request.
    column_values.sort_by_key(|(column, _)| column.id);
    Ok(column_values)
}

async fn commit(
    caller: &Caller<'_>,
    session_context: Arc<SessionContext>,
    sql: String,
    params: Vec<RawParam>,
    status: StatusCode,
) -> Result<Response, HttpError> {
    match caller
        .execute(
            sql,
            params,
            ExecutionOptions { returns: Some(Returns::Row), session_context, ..ExecutionOptions::default() },
        )
        .await
    {
        Ok(result) => {
            let row = serde_json::from_str::<[Box<RawValue>; 1]>(result.data.get()).ok().map(|[row]| row);
            Ok((status, Json(Written { success: true, row, achieved: result.achieved })).into_response())
        }
        Err(error)
            if error.kind() == ErrorKind::UniqueViolation && error.constraint_name() == Some(REQUEST_CONSTRAINT) =>
        {
            let written = Written { success: true, row: None, achieved: None };
            Ok((status, [(idempotency::REPLAYED_HEADER, "true")], Json(written)).into_response())
        }
        Err(error) => Err(error.into()),
    }
}
