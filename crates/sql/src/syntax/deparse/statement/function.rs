//! Functions, procedures and triggers.
//!
//! Invariant: a parameter's mode precedes its name, and a body follows all options.

use super::phrases::{Spaced, when, write_parenthesized, write_string};
use super::table::write_attributes;
use crate::syntax::deparse::{Commas, Names, Quoted, quote_literal, separated, write_if, write_optional};
use crate::syntax::tree::{
    BodyStatement, CreateCast, CreateFunction, CreateTrigger, FunctionBody, FunctionOption, FunctionParameter,
    FunctionResult, FunctionSignature, ParameterType, Phrase, TriggerEvent,
};
use std::fmt::{self, Display, Formatter};

impl Display for CreateFunction {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let kind = if self.procedure { "PROCEDURE" } else { "FUNCTION" };
        write!(f, "CREATE{} {kind} {}({})", when(self.or_replace, " OR REPLACE"), self.name, Commas(&self.parameters))?;
        write_optional(f, " RETURNS ", self.returns.as_ref())?;
        Spaced(&self.options).fmt(f)?;
        write_optional(f, " ", self.body.as_ref())
    }
}

impl Display for CreateCast {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "CREATE CAST ({} AS {}) {}", self.types[0], self.types[1], self.method.keywords())?;
        write_optional(f, " ", self.function.as_ref())?;
        write_optional(f, " ", self.context.map(Phrase::keywords).as_ref())
    }
}

impl Display for FunctionSignature {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match &self.parameters {
            Some(parameters) => write!(f, "{}({})", self.name, Commas(parameters)),
            None => self.name.fmt(f),
        }
    }
}

impl Display for FunctionParameter {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if let Some(mode) = self.mode {
            write!(f, "{} ", mode.keywords())?;
        }
        if let Some(name) = &self.name {
            write!(f, "{} ", Quoted(name))?;
        }
        self.ty.fmt(f)?;
        write_optional(f, " DEFAULT ", self.default.as_ref())
    }
}

impl Display for ParameterType {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            ParameterType::Type(ty) => ty.fmt(f),
            ParameterType::Column { column, set_of } => write!(f, "{}{column}%TYPE", when(*set_of, "SETOF ")),
        }
    }
}

impl Display for FunctionResult {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            FunctionResult::Type(ty) => ty.fmt(f),
            FunctionResult::Table(columns) => {
                f.write_str("TABLE (")?;
                separated(f, columns, ", ", |f, (name, ty)| write!(f, "{} {ty}", Quoted(name)))?;
                f.write_str(")")
            }
        }
    }
}

impl Display for FunctionOption {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            FunctionOption::As(definition, symbol) => {
                write!(f, "AS {}", quote_literal(definition))?;
                write_string(f, ", ", symbol)
            }
            FunctionOption::Language(name) => write!(f, "LANGUAGE {}", quote_literal(name)),
            FunctionOption::Transform(types) => {
                f.write_str("TRANSFORM ")?;
                separated(f, types, ", ", |f, ty| write!(f, "FOR TYPE {ty}"))
            }
            FunctionOption::Window => f.write_str("WINDOW"),
            FunctionOption::Volatility(volatility) => f.write_str(volatility.keywords()),
            FunctionOption::Strict(strict) => f.write_str(if *strict { "STRICT" } else { "CALLED ON NULL INPUT" }),
            FunctionOption::SecurityDefiner(true) => f.write_str("SECURITY DEFINER"),
            FunctionOption::SecurityDefiner(false) => f.write_str("SECURITY INVOKER"),
            FunctionOption::Leakproof(leakproof) => write!(f, "{}LEAKPROOF", when(!leakproof, "NOT ")),
            FunctionOption::Cost(cost) => write!(f, "COST {cost}"),
            FunctionOption::Rows(rows) => write!(f, "ROWS {rows}"),
            FunctionOption::Support(name) => write!(f, "SUPPORT {name}"),
            FunctionOption::Parallel(mode) => write!(f, "PARALLEL {}", Quoted(mode)),
            FunctionOption::Setting(change) => change.fmt(f),
        }
    }
}

impl Display for FunctionBody {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            FunctionBody::Return(value) => write!(f, "RETURN {value}"),
            FunctionBody::Atomic(statements) => {
                f.write_str("BEGIN ATOMIC")?;
                statements.iter().try_for_each(|statement| match statement {
                    BodyStatement::Return(value) => write!(f, " RETURN {value};"),
                    BodyStatement::Dml(dml) => write!(f, " {dml};"),
                })?;
                f.write_str(" END")
            }
        }
    }
}

impl Display for CreateTrigger {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "CREATE{}{}", when(self.or_replace, " OR REPLACE"), when(self.constraint.is_some(), " CONSTRAINT"))?;
        write!(f, " TRIGGER {} {} ", Quoted(&self.name), self.timing.keywords())?;
        separated(f, &self.events, " OR ", |f, event| match event {
            TriggerEvent::Update if !self.columns.is_empty() => write!(f, "UPDATE OF {}", Names(&self.columns)),
            _ => f.write_str(event.keywords()),
        })?;
        write!(f, " ON {}", self.table)?;
        write_optional(f, " FROM ", self.referenced_table.as_ref())?;
        write_attributes(f, self.constraint.unwrap_or_default())?;
        write_if(f, !self.transitions.is_empty(), " REFERENCING")?;
        self.transitions.iter().try_for_each(|(kind, name)| write!(f, " {} AS {}", kind.keywords(), Quoted(name)))?;
        f.write_str(if self.for_each_row { " FOR EACH ROW" } else { " FOR EACH STATEMENT" })?;
        write_parenthesized(f, " WHEN ", self.condition.as_slice())?;
        write!(f, " EXECUTE FUNCTION {}(", self.function)?;
        separated(f, &self.arguments, ", ", |f, argument| f.write_str(&quote_literal(argument)))?;
        f.write_str(")")
    }
}
