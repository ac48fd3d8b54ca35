//! Queries that are pushed down to a site: one relational block over replicas stored on that site.
//!
//! The engine builds the block and the site translates it into its SQL dialect. A block is a single SELECT with joins,
//! filters, grouping or window functions, ordering and a limit.
//!
//! Invariant: a site that accepts a query either returns the same result as the engine or fails. Where its semantics
//! differ, as in text ordering, division or case-insensitive comparison, it rejects the query or rewrites it to match.

use atoll_model::{FragmentId, SqlType, Value};
use serde::{Deserialize, Serialize};

use crate::replica::Replica;

/// A query over replicas on one site. `R` is the type that identifies a replica.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SiteQuery<R = Replica> {
    /// The sources, joined from left to right. Never empty.
    pub sources: Vec<Source<R>>,
    /// The conjuncts of the WHERE clause.
    pub filter: Vec<SiteExpr>,
    /// The GROUP BY keys, or `None` for no aggregation. An empty list produces one group, even without input rows.
    pub group: Option<Vec<SiteExpr>>,
    /// The conjuncts of the HAVING clause.
    pub having: Vec<SiteExpr>,
    /// The result columns. May be empty if only the row count matters.
    pub outputs: Vec<Output>,
    /// The ORDER BY keys.
    pub order: Vec<SortKey>,
    /// The number of leading rows to skip.
    pub offset: u64,
    /// The maximum number of rows to return.
    pub limit: Option<u64>,
    /// Rows per batch.
    pub batch_size: usize,
}

/// A FROM item: the fragments of one table that are read on the site.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Source<R = Replica> {
    /// The replica to read.
    pub replica: R,
    /// Additional fragments of the same table to read. Only used with sites that can scan several fragments at once.
    pub extra_fragments: Vec<FragmentId>,
    /// The join with the preceding sources.
    pub join: SourceJoin,
}

impl Source {
    /// Returns all fragments that the source reads.
    pub fn fragments(&self) -> impl Iterator<Item = FragmentId> {
        std::iter::once(self.replica.fragment).chain(self.extra_fragments.iter().copied())
    }
}

impl<R> SiteQuery<R> {
    /// Converts each replica reference with `map`.
    ///
    /// # Errors
    /// Returns the first error from `map`.
    pub fn map_replicas<S, E>(self, mut map: impl FnMut(R) -> Result<S, E>) -> Result<SiteQuery<S>, E> {
        let SiteQuery { sources, filter, group, having, outputs, order, offset, limit, batch_size } = self;
        let source =
            |Source { replica, extra_fragments, join }| Ok(Source { replica: map(replica)?, extra_fragments, join });
        let sources = sources.into_iter().map(source).collect::<Result<_, E>>()?;
        Ok(SiteQuery { sources, filter, group, having, outputs, order, offset, limit, batch_size })
    }
}

/// The join of a source with the preceding sources.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum SourceJoin {
    /// No join, because this is the first source.
    First,
    /// An inner join on the conjunction of these conditions.
    Inner(Vec<SiteExpr>),
    /// A left outer join on the conjunction of these conditions.
    Left(Vec<SiteExpr>),
}

/// A result column.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Output {
    /// The column's expression.
    pub expr: SiteExpr,
    /// The column's name in the engine's plan.
    pub name: String,
    /// The column's type.
    pub ty: SqlType,
    /// True if the column may be NULL.
    pub nullable: bool,
}

/// An ORDER BY key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SortKey {
    /// The sort expression. Text is compared in byte order.
    pub expr: SiteExpr,
    /// True for DESC.
    pub descending: bool,
    /// True for NULLS FIRST.
    pub nulls_first: bool,
}

/// An expression over the sources' columns.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum SiteExpr {
    /// A column of a source, by its position in `Table::columns`.
    Column {
        /// Position in [`SiteQuery::sources`].
        source: usize,
        /// Position in the table.
        position: usize,
        /// The column's type.
        ty: SqlType,
    },
    /// A constant.
    Value(SqlType, Value),
    /// A comparison of two values of comparable types. Text is compared in byte order.
    Compare(Comparison, Box<SiteExpr>, Box<SiteExpr>),
    /// Conjunction, in three-valued logic.
    And(Vec<SiteExpr>),
    /// Disjunction.
    Or(Vec<SiteExpr>),
    /// Negation.
    Not(Box<SiteExpr>),
    /// `IS NULL`.
    IsNull(Box<SiteExpr>),
    /// `expr IN (list)`.
    In(Box<SiteExpr>, Vec<SiteExpr>),
    /// `expr LIKE pattern`, case-sensitive and with backslash as the escape character.
    Like(Box<SiteExpr>, Box<SiteExpr>),
    /// An arithmetic operation whose operands have the result type. Overflow is an error.
    Arithmetic(Arithmetic, Box<SiteExpr>, Box<SiteExpr>, SqlType),
    /// `CASE WHEN condition THEN value … ELSE value END`.
    Case {
        /// Conditions with their values.
        branches: Vec<(SiteExpr, SiteExpr)>,
        /// The ELSE value. `None` means NULL.
        otherwise: Option<Box<SiteExpr>>,
        /// The result type.
        ty: SqlType,
    },
    /// `COALESCE`: the first value that is not NULL.
    Coalesce(Vec<SiteExpr>, SqlType),
    /// A cast of a number to a wider type.
    Widen(Box<SiteExpr>, SqlType),
    /// An aggregate over the rows of a group.
    Aggregate {
        /// The aggregate function.
        function: Aggregate,
        /// The argument, or `None` for `count(*)`. NULLs are ignored.
        argument: Option<Box<SiteExpr>>,
        /// True for DISTINCT.
        distinct: bool,
        /// The result's type.
        ty: SqlType,
    },
    /// A window function. Only allowed in queries without grouping.
    Window {
        /// The window function.
        function: WindowFunction,
        /// The PARTITION BY keys. NULLs compare equal.
        partition: Vec<SiteExpr>,
        /// The ORDER BY keys within a partition.
        order: Vec<SortKey>,
        /// The result's type.
        ty: SqlType,
    },
}

/// Window functions that sites can compute.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum WindowFunction {
    /// `row_number`
    RowNumber,
    /// `rank`
    Rank,
    /// `dense_rank`
    DenseRank,
    /// An aggregate of a value, or `count(*)`. The frame is the whole partition or, with ORDER BY, extends to the
    /// current row's last peer.
    Aggregate(Aggregate, Option<Box<SiteExpr>>),
}

/// Comparisons.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Comparison {
    /// `=`
    Equal,
    /// `<>`
    NotEqual,
    /// `<`
    Less,
    /// `<=`
    LessOrEqual,
    /// `>`
    Greater,
    /// `>=`
    GreaterOrEqual,
}

/// Arithmetic operators that behave identically in all engines. Division is excluded because engines differ in its
/// result scale and in division by zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Arithmetic {
    /// `+`
    Add,
    /// `-`
    Subtract,
    /// `*`
    Multiply,
}

/// Aggregates that sites compute.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Aggregate {
    /// `count`
    Count,
    /// `sum`
    Sum,
    /// `min`. Text is compared in byte order.
    Min,
    /// `max`. Text is compared in byte order.
    Max,
    /// `bool_and`
    Every,
    /// `bool_or`
    Any,
}

impl SiteExpr {
    /// Returns the expression's type.
    pub fn ty(&self) -> SqlType {
        match self {
            SiteExpr::Column { ty, .. }
            | SiteExpr::Value(ty, _)
            | SiteExpr::Arithmetic(_, _, _, ty)
            | SiteExpr::Case { ty, .. }
            | SiteExpr::Coalesce(_, ty)
            | SiteExpr::Widen(_, ty)
            | SiteExpr::Aggregate { ty, .. }
            | SiteExpr::Window { ty, .. } => ty.clone(),
            SiteExpr::Compare(..)
            | SiteExpr::And(_)
            | SiteExpr::Or(_)
            | SiteExpr::Not(_)
            | SiteExpr::IsNull(_)
            | SiteExpr::In(..)
            | SiteExpr::Like(..) => SqlType::Bool,
        }
    }

    /// Returns true if the expression contains a window function.
    pub fn has_window(&self) -> bool {
        matches!(self, SiteExpr::Window { .. }) || self.children().into_iter().any(SiteExpr::has_window)
    }

    /// Returns the direct subexpressions.
    pub fn children(&self) -> Vec<&SiteExpr> {
        match self {
            SiteExpr::Column { .. } | SiteExpr::Value(..) => vec![],
            SiteExpr::Compare(_, a, b) | SiteExpr::Like(a, b) | SiteExpr::Arithmetic(_, a, b, _) => vec![a, b],
            SiteExpr::And(list) | SiteExpr::Or(list) | SiteExpr::Coalesce(list, _) => list.iter().collect(),
            SiteExpr::Not(inner) | SiteExpr::IsNull(inner) | SiteExpr::Widen(inner, _) => vec![inner],
            SiteExpr::In(left, list) => std::iter::once(left.as_ref()).chain(list).collect(),
            SiteExpr::Case { branches, otherwise, .. } => {
                branches.iter().flat_map(|(condition, value)| [condition, value]).chain(otherwise.as_deref()).collect()
            }
            SiteExpr::Aggregate { argument, .. } => argument.as_deref().into_iter().collect(),
            SiteExpr::Window { function, partition, order, .. } => {
                let argument = match function {
                    WindowFunction::Aggregate(_, argument) => argument.as_deref(),
                    WindowFunction::RowNumber | WindowFunction::Rank | WindowFunction::DenseRank => None,
                };
                argument.into_iter().chain(partition).chain(order.iter().map(|key| &key.expr)).collect()
            }
        }
    }
}
