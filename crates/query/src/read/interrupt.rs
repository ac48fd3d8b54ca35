//! Interrupts work that does not yield to the async runtime: planning, and nested-loop joins, which compare all pairs
//! of rows in one poll.
//!
//! Invariant: every operator checks for cancellation at least once per batch, so a cancel request or
//! `statement_timeout` ends the statement promptly.

use super::error::external;
use atoll_model::{Error, ErrorKind};
use atoll_ports::session::Canceller;
use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::{DataType, FieldRef, Schema};
use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TransformedResult, TreeNode};
use datafusion::logical_expr::{ColumnarValue, LogicalPlan};
use datafusion::optimizer::optimizer::ApplyOrder;
use datafusion::optimizer::{OptimizerConfig, OptimizerRule};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::coop::CooperativeExec;
use datafusion::physical_plan::joins::utils::JoinFilter;
use datafusion::physical_plan::joins::{CrossJoinExec, NestedLoopJoinExec};
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The cancellation signal and deadline of a running statement.
#[derive(Clone)]
pub struct Interrupt {
    canceller: Arc<Canceller>,
    /// The time at which `statement_timeout` expires.
    deadline: Option<Instant>,
}

impl Interrupt {
    /// Creates an interrupt whose timeout starts now. Zero disables the timeout.
    pub fn new(canceller: Arc<Canceller>, timeout: Duration) -> Self {
        Interrupt { canceller, deadline: (!timeout.is_zero()).then(|| Instant::now() + timeout) }
    }

    /// Fails if the statement was cancelled or has timed out.
    pub fn check(&self) -> atoll_model::Result<()> {
        let message = if self.canceller.is_cancelled() {
            "canceling statement due to user request"
        } else if self.deadline.is_some_and(|d| Instant::now() >= d) {
            "canceling statement due to statement timeout"
        } else {
            return Ok(());
        };
        Err(Error::new(ErrorKind::QueryCanceled, message))
    }
}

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

/// Rewrites a plan so that its nested-loop joins check the interrupt.
///
/// # Errors
/// Fails if a join cannot be rebuilt.
pub(super) fn interruptible(plan: Arc<dyn ExecutionPlan>, interrupt: &Interrupt) -> Result<Arc<dyn ExecutionPlan>> {
    plan.transform_up(|node| {
        if let Some(join) = node.downcast_ref::<NestedLoopJoinExec>() {
            let filter = join.filter().map(|f| {
                let guarded = InterruptibleExpr { inner: f.expression().clone(), interrupt: interrupt.clone() };
                JoinFilter::new(Arc::new(guarded), f.column_indices().to_vec(), f.schema().clone())
            });
            let projection = join.projection().as_ref().map(|p| p.to_vec());
            let join = NestedLoopJoinExec::try_new(
                join.left().clone(),
                join.right().clone(),
                filter,
                join.join_type(),
                projection,
            )?;
            return Ok(Transformed::yes(Arc::new(CooperativeExec::new(Arc::new(join))) as Arc<dyn ExecutionPlan>));
        }
        if node.downcast_ref::<CrossJoinExec>().is_some() {
            return Ok(Transformed::yes(Arc::new(CooperativeExec::new(node)) as Arc<dyn ExecutionPlan>));
        }
        Ok(Transformed::no(node))
    })
    .data()
}

/// An expression wrapper that checks the interrupt on every evaluation.
struct InterruptibleExpr {
    inner: Arc<dyn PhysicalExpr>,
    interrupt: Interrupt,
}

impl fmt::Debug for InterruptibleExpr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.inner, f)
    }
}

impl fmt::Display for InterruptibleExpr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.inner, f)
    }
}

impl PartialEq for InterruptibleExpr {
    fn eq(&self, other: &Self) -> bool {
        self.inner.eq(&other.inner)
    }
}

impl Eq for InterruptibleExpr {}

impl Hash for InterruptibleExpr {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.inner.hash(state);
    }
}

impl PhysicalExpr for InterruptibleExpr {
    fn data_type(&self, schema: &Schema) -> Result<DataType> {
        self.inner.data_type(schema)
    }

    fn nullable(&self, schema: &Schema) -> Result<bool> {
        self.inner.nullable(schema)
    }

    fn return_field(&self, schema: &Schema) -> Result<FieldRef> {
        self.inner.return_field(schema)
    }

    fn evaluate(&self, batch: &RecordBatch) -> Result<ColumnarValue> {
        self.interrupt.check().map_err(external)?;
        self.inner.evaluate(batch)
    }

    fn children(&self) -> Vec<&Arc<dyn PhysicalExpr>> {
        vec![&self.inner]
    }

    fn with_new_children(self: Arc<Self>, mut children: Vec<Arc<dyn PhysicalExpr>>) -> Result<Arc<dyn PhysicalExpr>> {
        let inner = children.pop().unwrap_or_else(|| self.inner.clone());
        Ok(Arc::new(InterruptibleExpr { inner, interrupt: self.interrupt.clone() }))
    }

    fn fmt_sql(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt_sql(f)
    }
}
