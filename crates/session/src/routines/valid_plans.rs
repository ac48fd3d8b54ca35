//! The plans of a running routine's expressions and conversions, which it uses without checking them again.
//!
//! Invariant: all plans belong to one catalog and to the frame's current settings. Only a step that may wait can change
//! either, so the frame checks them after such a step.

use crate::statement::routines::CachedPlan;
use atoll_model::{Catalog, Result};
use atoll_query::row::{AuthorizedPlan, RowPlan, RunContext, ScalarEvaluator};
use atoll_sql::types::{Datum, Type};
use std::sync::{Arc, OnceLock};

/// Maximum number of conversions. Further ones come from the session's cache each time.
const MAX_CONVERSIONS: usize = 32;

#[derive(Default)]
pub(super) struct ValidPlans {
    catalog: Option<Arc<Catalog>>,
    evaluator: OnceLock<ScalarEvaluator>,
    /// The plan of each expression that has been reached, by its number in the program.
    expressions: Vec<Option<Arc<CachedPlan>>>,
    conversions: Vec<Conversion>,
}

struct Conversion {
    source: Type,
    target: Type,
    plan: Arc<RowPlan>,
}

impl ValidPlans {
    /// Forgets the plans unless they belong to this catalog.
    pub fn keep_for(&mut self, catalog: Arc<Catalog>) {
        if !self.catalog.as_ref().is_some_and(|own| Arc::ptr_eq(own, &catalog)) {
            *self = ValidPlans { catalog: Some(catalog), ..ValidPlans::default() };
        }
    }

    pub fn expression(&self, id: usize) -> Option<&CachedPlan> {
        self.expressions.get(id)?.as_deref()
    }

    pub fn add_expression(&mut self, id: usize, cached: Arc<CachedPlan>) {
        if id >= self.expressions.len() {
            self.expressions.resize(id + 1, None);
        }
        self.expressions[id] = Some(cached);
    }

    pub fn conversion(&self, source: &Type, target: &Type) -> Option<&Arc<RowPlan>> {
        self.conversions.iter().find(|own| own.source == *source && own.target == *target).map(|own| &own.plan)
    }

    pub fn add_conversion(&mut self, source: &Type, target: &Type, plan: &Arc<RowPlan>) {
        if self.conversions.len() < MAX_CONVERSIONS && self.conversion(source, target).is_none() {
            self.conversions.push(Conversion { source: source.clone(), target: target.clone(), plan: plan.clone() });
        }
    }

    /// Returns the value of one of the plans, or `None` if it is more than one expression that does not wait.
    pub fn evaluate<'v>(
        &self,
        plan: AuthorizedPlan<'_>,
        run: &RunContext,
        parameter: &dyn Fn(usize) -> &'v Datum,
    ) -> Option<Result<Datum>> {
        self.evaluator(&plan, run).evaluate(plan, parameter)
    }

    /// Returns the evaluator of all the plans, given any of them.
    pub fn evaluator(&self, plan: &RowPlan, run: &RunContext) -> &ScalarEvaluator {
        self.evaluator.get_or_init(|| ScalarEvaluator::new(plan, run))
    }
}
