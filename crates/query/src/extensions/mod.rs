//! DataFusion's functions that PostgreSQL lacks, such as `levenshtein`, `array_has` and `median`.
//!
//! Invariant: the binder asks for these functions only after PostgreSQL's resolution has failed. The row evaluator
//! calls them like any other function, so they are never sent to a site.

mod aggregate;
mod median;
mod range;
mod registry;
mod scalar;
mod sizes;
mod values;

use arrow::datatypes::{DataType, FieldRef};
use atoll_sql::algebra::Expr;
use atoll_sql::bind::{ExtensionCall, Extensions};
use atoll_sql::catalog::TypeId;
use atoll_sql::functions::Implementation;
use atoll_sql::types::Datum;
use datafusion_expr::type_coercion::functions::{UDFCoercionExt, fields_with_udf};
use registry::{AGGREGATES, SCALARS};

/// Offers DataFusion's functions to the binder.
pub struct DataFusionFunctions;

impl Extensions for DataFusionFunctions {
    fn resolve(&self, name: &str, arguments: &[Expr], is_in_from: bool) -> Option<ExtensionCall> {
        if is_in_from && name == "range" {
            return range::resolve(arguments);
        }
        if matches!(name, "min" | "max") && arguments.iter().any(|argument| argument.ty.id != TypeId::BYTEA) {
            return None;
        }
        let (function, code, parameters, result) = if let Some((function, udf)) = SCALARS.get(name) {
            let (parameters, fields) = signature(udf.as_ref(), arguments)?;
            let constants: Vec<_> = arguments.iter().map(values::text_constant).collect();
            let result = scalar::result_field(udf, &fields, constants.iter().map(Option::as_ref));
            (function, Implementation::Scalar(scalar::call), parameters, result.ok()?)
        } else {
            let (function, udf) = AGGREGATES.get(name)?;
            let (parameters, fields) = signature(udf.as_ref(), arguments)?;
            aggregate::has_constant_options(name, arguments).then_some(())?;
            (function, aggregate::IMPLEMENTATION, parameters, udf.return_field(&fields).ok()?)
        };
        Some(ExtensionCall { function, code, parameters, result: values::type_id(result.data_type())? })
    }
}

/// Returns the types in which the evaluator passes the arguments, and the fields that the function receives.
fn signature(udf: &impl UDFCoercionExt, arguments: &[Expr]) -> Option<(Vec<TypeId>, Vec<FieldRef>)> {
    let coerce = |types: Option<Vec<DataType>>| fields_with_udf(&values::fields(types?), udf).ok();
    let written = |argument: &Expr, untyped: &DataType| match (argument.ty.id, argument.as_constant()) {
        (TypeId::UNKNOWN, Some(Datum::Text(_))) => Some(DataType::Utf8),
        (TypeId::UNKNOWN, _) => Some(untyped.clone()),
        (ty, _) => values::arrow_type(ty),
    };
    // NULL and untyped parameters get the type that the function asks for, or else `text`.
    let wanted = [DataType::Null, DataType::Utf8]
        .iter()
        .find_map(|untyped| coerce(arguments.iter().map(|argument| written(argument, untyped)).collect()))?;
    let parameter = |(argument, field): (&Expr, &FieldRef)| match argument.ty.id {
        TypeId::UNKNOWN => values::type_id(field.data_type()),
        ty => Some(values::carrier(ty)),
    };
    let parameters: Vec<TypeId> = arguments.iter().zip(&wanted).map(parameter).collect::<Option<_>>()?;
    let fields = coerce(parameters.iter().copied().map(values::arrow_type).collect())?;
    Some((parameters, fields))
}
