//! Makes the optimizer of DataFusion, which does not yield to the async runtime, check for interrupts.

use super::error::external;
use crate::interrupt::Interrupt;
use datafusion_common::Result;
use datafusion_common::tree_node::Transformed;
use datafusion_expr::LogicalPlan;
use datafusion_optimizer::optimizer::ApplyOrder;
use datafusion_optimizer::{OptimizerConfig, OptimizerRule};
use std::fmt;
use std::sync::Arc;

type Rule = Arc<dyn OptimizerRule + Send + Sync>;

/// Makes optimizer rules check the interrupt before each step.
pub(super) fn interruptible_rules(rules: Vec<Rule>, interrupt: &Interrupt) -> Vec<Rule> {
    rules.into_iter().map(|rule| Arc::new(InterruptibleRule(rule, interrupt.clone())) as Rule).collect()
}

struct InterruptibleRule(Rule, Interrupt);

impl fmt::Debug for InterruptibleRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

impl OptimizerRule for InterruptibleRule {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        self.0.apply_order()
    }

    fn rewrite(&self, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
        self.1.check().map_err(external)?;
        self.0.rewrite(plan, config)
    }
}
