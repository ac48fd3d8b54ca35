//! Queries and WITH.
//!
//! Invariant: an operand of a set operation is in parentheses if it has clauses of its own or binds too loosely.

use super::expr::primary;
use super::types::write_generic_type;
use super::{Commas, Names, Quoted, separated, write_column_names, write_if, write_list, write_optional};
use crate::stack::grow;
use crate::syntax::tree::{
    CommonTable, CycleClause, Expr, ExprKind, GroupItem, LockStrength, LockWait, LockingClause, Persistence, Query,
    QueryBody, SearchClause, Select, SetOperator, Target, With,
};
use std::fmt::{self, Display, Formatter};

impl Display for Query {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write_with(f, self.with.as_ref())?;
        // PostgreSQL accepts this combination only if parentheses separate the clauses.
        let separates_locks = self.with_ties && self.locking.iter().any(|clause| clause.wait == LockWait::SkipLocked);
        write_if(f, separates_locks, "(")?;
        grow(|| self.body.fmt(f))?;
        write_list(f, " ORDER BY ", &self.order_by)?;
        match &self.limit {
            Some(count) if self.with_ties => write!(f, " FETCH FIRST {} ROWS WITH TIES", primary(count))?,
            limit => write_optional(f, " LIMIT ", limit.as_ref())?,
        }
        write_optional(f, " OFFSET ", self.offset.as_ref())?;
        write_if(f, separates_locks, ")")?;
        self.locking.iter().try_for_each(|clause| write!(f, " {clause}"))
    }
}

impl Display for QueryBody {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            QueryBody::Select(select) => select.fmt(f),
            QueryBody::Values(rows) => {
                f.write_str("VALUES ")?;
                separated(f, rows, ", ", |f, row| write!(f, "({})", Commas(row)))
            }
            QueryBody::SetOperation { operator, all, by_name, left, right } => {
                let level = binding_strength(self);
                write_set_operand(f, left, binding_strength(&left.body) < level)?;
                write!(f, " {operator} ")?;
                write_if(f, *all, "ALL ")?;
                write_if(f, *by_name, "BY NAME ")?;
                write_set_operand(f, right, binding_strength(&right.body) <= level)
            }
        }
    }
}

fn binding_strength(body: &QueryBody) -> u8 {
    match body {
        QueryBody::SetOperation { operator: SetOperator::Union | SetOperator::Except, .. } => 0,
        QueryBody::SetOperation { operator: SetOperator::Intersect, .. } => 1,
        QueryBody::Select(_) | QueryBody::Values(_) => 2,
    }
}

/// Returns true if a query has a clause besides its body.
pub(super) fn has_clauses(query: &Query) -> bool {
    query.with.is_some()
        || !query.order_by.is_empty()
        || query.limit.is_some()
        || query.offset.is_some()
        || !query.locking.is_empty()
}

fn write_set_operand(f: &mut Formatter<'_>, query: &Query, binds_loosely: bool) -> fmt::Result {
    if binds_loosely || has_clauses(query) { write!(f, "({query})") } else { query.fmt(f) }
}

impl Display for SetOperator {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SetOperator::Union => "UNION",
            SetOperator::Intersect => "INTERSECT",
            SetOperator::Except => "EXCEPT",
        })
    }
}

impl Display for Select {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("SELECT")?;
        match &self.distinct {
            Some(keys) if keys.is_empty() => f.write_str(" DISTINCT")?,
            Some(keys) => write!(f, " DISTINCT ON ({})", Commas(keys))?,
            None => {}
        }
        write_list(f, " ", &self.targets)?;
        if let Some(into) = &self.into {
            let persistence = match into.persistence {
                Persistence::Permanent => "",
                Persistence::Unlogged => "UNLOGGED ",
                Persistence::Temporary => "TEMPORARY ",
            };
            write!(f, " INTO {persistence}{}", into.table)?;
        }
        write_list(f, " FROM ", &self.from)?;
        write_optional(f, " AS OF SYSTEM TIME ", self.system_time.as_deref())?;
        write_optional(f, " WHERE ", self.filter.as_ref())?;
        write_list(f, if self.group_distinct { " GROUP BY DISTINCT " } else { " GROUP BY " }, &self.group_by)?;
        write_optional(f, " HAVING ", self.having.as_ref())?;
        write_if(f, !self.windows.is_empty(), " WINDOW ")?;
        separated(f, &self.windows, ", ", |f, (name, window)| write!(f, "{name} AS {window}"))?;
        write_optional(f, " QUALIFY ", self.qualify.as_ref())
    }
}

impl Display for Target {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        self.expr.fmt(f)?;
        write_optional(f, " AS ", self.alias.as_deref().map(Quoted))
    }
}

impl Display for GroupItem {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            GroupItem::Expr(expr) => expr.fmt(f),
            GroupItem::Empty => f.write_str("()"),
            GroupItem::Rollup(columns) => write!(f, "ROLLUP({})", Commas(columns)),
            GroupItem::Cube(columns) => write!(f, "CUBE({})", Commas(columns)),
            GroupItem::Sets(sets) => grow(|| write!(f, "GROUPING SETS ({})", Commas(sets))),
        }
    }
}

impl Display for LockingClause {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        self.strength.fmt(f)?;
        write_list(f, " OF ", &self.tables)?;
        f.write_str(match self.wait {
            LockWait::Block => "",
            LockWait::SkipLocked => " SKIP LOCKED",
            LockWait::NoWait => " NOWAIT",
        })
    }
}

impl Display for LockStrength {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LockStrength::KeyShare => "FOR KEY SHARE",
            LockStrength::Share => "FOR SHARE",
            LockStrength::NoKeyUpdate => "FOR NO KEY UPDATE",
            LockStrength::Update => "FOR UPDATE",
        })
    }
}

/// Writes the WITH clause and a space, if there is a clause.
pub(super) fn write_with(f: &mut Formatter<'_>, with: Option<&With>) -> fmt::Result {
    let Some(with) = with else { return Ok(()) };
    let keywords = if with.recursive { "WITH RECURSIVE" } else { "WITH" };
    grow(|| write!(f, "{keywords} {} ", Commas(&with.tables)))
}

impl Display for CommonTable {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        self.name.fmt(f)?;
        write_column_names(f, &self.columns)?;
        let materialized = match self.materialized {
            Some(true) => "MATERIALIZED ",
            Some(false) => "NOT MATERIALIZED ",
            None => "",
        };
        write!(f, " AS {materialized}({})", self.statement)?;
        write_optional(f, " ", self.search.as_ref())?;
        write_optional(f, " ", self.cycle.as_ref())
    }
}

impl Display for SearchClause {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let order = if self.breadth_first { "BREADTH" } else { "DEPTH" };
        write!(f, "SEARCH {order} FIRST BY {} SET {}", Names(&self.columns), Quoted(&self.sequence_column))
    }
}

impl Display for CycleClause {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "CYCLE {} SET {}", Names(&self.columns), Quoted(&self.mark_column))?;
        if let Some((mark, default)) = &self.marks {
            f.write_str(" TO ")?;
            write_constant(f, mark)?;
            f.write_str(" DEFAULT ")?;
            write_constant(f, default)?;
        }
        write!(f, " USING {}", Quoted(&self.path_column))
    }
}

/// Writes a constant where `::` is not valid.
fn write_constant(f: &mut Formatter<'_>, constant: &Expr) -> fmt::Result {
    let ExprKind::Cast { operand, target } = &constant.kind else { return constant.fmt(f) };
    write_generic_type(f, target)?;
    write!(f, " {operand}")
}
