//! The cached form of a query: its optimized plan with unbound parameters.
//!
//! Invariant: a cached query is valid for one catalog, identified by pointer.

use super::describe;
use crate::dml::params;
use crate::pg::zones;
use crate::read;
use atoll_model::{Catalog, Result, SqlType, Value, Zone};

use datafusion::arrow::datatypes::FieldRef;
use datafusion::common::ScalarValue;

use datafusion::logical_expr::LogicalPlan;
use std::sync::Arc;

/// An optimized query.
pub(super) struct OptimizedQuery {
    pub(super) catalog: Arc<Catalog>,
    pub(super) plan: LogicalPlan,
    /// The field that the plan expects for each parameter, by position.
    parameters: Vec<Option<FieldRef>>,
}

impl OptimizedQuery {
    /// Wraps an optimized plan that has `parameters` parameters.
    ///
    /// # Errors
    /// Fails if a parameter is used with two different types.
    pub(super) fn new(catalog: Arc<Catalog>, plan: LogicalPlan, parameters: usize) -> Result<Arc<OptimizedQuery>> {
        let mut fields = plan.get_parameter_fields().map_err(read::map_error)?;
        let parameters = (1..=parameters).map(|number| fields.remove(&format!("${number}")).flatten()).collect();
        Ok(Arc::new(OptimizedQuery { catalog, plan, parameters }))
    }

    /// Converts parameter values to the types that the plan expects. Returns `None` if one is missing or would be
    /// rounded, which could change a comparison.
    pub(super) fn arguments(
        &self,
        values: &[Value],
        types: &[SqlType],
        zone: &Zone,
    ) -> Result<Option<Vec<ScalarValue>>> {
        if values.len() < self.parameters.len() || params::exceed_scale(types, values) {
            return Ok(None);
        }
        let typed_values = values.iter().zip(types).zip(&self.parameters);
        typed_values.map(|((value, ty), expected)| argument(value, ty, expected.as_ref(), zone)).collect()
    }

    /// Returns the plan with the arguments substituted.
    pub(super) fn with_arguments(&self, arguments: Vec<ScalarValue>) -> Result<LogicalPlan> {
        if arguments.is_empty() {
            return Ok(self.plan.clone());
        }
        self.plan.clone().with_param_values(arguments).and_then(describe::literal_limits).map_err(read::map_error)
    }
}

fn argument(value: &Value, ty: &SqlType, expected: Option<&FieldRef>, zone: &Zone) -> Result<Option<ScalarValue>> {
    let scalar = match value {
        Value::Numeric(unscaled, scale) => ScalarValue::Decimal128(Some(*unscaled), 38, *scale),
        _ => crate::rows::to_scalar(ty, value)?,
    };
    let Some(expected) = expected.map(|field| field.data_type()).filter(|expected| scalar.data_type() != **expected)
    else {
        return Ok(Some(scalar));
    };
    // Arrow converts to and from `timestamptz` in UTC. A plan with literals uses the session's zone.
    if !zone.is_utc()
        && SqlType::of_arrow(expected).is_some_and(|to| zones::is_zone_dependent(&to) != zones::is_zone_dependent(ty))
    {
        return Ok(None);
    }
    let Ok(cast) = scalar.cast_to(expected) else { return Ok(None) };
    let is_lossless = cast.cast_to(&scalar.data_type()).is_ok_and(|back| back == scalar);
    Ok(is_lossless.then_some(cast))
}
