//! Inserts rows and announces each with a notification. Every session also listens.
//!
//! Invariants under test: a listener gets a notification only after its commit, at most once, and in the order of the
//! commits of its node. It misses none, unless its own node or that of the sender drops out of the cluster. That
//! disconnects the node's listeners, so a session that can still commit has not been affected.

use std::sync::{Arc, Weak};

use atoll_macros::dyn_async;
use atoll_model::probes;
use atoll_ports::mailbox::Mailbox;
use atoll_sim::Rng;
use parking_lot::Mutex;

use super::application::{Application, Record, Transaction, TransactionId, has_sqlstate, index_at};
use crate::cluster::simulation::search::placement::Placement;
use crate::cluster::simulation::search::workload::{Context, Failure, Shape, SharedTable, Verdict, Workload, ensure};

/// The position of the listener whose session sends a notification, or `None` for a transaction that only reads.
type Sender = Option<usize>;

/// A session. Its times are instants of the workload's application.
struct Listener {
    mailbox: Weak<Mailbox>,
    node: u16,
    /// A time after its LISTEN.
    since: usize,
    /// A time until which its node has stayed in the cluster.
    until: usize,
    received: Vec<TransactionId>,
}

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    Some(Box::new(Notifications {
        application: Application::draw("notifications", rng),
        placement: Placement::draw(shape, rng),
        listeners: Mutex::default(),
    }))
}

struct Notifications {
    application: Application<Sender>,
    placement: Placement,
    listeners: Mutex<Vec<Listener>>,
}

#[dyn_async]
impl Workload for Notifications {
    fn clients(&self) -> usize {
        4
    }

    fn tables(&self) -> Vec<SharedTable> {
        vec![SharedTable { name: "notifications".into(), key: "id", indexable: vec!["node"] }]
    }

    async fn set_up(&self, cx: &mut Context) -> Verdict {
        let table =
            format!("CREATE TABLE notifications (id int PRIMARY KEY, node int) {}", self.placement.clause("id"));
        self.application.set_up(cx, &[table]).await
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        let mailbox = cx.client.mailbox().await?;
        let verdict = self.send_and_receive(cx, &mailbox).await;
        if has_sqlstate(&verdict, "57P01") && mailbox.check_open().is_err() {
            probes::rare("workload notifications: a listener is disconnected");
            return Err(Failure::Pending("the listener is disconnected".into()));
        }
        verdict
    }

    async fn conclude(&self, cx: &mut Context) -> Verdict {
        self.application.conclude(cx).await
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        self.read(cx, &[]).await?;
        let listeners = self.listeners.lock();
        self.application
            .with_records(|records| listeners.iter().try_for_each(|own| check_listener(own, &listeners, records)))
    }
}

impl Notifications {
    async fn send_and_receive(&self, cx: &mut Context, mailbox: &Arc<Mailbox>) -> Verdict {
        mailbox.check_open()?;
        let node = cx.node;
        let mut txn = self.application.start(cx, None).await?;
        let position = self.listen(&mut txn, mailbox, node).await?;
        txn.change_write(|sender| *sender = Some(position));
        let began_at = txn.now();
        let id = txn.id;
        let insert = format!("INSERT INTO notifications VALUES ({id}, {node})");
        let sql = if txn.rng().chance(500) {
            format!("{insert} RETURNING pg_notify('inserted', id::text)")
        } else {
            format!("NOTIFY inserted, '{id}'; {insert}")
        };
        txn.begin_sometimes().await?;
        txn.query(&sql).await?;
        txn.end().await?;
        mailbox.check_open()?;

        let payloads = mailbox.take().into_iter().map(|notification| notification.payload.parse::<usize>());
        let received: Vec<TransactionId> = payloads.map(|id| id.expect("each payload should be an ID")).collect();
        let has_committed = self.application.with_records(|records| records[id].acknowledged_at.is_some());
        {
            let listener = &mut self.listeners.lock()[position];
            listener.received.extend(&received);
            if has_committed {
                listener.until = began_at;
            }
        }
        self.read(cx, &received).await
    }

    /// Returns the position of the session's listener, and starts it if necessary.
    async fn listen(&self, txn: &mut Transaction<'_, Sender>, mailbox: &Arc<Mailbox>, node: u16) -> Verdict<usize> {
        let mailbox = Arc::downgrade(mailbox);
        let known = self.listeners.lock().iter().position(|listener| listener.mailbox.ptr_eq(&mailbox));
        if let Some(position) = known {
            return Ok(position);
        }
        txn.command("LISTEN inserted").await?;
        let since = txn.now();
        let mut listeners = self.listeners.lock();
        listeners.push(Listener { mailbox, node, since, until: since, received: vec![] });
        Ok(listeners.len() - 1)
    }

    /// Reads the table, which must have the rows whose notifications have been `received`.
    async fn read(&self, cx: &mut Context, received: &[TransactionId]) -> Verdict {
        let mut txn = self.application.start(cx, None).await?;
        let reply = txn.query("SELECT id FROM notifications").await?;
        let seen: Vec<_> = reply.rows.iter().map(|row| index_at(row, 0)).collect();
        txn.observe(&seen, Option::is_some)?;
        for id in received {
            txn.ensure_about(&[*id], seen.contains(id), || format!("row {id} was announced, but is not visible"))?;
        }
        txn.end().await
    }
}

fn check_listener(listener: &Listener, all: &[Listener], records: &[Record<Sender>]) -> Verdict {
    let Listener { node, since, until, received, .. } = listener;
    let node_of = |id: TransactionId| records[id].write.map(|sender| all[sender].node);
    for (position, later) in received.iter().copied().enumerate() {
        let is_misplaced = |earlier: &&TransactionId| {
            **earlier == later || (node_of(**earlier) == node_of(later) && records[later].precedes(&records[**earlier]))
        };
        let earlier = received[..position].iter().find(is_misplaced);
        ensure(earlier.is_none(), || format!("a listener at node {node} has got {later} after {earlier:?}"))?;
    }
    for (id, record) in records.iter().enumerate() {
        let Some((sender, acknowledged_at)) = record.write.zip(record.acknowledged_at) else { continue };
        if record.was_open_at(*since) && acknowledged_at < all[sender].until.min(*until) {
            probes::rare("workload notifications: a listener must have got a notification");
            ensure(received.contains(&id), || format!("a listener at node {node} has missed {id}: {record:#?}"))?;
        }
    }
    Ok(())
}
