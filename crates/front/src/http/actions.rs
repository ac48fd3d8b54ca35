//! `POST /cluster/actions/…`: HTTP equivalents of the SQL statements that split, merge and move fragments, and that
//! salt a hot key (spread its rows over several fragments).
//!
//! Invariant: the response contains the executed statement and the table's resulting fragments, each with the number
//! that identifies it in the next request.

use super::caller::{Caller, Parameters, missing_parameter, not_allowed};
use super::error::{ErrorAnswer, HttpError};
use super::query::ExecutionOptions;
use super::{body, idempotency};
use atoll_model::FragmentBounds::{self, Hash, Range};
use atoll_model::{Catalog, Error, ErrorKind, Fragment, Result, Table, compare_bounds, quote, text};
use axum::Json;
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde_json::value::RawValue;
use utoipa::ToSchema;

/// A function that builds a SQL statement from the request parameters.
#[derive(Clone, Copy)]
pub(super) struct Action(for<'a> fn(&'a Caller<'a>, &mut Parameters) -> Result<ActionStatement<'a>, HttpError>);

impl Action {
    pub(super) fn from_name(name: &str) -> Option<Action> {
        Some(Action(match name {
            "check_hot_partitions" => check_hot_partitions,
            "reset_metrics" => reset_metrics,
            "mark_hot_key" => mark_hot_key,
            "split_partition" => split_partition,
            "merge_partitions" => merge_partitions,
            "rebalance" => rebalance,
            _ => return None,
        }))
    }
}

/// The SQL statement for an action, and its target table if it has one.
struct ActionStatement<'a> {
    sql: String,
    target_table: Option<&'a Table>,
}

/// The result of a successful action.
#[derive(Serialize, ToSchema)]
struct Done {
    /// Always true.
    success: bool,
    /// The SQL statement that was executed.
    statement: String,
    /// The rows that the statement returned.
    #[schema(value_type = Vec<Object>)]
    data: Box<RawValue>,
    /// The table's fragments after the action. Present only if the action targets a single table.
    #[serde(skip_serializing_if = "Option::is_none")]
    fragments: Option<Vec<Numbered>>,
}

/// A fragment of a table.
#[derive(Serialize, ToSchema)]
struct Numbered {
    /// The fragment's 0-based position in its table. Changes when earlier fragments are split or merged.
    pid: usize,
    /// The fragment's name, which requests accept in place of `pid`.
    name: String,
    /// The sites that store its replicas.
    sites: Vec<String>,
}

/// Handles an action request.
pub(super) async fn call(caller: &Caller<'_>, action: Action, request: Request) -> Result<Response, HttpError> {
    if request.method() != Method::POST {
        return Ok(not_allowed(request.method(), request.uri(), "POST"));
    }
    let mut parameters = Parameters::from_uri(request.uri())?;
    idempotency::reject(request.headers())?;
    body::expect_empty(request).await?;
    let ActionStatement { sql, target_table } = action.0(caller, &mut parameters)?;
    parameters.reject_remaining()?;
    let result = caller.execute(sql.clone(), vec![], ExecutionOptions::default()).await?;
    let catalog = caller.database.catalog();
    let fragments = target_table
        .and_then(|target_table| catalog.tables().get(&target_table.id))
        .map(|target_table| number_fragments(&catalog, target_table));
    Ok(Json(Done { success: true, statement: sql, data: result.data, fragments }).into_response())
}

/// Splits the fragments that receive most of their table's load. Runs `SPLIT HOT FRAGMENTS`.
#[utoipa::path(
    post,
    path = "/cluster/actions/check_hot_partitions",
    params(("table" = Option<String>, Query, description = "The table to check. Defaults to all tables")),
    responses((status = 200, description = "Success; `data` lists the actions taken", body = Done), (status = "default", description = "The request failed", body = ErrorAnswer)),
    security((), ("basic" = []), ("bearer" = [])),
)]
fn check_hot_partitions<'a>(
    caller: &'a Caller<'a>,
    parameters: &mut Parameters,
) -> Result<ActionStatement<'a>, HttpError> {
    let target_table = parameters.optional::<String>("table")?.map(|name| caller.table(Some(&name))).transpose()?;
    let of_clause =
        target_table.map(|target_table| format!(" OF {}", quote::identifier(&target_table.name))).unwrap_or_default();
    Ok(ActionStatement { sql: format!("SPLIT HOT FRAGMENTS{of_clause}"), target_table })
}

/// Resets the operation and hot key counters. Runs `RESET FRAGMENT STATISTICS`.
#[utoipa::path(
    post,
    path = "/cluster/actions/reset_metrics",
    responses((status = 200, description = "The action succeeded", body = Done), (status = "default", description = "The request failed", body = ErrorAnswer)),
    security((), ("basic" = []), ("bearer" = [])),
)]
fn reset_metrics<'a>(_: &'a Caller<'a>, _: &mut Parameters) -> Result<ActionStatement<'a>, HttpError> {
    Ok(ActionStatement { sql: "RESET FRAGMENT STATISTICS".to_owned(), target_table: None })
}

/// Spreads the rows of one partition key over several fragments. Runs `ALTER TABLE … SALT KEY`.
#[utoipa::path(
    post,
    path = "/cluster/actions/mark_hot_key",
    params(
        ("table" = Option<String>, Query, description = "The table name. Defaults to `records`"),
        ("key" = Vec<String>, Query, description = "The key value. Repeat for each fragmentation key column"),
        ("buckets" = u32, Query),
    ),
    responses((status = 200, description = "The action succeeded", body = Done), (status = "default", description = "The request failed", body = ErrorAnswer)),
    security((), ("basic" = []), ("bearer" = [])),
)]
fn mark_hot_key<'a>(caller: &'a Caller<'a>, parameters: &mut Parameters) -> Result<ActionStatement<'a>, HttpError> {
    let table = target_table(caller, parameters)?;
    let key = sql_tuple(parameters.take_all("key"))?.ok_or_else(|| missing_parameter("key"))?;
    let buckets: u32 = parameters.required("buckets")?;
    Ok(ActionStatement {
        sql: format!("ALTER TABLE {} SALT KEY {key} INTO {buckets} BUCKETS", quote::identifier(&table.name)),
        target_table: Some(table),
    })
}

/// Splits a fragment in two. Runs `SPLIT FRAGMENT`.
#[utoipa::path(
    post,
    path = "/cluster/actions/split_partition",
    params(
        ("table" = Option<String>, Query, description = "The table name. Defaults to `records`"),
        ("pid" = String, Query, description = "The fragment's name or 0-based position in its table"),
        ("split_key" = Option<Vec<String>>, Query, description = "For a range fragment, the first key of the upper part"),
    ),
    responses((status = 200, description = "The action succeeded", body = Done), (status = "default", description = "The request failed", body = ErrorAnswer)),
    security((), ("basic" = []), ("bearer" = [])),
)]
fn split_partition<'a>(caller: &'a Caller<'a>, parameters: &mut Parameters) -> Result<ActionStatement<'a>, HttpError> {
    let table = target_table(caller, parameters)?;
    let fragment = quoted_fragment_name(table, parameters.required("pid")?)?;
    let at_clause = sql_tuple(parameters.take_all("split_key"))?.map(|key| format!(" AT {key}")).unwrap_or_default();
    Ok(ActionStatement {
        sql: format!("SPLIT FRAGMENT {fragment} OF {}{at_clause}", quote::identifier(&table.name)),
        target_table: Some(table),
    })
}

/// Merges two fragments into one. Runs `MERGE FRAGMENTS`.
#[utoipa::path(
    post,
    path = "/cluster/actions/merge_partitions",
    params(
        ("table" = Option<String>, Query, description = "The table name. Defaults to `records`"),
        ("pid1" = String, Query, description = "The first fragment's name or 0-based position in its table"),
        ("pid2" = String, Query, description = "The second fragment's name or 0-based position in its table"),
    ),
    responses((status = 200, description = "The action succeeded", body = Done), (status = "default", description = "The request failed", body = ErrorAnswer)),
    security((), ("basic" = []), ("bearer" = [])),
)]
fn merge_partitions<'a>(caller: &'a Caller<'a>, parameters: &mut Parameters) -> Result<ActionStatement<'a>, HttpError> {
    let table = target_table(caller, parameters)?;
    let first = quoted_fragment_name(table, parameters.required("pid1")?)?;
    let second = quoted_fragment_name(table, parameters.required("pid2")?)?;
    Ok(ActionStatement {
        sql: format!("MERGE FRAGMENTS {first}, {second} OF {}", quote::identifier(&table.name)),
        target_table: Some(table),
    })
}

/// Moves fragments to balance them across the nodes. Runs `REBALANCE`.
#[utoipa::path(
    post,
    path = "/cluster/actions/rebalance",
    params(("wait" = Option<bool>, Query, description = "If false, respond as soon as the moves have started")),
    responses((status = 200, description = "The action succeeded", body = Done), (status = "default", description = "The request failed", body = ErrorAnswer)),
    security((), ("basic" = []), ("bearer" = [])),
)]
fn rebalance<'a>(_: &'a Caller<'a>, parameters: &mut Parameters) -> Result<ActionStatement<'a>, HttpError> {
    let wait = parameters.optional("wait")?.unwrap_or(true);
    Ok(ActionStatement {
        sql: if wait { "REBALANCE" } else { "REBALANCE WITH (wait = false)" }.to_owned(),
        target_table: None,
    })
}

fn target_table<'a>(caller: &'a Caller<'a>, parameters: &mut Parameters) -> Result<&'a Table, HttpError> {
    caller.table(parameters.optional::<String>("table")?.as_deref())
}

/// Looks up a fragment by position or name, and returns its quoted SQL name.
fn quoted_fragment_name(table: &Table, pid: String) -> Result<String, HttpError> {
    let fragments = sorted_fragments(table);
    let found = match pid.parse::<usize>() {
        Ok(position) => fragments.get(position),
        Err(_) => fragments.iter().find(|fragment| fragment.name == pid),
    };
    found.map(|fragment| quote::identifier(&fragment.name)).ok_or_else(|| {
        let error = Error::new(ErrorKind::UndefinedObject, format!("table \"{}\" has no fragment {pid}", table.name));
        HttpError::with_status(
            StatusCode::NOT_FOUND,
            error.hint(format!("The table's fragment count is {}. Fragments are numbered from 0.", fragments.len())),
        )
    })
}

/// Formats `values` as a tuple of SQL string literals. Returns `None` if there are no values.
fn sql_tuple(values: Vec<String>) -> Result<Option<String>> {
    let literal = |value: &String| Ok(format!("'{}'", text::check_text(value)?.replace('\'', "''")));
    let literals = values.iter().map(literal).collect::<Result<Vec<_>>>()?;
    Ok((!literals.is_empty()).then(|| format!("({})", literals.join(", "))))
}

fn number_fragments(catalog: &Catalog, table: &Table) -> Vec<Numbered> {
    let describe = |(pid, fragment): (usize, &Fragment)| {
        let sites = fragment.replicas.iter().map(|site| catalog.sites().name_of(*site)).collect();
        Numbered { pid, name: fragment.name.clone(), sites }
    };
    sorted_fragments(table).into_iter().enumerate().map(describe).collect()
}

/// Sorts a table's fragments so that the two halves of a split fragment appear where the original fragment was. List,
/// default and bucket fragments come last, in creation order.
fn sorted_fragments(table: &Table) -> Vec<&Fragment> {
    // Each split partitions rows by one more bit of the hash, starting with the least significant.
    let sort_key = |modulus: u32, remainder: u32| {
        let odd = modulus >> modulus.trailing_zeros();
        (remainder % odd, (remainder / odd).reverse_bits())
    };
    let is_last = |bounds: &FragmentBounds| !matches!(bounds, Range { .. } | Hash { .. });
    let mut fragments: Vec<&Fragment> = table.fragments.iter().collect();
    fragments.sort_by(|a, b| match (&a.bounds, &b.bounds) {
        (Range { from: a, .. }, Range { from: b, .. }) => compare_bounds(a, b),
        (Hash { modulus: m, remainder: r }, Hash { modulus: n, remainder: s }) => {
            sort_key(*m, *r).cmp(&sort_key(*n, *s))
        }
        (a, b) => is_last(a).cmp(&is_last(b)),
    });
    fragments
}
