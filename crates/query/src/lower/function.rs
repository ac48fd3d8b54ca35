//! A DataFusion function that evaluates an expression of the algebra.
//!
//! Invariant: the optimizer knows only whether the function is volatile. It cannot reorder or rewrite what is inside.

use super::arithmetic;
use super::batch::Batch;
use super::codec::{Codec, Form, Output};
use super::value::Value;
use crate::explain::{Printer, abbreviated};
use crate::read::{external, numeric};
use arrow::array::ArrayRef;
use arrow::datatypes::DataType;
use atoll_model::SqlType;
use atoll_sql::algebra::{self, ColumnId, ExprKind};
use atoll_sql::catalog::TypeId;
use atoll_sql::functions::Environment;
use datafusion_common::Result;
use datafusion_expr::{
    ColumnarValue, Expr, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, TypeSignature, Volatility, lit,
};
use std::cell::RefCell;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// The number of earlier functions among which an equal one is looked for.
const MAX_COMPARED: usize = 32;

pub(super) type SharedEnvironment = Arc<dyn Environment + Send>;

/// Creates the functions of one query.
pub(super) struct Functions {
    pub environment: SharedEnvironment,
    /// True if a `numeric` may take the decimal form although rare values do not fit it. That pays in a query with an
    /// aggregate, which reads its input before it returns a row and can then start again on the row evaluator.
    pub risks_overflow: bool,
    created: RefCell<Vec<ScalarUDF>>,
}

impl Functions {
    pub fn new(environment: SharedEnvironment, risks_overflow: bool) -> Self {
        Functions { environment, risks_overflow, created: RefCell::default() }
    }

    /// Returns a call that evaluates `expr`, whose column `n` is `inputs[n]`.
    pub fn call(&self, expr: algebra::Expr, inputs: &[&Value], output: Output) -> Expr {
        let name = match (&output, &expr.kind) {
            (Output::Key, _) => "comparison_key",
            (_, ExprKind::Call(call)) => call.function.name,
            _ => "expression",
        };
        let codecs: Vec<Codec> = inputs.iter().map(|input| input.codec.clone()).collect();
        let mut created = self.created.borrow_mut();
        // The optimizer takes functions with the same name for the same function, and computes equal calls only once.
        let is_equal = |own: &RowFunction| own.expr == expr && own.inputs == codecs && own.output == output;
        let mut recent = created.iter().rev().take(if expr.is_volatile() { 0 } else { MAX_COMPARED });
        let equal = recent.find(|own| own.inner().downcast_ref::<RowFunction>().is_some_and(is_equal)).cloned();
        let function = equal.unwrap_or_else(|| {
            let name = format!("{name}#{}", created.len() + 1);
            ScalarUDF::from(RowFunction::new(name, expr, codecs, output, self.environment.clone()))
        });
        created.push(function.clone());
        function.call(inputs.iter().flat_map(|input| input.exprs()).cloned().collect())
    }
}

pub(super) struct RowFunction {
    pub name: String,
    signature: Signature,
    pub expr: algebra::Expr,
    pub inputs: Vec<Codec>,
    pub output: Output,
    pub environment: SharedEnvironment,
}

impl RowFunction {
    pub fn new(
        name: String,
        expr: algebra::Expr,
        inputs: Vec<Codec>,
        output: Output,
        environment: SharedEnvironment,
    ) -> Self {
        let volatility = if expr.is_volatile() { Volatility::Volatile } else { Volatility::Immutable };
        let signature = Signature::one_of(vec![TypeSignature::Nullary, TypeSignature::VariadicAny], volatility);
        RowFunction { name, signature, expr, inputs, output, environment }
    }

    /// Writes the expression as SQL, given the text of each argument of the call.
    pub fn describe(&self, arguments: &[String]) -> String {
        let mut columns = Vec::new();
        let mut next = 0_usize;
        for codec in &self.inputs {
            // Nested calls that each repeat their argument would otherwise have a text of exponential size.
            columns.push(abbreviated(arguments.get(next).cloned().unwrap_or_default()));
            next += codec.array_count();
        }
        let column = |id: ColumnId| columns.get(id.index()).cloned().unwrap_or_default();
        let subquery = |_: &algebra::Subquery| String::new();
        let settings = self.environment.settings();
        Printer { parameters: &[], settings, column: &column, subquery: &subquery }.print(&self.expr)
    }

    fn evaluate(&self, arrays: &[ArrayRef], rows: usize) -> atoll_model::Result<ArrayRef> {
        let batch = Batch { codecs: &self.inputs, arrays, rows, environment: &*self.environment };
        if self.signature.volatility == Volatility::Volatile {
            return batch.evaluate_each(&self.expr, &self.output);
        }
        arithmetic::evaluate(batch, &self.expr, &self.output)
            .map_or_else(|| batch.evaluate(&self.expr, &self.output), Ok)
    }
}

impl ScalarUDFImpl for RowFunction {
    fn name(&self) -> &str {
        &self.name
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(match &self.output {
            Output::Value(codec) => codec.form.arrow(),
            Output::Key => DataType::Binary,
        })
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let arrays = args.args.iter().map(|value| value.to_array(args.number_rows)).collect::<Result<Vec<_>>>()?;
        let results = super::jsonb::evaluate(&self.expr, &self.inputs, &self.output, &arrays, &*self.environment)
            .unwrap_or_else(|| self.evaluate(&arrays, args.number_rows));
        results.map(ColumnarValue::Array).map_err(external)
    }
}

impl PartialEq for RowFunction {
    fn eq(&self, other: &Self) -> bool {
        // Names are unique only within a query, and cached partial aggregates are found by their plans.
        self.name == other.name && self.expr == other.expr && self.inputs == other.inputs && self.output == other.output
    }
}

impl Eq for RowFunction {}

impl Hash for RowFunction {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.name.hash(state);
    }
}

impl fmt::Debug for RowFunction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

impl Value {
    /// Returns an expression that Arrow compares as SQL compares this value.
    pub fn key(&self, functions: &Functions) -> Expr {
        match self.form() {
            // The sum turns -0 into 0.
            Form::Stored(SqlType::Float4) => self.expr.clone() + lit(0_f32),
            Form::Stored(SqlType::Float8) => self.expr.clone() + lit(0_f64),
            form if *form == Form::EXACT_NUMERIC => self.binary_key(functions),
            form if form.is_ordered() => self.expr.clone(),
            _ => self.binary_key(functions),
        }
    }

    /// Returns a comparison key that is the same for all forms of the type.
    pub fn binary_key(&self, functions: &Functions) -> Expr {
        if self.codec.ty == TypeId::NUMERIC {
            numeric::key(self.exact_numeric(functions))
        } else {
            self.convert(Output::Key, functions)
        }
    }

    /// Returns a `numeric` in [`Form::EXACT_NUMERIC`].
    pub fn exact_numeric(&self, functions: &Functions) -> Expr {
        let codec = Codec { ty: TypeId::NUMERIC, form: Form::EXACT_NUMERIC };
        if self.codec == codec { self.expr.clone() } else { self.convert(Output::Value(codec), functions) }
    }

    pub fn convert(&self, output: Output, functions: &Functions) -> Expr {
        functions.call(algebra::Expr::column(ColumnId(0), self.codec.ty), &[self], output)
    }
}
