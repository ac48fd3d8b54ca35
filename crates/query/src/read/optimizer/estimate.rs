//! The estimated properties of a plan's result.
//!
//! Invariant: the numbers of rows and of distinct values are at least 1, so they can be divisors.

use datafusion::common::{Column, DFSchema};
use datafusion::logical_expr::Expr;
use std::collections::HashMap;

/// The greatest estimate. It keeps the costs of large cross products finite.
pub(super) const MAX_ROWS: f64 = 1e30;

#[derive(Clone, Debug)]
pub(super) struct Estimate {
    pub rows: f64,
    /// The cost of computing the rows, in the unit of [`super::search`].
    pub work: f64,
    pub columns: HashMap<Column, Values>,
}

/// The values of a column or an expression.
#[derive(Clone, Copy, Debug)]
pub(super) struct Values {
    pub distinct: f64,
    /// The number of distinct values before conditions on other columns removed some.
    pub domain: f64,
    /// The size of the table that the values come from.
    pub source_rows: f64,
    /// True if a join can pass its keys down to the scan of these values.
    pub is_filterable: bool,
}

impl Values {
    /// Describes computed values that are all different.
    pub fn unique(rows: f64) -> Values {
        Values { distinct: rows, domain: rows, source_rows: rows, is_filterable: false }
    }

    /// Keeps a share of the domain.
    pub fn narrow(&mut self, share: f64) {
        self.domain = (self.domain * share).max(1.0);
        self.distinct = self.distinct.min(self.domain);
    }

    /// Returns the number of pairs of rows for each pair with equal values. The smaller domain is assumed to be a part
    /// of the larger one, and conditions to select from that part.
    pub fn pairs_per_match(self, other: Values) -> f64 {
        self.distinct.max(other.distinct).max(self.domain.min(other.domain))
    }
}

impl Estimate {
    /// Describes rows whose values are unknown.
    pub fn of_rows(rows: f64) -> Estimate {
        let rows = rows.clamp(1.0, MAX_ROWS);
        Estimate { rows, work: rows, columns: HashMap::new() }
    }

    pub fn column(&self, column: &Column) -> Values {
        self.columns.get(column).copied().unwrap_or(Values::unique(self.rows))
    }

    /// Assumes that an expression has as many values as the most varied column that it reads.
    pub fn values(&self, expr: &Expr) -> Values {
        match expr {
            Expr::Column(column) => self.column(column),
            Expr::Alias(alias) => self.values(&alias.expr),
            _ => {
                let read = expr.column_refs().into_iter().map(|column| self.column(column));
                read.fold(Values::unique(1.0), |most, next| Values {
                    distinct: most.distinct.max(next.distinct),
                    domain: most.domain.max(next.domain),
                    source_rows: most.source_rows.max(next.source_rows),
                    is_filterable: false,
                })
            }
        }
    }

    /// Replaces the columns with expressions over them, which are the leading columns of `schema`.
    pub fn project(&self, exprs: &[Expr], schema: &DFSchema) -> Estimate {
        let columns = schema.columns().into_iter().zip(exprs.iter().map(|expr| self.values(expr)));
        Estimate { rows: self.rows, work: self.work, columns: columns.collect() }
    }

    /// Repeats rows, or removes random ones.
    pub fn resize(mut self, rows: f64) -> Estimate {
        let rows = rows.clamp(1.0, MAX_ROWS);
        let removed = (1.0 - rows / self.rows).max(0.0);
        for values in self.columns.values_mut() {
            let remaining = 1.0 - removed.powf(self.rows / values.distinct);
            values.distinct = (values.distinct * remaining).min(rows).max(1.0);
        }
        Estimate { rows, ..self }
    }

    /// Describes an operator that needs all its input, and returns at most `limit` of its rows.
    pub fn limit(mut self, limit: Option<usize>) -> Estimate {
        self.columns.values_mut().for_each(|values| values.is_filterable = false);
        let rows = limit.map_or(self.rows, |limit| self.rows.min(limit as f64));
        self.resize(rows)
    }
}
