//! PostgreSQL's SQL without storage: text to syntax tree to typed algebra, a planner, and a row evaluator.
//!
//! Invariant: this crate performs no I/O and uses neither DataFusion nor Arrow. Tables, the clock and the session's
//! state come from traits that the caller implements.
//!
//! Each module uses only those listed before it: [`syntax`], [`catalog`], [`types`], [`functions`], [`algebra`],
//! [`bind`], [`definition`], [`eval`], [`planner`].

pub mod algebra;
pub mod bind;
pub mod catalog;
pub mod definition;
pub mod eval;
pub mod functions;
pub mod planner;
pub mod stack;
pub mod syntax;
pub mod types;

#[cfg(test)]
use atoll_defects as _;
