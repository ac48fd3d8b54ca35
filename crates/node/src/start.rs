//! What a node begins with.
//!
//! Invariant: what is given out by numbers of a run (names of transactions, hidden keys) is given out after the number is durable.

use crate::coordinator::{self, History, Past};
use crate::home::draw_run;
use crate::island::Remains;
use crate::membership;
use crate::persist::{self, Purge};
use crate::term::Term;
use atoll_model::{Catalog, ClusterId, NodeId, Result};
use atoll_ports::site::{BranchOptions, Site};
use atoll_protocol::Incarnation;

/// Hidden keys given out by one run of the process before they would run into the next run's.
const ROW_IDS_PER_START: u32 = 40;

pub(crate) struct Start {
    pub(crate) past: Past,
    pub(crate) catalog: Catalog,
    pub(crate) purges: Vec<Purge>,
    /// The next hidden key.
    pub(crate) row_ids: i64,
}

impl Start {
    /// What the island begins with. It has this node's last run to itself, so it goes on with what that gives out.
    pub(crate) fn in_minority(state: &Remains) -> Start {
        let (cluster, me) = (state.cluster, state.me);
        let past = Past { cluster, me, decisions: vec![], history: History::default(), settles: false };
        Start { past, catalog: state.reduced(), purges: vec![], row_ids: state.row_ids }
    }

    /// Reads what is stored at the node's home, or writes what a fresh database begins with. `follows`: another node leads, and has given this run its number.
    ///
    /// # Errors
    /// `DataCorrupted` or `NotSupported` for a catalog that cannot be read; `NotInPrerequisiteState`: it is a cluster's; those of the site.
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
        let cluster = match persist::read::<ClusterId>(&*branch, "id of the cluster", persist::CLUSTER, 1)? {
            Some(cluster) => cluster,
            None => {
                let cluster = ClusterId(rand::random());
                persist::write(&*branch, persist::CLUSTER, 1, &cluster)?;
                cluster
            }
        };
        let mut decisions = coordinator::decisions(&*branch)?;
        // Others see to theirs.
        decisions.retain(|decision| follows.is_none() || decision.transaction.coordinator.node == me.node);
        let history = History::read(&*branch)?;
        branch.commit().await?;
        let past = Past { cluster, me, decisions, history, settles: true };
        Ok(Start { past, catalog, purges, row_ids: (i64::from(me.run - 1) << ROW_IDS_PER_START) + 1 })
    }
}
