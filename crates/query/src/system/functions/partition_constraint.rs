//! `pg_get_partition_constraintdef`, which prints the bounds of a partition and of its ancestors as a condition.
//!
//! Invariant: the condition is never NULL for a row, so the negation for a default partition is exact. It shows no
//! value that `pg_class.relpartbound` hides.

use super::context::{Call, CallContext};
use super::objects::reader;
use crate::system::members::TableEntry;
use crate::system::reader::type_ref;
use crate::system::{bounds, texts};
use crate::{datums, user_types};
use atoll_model::{Column, FragmentBounds, ObjectId, RangeBound, Result, Table, Value, compare_bounds, quote};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::quote_identifier;
use atoll_sql::types::{Datum, Type};
use std::cmp::Ordering;

pub(super) fn definition(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let Some(entry) = TableEntry::find(cx.catalog, call.argument(0)?) else { return Ok(Datum::Null) };
    let mut conditions = Vec::new();
    for entry in entry.ancestors().into_iter().rev() {
        if let (Some(partition), Some(parent)) = (entry.partition, entry.parent())
            && parent.is_partitioned()
        {
            conditions.extend(Level::new(cx, parent)?.conditions(partition.bounds.own())?);
        }
    }
    Ok(join("AND", &conditions).into())
}

fn join(operator: &str, operands: &[String]) -> Option<String> {
    match operands {
        [] | [_] => operands.first().cloned(),
        _ => Some(format!("({})", operands.join(format!(" {operator} ").as_str()))),
    }
}

/// A column or an expression of a partition key.
struct Key<'a> {
    column: &'a Column,
    text: String,
    ty: Type,
    type_name: String,
}

impl<'a> Key<'a> {
    fn new(cx: &CallContext<'_>, table: &Table, column: &'a Column) -> Result<Self> {
        let reader = reader(cx);
        let ty = user_types::column_type(cx.catalog, column)?;
        let text = match column.key_expression() {
            Some(text) => texts::show(&reader, &ObjectId::Column(table.id, column.id), text, false),
            None => quote_identifier(&column.name).into_owned(),
        };
        let type_name = reader.format_type(type_ref(ty.oid()), Some(ty.modifier)).unwrap_or_default();
        Ok(Key { column, text, ty, type_name })
    }

    fn compare(&self, operator: &str, operand: &str) -> String {
        match self.ty.id {
            TypeId::VARCHAR => format!("(({})::text {operator} {operand})", self.text),
            _ => format!("({} {operator} {operand})", self.text),
        }
    }
}

/// The direct partitions of a table or partition.
struct Level<'a> {
    cx: CallContext<'a>,
    parent: u32,
    keys: Vec<Key<'a>>,
    partitions: Vec<&'a FragmentBounds>,
    hides_values: bool,
}

impl<'a> Level<'a> {
    fn new(cx: &CallContext<'a>, parent: TableEntry<'a>) -> Result<Self> {
        let table = parent.table;
        let position = parent.position();
        let columns = table.key_positions_of(table.partition_key(position));
        let keys = columns.into_iter().map(|at| Key::new(cx, table, &table.columns[at])).collect::<Result<_>>()?;
        let children = table.fragments.children(position).map(|at| table.fragments[at].bounds.own());
        let partitions: Vec<&FragmentBounds> = children.filter(|own| own.salted_key().is_none()).collect();
        // All partitions but the default one have the same kind of bounds.
        let sample = partitions.iter().find(|own| !matches!(own, FragmentBounds::Default));
        let hides_values = sample.is_some_and(|own| bounds::are_hidden(cx.catalog, cx.session, table, own));
        Ok(Level { cx: *cx, parent: parent.oid(), keys, partitions, hides_values })
    }

    /// Returns the conditions that together select a partition's rows from those of its parent.
    fn conditions(&self, bounds: &FragmentBounds) -> Result<Vec<String>> {
        Ok(match bounds {
            FragmentBounds::List(values) => self.list(&values.iter().collect::<Vec<_>>())?,
            FragmentBounds::Range { from, to } => [self.not_null(), self.range(from, to)?].concat(),
            FragmentBounds::Hash { modulus, remainder } => {
                let keys = self.keys.iter().map(|key| key.text.as_str()).collect::<Vec<_>>().join(", ");
                vec![format!("satisfies_hash_partition('{}'::oid, {modulus}, {remainder}, {keys})", self.parent)]
            }
            FragmentBounds::Default => {
                join("AND", &self.any_bounds()?).iter().map(|others| format!("(NOT {others})")).collect()
            }
            FragmentBounds::All
            | FragmentBounds::Derived(_)
            | FragmentBounds::Bucket { .. }
            | FragmentBounds::Regional { .. }
            | FragmentBounds::Nested(_) => Vec::new(),
        })
    }

    /// Returns the conditions for the rows of all partitions but the default one.
    fn any_bounds(&self) -> Result<Vec<String>> {
        let mut values = Vec::<&Value>::new();
        let mut ranges = Vec::new();
        for &bounds in &self.partitions {
            match bounds {
                FragmentBounds::List(own) => values.extend(own),
                FragmentBounds::Range { from, to } => ranges.push((from, to)),
                _ => {}
            }
        }
        if ranges.is_empty() {
            values.sort_by(|a, b| a.is_null().cmp(&b.is_null()).then(a.compare(b).unwrap_or(Ordering::Equal)));
            return self.list(&values);
        }
        ranges.sort_by(|a, b| compare_bounds(a.0, b.0));
        let mut alternatives = Vec::new();
        for (from, to) in ranges {
            alternatives.extend(join("AND", &self.range(from, to)?).or_else(|| join("AND", &self.not_null())));
        }
        Ok(self.not_null().into_iter().chain(join("OR", &alternatives)).collect())
    }

    fn not_null(&self) -> Vec<String> {
        self.keys.iter().map(|key| format!("({} IS NOT NULL)", key.text)).collect()
    }

    fn list(&self, values: &[&Value]) -> Result<Vec<String>> {
        let ([key], [_, ..]) = (self.keys.as_slice(), values) else { return Ok(Vec::new()) };
        let listed = values.iter().filter(|value| !value.is_null());
        let constants = listed.map(|value| self.constant(key, value)).collect::<Result<Vec<_>>>()?;
        let is_listed = if constants.len() > 1 && key.ty.id.element().is_none() {
            Some(key.compare("=", &format!("ANY (ARRAY[{}])", constants.join(", "))))
        } else {
            join("OR", &constants.iter().map(|constant| key.compare("=", constant)).collect::<Vec<_>>())
        };
        Ok(match is_listed {
            None => vec![format!("({} IS NULL)", key.text)],
            Some(is_listed) if constants.len() < values.len() => {
                vec![format!("(({} IS NULL) OR {is_listed})", key.text)]
            }
            Some(is_listed) => [self.not_null(), vec![is_listed]].concat(),
        })
    }

    /// Returns an equality for each leading key on which the bounds agree, and then a condition for each finite bound.
    fn range(&self, from: &[RangeBound], to: &[RangeBound]) -> Result<Vec<String>> {
        let mut conditions = Vec::new();
        for (key, pair) in self.keys.iter().zip(from.iter().zip(to)) {
            match pair {
                (RangeBound::Value(low), RangeBound::Value(high)) if !self.hides_values && low.matches(high) => {
                    conditions.push(key.compare("=", &self.constant(key, low)?));
                }
                _ => break,
            }
        }
        let first = conditions.len();
        let ends_with_max = |bound: &[RangeBound]| bound.contains(&RangeBound::Max);
        conditions.extend(self.limit(from, first, ">", if ends_with_max(from) { ">" } else { ">=" })?);
        conditions.extend(self.limit(to, first, "<", if ends_with_max(to) { "<=" } else { "<" })?);
        Ok(conditions)
    }

    /// Compares the keys from position `first` with a bound, in lexicographic order. The operator is `last` for the
    /// bound's last value, and otherwise `strict`.
    fn limit(&self, bound: &[RangeBound], first: usize, strict: &str, last: &str) -> Result<Option<String>> {
        let mut equalities = Vec::new();
        let mut alternatives = Vec::new();
        for (position, key) in self.keys.iter().enumerate().skip(first) {
            let Some(RangeBound::Value(value)) = bound.get(position) else { break };
            let operator = if matches!(bound.get(position + 1), Some(RangeBound::Value(_))) { strict } else { last };
            let constant = self.constant(key, value)?;
            alternatives.extend(join("AND", &[equalities.clone(), vec![key.compare(operator, &constant)]].concat()));
            equalities.push(key.compare("=", &constant));
        }
        Ok(join("OR", &alternatives))
    }

    /// Prints a value with a cast, unless its literal already has the key's type.
    fn constant(&self, key: &Key<'_>, value: &Value) -> Result<String> {
        if self.hides_values {
            return Ok("<insufficient privilege>".to_owned());
        }
        let text = datums::from_column(value.clone(), key.column, &key.ty)?.to_text(self.cx.settings);
        let is_unsigned = text.starts_with(|c: char| c.is_ascii_digit());
        let is_decimal = key.ty.id == TypeId::NUMERIC && is_unsigned && text.contains('.');
        Ok(match key.type_name.as_str() {
            "boolean" => text.starts_with('t').to_string(),
            "integer" if is_unsigned => text,
            "numeric" if is_decimal => text,
            name if is_decimal => format!("{text}::{name}"),
            name => format!("{}::{name}", quote::string(&text)),
        })
    }
}
