//! What the workloads that read and write rows have in common: transactions whose outcomes are recorded, so that each
//! read can be checked as soon as it returns.
//!
//! | module | purpose |
//! |---|---|
//! | `outcomes` | what the clients know about each transaction, and what a snapshot must and may contain |
//! | `habits` | the isolation levels, settings and ways to commit that a run uses |
//! | `prepared` | the transaction manager that ends prepared transactions |
//! | `results` | values and errors of statements |
//! | `transaction` | runs one transaction, and checks what it has seen |

mod habits;
mod outcomes;
mod prepared;
mod results;
mod transaction;

pub use habits::Isolation;
pub use outcomes::{Record, TransactionId, Window};
pub use results::{has_sqlstate, index_at, integer_at, text_at};
pub use transaction::{Application, Transaction};
