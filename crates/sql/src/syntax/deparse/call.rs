//! Function calls, sort keys and windows.
//!
//! Invariant: a [`FunctionCall`] by itself is written as an ordinary call, even if it has special syntax.

use super::expr::Operand;
use super::special::is_plain;
use super::{Commas, OperatorName, Quoted, write_if, write_list, write_optional};
use crate::syntax::tree::{
    Argument, Expr, ExprKind, Frame, FrameBound, FrameExclusion, FrameUnit, FunctionCall, Literal, Over, SortDirection,
    SortKey, Window,
};
use std::fmt::{self, Display, Formatter};

impl Display for FunctionCall {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match (self.name.qualifiers.as_slice(), self.name.name.as_str()) {
            // These keywords are unreserved, but they start other syntax if a parenthesis follows.
            ([], name @ ("cube" | "rollup" | "operator")) => write!(f, "\"{name}\"(")?,
            // These keywords need quotes as the name of a column, but not in a plain call.
            ([], name @ ("left" | "right" | "substring" | "overlay" | "current_schema")) if is_plain(self) => {
                write!(f, "{name}(")?;
            }
            _ => write!(f, "{}(", self.name)?,
        }
        write_if(f, self.star, "*")?;
        write_if(f, self.distinct, "DISTINCT ")?;
        if let Some(json) = &self.json {
            super::json::write_arguments(f, &self.arguments, json)?;
        } else if let Some((last, others)) = self.arguments.split_last() {
            others.iter().try_for_each(|argument| write!(f, "{argument}, "))?;
            write_if(f, self.variadic, "VARIADIC ")?;
            last.fmt(f)?;
        }
        write_list(f, if self.within_group { ") WITHIN GROUP (ORDER BY " } else { " ORDER BY " }, &self.order_by)?;
        write_optional(f, "", self.json.as_ref())?;
        f.write_str(")")?;
        if let Some(filter) = &self.filter {
            write!(f, " FILTER (WHERE {filter})")?;
        }
        write_optional(f, " OVER ", self.over.as_ref())
    }
}

impl Display for Argument {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) => write!(f, "{} => {}", Quoted(name), self.value),
            None => self.value.fmt(f),
        }
    }
}

impl Display for SortKey {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        self.expr.fmt(f)?;
        match &self.direction {
            SortDirection::Ascending => {}
            SortDirection::Descending => f.write_str(" DESC")?,
            SortDirection::Using(operator) => write!(f, " USING {}", OperatorName(operator))?,
        }
        write_nulls_order(f, self.nulls_first)
    }
}

pub(super) fn write_nulls_order(f: &mut Formatter<'_>, nulls_first: Option<bool>) -> fmt::Result {
    write_optional(f, " NULLS ", nulls_first.map(|first| if first { "FIRST" } else { "LAST" }))
}

impl Display for Over {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Over::Named(name) => name.fmt(f),
            Over::Window(window) => window.fmt(f),
        }
    }
}

impl Display for Window {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("(")?;
        match self.base.as_deref() {
            Some(name @ ("partition" | "range" | "rows" | "groups")) => write!(f, "\"{name}\"")?,
            Some(name) => Quoted(name).fmt(f)?,
            None => {}
        }
        let mut space = if self.base.is_some() { " " } else { "" };
        if !self.partition_by.is_empty() {
            write!(f, "{space}PARTITION BY {}", Commas(&self.partition_by))?;
            space = " ";
        }
        if !self.order_by.is_empty() {
            write!(f, "{space}ORDER BY {}", Commas(&self.order_by))?;
            space = " ";
        }
        write_optional(f, space, self.frame.as_ref())?;
        f.write_str(")")
    }
}

impl Display for Frame<Expr> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let unit = match self.unit {
            FrameUnit::Rows => "ROWS",
            FrameUnit::Range => "RANGE",
            FrameUnit::Groups => "GROUPS",
        };
        let exclusion = match self.exclusion {
            FrameExclusion::NoOthers => "",
            FrameExclusion::CurrentRow => " EXCLUDE CURRENT ROW",
            FrameExclusion::Group => " EXCLUDE GROUP",
            FrameExclusion::Ties => " EXCLUDE TIES",
        };
        write!(f, "{unit} BETWEEN {} AND {}{exclusion}", self.start, self.end)
    }
}

impl Display for FrameBound<Expr> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            FrameBound::UnboundedPreceding => f.write_str("UNBOUNDED PRECEDING"),
            FrameBound::Preceding(offset) => write!(f, "{} PRECEDING", frame_offset(offset)),
            FrameBound::CurrentRow => f.write_str("CURRENT ROW"),
            FrameBound::Following(offset) => write!(f, "{} FOLLOWING", frame_offset(offset)),
            FrameBound::UnboundedFollowing => f.write_str("UNBOUNDED FOLLOWING"),
        }
    }
}

fn frame_offset(offset: &Expr) -> impl Display {
    fmt::from_fn(move |f| match &offset.kind {
        ExprKind::Column(names) if names.len() == 1 && names[0] == "unbounded" => Operand(offset, true).fmt(f),
        // Nodes of earlier releases do not accept a cast here.
        ExprKind::Cast { operand, target }
            if matches!(operand.kind, ExprKind::Literal(Literal::String(_)))
                && target.modifiers.is_empty()
                && target.to_string() == "interval" =>
        {
            write!(f, "interval {operand}")
        }
        _ => offset.fmt(f),
    })
}
