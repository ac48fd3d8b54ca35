//! `atoll.forwarding`: a client that chooses its node by where rows lie is told when it has chosen wrong.
//!
//! Invariant: a statement is forwarded if it uses a fragment whose serving copies are all at other nodes. That is known when it has run, which for a query
//! is behind its last row. Where it is refused, its transaction fails, so nothing of it lasts.

use super::SqlSession;
use super::bound::{Bound, Kind};
use super::constants::Instance;
use super::tallies::Used;
use atoll_model::{Catalog, Error, ErrorKind, FragmentId, NodeId, Result};
use atoll_ports::cluster::Transaction;
use atoll_ports::session::{Execution, Notice, Prepared};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use std::sync::{Arc, Weak};

/// What becomes of a statement that is forwarded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Forwarding {
    /// It is answered.
    #[default]
    On,
    /// It is answered, with a notice.
    Notice,
    /// It fails.
    Off,
}

impl Forwarding {
    /// By the setting's value.
    pub(super) fn named(name: &str) -> Forwarding {
        match name {
            "notice" => Forwarding::Notice,
            "off" => Forwarding::Off,
            _ => Forwarding::On,
        }
    }
}

/// What a session keeps for it, from its first statement that is watched.
#[derive(Default)]
pub(super) struct Forwarded(Option<Arc<Here>>);

struct Here {
    /// `None`: the process is a database by itself.
    node: Option<NodeId>,
    /// That of the last statement, which may end while the session is not asked.
    notice: Mutex<Option<Notice>>,
}

impl Forwarded {
    /// What the client has yet to be told.
    pub(super) fn take_notice(&self) -> Option<Notice> {
        self.0.as_ref()?.notice.lock().take()
    }
}

/// A statement that is looked at when it has run.
struct Watched {
    forwarding: Forwarding,
    here: Arc<Here>,
    catalog: Arc<Catalog>,
    used: Used,
    /// Where statements are not counted, their transaction keeps what they have used.
    uncounted: Option<Weak<dyn Transaction>>,
}

impl SqlSession {
    /// What a statement has given, unless the setting refuses it.
    pub(super) fn watch_forwarding(&mut self, prepared: &Prepared, done: Result<Execution>) -> Result<Execution> {
        let forwarding = self.settings.forwarding();
        let Some(txn) = self.current.txn().filter(|_| forwarding != Forwarding::On && uses_rows(prepared)) else {
            return done;
        };
        let here = self.forwarded.0.get_or_insert_with(|| {
            let node = self.engine.cluster.nodes().into_iter().find(|node| node.is_this).map(|node| node.node);
            Arc::new(Here { node, notice: Mutex::default() })
        });
        let (here, used) = (here.clone(), self.used.clone());
        let uncounted = self.engine.tallies.is_off.then(|| Arc::downgrade(txn));
        let watched = Watched { forwarding, here, catalog: txn.catalog(), used, uncounted };
        match done? {
            Execution::Batches { columns, schema, stream, tag } => {
                let batches = stream::unfold(Some((stream, watched)), |rest| async move {
                    let (mut batches, watched) = rest?;
                    if let Some(batch) = batches.next().await {
                        return Some((batch, Some((batches, watched))));
                    }
                    // By that, what it has used is told.
                    drop(batches);
                    watched.end().err().map(|error| (Err(error), None))
                });
                Ok(Execution::Batches { columns, schema, stream: batches.fuse().boxed(), tag })
            }
            done => watched.end().map(|()| done),
        }
    }
}

/// Whether it is a query, an INSERT, an UPDATE or a DELETE.
fn uses_rows(prepared: &Prepared) -> bool {
    let prepared = prepared.plan.downcast_ref::<Instance>().map_or(prepared, |instance| &*instance.of);
    prepared.plan.downcast_ref::<Bound>().is_some_and(|b| matches!(b.kind, Kind::Query | Kind::Keyed(_) | Kind::Change))
}

impl Watched {
    fn end(self) -> Result<()> {
        let mut used = self.used.lock();
        if let Some(txn) = self.uncounted.as_ref().and_then(Weak::upgrade) {
            *used = txn.take_uses();
        }
        let Some(message) = used.iter().find_map(|one| self.elsewhere(one.fragment)) else { return Ok(()) };
        if self.forwarding == Forwarding::Off {
            return Err(
                Error::new(ErrorKind::NotOwner, message).hint("Ask a node that has it, or SET atoll.forwarding = on.")
            );
        }
        *self.here.notice.lock() =
            Some(Notice { severity: "NOTICE", sqlstate: ErrorKind::NotOwner.sqlstate(), message, hint: None });
        Ok(())
    }

    /// Where a fragment lies, in words, if that is at other nodes alone. A database server is as near to this node as to any.
    fn elsewhere(&self, fragment: FragmentId) -> Option<String> {
        let this = self.here.node?;
        let (table, at) = self.catalog.fragment_by_id(fragment)?;
        let fragment = &table.fragments[at];
        let other = |site| self.catalog.sites.get(site)?.node().filter(|node| *node != this);
        let nodes: Vec<String> =
            fragment.replicas.iter().map(|site| Some(other(site)?.0.to_string())).collect::<Option<_>>()?;
        Some(format!(
            "node {} is not the owner of fragment \"{}\": in version {} of the catalog it lies at node {}",
            this.0,
            fragment.name,
            self.catalog.version.0,
            nodes.join(" and node ")
        ))
    }
}
