//! `coalesce`, `greatest`, `least` over literals without a type, `nullif` by keys, and a function that hides what a column is.
//!
//! Invariant: beside values of another type a text becomes that type (it is a literal, or `unknown` has refused it before), never the
//! other way round. The functions themselves are DataFusion's, unless that would compute a volatile argument twice.

use datafusion::arrow::array::new_null_array;
use datafusion::arrow::compute::kernels::{cmp::eq, zip::zip};
use datafusion::arrow::compute::{is_null, nullif};
use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::Result;
use datafusion::logical_expr::expr_rewriter::unalias;
use datafusion::logical_expr::simplify::{ExprSimplifyResult, SimplifyContext};
use datafusion::logical_expr::{
    ColumnarValue, Expr, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};
use std::sync::{Arc, LazyLock};

/// One of DataFusion's functions with another coercion.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Choice {
    inner: Arc<ScalarUDF>,
    signature: Signature,
}

pub(super) fn functions() -> Vec<ScalarUDF> {
    use datafusion::functions::core::{coalesce, greatest, least};
    [coalesce(), greatest(), least()]
        .into_iter()
        .map(|inner| ScalarUDF::from(Choice { inner, signature: Signature::user_defined(Volatility::Immutable) }))
        .collect()
}

fn is_text(ty: &DataType) -> bool {
    matches!(ty, DataType::Utf8 | DataType::LargeUtf8 | DataType::Utf8View)
}

/// The place of a volatile argument that is followed by values alone, which do no harm when they are computed in vain.
fn volatile_before_values(args: &[Expr]) -> Option<usize> {
    let last =
        args.iter().rposition(|arg| !matches!(arg, Expr::Literal(..) | Expr::Column(_) | Expr::Placeholder(_)))?;
    (last + 1 < args.len() && args[last].is_volatile()).then_some(last)
}

impl ScalarUDFImpl for Choice {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        let others: Vec<DataType> = types.iter().filter(|t| !is_text(t) && !t.is_null()).cloned().collect();
        if others.is_empty() {
            return self.inner.coerce_types(types);
        }
        // Lists, dates and the like: DataFusion asks for a struct when there are several types.
        if others.iter().all(|t| *t == others[0]) {
            return Ok(vec![others[0].clone(); types.len()]);
        }
        let common = self.inner.coerce_types(&others)?;
        Ok(vec![common.first().cloned().unwrap_or(DataType::Null); types.len()])
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        self.inner.return_type(types)
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs<'_>) -> Result<FieldRef> {
        self.inner.return_field_from_args(args)
    }

    fn simplify(&self, mut args: Vec<Expr>, info: &SimplifyContext) -> Result<ExprSimplifyResult> {
        // DataFusion makes a CASE of `coalesce`, which computes an argument once to ask it and once to give it.
        match volatile_before_values(&args).filter(|_| self.name() == "coalesce") {
            Some(0) => return Ok(ExprSimplifyResult::Original(args)),
            Some(at) => {
                let rest = ScalarUDF::from(self.clone()).call(args.split_off(at));
                args.push(rest);
            }
            None => {}
        }
        self.inner.simplify(args, info)
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        if self.name() != "coalesce" {
            return self.inner.invoke_with_args(args);
        }
        let mut found = new_null_array(args.return_type(), args.number_rows);
        for arg in &args.args {
            let next = arg.cast_to(found.data_type(), None)?.into_array(args.number_rows)?;
            found = zip(&is_null(&found)?, &next, &found)?;
        }
        Ok(ColumnarValue::Array(found))
    }

    fn short_circuits(&self) -> bool {
        self.inner.short_circuits()
    }

    fn conditional_arguments<'a>(&self, args: &'a [Expr]) -> Option<(Vec<&'a Expr>, Vec<&'a Expr>)> {
        self.inner.conditional_arguments(args)
    }
}

/// `nullif` of values that are compared by what a function makes of them.
#[derive(Debug, PartialEq, Eq, Hash)]
struct KeyedNullIf {
    key: Arc<ScalarUDF>,
    signature: Signature,
}

impl ScalarUDFImpl for KeyedNullIf {
    fn name(&self) -> &str {
        "atoll_nullif"
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        Ok(types.first().cloned().unwrap_or(DataType::Null))
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let key = |at: usize| {
            let arg_fields = vec![args.arg_fields[at].clone()];
            let return_field = self
                .key
                .return_field_from_args(ReturnFieldArgs { arg_fields: &arg_fields, scalar_arguments: &[None] })?;
            let call =
                ScalarFunctionArgs { args: vec![args.args[at].clone()], arg_fields, return_field, ..args.clone() };
            self.key.invoke_with_args(call)?.into_array(args.number_rows)
        };
        let value = args.args[0].to_array(args.number_rows)?;
        Ok(ColumnarValue::Array(nullif(&value, &eq(&key(0)?, &key(1)?)?)?))
    }
}

/// `nullif` by the function `key`, which computes its arguments once.
pub(crate) fn keyed_nullif(key: &'static str, args: Vec<Expr>) -> Expr {
    let (key, signature) = (super::operators::function(key), Signature::any(2, Volatility::Immutable));
    ScalarUDF::from(KeyedNullIf { key, signature }).call(args)
}

/// A function that gives its argument: an expression over it has no key and no order that the planner could rely on.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Plain {
    signature: Signature,
}

impl ScalarUDFImpl for Plain {
    fn name(&self) -> &str {
        "atoll_plain"
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        Ok(types.first().cloned().unwrap_or(DataType::Null))
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs<'_>) -> Result<FieldRef> {
        Ok(args.arg_fields[0].clone())
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        Ok(args.args[0].clone())
    }
}

/// A column's value as an expression of its own.
pub(crate) fn plain(expr: Expr) -> Expr {
    static PLAIN: LazyLock<Arc<ScalarUDF>> =
        LazyLock::new(|| Arc::new(ScalarUDF::from(Plain { signature: Signature::any(1, Volatility::Immutable) })));
    PLAIN.call(vec![unalias(expr)])
}
