//! The state with which a node starts.
//!
//! Invariant: identifiers derived from an incarnation number (transaction names and hidden keys) are allocated only
//! after that number is durable.

use crate::coordinator::{self, History, Past};
use crate::home::draw_run;
use crate::island::Remains;
use crate::membership;
use crate::persist::{self, Purge};
use crate::term::Term;
use atoll_model::{Catalog, ClusterId, NodeId, Result};
use atoll_ports::site::{BranchOptions, Site};
use atoll_protocol::Incarnation;

/// Number of low bits of a hidden key that one incarnation can use. The higher bits hold the incarnation number.
const ROW_IDS_PER_START: u32 = 40;

pub(crate) struct Start {
    pub(crate) past: Past,
    pub(crate) catalog: Catalog,
    pub(crate) purges: Vec<Purge>,
    /// The next hidden key.
    pub(crate) row_ids: i64,
}

impl Start {
    /// Returns the startup state for minority mode. It reuses the node's last incarnation exclusively, so it continues
    /// that incarnation's row IDs.
    pub(crate) fn in_minority(state: &Remains) -> Start {
        let (cluster, me) = (state.cluster, state.me);
        let past = Past { cluster, me, decisions: vec![], history: History::default(), settles: false };
        Start { past, catalog: state.reduced(), purges: vec![], row_ids: state.row_ids }
    }

    /// Reads the node's metadata, or initializes it for a new database. `follower_term` is set if another node is the
    /// coordinator and has assigned this incarnation's number.
    ///
    /// # Errors
    /// - `DataCorrupted` or `NotSupported` if the catalog cannot be read.
    /// - `NotInPrerequisiteState` if the data directory belongs to a cluster.
    /// - Any error from the site.
    pub(crate) async fn read(home: &dyn Site, node: NodeId, follows: Option<&Term>) -> Result<Start> {
        let branch = home.begin(BranchOptions::default()).await?;
        membership::refuse_member(&*branch)?;
        let stored = persist::catalog(&*branch)?;
        let purges = persist::purges(&*branch)?;
        let me = match follows {
            Some(term) => term.me(),
            None => Incarnation { node, run: draw_run(&*branch)? },
        };
        let catalog = match stored {
            Some(catalog) => catalog,
            None => {
                let fresh = Catalog::initial();
                persist::write(&*branch, persist::CATALOG, fresh.written_format(), &fresh)?;
                fresh
            }
        };
        let cluster = match persist::read::<ClusterId>(&*branch, "cluster ID", persist::CLUSTER, 1)? {
            Some(cluster) => cluster,
            None => {
                let cluster = ClusterId(rand::random());
                persist::write(&*branch, persist::CLUSTER, 1, &cluster)?;
                cluster
            }
        };
        let mut decisions = coordinator::decisions(&*branch)?;
        // Other nodes recover their own transactions.
        decisions.retain(|decision| follows.is_none() || decision.transaction.coordinator.node == me.node);
        let history = History::read(&*branch)?;
        branch.commit().await?;
        let past = Past { cluster, me, decisions, history, settles: true };
        Ok(Start { past, catalog, purges, row_ids: (i64::from(me.run - 1) << ROW_IDS_PER_START) + 1 })
    }
}
