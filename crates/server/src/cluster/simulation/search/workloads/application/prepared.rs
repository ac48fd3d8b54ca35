//! The transaction manager of a workload, which decides and ends its prepared transactions, from any node.
//!
//! Invariant: a transaction has one decision, and that is a commit only if PREPARE TRANSACTION has succeeded.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use atoll_model::probes;
use parking_lot::Mutex;

use super::outcomes::{Outcomes, TransactionId};
use super::results::text_at;
use crate::cluster::simulation::client::Client;
use crate::cluster::simulation::search::workload::{Outcome, Verdict};

pub(super) struct TransactionManager {
    /// The start of the identifiers.
    prefix: String,
    /// The transactions that may be prepared.
    open: Mutex<BTreeSet<TransactionId>>,
    /// True for a commit.
    decisions: Mutex<BTreeMap<TransactionId, bool>>,
}

impl TransactionManager {
    pub fn new(workload: &str) -> Self {
        TransactionManager { prefix: format!("{workload} "), open: Mutex::default(), decisions: Mutex::default() }
    }

    /// Returns the statement that prepares a transaction.
    pub fn enlist(&self, id: TransactionId) -> String {
        self.open.lock().insert(id);
        format!("PREPARE TRANSACTION '{}{id}'", self.prefix)
    }

    /// Decides a transaction, unless another client has. Returns true if the decision is a commit.
    pub fn decide(&self, id: TransactionId, commits: bool) -> bool {
        *self.decisions.lock().entry(id).or_insert(commits)
    }

    /// Applies the decision of a transaction, or rolls back one that has none.
    pub async fn finish<W: Debug>(&self, client: &mut Client, outcomes: &Outcomes<W>, id: TransactionId) -> Verdict {
        let commits = self.decide(id, false);
        if commits {
            outcomes.submit(id);
        }
        let sql = format!("{} PREPARED '{}{id}'", if commits { "COMMIT" } else { "ROLLBACK" }, self.prefix);
        let result = client.execute(&sql).await;
        outcomes
            .note(id, &format!("{sql} -> {:?}", result.as_ref().map(|reply| reply.tag).map_err(ToString::to_string)));
        match result {
            Ok(_) => probes::rare("workload: a prepared transaction ends"),
            // An earlier attempt has ended it. If it was lost instead, the next read finds that.
            Err(error) if error.sqlstate() == "42704" => {}
            Err(error) => return Err(error.into()),
        }
        self.open.lock().remove(&id);
        if commits { outcomes.end(id, Outcome::Committed) } else { Ok(()) }
    }

    /// Ends the transactions that other clients have left, or are still preparing.
    pub async fn finish_open<W: Debug>(&self, client: &mut Client, outcomes: &Outcomes<W>) -> Verdict {
        let open = self.open.lock().clone();
        for id in open {
            self.finish(client, outcomes, id).await?;
        }
        Ok(())
    }

    /// Like [`TransactionManager::finish_open`], but also finds a transaction that was prepared after its rollback.
    pub async fn finish_all<W: Debug>(&self, client: &mut Client, outcomes: &Outcomes<W>) -> Verdict {
        let rows = client.query("SELECT gid FROM pg_prepared_xacts").await?;
        let numbers = rows.iter().filter_map(|row| text_at(row, 0).strip_prefix(&self.prefix));
        self.open.lock().extend(numbers.filter_map(|number| number.parse::<TransactionId>().ok()));
        self.finish_open(client, outcomes).await
    }
}
