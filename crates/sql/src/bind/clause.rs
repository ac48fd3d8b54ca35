//! The clause that an expression stands in, which decides what the expression may contain.

use super::binder::Binder;
use super::expressions::expr;
use super::typing::coerce;
use crate::algebra::Expr;
use crate::syntax::tree;
use atoll_model::Result;

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Clause {
    /// FROM, while no expression of this query is being bound.
    #[default]
    From,
    FromFunction,
    JoinCondition,
    Where,
    Having,
    Qualify,
    Filter,
    SelectList,
    GroupBy,
    OrderBy,
    DistinctOn,
    WindowKey,
    WindowFrame,
    Limit,
    Offset,
    Values,
    /// The only row of INSERT … VALUES.
    SingleRow,
    Update,
    MergeCondition,
    Returning,
    Default,
    Check,
    /// USING in ALTER COLUMN … TYPE.
    Transform,
    Execute,
    Call,
    Policy,
    TriggerCondition,
    IndexKey,
    IndexPredicate,
    Generation,
    SystemTime,
    CopyCondition,
}

impl Clause {
    /// Returns the name of the clause in errors.
    pub fn name(self) -> &'static str {
        match self {
            Clause::From => "FROM clause of their own query level",
            Clause::FromFunction => "functions in FROM",
            Clause::JoinCondition => "JOIN conditions",
            Clause::Where => "WHERE",
            Clause::Having => "HAVING",
            Clause::Qualify => "QUALIFY",
            Clause::Filter => "FILTER",
            Clause::SelectList => "SELECT",
            Clause::GroupBy => "GROUP BY",
            Clause::OrderBy => "ORDER BY",
            Clause::DistinctOn => "DISTINCT ON",
            Clause::WindowKey => "window definitions",
            Clause::WindowFrame => "window frames",
            Clause::Limit => "LIMIT",
            Clause::Offset => "OFFSET",
            Clause::Values | Clause::SingleRow => "VALUES",
            Clause::Update => "UPDATE",
            Clause::MergeCondition => "MERGE WHEN conditions",
            Clause::Returning => "RETURNING",
            Clause::Default => "DEFAULT expressions",
            Clause::Check => "check constraints",
            Clause::Transform => "transform expressions",
            Clause::Execute => "EXECUTE parameters",
            Clause::Call => "CALL argument",
            Clause::Policy => "policy expressions",
            Clause::TriggerCondition => "trigger WHEN conditions",
            Clause::IndexKey => "index expressions",
            Clause::IndexPredicate => "index predicates",
            Clause::Generation => "column generation expressions",
            Clause::SystemTime => "AS OF SYSTEM TIME",
            Clause::CopyCondition => "COPY FROM WHERE conditions",
        }
    }

    pub fn allows_window_functions(self) -> bool {
        matches!(self, Clause::SelectList | Clause::OrderBy | Clause::DistinctOn | Clause::Qualify)
    }

    pub fn allows_aggregates(self) -> bool {
        self.allows_window_functions() || matches!(self, Clause::Having | Clause::WindowKey)
    }

    pub fn allows_set_functions(self) -> bool {
        (self.allows_window_functions() && self != Clause::Qualify)
            || matches!(self, Clause::GroupBy | Clause::WindowKey | Clause::SingleRow)
    }

    pub fn allows_subqueries(self) -> bool {
        !matches!(self, Clause::IndexKey | Clause::IndexPredicate | Clause::Generation | Clause::SystemTime)
            && !matches!(self, Clause::CopyCondition | Clause::Transform)
            && !matches!(
                self,
                Clause::Default | Clause::Check | Clause::Execute | Clause::Call | Clause::TriggerCondition
            )
    }
}

/// Runs `bind` with `clause` as the current clause.
pub(super) fn within<T>(b: &mut Binder<'_>, clause: Clause, bind: impl FnOnce(&mut Binder<'_>) -> T) -> T {
    let outer = std::mem::replace(&mut b.scopes.current().clause, clause);
    let result = bind(b);
    b.scopes.current().clause = outer;
    result
}

/// Binds an expression of a clause.
pub(super) fn bind_in(b: &mut Binder<'_>, clause: Clause, expr: &tree::Expr) -> Result<Expr> {
    within(b, clause, |b| expr::bind(b, expr))
}

/// Binds the condition of a clause, if there is one.
pub(super) fn condition(b: &mut Binder<'_>, clause: Clause, expr: Option<&tree::Expr>) -> Result<Option<Expr>> {
    let Some(expr) = expr else { return Ok(None) };
    let condition = bind_in(b, clause, expr)?;
    let construct = match clause {
        Clause::JoinCondition => "JOIN/ON",
        Clause::MergeCondition | Clause::TriggerCondition => "WHEN",
        Clause::Policy => "POLICY",
        Clause::Check => "CHECK",
        Clause::CopyCondition => "WHERE",
        _ => clause.name(),
    };
    coerce::to_boolean(b, condition, construct).map(Some)
}
