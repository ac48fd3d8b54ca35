//! What the workloads of slots, changefeeds and restores share: a writer, and the checkers of its history.
//!
//! The effect of each transaction is known before it is sent, also if its outcome never is. A row lists the
//! transactions that have written it. A checker therefore replays the transactions that a consumer reports, and
//! compares the rows with the consumer's.
//!
//! | module | purpose |
//! |---|---|
//! | `tables` | the contents of tables, and changes to them |
//! | `writes` | the statements of the writer, and their effects |
//! | `history` | the transactions, and what their clients were told |
//! | `writer` | draws and runs transactions |
//! | `replay` | checks that a state or an order of transactions fits the history |
//! | `feed` | checks all that a slot or a changefeed has delivered |
//! | `repository` | archives the change log |

pub mod feed;
pub mod history;
pub mod replay;
pub mod repository;
pub mod tables;
pub mod writer;
mod writes;
