//! `ts_rewrite`, which replaces a part of a query.
//!
//! Invariant: the operands of `&` and `|` match in any order and grouping. A substitute is not rewritten again.

use crate::functions::pattern::interrupt::InterruptTimer;
use crate::functions::registry::{Registry, scalar_functions};
use crate::stack::grow;
use crate::types::TsQuery;
use crate::types::extended::tsquery::{Connective, NodeBudget};
use atoll_model::Result;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "tsquery_rewrite" (query: &TsQuery, target: &TsQuery, substitute: &TsQuery) => {
            let timer = InterruptTimer::new(call.environment);
            Rewriter { target, substitute, timer, budget: NodeBudget::default() }.rewrite(query)?.finish()?
        };
    }
}

struct Rewriter<'a> {
    target: &'a TsQuery,
    substitute: &'a TsQuery,
    timer: InterruptTimer<'a>,
    budget: NodeBudget,
}

impl Rewriter<'_> {
    fn substitute(&mut self) -> Result<TsQuery> {
        self.budget.spend(self.substitute.nodes().count())?;
        Ok(self.substitute.clone())
    }

    fn rewrite(&mut self, query: &TsQuery) -> Result<TsQuery> {
        if self.is_same(query, self.target)? {
            return self.substitute();
        }
        grow(|| match query {
            TsQuery::Empty | TsQuery::Operand(_) => Ok(query.clone()),
            TsQuery::Not(operand) => self.rewrite(operand).map(TsQuery::negated),
            TsQuery::Binary(phrase @ Connective::Phrase(_), left, right) => {
                Ok(self.rewrite(left)?.join(*phrase, self.rewrite(right)?))
            }
            TsQuery::Binary(connective, ..) => {
                let (operands, last) = match self.remainder(query, self.target, *connective)? {
                    Some(others) => (others, self.substitute()?),
                    None => (flatten(query, *connective), TsQuery::Empty),
                };
                operands.into_iter().try_fold(last, |right, left| Ok(self.rewrite(left)?.join(*connective, right)))
            }
        })
    }

    /// Returns the operands of `query` without those of `part`, if it has them all.
    fn remainder<'q>(
        &mut self,
        query: &'q TsQuery,
        part: &TsQuery,
        by: Connective,
    ) -> Result<Option<Vec<&'q TsQuery>>> {
        let mut operands = flatten(query, by);
        'parts: for wanted in flatten(part, by) {
            for index in 0..operands.len() {
                if self.is_same(operands[index], wanted)? {
                    operands.remove(index);
                    continue 'parts;
                }
            }
            return Ok(None);
        }
        Ok(Some(operands))
    }

    fn is_same(&mut self, a: &TsQuery, b: &TsQuery) -> Result<bool> {
        self.timer.tick(16)?;
        grow(|| match (a, b) {
            (TsQuery::Operand(a), TsQuery::Operand(b)) => Ok(a.text == b.text),
            (TsQuery::Not(a), TsQuery::Not(b)) => self.is_same(a, b),
            (TsQuery::Binary(by, a_left, a_right), TsQuery::Binary(other, b_left, b_right)) if by == other => {
                match by {
                    Connective::Phrase(_) => Ok(self.is_same(a_left, b_left)? && self.is_same(a_right, b_right)?),
                    Connective::And | Connective::Or => {
                        Ok(self.remainder(a, b, *by)?.is_some_and(|rest| rest.is_empty()))
                    }
                }
            }
            _ => Ok(false),
        })
    }
}

/// Returns the operands of a chain of one operator, from right to left.
fn flatten(query: &TsQuery, by: Connective) -> Vec<&TsQuery> {
    let mut operands = Vec::new();
    let mut pending = vec![query];
    while let Some(node) = pending.pop() {
        match node {
            TsQuery::Binary(connective, left, right) if *connective == by => pending.extend([&**left, &**right]),
            _ => operands.push(node),
        }
    }
    operands
}
