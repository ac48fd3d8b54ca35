//! Evaluates subqueries in expressions.
//!
//! Invariant: the rows of an uncorrelated subquery are computed at most once in a statement.

use super::buffer::ValueSet;
use super::cursor::Cursor;
use super::expression;
use super::machine::Machine;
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
    let result = match subquery.kind {
        SubqueryKind::Exists => {
            let hints = Hints { expected_rows: Some(1), ..Hints::default() };
            Datum::Bool(operators::open(m, &subquery.relation, hints).await?.advance(m).await?)
        }
        SubqueryKind::Any | SubqueryKind::All => return quantified(m, subquery).await,
        SubqueryKind::Single => single(m, subquery).await?,
        SubqueryKind::Array => {
            let (parts, nested) = (values(m, subquery, &subquery.value).await?, subquery.value.ty.id == ty.id);
            if nested {
                parts.iter().try_for_each(check_subarray)?;
            }
            scalar::array(ty, parts, nested)?
        }
    };
    if !subquery.correlated && (subquery.kind == SubqueryKind::Exists || subquery.value.as_column().is_some()) {
        m.results.insert(address, result.clone());
    }
    Ok(result)
}

/// Evaluates `value` for each row of the subquery.
pub(super) async fn values<'a>(m: &mut Machine<'a>, subquery: &'a Subquery, value: &'a Expr) -> Result<Vec<Datum>> {
    let (mut rows, mut values, mut usage) = (open(m, subquery), Vec::new(), m.usage());
    while rows.advance(m).await? {
        values.push(expression::evaluate(m, value).await?);
        usage.add(&[], &values[values.len() - 1..])?;
    }
    Ok(values)
}

async fn single<'a>(m: &mut Machine<'a>, subquery: &'a Subquery) -> Result<Datum> {
    let mut rows = open(m, subquery);
    if !rows.advance(m).await? {
        return Ok(Datum::Null);
    }
    let value = expression::evaluate(m, &subquery.value).await?;
    if rows.advance(m).await? {
        return Err(Subquery::too_many_rows());
    }
    Ok(value)
}

async fn quantified<'a>(m: &mut Machine<'a>, subquery: &'a Subquery) -> Result<Datum> {
    if let Some((outer, inner)) = subquery.as_membership() {
        let address = std::ptr::from_ref(subquery).addr();
        if !m.value_sets.contains_key(&address) {
            let set = ValueSet::new(&values(m, subquery, inner).await?)?;
            m.value_sets.insert(address, Some(set));
        }
        let is_empty = m.value_sets[&address].as_ref().is_none_or(ValueSet::is_empty);
        let value = if is_empty { Datum::Null } else { expression::evaluate(m, outer).await? };
        return m.value_sets[&address].as_ref().map_or(Ok(Datum::Null), |set| set.test(&value));
    }
    let (mut rows, mut result) = (open(m, subquery), Connective::new(subquery.kind == SubqueryKind::Any));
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
    let columns = if subquery.correlated { Vec::new() } else { subquery.relation.columns() };
    let Some(first) = columns.first() else { return operators::lazy(&subquery.relation, Hints::default()) };
    let usage = m.usage();
    m.subqueries.entry(*first).or_insert_with(|| Spool::new(&subquery.relation, usage)).clone().read(columns)
}
