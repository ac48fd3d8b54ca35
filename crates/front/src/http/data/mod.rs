//! `/data/…`: the rows of any table that has a primary key, by that key.
//!
//! Invariant: each row has a path. Where a table or a key's first value is called as one of the two searches is, a character of it is written with `%`.

pub(super) mod read;
mod statement;
pub(super) mod write;

use super::Failure;
use super::built_in::{Caller, Parameters, not_allowed};
use super::carried::Carried;
use atoll_model::{Error, Table};
use axum::extract::Request;
use axum::http::Method;
use axum::response::Response;
use statement::Statement;

/// What a path under `/data` names.
#[derive(Clone, Copy)]
pub(super) enum Target<'a> {
    /// The rows of a table whose keys begin with these values.
    Rows { table: &'a str, key: &'a [&'a str] },
    /// Those in a range of keys.
    Range { table: &'a str },
    /// Those with a value in an index.
    Index,
}

impl<'a> Target<'a> {
    /// `parts`: those behind `/data`, decoded; `path`: as it was sent.
    pub(super) fn of(parts: &'a [&'a str], path: &str) -> Option<Target<'a>> {
        match parts {
            [] | ["", ..] => None,
            [_] if path.ends_with("/query_index") => Some(Target::Index),
            [table, _] if path.ends_with("/scan_range") => Some(Target::Range { table }),
            [table, key @ ..] => Some(Target::Rows { table, key }),
        }
    }

    /// As metrics call it.
    pub(super) fn route(self) -> &'static str {
        match self {
            Target::Rows { key: [], .. } => "/data/{table}",
            Target::Rows { .. } => "/data/{table}/{key}",
            Target::Range { .. } => "/data/{table}/scan_range",
            Target::Index => "/data/query_index",
        }
    }
}

/// Answers a request there.
pub(super) async fn call(caller: &Caller<'_>, target: Target<'_>, request: Request) -> Result<Response, Failure> {
    let (method, uri) = (request.method().clone(), request.uri().clone());
    let mut parameters = Parameters::of(&uri)?;
    let table = match target {
        Target::Rows { table, .. } | Target::Range { table } => keyed(caller, Some(table))?,
        Target::Index => keyed(caller, parameters.optional::<String>("table")?.as_deref())?,
    };
    let mut statement = Statement::about(table);
    if let Target::Rows { key, .. } = target {
        statement.fix_key(key)?;
    }
    if matches!(method, Method::GET | Method::HEAD) {
        let carried = Carried::of(request.headers(), None)?;
        let reading = read::Reading { caller, carried: carried.clone(), statement, parameters, uri: &uri };
        return Ok(carried.onto(match target {
            Target::Rows { .. } if reading.statement.is_of_one_row() => read::row(reading).await,
            Target::Rows { .. } => read::rows(reading).await,
            Target::Range { .. } => read::range(reading).await,
            Target::Index => read::index(reading).await,
        }));
    }
    let carried = Carried::of(request.headers(), write::request_id(table, request.headers())?)?;
    let is_of_one_row = statement.is_of_one_row();
    let writing = write::Writing { caller, carried: carried.clone(), statement, parameters };
    Ok(carried.onto(match (&method, target) {
        (&Method::POST, Target::Rows { key: [], .. }) => write::insert(writing, request).await,
        (&Method::PUT, _) if is_of_one_row => write::update(writing, request).await,
        (&Method::DELETE, _) if is_of_one_row => write::delete(writing, request).await,
        (_, Target::Rows { key: [], .. }) => Ok(not_allowed(&method, &uri, "GET, POST")),
        _ => Ok(not_allowed(&method, &uri, if is_of_one_row { "GET, PUT, DELETE" } else { "GET" })),
    }))
}

fn keyed<'a>(caller: &'a Caller<'_>, name: Option<&str>) -> Result<&'a Table, Failure> {
    let table = caller.table(name)?;
    if table.has_hidden_key() {
        let error =
            Error::unsupported(format!("table \"{}\" has no primary key, so its rows have no paths", table.name));
        return Err(error.hint("Give it one, or use POST /query.").into());
    }
    Ok(table)
}
