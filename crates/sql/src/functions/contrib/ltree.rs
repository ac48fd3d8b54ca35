//! The functions of the extension `ltree`.
//!
//! Invariant: matching a pattern takes time in proportion to the product of the two lengths, and checks for interrupts.

use crate::functions::Call;
use crate::functions::pattern::interrupt::InterruptTimer;
use crate::functions::registry::{Registry, scalar_functions};
use crate::stack::grow;
use crate::types::extended::{Lquery, Ltree, Ltxtquery};
use crate::types::{Datum, Extended};
use atoll_model::{Error, ErrorKind, Result};

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "nlevel" (path: &Ltree) => path.labels().len() as i32;
        "ltree2text" (path: &Ltree) => path.as_str();
        "text2ltree" (text: &str) => Ltree::parse(text)?;
        "subltree" (path: &Ltree, start: i64, end: i64) => slice(path, start, end)?;
        "subpath" (path: &Ltree, offset: i64, length: Option<i64>) => subpath(path, offset, length)?;
        "ltree_index" (path: &Ltree, part: &Ltree, offset: Option<i64>) => index(path, part, offset.unwrap_or(0));
        "lca" () => common_ancestor(call.arguments)?;
        "_lca" (paths: &Datum) => common_ancestor(items(paths)?)?;
        "ltree_addltree" (a: &Ltree, b: &Ltree) => concatenate(a, b)?;
        "ltree_addtext" (a: &Ltree, b: &str) => concatenate(a, &Ltree::parse(b)?)?;
        "ltree_textadd" (a: &str, b: &Ltree) => concatenate(&Ltree::parse(a)?, b)?;
        "ltree_risparent" | "_ltree_risparent" | "_ltree_r_isparent" | "ltq_regex" | "lt_q_regex" | "_ltq_regex"
            | "_lt_q_regex" | "ltxtq_exec" | "_ltxtq_exec" (a: &Datum, b: &Datum) => find(call, a, b)?.is_some();
        "ltree_isparent" | "_ltree_isparent" | "_ltree_r_risparent" | "ltq_rregex" | "lt_q_rregex" | "_ltq_rregex"
            | "_lt_q_rregex" | "ltxtq_rexec" | "_ltxtq_rexec" (a: &Datum, b: &Datum) => find(call, b, a)?.is_some();
        "_ltree_extract_risparent" | "_ltq_extract_regex" | "_ltxtq_extract_exec" (paths: &Datum, pattern: &Datum) =>
            find(call, paths, pattern)?.map(|(path, _)| path.clone());
        "_ltree_extract_isparent" (ancestors: &Datum, path: &Datum) =>
            find(call, path, ancestors)?.map(|(_, ancestor)| ancestor.clone());
    }
}

/// Returns the elements of an array, or else the value itself.
fn items(value: &Datum) -> Result<&[Datum]> {
    match value {
        Datum::Array(array) if array.dimensions().len() > 1 => {
            Err(Error::new(ErrorKind::ArraySubscript, "array must be one-dimensional"))
        }
        Datum::Array(array) if array.elements().iter().any(Datum::is_null) => {
            Err(Error::new(ErrorKind::NullValueNotAllowed, "array must not contain nulls"))
        }
        Datum::Array(array) => Ok(array.elements()),
        value => Ok(std::slice::from_ref(value)),
    }
}

/// Returns the first path that matches a pattern, with that pattern. As a pattern, a path matches its descendants.
fn find<'a>(call: &Call<'_>, paths: &'a Datum, patterns: &'a Datum) -> Result<Option<(&'a Datum, &'a Datum)>> {
    let patterns = items(patterns)?;
    let mut timer = InterruptTimer::new(call.environment);
    for item in items(paths)? {
        let path: &Ltree = item.get()?;
        for pattern in patterns {
            let is_match = match pattern {
                Datum::Extended(Extended::Lquery(query)) => matches(&path.labels(), query, &mut timer)?,
                Datum::Extended(Extended::Ltxtquery(query)) => satisfies(&path.labels(), query, &mut timer)?,
                ancestor => ancestor.get::<&Ltree>()?.contains(path),
            };
            if is_match {
                return Ok(Some((item, pattern)));
            }
        }
    }
    Ok(None)
}

fn matches(labels: &[&str], query: &Lquery, timer: &mut InterruptTimer<'_>) -> Result<bool> {
    // The numbers of labels that the steps so far can consume, in ascending order.
    let mut consumed = vec![0];
    for step in &query.0 {
        let (low, high) = step.bounds();
        let mut run = 0;
        let mut next = Vec::new();
        for end in 0..=labels.len() {
            timer.tick(16 * (1 + step.patterns.len()))?;
            run = if end > 0 && step.accepts(labels[end - 1]) { high.min(run + 1) } else { 0 };
            let start = consumed.get(consumed.partition_point(|start: &usize| start + run < end));
            next.extend(start.is_some_and(|start| start + low <= end).then_some(end));
        }
        consumed = next;
    }
    Ok(consumed.last() == Some(&labels.len()))
}

fn satisfies(labels: &[&str], query: &Ltxtquery, timer: &mut InterruptTimer<'_>) -> Result<bool> {
    timer.tick(16 * (1 + labels.len()))?;
    let mut holds = |query: &Ltxtquery| grow(|| satisfies(labels, query, timer));
    Ok(match query {
        Ltxtquery::Label(pattern) => labels.iter().any(|label| pattern.matches(label)),
        Ltxtquery::Not(query) => !holds(query)?,
        Ltxtquery::And(left, right) => holds(left)? && holds(right)?,
        Ltxtquery::Or(left, right) => holds(left)? || holds(right)?,
    })
}

fn slice(path: &Ltree, start: i64, end: i64) -> Result<Ltree> {
    let labels = path.labels();
    if !(0..labels.len() as i64).contains(&start) || start > end {
        return Err(Error::invalid_value("invalid positions"));
    }
    Ltree::from_labels(&labels[start as usize..labels.len().min(end as usize)])
}

fn subpath(path: &Ltree, offset: i64, length: Option<i64>) -> Result<Ltree> {
    let count = path.labels().len() as i64;
    // As in PostgreSQL 15, an offset before the start wraps around once more.
    let from_end = |offset: i64| if offset < 0 { offset + count } else { offset };
    let start = from_end(from_end(offset));
    slice(path, start, length.map_or(count, |length| if length < 0 { count + length } else { start + length }))
}

fn index(path: &Ltree, part: &Ltree, offset: i64) -> i32 {
    let labels = path.labels();
    let count = labels.len() as i64;
    let start = (if offset < 0 { offset + count } else { offset }).clamp(0, count) as usize;
    let text = format!(".{}.", labels[start..].join("."));
    let found = text.split_once(&format!(".{}.", part.as_str())).filter(|_| !part.as_str().is_empty());
    found.map_or(-1, |(before, _)| (start + before.matches('.').count()) as i32)
}

/// Returns the longest path that is a proper ancestor of all.
fn common_ancestor(paths: &[Datum]) -> Result<Option<Ltree>> {
    let mut common: Option<Vec<&str>> = None;
    for path in paths {
        let mut labels = path.get::<&Ltree>()?.labels();
        if labels.pop().is_none() {
            return Ok(None);
        }
        if let Some(common) = &common {
            labels.truncate(common.iter().zip(&labels).take_while(|(a, b)| a == b).count());
        }
        common = Some(labels);
    }
    common.as_deref().map(Ltree::from_labels).transpose()
}

fn concatenate(first: &Ltree, second: &Ltree) -> Result<Ltree> {
    Ltree::from_labels(&[first.labels(), second.labels()].concat())
}
