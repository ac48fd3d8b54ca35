//! The syntax tree of a JSON path.

use crate::types::Jsonb;

/// A whole path.
#[derive(PartialEq, Debug)]
pub(crate) struct Tree {
    /// True in lax mode, which wraps and unwraps arrays as needed and ignores structural errors.
    pub(crate) lax: bool,
    pub(crate) expr: Expr,
    /// True if the path calls `.keyvalue()`, which needs the IDs of objects.
    pub(crate) uses_keyvalue: bool,
    /// The patterns of all `like_regex` predicates.
    pub(crate) patterns: Vec<Pattern>,
}

/// An expression, whose result is a sequence of items.
#[derive(PartialEq, Debug)]
pub(crate) enum Expr {
    /// A scalar.
    Literal(Jsonb),
    /// `$name`
    Variable(String),
    /// `$`
    Root,
    /// `@`
    Current,
    /// `last`
    Last,
    /// A sign. The operator is [`Operator::Add`] or [`Operator::Subtract`].
    Unary(Operator, Box<Expr>),
    Binary(Operator, Box<Expr>, Box<Expr>),
    /// A predicate as a value: true, false, or null if it is unknown.
    Predicate(Box<Predicate>),
    /// An expression of any other kind, followed by at least one step.
    Access(Box<Expr>, Vec<Step>),
}

/// An arithmetic operator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Operator {
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
}

impl Operator {
    pub(super) const ALL: [Operator; 5] = [Self::Add, Self::Subtract, Self::Multiply, Self::Divide, Self::Remainder];

    pub(crate) fn symbol(self) -> &'static str {
        match self {
            Operator::Add => "+",
            Operator::Subtract => "-",
            Operator::Multiply => "*",
            Operator::Divide => "/",
            Operator::Remainder => "%",
        }
    }

    pub(super) fn precedence(self) -> Precedence {
        if matches!(self, Operator::Add | Operator::Subtract) { Precedence::Sum } else { Precedence::Product }
    }
}

/// How tightly an operator binds, from weakest to strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Precedence {
    Or,
    And,
    Comparison,
    Sum,
    Product,
    Sign,
    Primary,
}

/// A condition with three-valued logic.
#[derive(PartialEq, Debug)]
pub(crate) enum Predicate {
    And(Box<Predicate>, Box<Predicate>),
    Or(Box<Predicate>, Box<Predicate>),
    Not(Box<Predicate>),
    IsUnknown(Box<Predicate>),
    Exists(Expr),
    Compare(Comparison, Expr, Expr),
    StartsWith(Expr, Expr),
    /// `like_regex`, with an index into [`Tree::patterns`].
    LikeRegex(Expr, usize),
}

/// A comparison operator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Comparison {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

impl Comparison {
    pub(super) const ALL: [Comparison; 6] =
        [Self::Equal, Self::NotEqual, Self::Less, Self::LessOrEqual, Self::Greater, Self::GreaterOrEqual];

    pub(super) fn symbol(self) -> &'static str {
        match self {
            Comparison::Equal => "==",
            Comparison::NotEqual => "!=",
            Comparison::Less => "<",
            Comparison::LessOrEqual => "<=",
            Comparison::Greater => ">",
            Comparison::GreaterOrEqual => ">=",
        }
    }
}

/// A regular expression.
#[derive(PartialEq, Debug)]
pub(crate) struct Pattern {
    pub(crate) text: String,
    /// A subsequence of `ismxq`.
    pub(crate) flags: String,
}

/// An accessor, a filter or a method call. It maps each item to a sequence.
#[derive(PartialEq, Debug)]
pub(crate) enum Step {
    /// `.key`
    Member(String),
    /// `.*`
    AllMembers,
    /// `[a, b to c]`
    Elements(Vec<(Expr, Option<Expr>)>),
    /// `[*]`
    AllElements,
    /// `.**{first to last}`
    Descendants {
        first: u32,
        last: u32,
    },
    /// `? (predicate)`
    Filter(Box<Predicate>),
    Method(Method),
    /// `.datetime()`, with an optional template.
    Datetime(Option<String>),
    /// `.decimal()`, with an optional precision and scale.
    Decimal(Vec<i64>),
    /// A method such as `.time()`, with an optional precision.
    Conversion(DatetimeType, Option<i64>),
}

/// The level `last` in [`Step::Descendants`].
pub(crate) const LAST_LEVEL: u32 = u32::MAX;

/// An item method without arguments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Method {
    Type,
    Size,
    Abs,
    Floor,
    Ceiling,
    Double,
    KeyValue,
    BigInt,
    Integer,
    Number,
    Boolean,
    String,
}

impl Method {
    pub(super) const ALL: [Method; 12] = [
        Self::Type,
        Self::Size,
        Self::Abs,
        Self::Floor,
        Self::Ceiling,
        Self::Double,
        Self::KeyValue,
        Self::BigInt,
        Self::Integer,
        Self::Number,
        Self::Boolean,
        Self::String,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Method::Type => "type",
            Method::Size => "size",
            Method::Abs => "abs",
            Method::Floor => "floor",
            Method::Ceiling => "ceiling",
            Method::Double => "double",
            Method::KeyValue => "keyvalue",
            Method::BigInt => "bigint",
            Method::Integer => "integer",
            Method::Number => "number",
            Method::Boolean => "boolean",
            Method::String => "string",
        }
    }
}

/// The result of an item method that converts a string to a date or a time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DatetimeType {
    Date,
    Time,
    TimeTz,
    Timestamp,
    TimestampTz,
}

impl DatetimeType {
    pub(crate) const ALL: [DatetimeType; 5] =
        [Self::Date, Self::Time, Self::TimeTz, Self::Timestamp, Self::TimestampTz];

    /// Returns the name of the method.
    pub(crate) fn name(self) -> &'static str {
        match self {
            DatetimeType::Date => "date",
            DatetimeType::Time => "time",
            DatetimeType::TimeTz => "time_tz",
            DatetimeType::Timestamp => "timestamp",
            DatetimeType::TimestampTz => "timestamp_tz",
        }
    }
}
