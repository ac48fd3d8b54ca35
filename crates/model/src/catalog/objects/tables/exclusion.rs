//! The conflicts between stored rows under an exclusion constraint. A deferrable unique constraint is an exclusion
//! constraint whose operators are all `=`.
//!
//! Invariant: two rows conflict only if they have the same [prefix](Exclusion::prefix) in the constraint's B-tree.

use crate::{HiddenValue, Index, IndexKey, Table, Value, packed};

/// An exclusion constraint of a table.
#[derive(Debug)]
pub struct Exclusion<'t> {
    /// The constraint's index.
    pub index: &'t Index,
    /// The positions that are compared. The first is that of [`HiddenValue::Member`].
    operands: Vec<(usize, Operator)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operator {
    Equal,
    Unequal,
    Overlaps,
    Adjacent,
}

impl<'t> Exclusion<'t> {
    /// Returns the constraint that an index of `table` belongs to, if it has one.
    pub fn of(table: &Table, index: &'t Index) -> Option<Self> {
        index.hidden_column(HiddenValue::Guard)?;
        let operand = |(nth, key): (usize, &IndexKey)| {
            let hidden = [HiddenValue::SortKey(nth), HiddenValue::Intervals(nth)].map(|own| index.hidden_column(own));
            let operator = match key.operator.as_deref() {
                Some("<>") => Operator::Unequal,
                Some("&&") => Operator::Overlaps,
                Some("-|-") => Operator::Adjacent,
                _ => Operator::Equal,
            };
            Some((table.position(hidden[0].or(hidden[1]).or(key.column().copied())?)?, operator))
        };
        let member = (table.position(index.hidden_column(HiddenValue::Member)?)?, Operator::Equal);
        let keys = index.definition.as_ref()?.keys.iter().enumerate().map(operand);
        Some(Exclusion { index, operands: std::iter::once(Some(member)).chain(keys).collect::<Option<_>>()? })
    }

    /// Returns the positions of the values that the other methods read.
    pub fn positions(&self) -> impl Iterator<Item = usize> {
        self.operands.iter().map(|(position, _)| *position)
    }

    /// Returns false if the row cannot conflict with any other.
    pub fn applies_to(&self, row: &[Value]) -> bool {
        self.positions().all(|position| !row[position].is_null())
    }

    /// Returns the leading values of the row's entry, which are those that are compared with `=`.
    pub fn prefix(&self, row: &[Value]) -> Vec<Value> {
        let equal = self.operands.iter().filter(|(_, operator)| *operator == Operator::Equal);
        equal.map(|(position, _)| row[*position].clone()).collect()
    }

    /// Returns the least value that a conflicting row can have in [`HiddenValue::End`], which follows the prefix.
    pub fn start<'r>(&self, row: &'r [Value]) -> Option<&'r [u8]> {
        let (position, _) =
            self.operands.iter().find(|(_, operator)| matches!(operator, Operator::Overlaps | Operator::Adjacent))?;
        packed::items(&row[*position]).next()
    }

    /// Returns the entry whose lock stands for all rows with a prefix. No row has this entry.
    pub fn lock_entry(&self, prefix: &[Value]) -> Vec<Value> {
        let mut entry = prefix.to_vec();
        entry.resize(self.index.columns.len() - 1, Value::Bytea(Vec::new()));
        entry.push(Value::Bool(true));
        entry
    }

    /// Returns true if the table must not have both rows.
    pub fn conflicts(&self, a: &[Value], b: &[Value]) -> bool {
        // The first operands are usually equal.
        self.operands.iter().rev().all(|(position, operator)| {
            let a = &a[*position];
            let b = &b[*position];
            match operator {
                _ if a.is_null() || b.is_null() => false,
                Operator::Equal => a.matches(b),
                Operator::Unequal => !a.matches(b),
                Operator::Overlaps => overlaps(a, b),
                Operator::Adjacent => ends_at_start(a, b) || ends_at_start(b, a),
            }
        })
    }
}

fn ends_at_start(a: &Value, b: &Value) -> bool {
    packed::items(a).last() == packed::items(b).next()
}

fn intervals(list: &Value) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut bounds = packed::items(list);
    std::iter::from_fn(move || bounds.next().zip(bounds.next()))
}

fn overlaps(a: &Value, b: &Value) -> bool {
    let mut others = intervals(b).peekable();
    intervals(a).any(|(start, end)| {
        while others.next_if(|other| other.1 <= start).is_some() {}
        others.peek().is_some_and(|other| other.0 < end)
    })
}
