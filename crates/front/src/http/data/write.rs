//! Writing under `/data`: one row for each request.
//!
//! Invariant: a request with an `Idempotency-Key` counts once or is refused; it is never taken as if it had none.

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

/// A request that writes.
pub(super) struct Writing<'a> {
    pub(super) caller: &'a Caller<'a>,
    pub(super) carried: Arc<Carried>,
    pub(super) statement: Statement<'a>,
    pub(super) parameters: Parameters,
}

/// The fields of a body.
type Fields = BTreeMap<String, Box<RawValue>>;

/// A write that is committed.
#[derive(Serialize, ToSchema)]
struct Written {
    /// Always true here.
    success: bool,
    /// The row that was inserted, with its defaults, for a caller who may read it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    row: Option<Box<RawValue>>,
    /// Of a write to a leaderless table.
    #[serde(skip_serializing_if = "Option::is_none")]
    achieved: Option<Achieved>,
}

/// The request id of a write.
///
/// # Errors
/// 22023 for what is none; 0A000 where the table keeps none.
pub(super) fn request_id<'a>(table: &Table, headers: &'a HeaderMap) -> Result<Option<&'a str>> {
    let Some(key) = headers.get(once::HEADER) else { return Ok(None) };
    if table.leaderless().is_none() {
        let message = format!("table \"{}\" is not leaderless, and knows no Idempotency-Key", table.name);
        return Err(
            Error::unsupported(message).hint("Leave the header out, or write through an endpoint, which takes it.")
        );
    }
    once::key(key).map(Some)
}

/// Inserts a row.
#[utoipa::path(
    post,
    path = "/data/{table}",
    params(
        ("table" = String, Path),
        ("Atoll-Session" = Option<String>, Header, description = "As the last answer had it"),
        ("Idempotency-Key" = Option<String>, Header, description = "At a leaderless table: the request counts once, however often it is sent"),
    ),
    request_body(content = Object, description = "Values by the names of their columns"),
    responses((status = 201, description = "It is committed", body = Written), (status = "default", description = "409: the key is there", body = ErrorAnswer)),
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

/// Changes the columns of a row that the query string or the body names.
#[utoipa::path(
    put,
    path = "/data/{table}/{key}",
    params(
        ("table" = String, Path),
        ("key" = String, Path, description = "The values of the primary key, with slashes between them"),
        ("Atoll-Session" = Option<String>, Header, description = "As the last answer had it"),
        ("Idempotency-Key" = Option<String>, Header, description = "At a leaderless table: the request counts once, however often it is sent"),
    ),
    request_body(content = Option<Object>, description = "Values by the names of their columns"),
    responses((status = 200, description = "It is committed", body = Written), (status = "default", description = "404: there is no such row", body = ErrorAnswer)),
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
        // A row may be sent back as it was read.
        let (ty, in_path) = (column.ty.of_parameter(), Given::Texts(vec![statement.fixed[at].clone()]));
        if !value.value(&ty, &Zone::UTC)?.matches(&in_path.value(&ty, &Zone::UTC)?) {
            let error = invalid(format!("\"{}\" is part of the key, and differs from the path", column.name));
            return Err(error.hint("Delete the row, and insert another.").into());
        }
    }
    if assignments.is_empty() {
        let error = Error::new(ErrorKind::UndefinedParameter, "the request names no column to change");
        return Err(error.hint("Give values as ?column=value, or as a JSON object.").into());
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
        ("key" = String, Path, description = "The values of the primary key, with slashes between them"),
        ("Atoll-Session" = Option<String>, Header, description = "As the last answer had it"),
        ("Idempotency-Key" = Option<String>, Header, description = "At a leaderless table: the request counts once, however often it is sent"),
    ),
    responses((status = 200, description = "It is committed", body = Written), (status = "default", description = "404: there is no such row", body = ErrorAnswer)),
    security((), ("basic" = []), ("bearer" = [])),
)]
pub(super) async fn delete(writing: Writing<'_>, request: Request) -> Result<Response, Failure> {
    let Writing { caller, carried, statement, parameters } = writing;
    parameters.end()?;
    body::none(request).await?;
    let sql = format!("DELETE FROM {}{}", statement.table_name(), statement.filter());
    commit(caller, carried, sql, statement.params, StatusCode::OK).await
}

/// The columns that a request gives values for, each once.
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
            return Err(Error::new(ErrorKind::DuplicateColumn, format!("\"{}\" is given more than once", column.name)));
        }
        given.push((column, value));
    }
    // One text, and so one plan, in whichever order they come.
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
