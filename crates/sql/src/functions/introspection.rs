//! The functions that clients use with the system catalogs, as far as they depend only on their arguments.
//!
//! Invariant: a `pg_node_tree` for an expression holds its SQL text.

use super::registry::{Registry, Rows, scalar_functions, set_functions, single_column};
use crate::catalog::TypeId;
use crate::syntax::{Keyword, KeywordCategory, format_expression, parse_expression};
use crate::types::{Array, Datum, Snapshot};
use atoll_model::{Error, ErrorKind, Result};

/// PostgreSQL reserves the lower transaction IDs.
const FIRST_NORMAL_TRANSACTION: u32 = 3;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "pg_get_expr" (expression: &str) => expression;
        "pg_get_expr_ext" (expression: &str, _table: u32, pretty: bool) => reformat(expression, pretty);
        // The right operand is an `xid` or an `integer`.
        "xideq" | "cideq" (a: &Datum, b: &Datum) => *a == b.clone().relabel(TypeId::OID);
        "xidneq" (a: &Datum, b: &Datum) => *a != b.clone().relabel(TypeId::OID);
        "xid8toxid" (id: i64) => id as u32;
        "xid_bound" (bound: i64) => xid_bound(bound)?;
        "mxid_age" (id: u32) => multixact_age(id)?;
        "pg_snapshot_xmin" (snapshot: &Snapshot) => snapshot.xmin().cast_signed();
        "pg_snapshot_xmax" (snapshot: &Snapshot) => snapshot.xmax().cast_signed();
        "pg_visible_in_snapshot" (id: i64, snapshot: &Snapshot) => snapshot.sees(id.cast_unsigned());
    }
    set_functions! { registry, call;
        "_pg_expandarray" (array: &Array) => expand(array.clone());
        "pg_snapshot_xip" (snapshot: &Snapshot) => running_ids(snapshot);
        "pg_get_keywords" () => keywords();
        "pg_options_to_table" (options: &Array) => split_options(options.clone());
    }
}

/// Returns a lower bound for an `xid`, unless none can reach it.
fn xid_bound(bound: i64) -> Result<i64> {
    if bound <= i64::from(u32::MAX) {
        return Ok(bound);
    }
    Err(Error::with_sqlstate("22003", format!("no value of type xid can reach transaction ID {bound}"))
        .detail("Transaction IDs have wrapped around, and xmin has only their low 32 bits.")
        .hint("Compare the IDs with age(), or read the changes from a replication slot."))
}

fn running_ids(snapshot: &Snapshot) -> Rows {
    let ids: Vec<i64> = snapshot.running().iter().map(|id| id.cast_signed()).collect();
    single_column(ids.into_iter())
}

/// Removes redundant parentheses if `pretty` is true. Lists and partition bounds stay as they are.
fn reformat(text: &str, pretty: bool) -> String {
    let expr = pretty.then(|| parse_expression(text).ok()).flatten();
    expr.map_or_else(|| text.to_owned(), |expr| format_expression(&expr, true))
}

/// Returns each element with its number, which counts from 1 for any lower bound. In an array with several dimensions,
/// one subscript selects NULL.
fn expand(array: Array) -> Rows {
    let length = array.dimensions().first().map_or(0, |dimension| dimension.length);
    Box::new((0..length).map(move |index| {
        let element = array.elements().get(index as usize).filter(|_| array.dimensions().len() == 1);
        Ok(vec![element.cloned().unwrap_or_default(), Datum::Int4(index + 1)])
    }))
}

fn keywords() -> Rows {
    let mut keywords = Keyword::ALL.to_vec();
    keywords.sort_unstable_by_key(|keyword| keyword.as_str());
    Box::new(keywords.into_iter().map(keyword_row).map(Ok))
}

fn keyword_row(keyword: Keyword) -> Vec<Datum> {
    let (code, category) = match keyword.category() {
        KeywordCategory::Unreserved => (b'U', "unreserved"),
        KeywordCategory::ColumnName => (b'C', "unreserved (cannot be function or type name)"),
        KeywordCategory::TypeOrFunctionName => (b'T', "reserved (can be function or type name)"),
        KeywordCategory::Reserved => (b'R', "reserved"),
    };
    let label = if keyword.is_bare_label() { "can be bare label" } else { "requires AS" };
    vec![keyword.as_str().into(), Datum::Char(code), keyword.is_bare_label().into(), category.into(), label.into()]
}

fn split_options(options: Array) -> Rows {
    Box::new((0..options.elements().len()).map(move |index| split_option(&options.elements()[index])))
}

/// Splits `name=value` into two columns.
fn split_option(option: &Datum) -> Result<Vec<Datum>> {
    let Some(text) = option.get::<Option<&str>>()? else {
        return Err(Error::new(ErrorKind::NullValueNotAllowed, "null array element not allowed in this context"));
    };
    let mut parts = text.splitn(2, '=');
    Ok(vec![parts.next().into(), parts.next().into()])
}

/// Returns the age of `relminmxid` and similar IDs, which monitoring tools watch. Nothing ever needs freezing.
fn multixact_age(id: u32) -> Result<i32> {
    if id < FIRST_NORMAL_TRANSACTION {
        return Ok(0);
    }
    Err(Error::unsupported("the age of a multixact ID is not supported").detail("Atoll has no multixacts."))
}
