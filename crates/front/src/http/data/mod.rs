//! `/data/…`: access by primary key to the rows of any table that has a primary key.
//!
//! A request becomes one SQL statement in the caller's session, so it needs no rules of its own for privileges or
//! replication.
//!
//! Invariant: every row can be addressed by a URL path. If a table name or a first key value collides with
//! `query_index` or `scan_range`, the client percent-encodes one of its characters.

pub(super) mod read;
mod statement;
pub(super) mod write;

use super::caller::{Caller, Parameters, not_allowed};
use super::error::HttpError;
use super::session_context::SessionContext;
use atoll_model::{Error, Index, Table};
use axum::extract::Request;
use axum::http::Method;
use axum::response::Response;
use statement::Statement;

/// The resource that a path under `/data` identifies.
#[derive(Clone, Copy)]
pub(super) enum Target<'a> {
    /// The rows of a table whose primary key starts with `key`.
    Rows { table: &'a str, key: &'a [&'a str] },
    /// The rows in a key range.
    Range { table: &'a str },
    /// The rows with a given value in an indexed column.
    Index,
}

impl<'a> Target<'a> {
    /// Resolves a path. `parts` holds the decoded segments after `/data`, and `path` is the raw request path.
    pub(super) fn from_path(parts: &'a [&'a str], path: &str) -> Option<Target<'a>> {
        match parts {
            [] | ["", ..] => None,
            [_] if path.ends_with("/query_index") => Some(Target::Index),
            [table, _] if path.ends_with("/scan_range") => Some(Target::Range { table }),
            [table, key @ ..] => Some(Target::Rows { table, key }),
        }
    }

    /// Returns the route label used in metrics.
    pub(super) fn route(self) -> &'static str {
        match self {
            Target::Rows { key: [], .. } => "/data/{table}",
            Target::Rows { .. } => "/data/{table}/{key}",
            Target::Range { .. } => "/data/{table}/scan_range",
            Target::Index => "/data/query_index",
        }
    }
}

/// Handles a request under `/data`.
pub(super) async fn call(caller: &Caller<'_>, target: Target<'_>, request: Request) -> Result<Response, HttpError> {
    let method = request.method().clone();
    let uri = request.uri().clone();
    let mut parameters = Parameters::from_uri(&uri)?;
    let table = match target {
        Target::Rows { table, .. } | Target::Range { table } => table_with_primary_key(caller, Some(table))?,
        Target::Index => table_with_primary_key(caller, parameters.optional::<String>("table")?.as_deref())?,
    };
    let mut statement = Statement::for_table(&caller.catalog, table);
    if let Target::Rows { key, .. } = target {
        statement.fix_key(key)?;
    }
    if matches!(method, Method::GET | Method::HEAD) {
        let session_context = SessionContext::from_headers(request.headers(), None)?;
        let read_request =
            read::ReadRequest { caller, session_context: session_context.clone(), statement, parameters, uri: &uri };
        return Ok(session_context.response_with_clock(match target {
            Target::Rows { .. } if read_request.statement.is_single_row() => read::row(read_request).await,
            Target::Rows { .. } => read::rows(read_request).await,
            Target::Range { .. } => read::range(read_request).await,
            Target::Index => read::index(read_request).await,
        }));
    }
    let session_context =
        SessionContext::from_headers(request.headers(), write::request_id(table, request.headers())?)?;
    let is_single_row = statement.is_single_row();
    let write_request = write::WriteRequest { caller, session_context: session_context.clone(), statement, parameters };
    Ok(session_context.response_with_clock(match (&method, target) {
        (&Method::POST, Target::Rows { key: [], .. }) => write::insert(write_request, request).await,
        (&Method::PUT, _) if is_single_row => write::update(write_request, request).await,
        (&Method::DELETE, _) if is_single_row => write::delete(write_request, request).await,
        (_, Target::Rows { key: [], .. }) => Ok(not_allowed(&method, &uri, "GET, POST")),
        _ => Ok(not_allowed(&method, &uri, if is_single_row { "GET, PUT, DELETE" } else { "GET" })),
    }))
}

fn table_with_primary_key<'a>(caller: &'a Caller<'_>, name: Option<&str>) -> Result<&'a Table, HttpError> {
    let table = caller.table(name)?;
    // The values of a deferrable key can repeat.
    let identifies_rows = |index: &Index| index.declared().deferral.is_never() && !index.declared().without_overlaps;
    if table.has_hidden_key() && !table.indexes.iter().any(|index| index.is_primary() && identifies_rows(index)) {
        let error = Error::unsupported(format!(
            "cannot access table \"{}\" through /data because it has no primary key",
            table.name
        ));
        return Err(error.hint("Add a primary key, or use POST /query.").into());
    }
    Ok(table)
}
