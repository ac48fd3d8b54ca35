//! An expression that is prepared for many rows: its nested calls and casts become a list of steps.
//!
//! Each step writes its result to the slot from which its caller reads that argument. Constants stay in their slots,
//! and the [kernel](crate::functions::kernel) of a call interprets them once.
//!
//! Invariant: the steps run in the order in which [`scalar`] evaluates, so results and the first error are the same.
//! An operation that may skip an operand, such as CASE, is a single step that [`scalar`] computes.

use super::machine::Machine;
use super::scalar;
use crate::algebra::{ColumnId, Conversion, Expr, ExprKind, FunctionCall};
use crate::functions::kernel::Kernel;
use crate::functions::{Environment, prepare_kernel};
use crate::stack;
use crate::types::Datum;
use atoll_model::Result;
use std::mem;
use std::ops::Range;

/// The slot of the whole expression.
const RESULT: usize = 0;

pub(super) struct Program<'a> {
    steps: Vec<Step<'a>>,
    slots: Vec<Datum>,
    /// For each column, the slot of its only use. A column without one is read from the machine.
    inputs: Vec<Option<usize>>,
}

struct Step<'a> {
    expr: &'a Expr,
    operation: Operation<'a>,
    /// The slot of the result.
    target: usize,
}

/// What a step does. The numbers are the slots of its operands.
enum Operation<'a> {
    Evaluate,
    Convert(Conversion, usize),
    Kernel(Kernel<'a>, usize),
    /// A call with all its arguments, and those of them that are not constant.
    Call(&'a FunctionCall, Range<usize>, Vec<usize>),
}

impl<'a> Program<'a> {
    pub fn new(expr: &'a Expr, columns: usize, environment: &'a dyn Environment) -> Self {
        let mut uses = vec![0_usize; columns];
        expr.for_each_column(&mut |column| uses[column.index()] += 1);
        let mut program = Program { steps: Vec::new(), slots: vec![Datum::Null], inputs: vec![None; columns] };
        program.add(expr, RESULT, &uses, environment);
        program
    }

    /// Adds the steps that compute `expr` into the slot `target`. `uses` counts the references to each column.
    fn add(&mut self, expr: &'a Expr, target: usize, uses: &[usize], environment: &'a dyn Environment) {
        let first = self.slots.len();
        let operation = match &expr.kind {
            ExprKind::Column(column) if uses[column.index()] == 1 => {
                self.inputs[column.index()] = Some(target);
                return;
            }
            ExprKind::Convert(conversion, operand) if *conversion != Conversion::NullOnError => {
                self.slots.push(Datum::Null);
                stack::grow(|| self.add(operand, first, uses, environment));
                Operation::Convert(*conversion, first)
            }
            ExprKind::Call(call) => {
                let constants: Vec<Option<&'a Datum>> = call.arguments.iter().map(Expr::as_constant).collect();
                self.slots.extend(constants.iter().map(|constant| constant.cloned().unwrap_or_default()));
                let mut varying = Vec::new();
                for (slot, argument) in (first..).zip(&call.arguments) {
                    if argument.as_constant().is_none() {
                        stack::grow(|| self.add(argument, slot, uses, environment));
                        varying.push(slot);
                    }
                }
                let is_built_in = call.code.is_some() && call.routine.is_none();
                match prepare_kernel(call.function.implementation, &constants, environment) {
                    Some(kernel) if is_built_in => Operation::Kernel(kernel, varying[0]),
                    _ => Operation::Call(call, first..first + constants.len(), varying),
                }
            }
            _ => Operation::Evaluate,
        };
        self.steps.push(Step { expr, operation, target });
    }

    /// Provides a column's value for the next run.
    pub fn set(&mut self, m: &mut Machine<'_>, column: ColumnId, value: Datum) -> Result<()> {
        m.count_value(&value)?;
        match self.inputs[column.index()] {
            Some(slot) => self.slots[slot] = value,
            None => m.set(column, value),
        }
        Ok(())
    }

    /// Evaluates the expression. Each step releases its operands, which may be large.
    pub fn run(&mut self, m: &mut Machine<'_>) -> Result<Datum> {
        let slots = &mut self.slots;
        for Step { expr, operation, target } in &mut self.steps {
            let value = match operation {
                Operation::Evaluate => scalar::evaluate(m, expr)?,
                Operation::Convert(conversion, slot) => {
                    scalar::convert(m, *conversion, mem::take(&mut slots[*slot]), &expr.ty)?
                }
                Operation::Kernel(kernel, slot) => match mem::take(&mut slots[*slot]) {
                    Datum::Null => Datum::Null,
                    argument => kernel(&argument)?,
                },
                Operation::Call(call, arguments, varying) => {
                    let value = scalar::invoke(m, call, &slots[arguments.clone()], &expr.ty)?;
                    for slot in varying.iter() {
                        slots[*slot] = Datum::Null;
                    }
                    value
                }
            };
            m.count_value(&value)?;
            slots[*target] = value;
        }
        Ok(mem::take(&mut slots[RESULT]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::{self, TypeId};
    use crate::eval::evaluate_rows;
    use crate::functions::testing::Session;
    use crate::syntax::tree::Position;
    use crate::types::{Settings, TimestampTz};

    fn call(key: &str, arguments: Vec<Expr>, ty: TypeId) -> Expr {
        let function = catalog::functions().iter().find(|function| function.implementation == key);
        let call = FunctionCall::new(function.expect("a built-in function"), arguments);
        Expr::new(ExprKind::Call(call), ty, Position::default())
    }

    fn text(text: &str) -> Expr {
        Expr::constant(text, TypeId::TEXT)
    }

    fn column(ty: TypeId) -> Expr {
        Expr::column(ColumnId(0), ty)
    }

    /// Checks that all rows together have the results, or the first error, of single rows, which use no program.
    fn check(expr: &Expr, values: &[Datum]) {
        let session = Session::default();
        let evaluate = |values: &[Datum]| {
            evaluate_rows(expr, vec![values.to_vec()], values.len(), &session).map_err(|error| error.to_string())
        };
        let single = values.chunks(1).map(evaluate).collect::<Result<Vec<_>, String>>();
        assert_eq!(evaluate(values), single.map(|rows| rows.concat()), "{expr:?}");
    }

    #[test]
    fn kernels_agree_with_their_functions() -> Result<()> {
        let mut values = vec![Datum::Null];
        for instant in ["infinity", "2021-10-31 00:30:01.5+00", "2021-10-31 01:30+00", "0044-03-15 12:00+00 BC"] {
            values.push(TimestampTz::parse(instant, &Settings::default())?.into());
        }
        let instant = || column(TypeId::TIMESTAMPTZ);
        // Some functions accept an invalid unit or zone for NULL and infinity.
        for values in [&values[..2], &values[..]] {
            for unit in ["EPOCH", "second", "hour", "week", "year", "timezone", "now", "invalid"] {
                check(&call("extract_timestamptz", vec![text(unit), instant()], TypeId::NUMERIC), values);
                check(&call("timestamptz_part", vec![text(unit), instant()], TypeId::FLOAT8), values);
                check(&call("timestamptz_trunc", vec![text(unit), instant()], TypeId::TIMESTAMPTZ), values);
                for zone in ["Europe/Berlin", "PST", "invalid"] {
                    let arguments = vec![text(unit), instant(), text(zone)];
                    check(&call("timestamptz_trunc_zone", arguments, TypeId::TIMESTAMPTZ), values);
                    let local = || call("timestamptz_zone", vec![text(zone), instant()], TypeId::TIMESTAMP);
                    check(&call("timestamp_zone", vec![text("Asia/Tokyo"), local()], TypeId::TIMESTAMPTZ), values);
                    check(&call("timestamp_trunc", vec![text(unit), local()], TypeId::TIMESTAMP), values);
                    check(&call("extract_timestamp", vec![text(unit), local()], TypeId::NUMERIC), values);
                    check(&call("timestamp_to_char", vec![local(), text("HH24 TZ")], TypeId::TEXT), values);
                }
            }
            for format in ["", "FMDay, DDth \"of\" Mon YYYY BC HH24:MI:SS.MS TZ"] {
                check(&call("timestamptz_to_char", vec![instant(), text(format)], TypeId::TEXT), values);
            }
        }
        let values = [Datum::from("Été"), Datum::Null, Datum::from("éA"), Datum::from("ABC"), Datum::from("")];
        for pattern in ["%a%", "É%", "a_C", "a\\"] {
            for key in ["texticlike", "texticnlike"] {
                check(&call(key, vec![column(TypeId::TEXT), text(pattern)], TypeId::BOOL), &values);
            }
        }
        Ok(())
    }

    #[test]
    fn the_first_failing_row_decides_the_error() {
        let number = || {
            let kind = ExprKind::Convert(Conversion::ViaText, Box::new(column(TypeId::TEXT)));
            Expr::new(kind, TypeId::INT4, Position::default())
        };
        let once = call("int4div", vec![Expr::constant(6, TypeId::INT4), number()], TypeId::INT4);
        let twice = call("int4div", vec![number(), number()], TypeId::INT4);
        let skipped = Expr::new(ExprKind::Coalesce(vec![number(), once.clone()]), TypeId::INT4, Position::default());
        for expr in [once, twice, skipped, column(TypeId::TEXT), text("a")] {
            for values in [["1", "2", "3"], ["1", "0", "x"], ["1", "x", "0"]] {
                check(&expr, &values.map(Datum::from));
            }
        }
    }
}
