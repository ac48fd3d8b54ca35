//! A logical plan in which each operator has the nodes that run it.
//!
//! Invariant: the rows of an operator are the union of its rows on each of its nodes, and it has no rows on other
//! nodes. The only exception is a broadcast, which has all rows on each node. Only a join reads a broadcast.

use super::partitioning::{self, Partitioning};
use crate::read::estimates::Size;
use crate::read::rewriting;
use atoll_model::NodeId;
use datafusion_common::Result;
use datafusion_expr::{Expr, LogicalPlan, Projection};
use std::sync::Arc;

/// The assumed size of a value of variable length.
const VARIABLE_VALUE_BYTES: usize = 32;
/// The cost of handling a row, expressed as additional bytes.
const ROW_OVERHEAD_BYTES: usize = 24;

/// An operator or an exchange, with its inputs.
#[derive(Clone)]
pub(in crate::read::exchange) struct Placed {
    /// The operator, whose own inputs are ignored. For an exchange, only the schema matters.
    pub plan: Arc<LogicalPlan>,
    /// Present if the rows of the only input are sent to `nodes`.
    pub exchange: Option<Exchange>,
    pub inputs: Vec<Placed>,
    /// The nodes, in ascending order.
    pub nodes: Vec<NodeId>,
    /// True if the operator runs on the session's node without being encoded. Its scans then use the transaction.
    pub is_in_session: bool,
    pub size: Size,
    pub(super) partitionings: Vec<Partitioning>,
}

/// How rows move between two stages.
#[derive(Clone)]
pub(in crate::read::exchange) struct Exchange {
    /// The columns whose hash selects a row's node. Without them, each row goes to all nodes.
    pub hash_columns: Option<Vec<usize>>,
}

impl Placed {
    /// Runs an operator wherever its inputs are. Either all of them or none must be in the session.
    pub(super) fn operator(plan: LogicalPlan, inputs: Vec<Placed>, size: Size) -> Placed {
        let known: Vec<&[Partitioning]> = inputs.iter().map(|input| input.partitionings.as_slice()).collect();
        let partitionings = partitioning::of_operator(&plan, &known);
        let nodes = nodes_of(&inputs);
        let is_in_session = inputs.iter().any(|input| input.is_in_session);
        Placed { plan: Arc::new(plan), exchange: None, inputs, nodes, is_in_session, size, partitionings }
    }

    pub(super) fn project(self, exprs: Vec<Expr>) -> Result<Placed> {
        let projection = Projection::try_new(exprs, self.plan.clone())?;
        let size = self.size;
        Ok(Placed::operator(LogicalPlan::Projection(projection), vec![self], size))
    }

    /// Moves all rows to the session.
    pub(super) fn gather(self, session: NodeId) -> Placed {
        if self.is_in_session { self } else { Placed { is_in_session: true, ..self.send(vec![session], None) } }
    }

    /// Makes the rows available to an encoded task, without changing their node.
    pub(super) fn leave_session(self) -> Placed {
        let nodes = self.nodes.clone();
        if self.is_in_session { self.send(nodes, None) } else { self }
    }

    /// Sends all rows to each node of `target`.
    pub(super) fn broadcast(self, target: &Placed) -> Placed {
        Placed { is_in_session: target.is_in_session, ..self.send(target.nodes.clone(), None) }
    }

    /// Divides the rows among `nodes` by the hash of `keys`.
    pub(super) fn shuffle(self, keys: Vec<Expr>, nodes: &[NodeId]) -> Result<Placed> {
        let columns = rewriting::columns(&self.plan);
        let mut sent = columns.clone();
        let mut positions = Vec::new();
        for key in &keys {
            let position = columns.iter().position(|column| column == key).unwrap_or(sent.len());
            if position == sent.len() {
                sent.push(key.clone().alias(format!("#shuffle key {position}")));
            }
            positions.push(position);
        }
        let partitionings = vec![Partitioning::by_hash(keys, self.plan.schema(), nodes)?];
        let shuffled = if sent.len() == columns.len() {
            self.send(nodes.to_vec(), Some(positions))
        } else {
            self.project(sent)?.send(nodes.to_vec(), Some(positions)).project(columns)?
        };
        Ok(Placed { partitionings, ..shuffled })
    }

    fn send(self, nodes: Vec<NodeId>, hash_columns: Option<Vec<usize>>) -> Placed {
        let plan = self.plan.clone();
        let size = self.size;
        let exchange = Some(Exchange { hash_columns });
        Placed { plan, exchange, inputs: vec![self], nodes, is_in_session: false, size, partitionings: Vec::new() }
    }

    /// Returns true if rows that are equal in all of `keys` are on the same node.
    pub(super) fn is_grouped_by(&self, keys: &[Expr]) -> bool {
        self.nodes.len() == 1 || self.partitionings.iter().any(|own| own.keys.iter().all(|key| keys.contains(key)))
    }

    /// Estimates the size of the result.
    pub(super) fn bytes(&self) -> f64 {
        let fields = self.plan.schema().fields().iter();
        let width: usize = fields.map(|own| own.data_type().primitive_width().unwrap_or(VARIABLE_VALUE_BYTES)).sum();
        self.size.rows * (width + ROW_OVERHEAD_BYTES) as f64
    }

    /// Returns the number of exchanges, each of which ends a stage.
    pub fn stages(&self) -> usize {
        usize::from(self.exchange.is_some()) + self.inputs.iter().map(Placed::stages).sum::<usize>()
    }

    /// Estimates the rows that the operators in the session read from scans and exchanges.
    pub fn session_rows(&self) -> f64 {
        let is_read = self.is_in_session && (self.exchange.is_some() || self.inputs.is_empty());
        self.inputs.iter().map(Placed::session_rows).sum::<f64>() + if is_read { self.size.rows } else { 0.0 }
    }
}

/// Returns the nodes that run any of the operators, in ascending order.
pub(super) fn nodes_of<'p>(operators: impl IntoIterator<Item = &'p Placed>) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = operators.into_iter().flat_map(|own| own.nodes.iter().copied()).collect();
    nodes.sort_unstable();
    nodes.dedup();
    nodes
}
