//! MOVE FRAGMENT, CANCEL MOVE, REBALANCE and related statements. Their work continues independently of the session, so
//! they cannot be part of a transaction.

use super::SqlSession;
use crate::pg::parse::Statement;
use crate::privileges;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::cluster::{MoveRequest, RebalanceRequest};
use atoll_ports::repair::Repair;
use atoll_ports::session::Execution;

impl SqlSession {
    /// Executes MOVE FRAGMENT or CANCEL MOVE.
    pub(super) async fn move_fragment(&mut self, statement: &Statement) -> Result<Execution> {
        let cluster = self.engine.cluster.clone();
        let catalog = cluster.catalog();
        privileges::check_administrator(&catalog, &self.identity().current_user, "move a fragment")?;
        let (fragment, table, tag) = match statement {
            Statement::MoveFragment { fragment, table, .. } => (fragment, table, "MOVE FRAGMENT"),
            Statement::CancelMove { fragment, table } => (fragment, table, "CANCEL MOVE"),
            _ => return Err(Error::internal("statement is not MOVE FRAGMENT or CANCEL MOVE")),
        };
        self.check_not_in_block(tag)?;
        let (table, fragment_index) = catalog.fragment_named(table.as_deref(), fragment)?;
        let (table, fragment) = (table.name.clone(), table.fragments[fragment_index].name.clone());
        match statement {
            Statement::MoveFragment { from, to, wait, .. } => {
                let (from, to, wait) = (from.clone(), to.clone(), *wait);
                cluster.maintenance().move_fragment(MoveRequest { table, fragment, from, to, wait }).await?;
            }
            _ => cluster.maintenance().cancel_move(&table, &fragment).await?,
        }
        Ok(Execution::Done { tag, rows: None })
    }

    /// Executes REBUILD FRAGMENT or ACCEPT DATA LOSS.
    pub(super) async fn repair(&mut self, repair: &Repair) -> Result<Execution> {
        let cluster = self.engine.cluster.clone();
        let (tag, action) = match repair {
            Repair::Rebuild { .. } => ("REBUILD FRAGMENT", "rebuild a replica"),
            Repair::AcceptLoss(_) => ("ACCEPT DATA LOSS", "accept data loss"),
        };
        privileges::check_administrator(&cluster.catalog(), &self.identity().current_user, action)?;
        self.check_not_in_block(tag)?;
        for outcome in cluster.maintenance().repair(repair.clone()).await? {
            self.notice("NOTICE", "00000", outcome);
        }
        Ok(Execution::Done { tag, rows: None })
    }

    /// Executes ADD NODE.
    pub(super) async fn add_node(&mut self, address: &str) -> Result<Execution> {
        let cluster = self.engine.cluster.clone();
        privileges::check_administrator(&cluster.catalog(), &self.identity().current_user, "add a node")?;
        self.check_not_in_block("ADD NODE")?;
        cluster.maintenance().add_node(address).await?;
        Ok(Execution::Done { tag: "ADD NODE", rows: None })
    }

    /// Executes REBALANCE, DRAIN NODE or REMOVE NODE.
    pub(super) async fn rebalance(&mut self, request: RebalanceRequest) -> Result<Execution> {
        let cluster = self.engine.cluster.clone();
        privileges::check_administrator(
            &cluster.catalog(),
            &self.identity().current_user,
            "move fragments between nodes",
        )?;
        let tag = match request {
            RebalanceRequest { drained_node: None, .. } => "REBALANCE",
            RebalanceRequest { remove: false, .. } => "DRAIN NODE",
            RebalanceRequest { remove: true, .. } => "REMOVE NODE",
        };
        self.check_not_in_block(tag)?;
        cluster.maintenance().rebalance(request).await?;
        Ok(Execution::Done { tag, rows: None })
    }

    pub(super) fn check_not_in_block(&self, tag: &str) -> Result<()> {
        if self.current.is_explicit() || self.current.txn().is_some_and(|txn| txn.has_writes()) {
            let message = format!("{tag} cannot run inside a transaction block");
            return Err(Error::new(ErrorKind::ActiveTransaction, message));
        }
        Ok(())
    }
}
