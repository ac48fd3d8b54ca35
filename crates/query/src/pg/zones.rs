//! The session time zone in query plans.
//!
//! Invariant: functions and casts read the zone from DataFusion's options at run time. Constant folding uses the zone
//! too, so an optimized plan is valid for only one zone, and the zone is part of the plan cache key. The same applies
//! to the date style, which is stored in the `Zone` value. A timestamp literal without an offset is in the session
//! zone, except in a stored definition (such as a view, default or CHECK constraint), where it is in UTC for every
//! session.

use super::unknown::{UnknownLiterals, literal};
use crate::{expressions, rows};
use atoll_model::text::DateStyle;
use atoll_model::{Error, Result, SqlType, Zone, text};
use datafusion::common::DataFusionError;
use datafusion::common::tree_node::{Transformed, TransformedResult, TreeNode, TreeNodeRecursion};
use datafusion::config::ConfigOptions;
use datafusion::logical_expr::{Expr, LogicalPlan};
use datafusion::optimizer::AnalyzerRule;

/// Passes the zone to functions as a DataFusion configuration extension.
#[derive(Clone, Debug, Default)]
pub(crate) struct SessionZone(pub(crate) Zone);

crate::config_extension::impl_config_extension!(SessionZone, "atoll_zone");

static UTC: Zone = Zone::UTC;

/// Returns the zone stored in `options`, or UTC.
pub(crate) fn of(options: &ConfigOptions) -> &Zone {
    options.extensions.get::<SessionZone>().map_or(&UTC, |zone| &zone.0)
}

/// Returns true if the text format of the type depends on the time zone.
pub(crate) fn is_zone_dependent(ty: &SqlType) -> bool {
    match ty {
        SqlType::TimestampTz(_) => true,
        SqlType::Array(item) => is_zone_dependent(item),
        _ => false,
    }
}

/// Returns true if parsing the text as this type depends on the session's time zone or date order.
pub(crate) fn is_session_dependent(ty: &SqlType, input: &str) -> bool {
    match ty {
        SqlType::Array(item) => has_date(item),
        SqlType::TimestampTz(_) => text::depends_on_time_zone(input) || text::depends_on_date_order(input),
        ty => has_date(ty) && text::depends_on_date_order(input),
    }
}

fn has_date(ty: &SqlType) -> bool {
    matches!(ty, SqlType::Date | SqlType::Timestamp(_) | SqlType::TimestampTz(_))
}

/// Resolves the literals in the plan of a stored definition, interpreting them in UTC.
pub(crate) fn resolve_stored_literals(plan: LogicalPlan) -> Result<LogicalPlan, DataFusionError> {
    let plan = UnknownLiterals.analyze(plan, &ConfigOptions::default())?;
    let read = |expr: Expr| match cast_literal(&expr) {
        Some((ty, text)) => {
            let value = text::parse(&ty, text).and_then(|value| rows::to_scalar(&ty, &value));
            let value = value.map_err(|e| DataFusionError::External(Box::new(e)))?;
            Ok(Transformed::yes(Expr::Literal(value, None)))
        }
        None => Ok(Transformed::no(expr)),
    };
    plan.transform_up_with_subqueries(|node| expressions::map(node, |expr| expr.transform_up(read))).data()
}

/// Matches a cast of a text literal whose value depends on the session.
fn cast_literal(expr: &Expr) -> Option<(SqlType, &str)> {
    let Expr::Cast(cast) = expr else { return None };
    let (ty, text) = (SqlType::of_field(&cast.field)?, literal(&cast.expr)?);
    is_session_dependent(&ty, text).then_some((ty, text))
}

/// Rejects a definition whose date or timestamp literals would change meaning when it is used. Outside UTC, a timestamp
/// needs an explicit offset. If the date order is not MDY, a date must start with the year.
///
/// # Errors
/// `NotSupported`.
pub(crate) fn check_definition(expr: &Expr, zone: &Zone) -> Result<()> {
    let mut ambiguous_literal = None;
    if *zone != Zone::UTC {
        let differs_from_utc = |ty: &SqlType, input: &str| {
            (!zone.is_utc() && is_zone_dependent(ty) && text::depends_on_time_zone(input))
                || text::parse_in(ty, input, zone).ok() != text::parse(ty, input).ok()
        };
        let _ = expr.apply(|e| {
            ambiguous_literal =
                cast_literal(e).filter(|(ty, text)| differs_from_utc(ty, text)).map(|(ty, text)| (ty, text.to_owned()));
            Ok(if ambiguous_literal.is_some() { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue })
        });
    }
    let Some((ty, input)) = ambiguous_literal else { return Ok(()) };
    let unambiguous =
        text::to_text_in(&ty, &text::parse_in(&ty, &input, zone)?, &zone.clone().with_dates(DateStyle::default()));
    let problem = if is_zone_dependent(&ty) && text::depends_on_time_zone(&input) {
        "without a UTC offset"
    } else {
        "with the year last"
    };
    Err(Error::unsupported(format!("cannot use \"{input}\" {problem} in a stored definition"))
        .hint(format!("Use '{unambiguous}' instead.")))
}

/// Applies [`check_definition`] to every expression of a plan.
///
/// # Errors
/// `NotSupported`.
pub(crate) fn check_definitions(plan: &LogicalPlan, zone: &Zone) -> Result<()> {
    let external = |e: Error| DataFusionError::External(Box::new(e));
    let plan = UnknownLiterals.analyze(plan.clone(), &ConfigOptions::default()).map_err(crate::read::map_error)?;
    plan.apply_with_subqueries(|node| {
        node.apply_expressions(|expr| {
            check_definition(expr, zone).map_err(external)?;
            Ok(TreeNodeRecursion::Continue)
        })
    })
    .map(|_| ())
    .map_err(crate::read::map_error)
}
