//! What the workloads that read and write rows have in common: transactions whose fates are recorded, so that each
//! read can be checked as soon as it returns.
//!
//! | module | purpose |
//! |---|---|
//! | `fates` | what the clients know about each transaction, and what a snapshot must and may contain |
//! | `habits` | the isolation levels, settings and ways to commit that a run uses |
//! | `prepared` | the transaction manager that ends prepared transactions |
//! | `results` | values and errors of statements |
//! | `transaction` | runs one transaction, and checks what it has seen |

mod fates;
mod habits;
mod prepared;
mod results;
mod transaction;

pub use fates::{Record, TransactionId, Window};
pub use habits::{Isolation, some_of};
pub use results::{has_sqlstate, index_at, integer_at, text_at};
pub use transaction::{Application, Transaction};
