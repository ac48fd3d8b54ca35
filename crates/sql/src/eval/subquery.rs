//! Evaluates subqueries in expressions.
//!
//! Invariant: the rows of an uncorrelated subquery are computed at most once in a statement.

use super::buffer;
use super::cursor::Cursor;
use super::expression;
use super::key_set::KeySet;
use super::machine::Machine;
use super::memo;
use super::operators::{self, Hints};
use super::scalar::{self, Connective};
use super::spool::Spool;
use crate::algebra::{Expr, Subquery, SubqueryKind};
use crate::types::{Array, Datum, Type};
use atoll_model::{Error, ErrorKind, Result};

pub(super) async fn evaluate<'a>(m: &mut Machine<'a>, subquery: &'a Subquery, ty: &Type) -> Result<Datum> {
    let address = std::ptr::from_ref(subquery).addr();
    if let Some(result) = m.results.get(&address) {
        return Ok(result.clone());
    }
    let key = if subquery.correlated { memo::key(m, subquery, address) } else { None };
    if let Some(result) = key.as_ref().and_then(|key| m.memos.get_mut(&address)?.find(key)) {
        return Ok(result);
    }
    if let Some((outer, inner)) = subquery.as_membership() {
        return is_member(m, subquery, outer, inner).await;
    }
    let mut rows = m.idle_cursors.get_mut(&address).map(std::mem::take).unwrap_or_default();
    if !rows.rebind(m)? {
        rows = open(m, subquery);
    }
    let result = match subquery.kind {
        SubqueryKind::Exists => Datum::Bool(rows.advance(m).await?),
        SubqueryKind::Any | SubqueryKind::All => quantified(m, subquery, &mut rows).await?,
        SubqueryKind::Single => single(m, subquery, &mut rows).await?,
        SubqueryKind::Array => array(m, subquery, &mut rows, ty).await?,
    };
    if subquery.correlated && rows.end_run() {
        m.idle_cursors.insert(address, rows);
    }
    // The comparison of ANY and ALL reads the enclosing query.
    if matches!(subquery.kind, SubqueryKind::Any | SubqueryKind::All) {
        return Ok(result);
    }
    if let Some(key) = key
        && let Some(memo) = m.memos.get_mut(&address)
    {
        memo.insert(&key, &result);
    }
    if !subquery.correlated && (subquery.kind == SubqueryKind::Exists || subquery.value.as_column().is_some()) {
        m.results.insert(address, result.clone());
    }
    Ok(result)
}

async fn array<'a>(m: &mut Machine<'a>, subquery: &'a Subquery, rows: &mut Cursor<'a>, ty: &Type) -> Result<Datum> {
    let mut values = Vec::new();
    let mut usage = m.usage();
    while rows.advance(m).await? {
        values.push(expression::evaluate(m, &subquery.value).await?);
        usage.add(&[], &values[values.len() - 1..])?;
    }
    let nested = subquery.value.ty.id == ty.id;
    if nested {
        values.iter().try_for_each(check_subarray)?;
    }
    scalar::array(ty, values, nested)
}

/// Evaluates `value` for each row of the subquery. Returns `None` if the results do not fit in memory.
pub(super) async fn values<'a>(
    m: &mut Machine<'a>,
    subquery: &'a Subquery,
    value: &'a Expr,
) -> Result<Option<Vec<Datum>>> {
    let mut rows = open(m, subquery);
    let mut values = Vec::new();
    let mut usage = m.usage();
    while rows.advance(m).await? {
        values.push(expression::evaluate(m, value).await?);
        let counted = usage.add(&[], &values[values.len() - 1..]);
        if m.must_spill(&usage, counted)? {
            return Ok(None);
        }
    }
    Ok(Some(values))
}

/// The values of an uncorrelated IN subquery.
pub(super) struct Members {
    keys: KeySet,
    has_null: bool,
}

impl Members {
    async fn read<'a>(m: &mut Machine<'a>, subquery: &'a Subquery, value: &'a Expr) -> Result<Members> {
        let mut rows = open(m, subquery);
        let mut keys = KeySet::new(m.usage());
        let mut has_null = false;
        while rows.advance(m).await? {
            match expression::evaluate(m, value).await? {
                Datum::Null => has_null = true,
                value => keys.insert(m, &buffer::key([&value])?).await?,
            }
        }
        keys.compact(m).await?;
        Ok(Members { keys, has_null })
    }

    fn is_empty(&self) -> bool {
        self.keys.is_empty() && !self.has_null
    }

    /// Returns the result of `value IN (…)`, if the subquery has rows.
    async fn test(&self, value: &Datum) -> Result<Datum> {
        if value.is_null() {
            return Ok(Datum::Null);
        }
        let is_member = self.keys.contains(&buffer::key([value])?).await?;
        Ok((is_member || !self.has_null).then_some(is_member).into())
    }
}

async fn single<'a>(m: &mut Machine<'a>, subquery: &'a Subquery, rows: &mut Cursor<'a>) -> Result<Datum> {
    if !rows.advance(m).await? {
        return Ok(Datum::Null);
    }
    let value = expression::evaluate(m, &subquery.value).await?;
    if rows.advance(m).await? {
        return Err(Subquery::too_many_rows());
    }
    Ok(value)
}

async fn is_member<'a>(m: &mut Machine<'a>, subquery: &'a Subquery, outer: &'a Expr, inner: &'a Expr) -> Result<Datum> {
    let address = std::ptr::from_ref(subquery).addr();
    if !m.members.contains_key(&address) {
        let members = Box::pin(Members::read(m, subquery, inner)).await?;
        m.members.insert(address, members);
    }
    if m.members[&address].is_empty() {
        return Ok(Datum::Bool(false));
    }
    let value = expression::evaluate(m, outer).await?;
    m.members[&address].test(&value).await
}

async fn quantified<'a>(m: &mut Machine<'a>, subquery: &'a Subquery, rows: &mut Cursor<'a>) -> Result<Datum> {
    let mut result = Connective::new(subquery.kind == SubqueryKind::Any);
    while rows.advance(m).await? && !result.is_decided_by(&expression::evaluate(m, &subquery.value).await?) {}
    Ok(result.value())
}

fn check_subarray(part: &Datum) -> Result<()> {
    match part.get::<Option<&Array>>()? {
        None => Err(Error::new(ErrorKind::NullValueNotAllowed, "cannot accumulate null arrays")),
        Some(array) if array.elements().is_empty() => {
            Err(Error::new(ErrorKind::ArraySubscript, "cannot accumulate empty arrays"))
        }
        Some(_) => Ok(()),
    }
}

fn open<'a>(m: &mut Machine<'a>, subquery: &'a Subquery) -> Cursor<'a> {
    if subquery.kind == SubqueryKind::Exists {
        return operators::lazy(&subquery.relation, Hints { expected_rows: Some(1), ..Hints::default() });
    }
    let columns = if subquery.correlated { Vec::new() } else { subquery.relation.columns() };
    let Some(first) = columns.first() else { return operators::lazy(&subquery.relation, Hints::default()) };
    let usage = m.usage();
    m.subqueries.entry(*first).or_insert_with(|| Spool::new(&subquery.relation, usage)).clone().read(columns)
}
