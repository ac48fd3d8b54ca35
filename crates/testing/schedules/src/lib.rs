//! Compares random schedules of concurrent sessions on Atoll and on PostgreSQL.
//!
//! A seed gives a *schedule*: tables, rows, and the statements of two to four sessions in one order.
//! It runs step by step on PostgreSQL, the *reference*, and on the *subject*. They must agree on each result, on
//! who waits until which step, and on the final rows. Otherwise one of the documented differences must apply, or the
//! schedule is reduced and printed.

mod differences;
mod draw;
mod history;
mod reduce;
mod report;
mod routes;
mod run;
mod schedule;
mod search;
mod testbed;

pub use history::Layout;
pub use search::search;
