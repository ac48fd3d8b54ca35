//! The state with which a node starts.
//!
//! Invariant: identifiers derived from an incarnation number (transaction names and hidden row IDs) are allocated only
//! after that number is durable.

use crate::cluster::minority::MinorityState;
use crate::cluster::term::Term;
use crate::coordinator::{self, History, RecoveredState};
use crate::membership;
use crate::metadata::persist::{self, Purge};
use crate::shared::home::allocate_incarnation;
use atoll_model::{Catalog, ClusterId, NodeId, Result};
use atoll_ports::site::{BranchOptions, Site};
use atoll_protocol::Incarnation;

/// Number of low bits of a hidden row ID that one incarnation can use. The higher bits hold the incarnation number.
const ROW_ID_BITS: u32 = 40;

pub(crate) struct StartupState {
    pub(crate) recovered: RecoveredState,
    pub(crate) catalog: Catalog,
    pub(crate) purges: Vec<Purge>,
    /// The next hidden row ID.
    pub(crate) next_row_id: i64,
}

impl StartupState {
    /// Returns the startup state for minority mode, in which a node that cannot reach a majority serves only local
    /// data. The node reuses its last incarnation number, and so continues that incarnation's row IDs.
    pub(crate) fn in_minority(state: &MinorityState) -> StartupState {
        let cluster = state.cluster;
        let me = state.me;
        let recovered =
            RecoveredState { cluster, me, decisions: vec![], history: History::default(), resolves_in_doubt: false };
        StartupState { recovered, catalog: state.minority_catalog(), purges: vec![], next_row_id: state.next_row_id }
    }

    /// Reads the node's metadata, or initializes it for a new database. `follower_term` is set if another node is the
    /// coordinator and has assigned this incarnation's number.
    ///
    /// # Errors
    /// - `DataCorrupted` or `NotSupported` if the catalog cannot be read.
    /// - `NotInPrerequisiteState` if the data directory belongs to a cluster.
    /// - Any error from the site.
    pub(crate) async fn read(home: &dyn Site, node: NodeId, follower_term: Option<&Term>) -> Result<StartupState> {
        let branch = home.begin(BranchOptions::default()).await?;
        membership::reject_cluster_member(&*branch)?;
        let stored = persist::catalog(&*branch)?;
        let purges = persist::purges(&*branch)?;
        let me = match follower_term {
            Some(term) => term.me(),
            None => Incarnation { node, number: allocate_incarnation(&*branch)? },
        };
        let catalog = match stored {
            Some(catalog) => catalog,
            None => {
                let initial_catalog = Catalog::initial();
                persist::write(&*branch, persist::CATALOG, initial_catalog.written_format(), &initial_catalog)?;
                initial_catalog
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
        decisions.retain(|decision| follower_term.is_none() || decision.transaction.coordinator.node == me.node);
        let history = History::read(&*branch)?;
        branch.commit().await?;
        let recovered = RecoveredState { cluster, me, decisions, history, resolves_in_doubt: true };
        Ok(StartupState { recovered, catalog, purges, next_row_id: (i64::from(me.number - 1) << ROW_ID_BITS) + 1 })
    }
}
