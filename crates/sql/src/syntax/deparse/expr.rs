//! Expressions.
//!
//! Invariant: an operand is in parentheses if its operator binds too loosely for its place, or if nodes of earlier
//! releases would group it differently in a stored definition.

use super::{Commas, OperatorName, Quoted, separated, special, write_optional, write_qualifiers};
use crate::stack::grow;
use crate::syntax::parser::precedence::Precedence;
use crate::syntax::tree::{
    Expr, ExprKind, IsTest, JsonShape, LikeKind, Literal, PathStep, QualifiedName, QuantifiedSource, Query,
    SessionValue, TypeName,
};
use atoll_model::quote;
use std::fmt::{self, Display, Formatter};

impl Display for Expr {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        grow(|| write_expr(f, &self.kind, precedence(self)))
    }
}

/// Displays an expression, in parentheses if the flag is true.
pub(super) struct Operand<'a>(pub &'a Expr, pub bool);

impl Display for Operand<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if self.1 { write!(f, "({})", self.0) } else { self.0.fmt(f) }
    }
}

fn left_of(expr: &Expr, level: Precedence) -> Operand<'_> {
    let own = precedence(expr);
    let is_signed_base = own == Precedence::Sign && level == Precedence::Exponent;
    Operand(expr, own < level || (own == level && !level.is_associative()) || is_signed_base)
}

fn right_of(expr: &Expr, level: Precedence) -> Operand<'_> {
    Operand(expr, precedence(expr) <= level || is_distinct(expr))
}

fn is_distinct(expr: &Expr) -> bool {
    matches!(expr.kind, ExprKind::Distinct { .. })
}

/// Matches `operand [NOT] IN (query)`. The flag is true for NOT IN.
fn as_membership(kind: &ExprKind) -> Option<(&Expr, bool, &Query)> {
    let (kind, negated) = if let ExprKind::Not(operand) = kind { (&operand.kind, true) } else { (kind, false) };
    let ExprKind::Quantified { left, operator, all: false, right: QuantifiedSource::Subquery(query) } = kind else {
        return None;
    };
    (operator.qualifiers.is_empty() && operator.name == "=").then_some((&**left, negated, &**query))
}

/// Displays an expression where only PostgreSQL's `b_expr` is valid, as in the default of a column.
pub(super) fn restricted(expr: &Expr) -> Operand<'_> {
    Operand(expr, !is_restricted(expr))
}

/// Displays an expression where no operator is valid.
pub(super) fn primary(expr: &Expr) -> Operand<'_> {
    Operand(expr, precedence(expr) != Precedence::Primary || matches!(expr.kind, ExprKind::Default))
}

fn is_restricted(expr: &Expr) -> bool {
    grow(|| match &expr.kind {
        ExprKind::Operator { left, right, .. } => left.as_deref().is_none_or(is_restricted) && is_restricted(right),
        ExprKind::Distinct { left, right, .. } => is_restricted(left) && is_restricted(right),
        ExprKind::Cast { operand, .. } => is_restricted(operand),
        ExprKind::Literal(_) => true,
        ExprKind::Default => false,
        _ => precedence(expr) == Precedence::Primary,
    })
}

/// Returns the level of the outermost operator in the displayed form of `expr`.
fn precedence(expr: &Expr) -> Precedence {
    match &expr.kind {
        kind if as_membership(kind).is_some() => Precedence::Predicate,
        ExprKind::Or(_) => Precedence::Or,
        ExprKind::And(_) => Precedence::And,
        ExprKind::Not(_) => Precedence::Not,
        ExprKind::Is { .. } | ExprKind::Distinct { .. } => Precedence::Is,
        ExprKind::Between { .. } | ExprKind::InList { .. } | ExprKind::Like { .. } => Precedence::Predicate,
        ExprKind::Operator { name, left: None, right } if is_sign(name, right) => Precedence::Sign,
        ExprKind::Operator { left: None, .. } => Precedence::Other,
        ExprKind::Operator { name, .. } | ExprKind::Quantified { operator: name, .. } => {
            if name.qualifiers.is_empty() {
                Precedence::of_symbol(&name.name)
            } else {
                Precedence::Other
            }
        }
        ExprKind::Collate { .. } => Precedence::Collate,
        ExprKind::Cast { .. } => Precedence::Cast,
        ExprKind::Literal(Literal::Integer(value)) if *value < 0 => Precedence::Sign,
        ExprKind::Literal(Literal::Number(text)) if text.starts_with('-') => Precedence::Sign,
        _ => Precedence::Primary,
    }
}

/// Returns true if a prefix operator can be written as a sign. A minus sign would become part of a number.
fn is_sign(name: &QualifiedName, operand: &Expr) -> bool {
    let is_number = matches!(operand.kind, ExprKind::Literal(Literal::Integer(_) | Literal::Number(_)));
    name.qualifiers.is_empty() && (name.name == "+" || (name.name == "-" && !is_number))
}

fn write_expr(f: &mut Formatter<'_>, kind: &ExprKind, level: Precedence) -> fmt::Result {
    let not = |negated: &bool| if *negated { " NOT" } else { "" };
    if let Some((operand, negated, query)) = as_membership(kind) {
        return write!(f, "{}{} IN ({query})", left_of(operand, level), not(&negated));
    }
    match kind {
        ExprKind::Operator { name, left: Some(left), right } => {
            write!(f, "{} {} {}", left_of(left, level), OperatorName(name), right_of(right, level))
        }
        ExprKind::Operator { name, left: None, right } => write_prefix(f, name, right, level),
        ExprKind::And(operands) => separated(f, operands, " AND ", |f, operand| right_of(operand, level).fmt(f)),
        ExprKind::Or(operands) => separated(f, operands, " OR ", |f, operand| right_of(operand, level).fmt(f)),
        ExprKind::Not(operand) => {
            write!(f, "NOT {}", Operand(operand, precedence(operand) < level || is_distinct(operand)))
        }
        ExprKind::Quantified { left, operator, all, right } => {
            write!(f, "{} {} {} ", left_of(left, level), OperatorName(operator), if *all { "ALL" } else { "ANY" })?;
            match right {
                QuantifiedSource::Array(array) => write!(f, "({array})"),
                QuantifiedSource::Subquery(query) => write!(f, "({query})"),
            }
        }
        ExprKind::Collate { operand, collation } => write!(f, "{} COLLATE {collation}", left_of(operand, level)),
        ExprKind::Cast { operand, target } => write_cast(f, operand, target),
        ExprKind::Is { operand, test, negated } => write!(f, "{} IS{} {test}", left_of(operand, level), not(negated)),
        ExprKind::Distinct { left, right, negated } => {
            write!(f, "{} IS{} DISTINCT FROM {}", left_of(left, level), not(negated), right_of(right, level))
        }
        ExprKind::Between { operand, low, high, negated, symmetric } => {
            let keywords = if *symmetric { "BETWEEN SYMMETRIC" } else { "BETWEEN" };
            write!(f, "{}{} {keywords} ", left_of(operand, level), not(negated))?;
            write!(f, "{} AND {}", restricted(low), right_of(high, level))
        }
        ExprKind::InList { operand, list, negated } => {
            write!(f, "{}{} IN ({})", left_of(operand, level), not(negated), Commas(list))
        }
        ExprKind::Like { kind, operand, pattern, escape, negated } => {
            write!(f, "{}{} {kind} {}", left_of(operand, level), not(negated), right_of(pattern, level))?;
            write_optional(f, " ESCAPE ", escape.as_deref().map(|escape| right_of(escape, level)))
        }
        ExprKind::Literal(literal) => literal.fmt(f),
        ExprKind::Parameter(number) => write!(f, "${number}"),
        ExprKind::Column(names) => separated(f, names, ".", |f, name| Quoted(name).fmt(f)),
        ExprKind::Star(qualifiers) => {
            write_qualifiers(f, qualifiers)?;
            f.write_str("*")
        }
        ExprKind::Indirection { base, path } => write_indirection(f, base, path),
        ExprKind::Exists(query) => write!(f, "EXISTS ({query})"),
        ExprKind::Subquery(query) => write!(f, "({query})"),
        ExprKind::ArraySubquery(query) => write!(f, "ARRAY({query})"),
        ExprKind::Array(elements) => write!(f, "ARRAY[{}]", Commas(elements)),
        ExprKind::Row { fields, explicit: true } => write!(f, "ROW({})", Commas(fields)),
        ExprKind::Row { fields, explicit: false } => write!(f, "({})", Commas(fields)),
        ExprKind::Case { operand, branches, otherwise } => {
            f.write_str("CASE")?;
            write_optional(f, " ", operand.as_ref())?;
            branches.iter().try_for_each(|(condition, result)| write!(f, " WHEN {condition} THEN {result}"))?;
            write_optional(f, " ELSE ", otherwise.as_ref())?;
            f.write_str(" END")
        }
        ExprKind::Coalesce(arguments) => write!(f, "COALESCE({})", Commas(arguments)),
        ExprKind::Greatest(arguments) => write!(f, "GREATEST({})", Commas(arguments)),
        ExprKind::Least(arguments) => write!(f, "LEAST({})", Commas(arguments)),
        ExprKind::NullIf(value, other) => write!(f, "NULLIF({value}, {other})"),
        ExprKind::Grouping(arguments) => write!(f, "GROUPING({})", Commas(arguments)),
        ExprKind::Call(call) => special::write_call(f, call),
        ExprKind::SessionValue(value, None) => value.fmt(f),
        ExprKind::SessionValue(value, Some(precision)) => write!(f, "{value}({precision})"),
        ExprKind::Default => f.write_str("DEFAULT"),
    }
}

fn write_cast(f: &mut Formatter<'_>, operand: &Expr, target: &TypeName) -> fmt::Result {
    if matches!(operand.kind, ExprKind::Literal(Literal::String(_)))
        && target.name.name == "interval"
        && target.array_bounds.is_empty()
        && target.modifiers.iter().all(|modifier| matches!(modifier.kind, ExprKind::Literal(_)))
        && let Some(fields) = target.to_string().strip_prefix("interval ")
    {
        return write!(f, "interval {operand} {fields}");
    }
    write!(f, "{}::{target}", left_of(operand, Precedence::Cast))
}

/// Returns true if a prefix operator can only be written as `OPERATOR(symbol)`.
pub(super) fn needs_operator_keyword(name: &QualifiedName, operand: &Expr) -> bool {
    name.qualifiers.is_empty() && !is_sign(name, operand) && Precedence::of_symbol(&name.name) != Precedence::Other
}

fn write_prefix(f: &mut Formatter<'_>, name: &QualifiedName, operand: &Expr, level: Precedence) -> fmt::Result {
    let operand = right_of(operand, Precedence::Sign);
    if level == Precedence::Sign {
        write!(f, "{}{operand}", name.name)
    } else if needs_operator_keyword(name, operand.0) {
        write!(f, "OPERATOR({}) {operand}", name.name)
    } else {
        write!(f, "{} {operand}", OperatorName(name))
    }
}

fn write_indirection(f: &mut Formatter<'_>, base: &Expr, path: &[PathStep]) -> fmt::Result {
    let is_bare = match base.kind {
        ExprKind::Parameter(_) | ExprKind::Subquery(_) => true,
        // A field's name would become part of the column's name.
        ExprKind::Column(_) => matches!(path.first(), Some(PathStep::Index(_) | PathStep::Slice(..))),
        _ => false,
    };
    Operand(base, !is_bare).fmt(f)?;
    path.iter().try_for_each(|step| step.fmt(f))
}

impl Display for PathStep {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            PathStep::Field(name) => write!(f, ".{}", Quoted(name)),
            PathStep::Star => f.write_str(".*"),
            PathStep::Index(index) => write!(f, "[{index}]"),
            PathStep::Slice(lower, upper) => {
                f.write_str("[")?;
                write_optional(f, "", lower.as_ref())?;
                f.write_str(":")?;
                // A prefix operator could merge with the colon into `:=`.
                write_optional(f, "", upper.as_ref().map(|upper| right_of(upper, Precedence::Other)))?;
                f.write_str("]")
            }
        }
    }
}

impl Display for Literal {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Literal::Null => f.write_str("NULL"),
            Literal::Bool(value) => write!(f, "{value}"),
            Literal::Integer(value) => write!(f, "{value}"),
            Literal::Number(text) => f.write_str(text),
            Literal::String(text) => f.write_str(&quote::string(text)),
            Literal::Bits(text) => match text.strip_prefix('x') {
                Some(digits) => write!(f, "X'{digits}'"),
                None => write!(f, "B'{}'", text.get(1..).unwrap_or_default()),
            },
        }
    }
}

impl Display for IsTest {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let text = match self {
            IsTest::Null => "NULL",
            IsTest::True => "TRUE",
            IsTest::False => "FALSE",
            IsTest::Unknown => "UNKNOWN",
            IsTest::Json { shape, unique_keys } => {
                f.write_str("JSON")?;
                write_optional(f, " ", (*shape != JsonShape::Value).then_some(shape.keyword()))?;
                if *unique_keys { " WITH UNIQUE KEYS" } else { "" }
            }
        };
        f.write_str(text)
    }
}

impl Display for LikeKind {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LikeKind::Like => "LIKE",
            LikeKind::ILike => "ILIKE",
            LikeKind::SimilarTo => "SIMILAR TO",
        })
    }
}

impl Display for SessionValue {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SessionValue::CurrentDate => "CURRENT_DATE",
            SessionValue::CurrentTime => "CURRENT_TIME",
            SessionValue::CurrentTimestamp => "CURRENT_TIMESTAMP",
            SessionValue::LocalTime => "LOCALTIME",
            SessionValue::LocalTimestamp => "LOCALTIMESTAMP",
            SessionValue::CurrentRole => "CURRENT_ROLE",
            SessionValue::CurrentUser => "CURRENT_USER",
            SessionValue::SessionUser => "SESSION_USER",
            SessionValue::User => "USER",
            SessionValue::CurrentCatalog => "CURRENT_CATALOG",
            SessionValue::CurrentSchema => "CURRENT_SCHEMA",
        })
    }
}
