//! Derives column domains from the predicates on one table. A domain is the set or range of values that the predicates
//! allow for a column. The domains are used for fragment pruning (reduction) and for scan key ranges.
//!
//! Invariant: every result is implied by the predicate, but may also admit rows that do not satisfy it. A row that
//! satisfies the predicate is in every computed domain, in one of the computed fragments, and in one of the computed
//! ranges. The predicate is evaluated again above the scan. A WHERE clause keeps a row only if its condition is true,
//! so NULL can be treated as false throughout.

use super::numeric;
use crate::rows;
use arrow::datatypes::DataType;
use atoll_model::{ColumnId, Domain, FragmentBounds, Fragmentation, SqlType, Table, Value};
use datafusion_common::ScalarValue;
use datafusion_expr::{BinaryExpr, Expr, Operator};
use std::cmp::Ordering;
use std::ops::Bound;

/// Maximum number of disjuncts analyzed in an OR. A longer OR prunes no fragments.
const MAX_DISJUNCTS: usize = 64;

/// Column domains, at most one per column.
pub(crate) type Domains = Vec<(ColumnId, Domain)>;

/// Returns the column domains implied by the conjunction of `filters`.
pub(crate) fn domains(table: &Table, filters: &[Expr]) -> Domains {
    let mut out = Domains::new();
    for filter in filters {
        collect(table, filter, &mut out);
    }
    out
}

fn collect(table: &Table, expr: &Expr, out: &mut Domains) {
    match expr {
        Expr::BinaryExpr(BinaryExpr { left, op: Operator::And, right }) => {
            collect(table, left, out);
            collect(table, right, out);
        }
        Expr::BinaryExpr(BinaryExpr { op: Operator::Or, .. }) => {
            for (column, domain) in disjunction(table, expr) {
                narrow(out, column, domain);
            }
        }
        _ => {
            if let Some((column, domain)) = comparison_domain(table, expr) {
                narrow(out, column, domain);
            }
        }
    }
}

/// Returns the union of the domains of each column that every disjunct constrains.
fn disjunction(table: &Table, expr: &Expr) -> Domains {
    let disjuncts = split(expr, Operator::Or);
    if disjuncts.len() > MAX_DISJUNCTS {
        return vec![];
    }
    let mut disjunct_domains = disjuncts.iter().map(|d| domains(table, std::slice::from_ref(*d)));
    let Some(mut union) = disjunct_domains.next() else { return vec![] };
    for other in disjunct_domains {
        union = union
            .into_iter()
            .filter_map(|(c, a)| {
                let (_, b) = other.iter().find(|(d, _)| *d == c)?;
                Some((c, union_domains(a, b.clone())?))
            })
            .collect();
    }
    union
}

/// Splits an expression into its conjuncts or disjuncts.
fn split(expr: &Expr, by: Operator) -> Vec<&Expr> {
    let mut todo = vec![expr];
    let mut out = vec![];
    while let Some(next) = todo.pop() {
        match next {
            Expr::BinaryExpr(BinaryExpr { left, op, right }) if *op == by => {
                todo.extend([right.as_ref(), left.as_ref()])
            }
            other => out.push(other),
        }
    }
    out
}

/// Returns, in ascending order, the fragments that can contain rows satisfying all predicates. An OR is reduced branch
/// by branch, which is more precise than using the union of its domains.
pub(crate) fn reduce(table: &Table, filters: &[Expr]) -> Vec<usize> {
    let conjuncts: Vec<&Expr> = filters.iter().flat_map(|f| split(f, Operator::And)).collect();
    let mut kept = table.reduce(&domains(table, filters));
    for conjunct in conjuncts {
        if kept.len() < 2 {
            break;
        }
        match conjunct {
            Expr::BinaryExpr(BinaryExpr { op: Operator::Or, .. }) => {
                let disjuncts = split(conjunct, Operator::Or);
                if disjuncts.len() <= MAX_DISJUNCTS {
                    let mut matching_fragments = vec![];
                    for disjunct in disjuncts {
                        matching_fragments.extend(reduce(table, std::slice::from_ref(disjunct)));
                    }
                    kept.retain(|fragment_index| matching_fragments.contains(fragment_index));
                }
            }
            _ => {
                if let Some((column, excluded)) = exclusion(table, conjunct) {
                    kept.retain(|fragment_index| !is_excluded(table, *fragment_index, column, &excluded));
                }
            }
        }
    }
    kept
}

/// Returns the column and the values excluded by `column <> a` or `column NOT IN (a, b)`. NULL is implicitly excluded
/// too, because the comparison is not true for it.
fn exclusion(table: &Table, expr: &Expr) -> Option<(ColumnId, Vec<Value>)> {
    match expr {
        Expr::BinaryExpr(BinaryExpr { left, op: Operator::NotEq, right }) => {
            let (column, value) = match (column_of(table, left), column_of(table, right)) {
                (Some(c), None) => (c, literal(right)?),
                (None, Some(c)) => (c, literal(left)?),
                _ => return None,
            };
            Some((table.columns[column].id, vec![convert(&value, &table.columns[column].ty)?]))
        }
        Expr::InList(list) if list.negated => {
            let column = column_of(table, &list.expr)?;
            let ty = &table.columns[column].ty;
            let values = list.list.iter().filter_map(|e| convert(&literal(e)?, ty)).collect();
            Some((table.columns[column].id, values))
        }
        _ => None,
    }
}

/// Returns true if all values of a list fragment are excluded.
fn is_excluded(table: &Table, fragment_index: usize, column: ColumnId, excluded: &[Value]) -> bool {
    match (&table.fragmentation, &table.fragments[fragment_index].bounds) {
        (Fragmentation::List(c), FragmentBounds::List(values)) if *c == column => {
            values.iter().all(|v| v.is_null() || excluded.iter().any(|e| e.matches(v)))
        }
        _ => false,
    }
}

/// Returns the domain for a single comparison of a column with constants.
fn comparison_domain(table: &Table, expr: &Expr) -> Option<(ColumnId, Domain)> {
    let column_domain = |column: usize, domain| Some((table.columns[column].id, domain));
    let boolean_domain = |column: usize, value: bool| {
        (table.columns[column].ty == SqlType::Bool)
            .then(|| (table.columns[column].id, Domain::Values(vec![Value::Bool(value)])))
    };
    match expr {
        Expr::Column(_) => boolean_domain(column_of(table, expr)?, true),
        Expr::Not(inner) | Expr::IsFalse(inner) => boolean_domain(column_of(table, inner)?, false),
        Expr::IsTrue(inner) => boolean_domain(column_of(table, inner)?, true),
        Expr::IsNull(inner) => column_domain(column_of(table, inner)?, Domain::Values(vec![Value::Null])),
        Expr::IsNotNull(inner) => {
            column_domain(column_of(table, inner)?, Domain::Range(Bound::Unbounded, Bound::Unbounded))
        }
        Expr::Between(between) if !between.negated => {
            let column = column_of(table, &between.expr)?;
            let bound = |e| {
                literal(e)
                    .and_then(|v| convert(&v, &table.columns[column].ty))
                    .map_or(Bound::Unbounded, Bound::Included)
            };
            column_domain(column, Domain::Range(bound(&between.low), bound(&between.high)))
        }
        Expr::InList(list) if !list.negated => {
            let column = column_of(table, &list.expr)?;
            let mut values: Vec<Value> = vec![];
            for item in &list.list {
                values.extend(equal_value(&literal(item)?, &table.columns[column].ty)?);
            }
            // Arrays that hold NULL have no order here.
            values.iter().all(|value| value.compare(value).is_some()).then_some(())?;
            values.sort_by(|a, b| a.compare(b).unwrap_or(Ordering::Equal));
            values.dedup_by(|a, b| a.matches(b));
            column_domain(column, Domain::Values(values))
        }
        Expr::BinaryExpr(BinaryExpr { left, op, right }) => {
            let (column, op, constant) = match column_of(table, left) {
                Some(column) => (column, *op, right),
                None => (column_of(table, right)?, op.swap()?, left),
            };
            let ty = &table.columns[column].ty;
            let scalar = literal(constant)?;
            if scalar.is_null() {
                // Operators such as IS DISTINCT FROM can be true for NULL.
                return column_domain(column, Domain::Values(vec![])).filter(|_| op.returns_null_on_null());
            }
            if op == Operator::Eq {
                return column_domain(column, Domain::Values(equal_value(&scalar, ty)?.into_iter().collect()));
            }
            let value = convert(&scalar, ty)?;
            let domain = match op {
                Operator::Lt => Domain::Range(Bound::Unbounded, Bound::Excluded(value)),
                Operator::LtEq => Domain::Range(Bound::Unbounded, Bound::Included(value)),
                Operator::Gt => Domain::Range(Bound::Excluded(value), Bound::Unbounded),
                Operator::GtEq => Domain::Range(Bound::Included(value), Bound::Unbounded),
                _ => return None,
            };
            column_domain(column, domain)
        }
        _ => None,
    }
}

/// Returns the column's position if the expression is a column reference. Looks through widening integer casts and
/// the keys of numerics, which preserve order and values.
pub(super) fn column_of(table: &Table, expr: &Expr) -> Option<usize> {
    match expr {
        Expr::Column(c) => table.position_of(&c.name),
        Expr::ScalarFunction(_) => column_of(table, numeric::key_argument(expr)?),
        Expr::Alias(a) => column_of(table, &a.expr),
        Expr::Cast(cast) => {
            let column = column_of(table, &cast.expr)?;
            let width = |ty: &DataType| match ty {
                DataType::Int16 => Some(2),
                DataType::Int32 => Some(4),
                DataType::Int64 => Some(8),
                _ => None,
            };
            let widens = width(cast.field.data_type())? >= width(&table.columns[column].ty.arrow())?;
            widens.then_some(column)
        }
        _ => None,
    }
}

/// Returns the expression's value if it is a constant.
fn literal(expr: &Expr) -> Option<ScalarValue> {
    match expr {
        Expr::Literal(value, _) => numeric::key_constant(expr).or_else(|| Some(value.clone())),
        Expr::Alias(a) => literal(&a.expr),
        Expr::Cast(cast) => literal(&cast.expr)?.cast_to(cast.field.data_type()).ok(),
        _ => None,
    }
}

/// Returns the value of type `ty` that equals the constant. `Some(None)` means that no value can equal it, and `None`
/// means unknown.
#[expect(clippy::option_option, reason = "unknown and impossible are different results")]
pub(super) fn equal_value(scalar: &ScalarValue, ty: &SqlType) -> Option<Option<Value>> {
    if scalar.is_null() {
        return Some(None);
    }
    if let Some(value) = convert(scalar, ty) {
        return Some(Some(value));
    }
    // An integer outside the column's range equals none of its values.
    match (integer(scalar), ty) {
        (Some(_), SqlType::Int2 | SqlType::Int4 | SqlType::Int8) => Some(None),
        _ => None,
    }
}

fn integer(scalar: &ScalarValue) -> Option<i64> {
    Some(match scalar {
        ScalarValue::Int8(Some(v)) => i64::from(*v),
        ScalarValue::Int16(Some(v)) => i64::from(*v),
        ScalarValue::Int32(Some(v)) => i64::from(*v),
        ScalarValue::Int64(Some(v)) => *v,
        ScalarValue::UInt8(Some(v)) => i64::from(*v),
        ScalarValue::UInt16(Some(v)) => i64::from(*v),
        ScalarValue::UInt32(Some(v)) => i64::from(*v),
        _ => return None,
    })
}

/// Converts a constant to a value of type `ty`, if the conversion is lossless.
pub(crate) fn convert(scalar: &ScalarValue, ty: &SqlType) -> Option<Value> {
    if scalar.is_null() {
        return None;
    }
    match (integer(scalar), ty) {
        (Some(v), SqlType::Int2) => return i16::try_from(v).ok().map(Value::Int2),
        (Some(v), SqlType::Int4) => return i32::try_from(v).ok().map(Value::Int4),
        (Some(v), SqlType::Int8) => return Some(Value::Int8(v)),
        _ => {}
    }
    let is_same_type = match (scalar.data_type(), ty.arrow()) {
        (DataType::Utf8 | DataType::LargeUtf8 | DataType::Utf8View, DataType::Utf8) => true,
        (DataType::Decimal128(_, a), DataType::Decimal128(_, b)) => {
            let ScalarValue::Decimal128(Some(v), ..) = scalar else { return None };
            return (a == b).then_some(Value::Numeric(*v, b));
        }
        (a, b) => a == b,
    };
    if !is_same_type {
        return None;
    }
    rows::value_at(&scalar.to_array().ok()?, 0, ty).ok()
}

/// Intersects the column's current domain with `domain`.
pub(crate) fn narrow(domains: &mut Domains, column: ColumnId, domain: Domain) {
    match domains.iter_mut().find(|(c, _)| *c == column) {
        Some((_, current)) => {
            let intersection = intersect_domains(current, &domain);
            *current = intersection;
        }
        None => domains.push((column, domain)),
    }
}

/// Returns the values that are in both domains.
pub(crate) fn intersect_domains(a: &Domain, b: &Domain) -> Domain {
    match (a, b) {
        (Domain::Values(vs), other) | (other, Domain::Values(vs)) => {
            Domain::Values(vs.iter().filter(|v| other.contains(v)).cloned().collect())
        }
        (Domain::Range(l1, h1), Domain::Range(l2, h2)) => {
            Domain::Range(tighter(l1, l2, Ordering::Greater), tighter(h1, h2, Ordering::Less))
        }
    }
}

/// Returns the tighter of two bounds. The last argument is how the tighter bound compares with the other.
fn tighter(a: &Bound<Value>, b: &Bound<Value>, preferred_ordering: Ordering) -> Bound<Value> {
    match (a, b) {
        (Bound::Unbounded, other) | (other, Bound::Unbounded) => other.clone(),
        (Bound::Included(x) | Bound::Excluded(x), Bound::Included(y) | Bound::Excluded(y)) => match x.compare(y) {
            Some(Ordering::Equal) if matches!(b, Bound::Excluded(_)) => b.clone(),
            Some(order) if order == preferred_ordering || order == Ordering::Equal => a.clone(),
            Some(_) => b.clone(),
            // The values are not comparable. Either bound alone is still a necessary condition.
            None => a.clone(),
        },
    }
}

/// Returns a domain that contains both domains, or `None` if the column is then unconstrained.
fn union_domains(a: Domain, b: Domain) -> Option<Domain> {
    match (a, b) {
        (Domain::Values(mut x), Domain::Values(y)) => {
            for v in y {
                if !x.iter().any(|w| w.matches(&v)) {
                    x.push(v);
                }
            }
            Some(Domain::Values(x))
        }
        (Domain::Range(l1, h1), Domain::Range(l2, h2)) => {
            Some(Domain::Range(wider(l1, l2, Ordering::Less), wider(h1, h2, Ordering::Greater)))
        }
        (Domain::Values(vs), range) | (range, Domain::Values(vs)) => {
            let mut hull = range;
            for v in vs {
                if v.is_null() {
                    return None;
                }
                hull = union_domains(hull, Domain::Range(Bound::Included(v.clone()), Bound::Included(v)))?;
            }
            Some(hull)
        }
    }
}

fn wider(a: Bound<Value>, b: Bound<Value>, preferred_ordering: Ordering) -> Bound<Value> {
    match (&a, &b) {
        (Bound::Unbounded, _) | (_, Bound::Unbounded) => Bound::Unbounded,
        (Bound::Included(x) | Bound::Excluded(x), Bound::Included(y) | Bound::Excluded(y)) => match x.compare(y) {
            Some(Ordering::Equal) if matches!(b, Bound::Included(_)) => b,
            Some(order) if order == preferred_ordering || order == Ordering::Equal => a,
            Some(_) => b,
            None => Bound::Unbounded,
        },
    }
}
