//! Scalar expressions.
//!
//! Invariant: parentheses leave no node. Chains of AND or OR are flat, so their length does not add depth.

use super::{Identifier, JsonClauses, JsonShape, Name, Position, QualifiedName, Query, TypeName};
use smol_str::SmolStr;

#[derive(Clone, PartialEq, Debug)]
pub struct Expr {
    pub kind: ExprKind,
    /// The position that PostgreSQL reports for this node: that of the operator if there is one, else the start.
    pub position: Position,
}

#[derive(Clone, PartialEq, Debug)]
pub enum ExprKind {
    Literal(Literal),
    /// `$n`
    Parameter(u32),
    /// `a`, `t.a`, `s.t.a`, and longer forms.
    Column(Vec<Name>),
    /// `*` or `t.*`, with the qualifiers.
    Star(Vec<Name>),
    /// Subscripts and field selections, as in `a[1]`, `(a).b` and `$1.*`.
    Indirection {
        base: Box<Expr>,
        path: Vec<PathStep>,
    },
    /// A prefix or infix operator. `!=` is stored as `<>`.
    Operator {
        name: Box<QualifiedName>,
        left: Option<Box<Expr>>,
        right: Box<Expr>,
    },
    And(Vec<Expr>),
    Or(Vec<Expr>),
    Not(Box<Expr>),
    /// `IS [NOT] NULL`, `ISNULL`, `NOTNULL` and the tests of truth values.
    Is {
        operand: Box<Expr>,
        test: IsTest,
        negated: bool,
    },
    /// `IS [NOT] DISTINCT FROM`
    Distinct {
        left: Box<Expr>,
        right: Box<Expr>,
        negated: bool,
    },
    Between {
        operand: Box<Expr>,
        low: Box<Expr>,
        high: Box<Expr>,
        negated: bool,
        symmetric: bool,
    },
    /// `[NOT] IN (list)`. `IN (subquery)` is [`ExprKind::Quantified`], and `NOT IN (subquery)` is its negation.
    InList {
        operand: Box<Expr>,
        list: Vec<Expr>,
        negated: bool,
    },
    Like {
        kind: LikeKind,
        operand: Box<Expr>,
        pattern: Box<Expr>,
        escape: Option<Box<Expr>>,
        negated: bool,
    },
    /// `left operator ANY (…)` or `ALL (…)`. LIKE and ILIKE appear as their operators, such as `~~`.
    Quantified {
        left: Box<Expr>,
        operator: Box<QualifiedName>,
        all: bool,
        right: QuantifiedSource,
    },
    Exists(Box<Query>),
    /// A scalar subquery.
    Subquery(Box<Query>),
    /// `ARRAY(subquery)`
    ArraySubquery(Box<Query>),
    /// `ARRAY[…]`. Inner brackets are nested `Array` nodes.
    Array(Vec<Expr>),
    /// `ROW(…)`, or `(a, b)` if not `explicit`. The difference matters in GROUP BY.
    Row {
        fields: Vec<Expr>,
        explicit: bool,
    },
    /// `CAST(a AS t)`, `a::t` and `t 'literal'`. `N'text'` is a cast to `pg_catalog.bpchar`.
    Cast {
        operand: Box<Expr>,
        target: Box<TypeName>,
    },
    Collate {
        operand: Box<Expr>,
        collation: Box<QualifiedName>,
    },
    Case {
        operand: Option<Box<Expr>>,
        branches: Vec<(Expr, Expr)>,
        otherwise: Option<Box<Expr>>,
    },
    Coalesce(Vec<Expr>),
    Greatest(Vec<Expr>),
    Least(Vec<Expr>),
    NullIf(Box<Expr>, Box<Expr>),
    /// `GROUPING(…)`
    Grouping(Vec<Expr>),
    Call(Box<FunctionCall>),
    /// `CURRENT_DATE`, `CURRENT_USER` and similar keywords, with the precision of a time.
    SessionValue(SessionValue, Option<i32>),
    /// `DEFAULT`, which is valid only in INSERT, UPDATE and MERGE.
    Default,
}

#[derive(Clone, PartialEq, Debug)]
pub enum Literal {
    Null,
    Bool(bool),
    /// Digits that fit into an `integer`. A minus sign before a number is part of the literal.
    Integer(i32),
    /// Any other number, as written.
    Number(SmolStr),
    /// A string, with its escapes resolved.
    String(SmolStr),
    /// `B'…'` or `X'…'`, as `b` or `x` followed by the digits.
    Bits(SmolStr),
}

#[derive(Clone, PartialEq, Debug)]
pub enum PathStep {
    Field(Name),
    /// `.*`
    Star,
    Index(Expr),
    Slice(Option<Expr>, Option<Expr>),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IsTest {
    Null,
    True,
    False,
    Unknown,
    Json { shape: JsonShape, unique_keys: bool },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LikeKind {
    Like,
    ILike,
    SimilarTo,
}

#[derive(Clone, PartialEq, Debug)]
pub enum QuantifiedSource {
    Array(Box<Expr>),
    Subquery(Box<Query>),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SessionValue {
    CurrentDate,
    CurrentTime,
    CurrentTimestamp,
    LocalTime,
    LocalTimestamp,
    CurrentRole,
    CurrentUser,
    SessionUser,
    User,
    CurrentCatalog,
    CurrentSchema,
}

/// A call of a function, aggregate or window function.
///
/// Special syntax becomes a call of the `pg_catalog` function that PostgreSQL uses for it. This covers EXTRACT,
/// SUBSTRING, TRIM, POSITION, OVERLAY, NORMALIZE, IS NORMALIZED, AT TIME ZONE, OVERLAPS and COLLATION FOR.
#[derive(Clone, PartialEq, Debug)]
pub struct FunctionCall {
    pub name: QualifiedName,
    pub arguments: Vec<Argument>,
    /// `f(*)`
    pub star: bool,
    pub distinct: bool,
    /// The last argument is marked VARIADIC.
    pub variadic: bool,
    /// ORDER BY among the arguments, or in WITHIN GROUP.
    pub order_by: Vec<SortKey>,
    pub within_group: bool,
    pub filter: Option<Expr>,
    pub over: Option<Over>,
    pub json: Option<Box<JsonClauses>>,
}

impl FunctionCall {
    pub(crate) fn new(name: QualifiedName, arguments: Vec<Argument>) -> Self {
        FunctionCall {
            name,
            arguments,
            star: false,
            distinct: false,
            variadic: false,
            order_by: Vec::new(),
            within_group: false,
            filter: None,
            over: None,
            json: None,
        }
    }
}

#[derive(Clone, PartialEq, Debug)]
pub struct Argument {
    /// The name in `name => value`.
    pub name: Option<Name>,
    pub value: Expr,
}

#[derive(Clone, PartialEq, Debug)]
pub struct SortKey {
    pub expr: Expr,
    pub direction: SortDirection,
    pub nulls_first: Option<bool>,
}

#[derive(Clone, PartialEq, Debug)]
pub enum SortDirection {
    /// ASC, or no direction.
    Ascending,
    Descending,
    Using(Box<QualifiedName>),
}

#[derive(Clone, PartialEq, Debug)]
pub enum Over {
    /// `OVER w`
    Named(Identifier),
    /// `OVER (…)`
    Window(Box<Window>),
}

#[derive(Clone, PartialEq, Debug)]
pub struct Window {
    /// The named window that this one extends.
    pub base: Option<Name>,
    pub partition_by: Vec<Expr>,
    pub order_by: Vec<SortKey>,
    pub frame: Option<Frame<Expr>>,
    pub position: Position,
}

/// A window frame with offsets of type `E`. The parser rejects impossible pairs of bounds.
#[derive(Clone, PartialEq, Debug)]
pub struct Frame<E> {
    pub unit: FrameUnit,
    pub start: FrameBound<E>,
    /// CURRENT ROW if BETWEEN is absent.
    pub end: FrameBound<E>,
    pub exclusion: FrameExclusion,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FrameUnit {
    Rows,
    Range,
    Groups,
}

#[derive(Clone, PartialEq, Debug)]
pub enum FrameBound<E> {
    UnboundedPreceding,
    Preceding(E),
    CurrentRow,
    Following(E),
    UnboundedFollowing,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FrameExclusion {
    NoOthers,
    CurrentRow,
    Group,
    Ties,
}
