//! Implements [`StatementShipping`]: running a statement on the node that hosts its rows.

use crate::transaction::{Txn, calls};
use atoll_macros::dyn_async;
use atoll_model::{RelationId, Result, SiteId};
use atoll_ports::calls::{CallCommit, CallOutcome, CallStatement};
use atoll_ports::cluster::StatementShipping;

#[dyn_async]
impl StatementShipping for Txn {
    fn can_ship_call(&self) -> bool {
        calls::can_lend(self)
    }

    async fn ship_call(
        &self,
        site: SiteId,
        relations: &[RelationId],
        reads: &[RelationId],
        statement: CallStatement,
        commit: Option<CallCommit>,
    ) -> Result<Option<CallOutcome>> {
        calls::ship(self, site, relations, reads, statement, commit).await
    }

    fn require_own_node(&self) -> Result<()> {
        self.branch_set.guest().map_or(Ok(()), |guest| Err(guest.decline()))
    }
}
