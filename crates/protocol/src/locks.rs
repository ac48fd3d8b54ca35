//! Cluster-wide locks that a node caches until another node needs them.
//!
//! A node acquires a lock once for all its transactions, and retains it when they no longer use it. The lock is
//! recalled when another node makes a conflicting request (callback locking: Howard et al., *Scale and Performance in a
//! Distributed File System*, TOCS 6(1), 1988; the token manager of GPFS, FAST 2002). Nodes that use different resources
//! never contend, and repeated use of a resource costs a single request.
//!
//! [`LockServer`] runs on one node and tracks all holders. Each node has a [`LockCache`]. Messages between the two must
//! arrive in order. After a node disconnects, call [`LockServer::remove_node`] once the node can no longer act on its
//! locks.
//!
//! A node that loses its connection keeps its locks. It reports them on its next connection, possibly to another lock
//! server, and repeats its requests. A new lock server grants nothing until all nodes have reported or stopped.
//!
//! Each lock carries a *lock value*: the greatest number that any holder passed when releasing it (like the value block
//! of the VMS lock manager).
//!
//! Invariants:
//! - Two nodes never hold conflicting locks on the same resource. Checked in `grant_waiters`, `release`.
//!   Test: `locks_never_conflict_and_all_waiters_finish`.
//! - Requests are granted in FIFO order. Test: `request_does_not_pass_an_earlier_one`.

use crate::gid::Incarnation;
use atoll_model::{costly_invariant, invariant};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::Hash;

/// A lock mode. In an `Option<Mode>`, [`None`] means no lock and is weaker than both modes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum Mode {
    /// Several nodes may hold the lock.
    Shared,
    /// Only one node may hold the lock.
    Exclusive,
}

/// A message from the lock server to a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LockNotification<R> {
    /// The lock is granted in this mode, with this lock value.
    Granted(R, Mode, u64),
    /// The node must downgrade the lock to at most this mode as soon as possible.
    Recalled(R, Option<Mode>),
}

/// The central table of lock holders and waiters.
#[derive(Debug)]
pub struct LockServer<R> {
    locks: BTreeMap<R, Lock>,
    /// The strongest mode that is granted. It is limited while nodes may hold locks of a previous lock server.
    limit: Option<Mode>,
}

/// A node's locks, each with the mode in which it is held and its lock value.
pub type LockReport<R> = Vec<(R, Option<Mode>, u64)>;

#[derive(Debug, Default)]
struct Lock {
    holders: BTreeMap<Incarnation, Holder>,
    waiters: VecDeque<(Incarnation, Mode)>,
    value: u64,
}

#[derive(Debug)]
struct Holder {
    mode: Mode,
    /// The mode that the holder was asked to downgrade to, until it responds.
    recalled: Option<Option<Mode>>,
}

impl<R> Default for LockServer<R> {
    fn default() -> Self {
        LockServer { locks: BTreeMap::new(), limit: Some(Mode::Exclusive) }
    }
}

impl<R: Copy + Ord> LockServer<R> {
    /// Creates a lock server while nodes may still act on locks granted by a previous one. It grants no mode above
    /// `limit` until [`LockServer::allow`] is called.
    pub fn with_limit(limit: Option<Mode>) -> LockServer<R> {
        LockServer { limit, ..LockServer::default() }
    }

    /// Starts to grant locks up to `mode`. Returns the messages to send.
    pub fn allow(&mut self, mode: Mode) -> Vec<(Incarnation, LockNotification<R>)> {
        self.limit = self.limit.max(Some(mode));
        self.grant_all_waiters()
    }

    /// Replaces the locks of a node that has reconnected, and cancels its requests. Returns the messages to send.
    pub fn restore(&mut self, node: Incarnation, report: LockReport<R>) -> Vec<(Incarnation, LockNotification<R>)> {
        for lock in self.locks.values_mut() {
            lock.holders.remove(&node);
            lock.waiters.retain(|(waiting, _)| *waiting != node);
        }
        for (resource, held, value) in report {
            let lock = self.locks.entry(resource).or_default();
            lock.value = lock.value.max(value);
            lock.holders.extend(held.map(|mode| (node, Holder { mode, recalled: None })));
            costly_invariant!(
                lock.holders.len() <= 1 || lock.holders.values().all(|holder| holder.mode == Mode::Shared),
                "the report of node {node} conflicts with no holder of {lock:?}"
            );
        }
        self.grant_all_waiters()
    }

    /// Returns the nodes that hold a lock, with their modes.
    pub fn holders(&self, resource: R) -> Vec<(Incarnation, Mode)> {
        let holders = self.locks.get(&resource).into_iter().flat_map(|lock| &lock.holders);
        holders.map(|(node, holder)| (*node, holder.mode)).collect()
    }

    fn grant_all_waiters(&mut self) -> Vec<(Incarnation, LockNotification<R>)> {
        let resources: Vec<R> = self.locks.keys().copied().collect();
        resources.into_iter().flat_map(|resource| self.grant_waiters(resource)).collect()
    }

    /// Handles a node's lock request. Returns the messages to send.
    pub fn request(&mut self, node: Incarnation, resource: R, mode: Mode) -> Vec<(Incarnation, LockNotification<R>)> {
        self.locks.entry(resource).or_default().waiters.push_back((node, mode));
        self.grant_waiters(resource)
    }

    /// Handles a node's downgrade of a lock to `retained_mode`, where `None` releases it. `value` is the node's
    /// greatest lock value. Returns the messages to send.
    pub fn downgrade(
        &mut self,
        node: Incarnation,
        resource: R,
        retained_mode: Option<Mode>,
        value: u64,
    ) -> Vec<(Incarnation, LockNotification<R>)> {
        let Some(lock) = self.locks.get_mut(&resource) else { return vec![] };
        lock.value = lock.value.max(value);
        match (lock.holders.get_mut(&node), retained_mode) {
            (Some(holder), Some(mode)) => {
                holder.mode = holder.mode.min(mode);
                holder.recalled = holder.recalled.filter(|max_mode| Some(holder.mode) > *max_mode);
            }
            _ => drop(lock.holders.remove(&node)),
        }
        self.grant_waiters(resource)
    }

    /// Releases all locks of a node and cancels its requests. Returns the messages to send.
    pub fn remove_node(&mut self, node: Incarnation) -> Vec<(Incarnation, LockNotification<R>)> {
        self.restore(node, vec![])
    }

    /// Grants waiting requests in FIFO order, and recalls the locks that block the first one that cannot be granted.
    fn grant_waiters(&mut self, resource: R) -> Vec<(Incarnation, LockNotification<R>)> {
        let mut messages = vec![];
        let Some(lock) = self.locks.get_mut(&resource) else { return messages };
        while let Some((node, mode)) = lock.waiters.front().copied() {
            let max_mode = match mode {
                Mode::Shared => Some(Mode::Shared),
                Mode::Exclusive => None,
            };
            let mut is_grantable = Some(mode) <= self.limit;
            for (other, holder) in &mut lock.holders {
                // The requester's response to an earlier recall may still be in flight. Wait for it, or it would be
                // mistaken for a release of the new grant.
                let recall_in_flight = *other == node && holder.recalled.is_some();
                let conflicts = *other != node && Some(holder.mode) > max_mode;
                is_grantable &= !recall_in_flight && !conflicts;
                if conflicts && holder.recalled.is_none_or(|earlier_recall| earlier_recall > max_mode) {
                    holder.recalled = Some(max_mode);
                    messages.push((*other, LockNotification::Recalled(resource, max_mode)));
                }
            }
            if !is_grantable {
                return messages;
            }
            lock.waiters.pop_front();
            let is_compatible =
                lock.holders.iter().all(|(id, held)| *id == node || held.mode.max(mode) == Mode::Shared);
            invariant!(is_compatible, "a grant to node {node} conflicts with no holder of {lock:?}");
            let held = lock.holders.entry(node).or_insert(Holder { mode, recalled: None });
            held.mode = held.mode.max(mode);
            messages.push((node, LockNotification::Granted(resource, held.mode, lock.value)));
        }
        if lock.holders.is_empty() && lock.value == 0 {
            self.locks.remove(&resource);
        }
        messages
    }
}

/// The locks that one node holds, and their use by local transactions.
#[derive(Debug)]
pub struct LockCache<R> {
    locks: HashMap<R, Entry>,
    /// The number of entries that the last eviction had to keep.
    kept: usize,
}

#[derive(Debug, Default)]
struct Entry {
    held: Option<Mode>,
    requested: Option<Mode>,
    recalled: Option<Option<Mode>>,
    users: ModeCounts,
    /// Local transactions that are waiting for the lock.
    waiters: ModeCounts,
    /// The number of waiters that the last grant satisfies and that have not yet acquired the lock or given up. They
    /// take priority over a recall.
    reserved: usize,
    value: u64,
}

/// The number of transactions per lock mode.
#[derive(Clone, Copy, Debug, Default)]
struct ModeCounts {
    shared: usize,
    exclusive: usize,
}

impl ModeCounts {
    fn count_mut(&mut self, mode: Mode) -> &mut usize {
        match mode {
            Mode::Shared => &mut self.shared,
            Mode::Exclusive => &mut self.exclusive,
        }
    }

    /// Returns the number of transactions whose request is satisfied by the `held` mode.
    fn satisfied_by(self, held: Option<Mode>) -> usize {
        match held {
            None => 0,
            Some(Mode::Shared) => self.shared,
            Some(Mode::Exclusive) => self.shared + self.exclusive,
        }
    }

    fn strongest_mode(self) -> Option<Mode> {
        match self {
            ModeCounts { exclusive: 1.., .. } => Some(Mode::Exclusive),
            ModeCounts { shared: 1.., .. } => Some(Mode::Shared),
            _ => None,
        }
    }
}

/// The result of trying to acquire a lock from the cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AcquireResult {
    /// The lock was acquired and must be [released](LockCache::release).
    Acquired,
    /// The caller must request the lock from the lock server.
    MustRequest,
    /// The lock has already been requested. Retry after the next grant.
    Pending,
}

/// The mode that a node retains after a recall, and the lock value to send back.
pub type LockDowngrade = (Option<Mode>, u64);

impl<R> Default for LockCache<R> {
    fn default() -> Self {
        LockCache { locks: HashMap::new(), kept: 0 }
    }
}

impl<R: Copy + Eq + Hash> LockCache<R> {
    /// Tries to acquire a lock for a transaction.
    pub fn try_acquire(&mut self, resource: R, mode: Mode) -> AcquireResult {
        let entry = self.locks.entry(resource).or_default();
        // Requests that arrive after a recall wait, so that other nodes are not starved.
        let may_acquire = entry.reserved > 0 || entry.recalled.is_none_or(|max_mode| Some(mode) <= max_mode);
        if entry.held >= Some(mode) && may_acquire {
            *entry.users.count_mut(mode) += 1;
            entry.reserved = entry.reserved.saturating_sub(1);
            return AcquireResult::Acquired;
        }
        if entry.requested >= Some(mode) {
            return AcquireResult::Pending;
        }
        entry.requested = Some(mode);
        AcquireResult::MustRequest
    }

    /// Registers a waiting transaction. A lock granted in the meantime is not given up before the transaction has had a
    /// chance to acquire it.
    pub fn add_waiter(&mut self, resource: R, mode: Mode) {
        *self.locks.entry(resource).or_default().waiters.count_mut(mode) += 1;
    }

    /// Unregisters a waiter that acquired the lock or gave up. Returns the downgrade to send to the lock server if this
    /// completes a recall.
    pub fn remove_waiter(&mut self, resource: R, mode: Mode) -> Option<LockDowngrade> {
        let entry = self.locks.get_mut(&resource)?;
        let waiting = entry.waiters.count_mut(mode);
        *waiting = waiting.saturating_sub(1);
        entry.reserved = entry.reserved.min(entry.waiters.satisfied_by(entry.held));
        self.try_complete_recall(resource)
    }

    /// Releases a transaction's lock. Returns the downgrade to send to the lock server if this completes a recall.
    pub fn release(&mut self, resource: R, mode: Mode) -> Option<LockDowngrade> {
        let entry = self.locks.get_mut(&resource)?;
        invariant!(entry.users.strongest_mode() <= entry.held, "a node keeps a lock while it is in use: {entry:?}");
        let users = entry.users.count_mut(mode);
        costly_invariant!(*users > 0, "a lock is released once for each acquisition");
        *users = users.saturating_sub(1);
        self.try_complete_recall(resource)
    }

    /// Handles a message from the lock server. Returns the downgrade to send back if a recall can be completed now.
    pub fn handle_notification(&mut self, notification: LockNotification<R>) -> Option<(R, LockDowngrade)> {
        let resource = match notification {
            LockNotification::Granted(resource, mode, value) => {
                let entry = self.locks.entry(resource).or_default();
                entry.held = entry.held.max(Some(mode));
                entry.reserved = entry.waiters.satisfied_by(entry.held);
                entry.requested = entry.requested.filter(|requested| *requested > mode);
                entry.value = entry.value.max(value);
                resource
            }
            LockNotification::Recalled(resource, max_mode) => {
                // The release of an evicted lock answers the recall. A second release could undo a later grant.
                let entry = self.locks.get_mut(&resource).filter(|entry| entry.held.is_some())?;
                entry.recalled = Some(entry.recalled.map_or(max_mode, |earlier_recall| earlier_recall.min(max_mode)));
                resource
            }
        };
        Some((resource, self.try_complete_recall(resource)?))
    }

    /// Gives up the unused locks that `may_evict` accepts, if the cache has grown by `growth` entries since it last
    /// did so. Returns the downgrades to send to the lock server.
    pub fn evict_unused(&mut self, growth: usize, may_evict: impl Fn(R) -> bool) -> Vec<(R, LockDowngrade)> {
        let mut released = vec![];
        if self.locks.len() < self.kept + growth {
            return released;
        }
        self.locks.retain(|resource, entry| {
            let is_needed = entry.users.strongest_mode().is_some()
                || entry.waiters.strongest_mode().is_some()
                || entry.requested.is_some()
                || entry.value > 0
                || !may_evict(*resource);
            if !is_needed && entry.held.is_some() {
                released.push((*resource, (None, 0)));
            }
            is_needed
        });
        self.kept = self.locks.len();
        released
    }

    /// Forgets the requests and recalls of the previous connection, and returns the report for
    /// [`LockServer::restore`]. All waiters must then try again.
    pub fn reconnect(&mut self) -> LockReport<R> {
        self.locks.values_mut().for_each(|entry| (entry.requested, entry.recalled) = (None, None));
        let reported = self.locks.iter().filter(|(_, entry)| entry.held.is_some() || entry.value > 0);
        reported.map(|(resource, entry)| (*resource, entry.held, entry.value)).collect()
    }

    /// Returns the mode in which this node holds the lock, whether or not it is in use.
    pub fn held_mode(&self, resource: R) -> Option<Mode> {
        self.locks.get(&resource).and_then(|entry| entry.held)
    }

    /// Returns the greatest lock value that this node has received or set.
    pub fn value(&self, resource: R) -> u64 {
        self.locks.get(&resource).map_or(0, |entry| entry.value)
    }

    /// Raises the lock value that is sent to the lock server when the lock is released or downgraded.
    pub fn raise_value(&mut self, resource: R, value: u64) {
        let entry = self.locks.entry(resource).or_default();
        entry.value = entry.value.max(value);
    }

    fn try_complete_recall(&mut self, resource: R) -> Option<LockDowngrade> {
        let entry = self.locks.get_mut(&resource)?;
        let max_mode = entry.recalled?;
        if entry.users.strongest_mode() > max_mode || entry.reserved > 0 {
            return None;
        }
        entry.recalled = None;
        entry.held = entry.held.min(max_mode);
        Some((entry.held, entry.value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::NodeId;
    use atoll_sim::Rng;

    const A: Incarnation = incarnation(1);
    const B: Incarnation = incarnation(2);
    const C: Incarnation = incarnation(3);

    const fn incarnation(node: u16) -> Incarnation {
        Incarnation { node: NodeId(node), number: 1 }
    }

    #[test]
    fn grants_no_exclusive_lock_during_grace_period() {
        let mut server = LockServer::with_limit(Some(Mode::Shared));
        assert_eq!(server.request(A, 't', Mode::Shared), [(A, LockNotification::Granted('t', Mode::Shared, 0))]);
        assert_eq!(server.request(B, 't', Mode::Exclusive), [(A, LockNotification::Recalled('t', None))]);
        assert_eq!(server.downgrade(A, 't', None, 0), []);
        assert_eq!(server.allow(Mode::Exclusive), [(B, LockNotification::Granted('t', Mode::Exclusive, 0))]);
        assert_eq!(server.request(A, 'u', Mode::Exclusive), [(A, LockNotification::Granted('u', Mode::Exclusive, 0))]);
    }

    #[test]
    fn caches_lock_until_another_node_requests_it() {
        let mut server = LockServer::default();
        let mut a = LockCache::default();
        assert_eq!(a.try_acquire('t', Mode::Shared), AcquireResult::MustRequest);
        assert_eq!(a.try_acquire('t', Mode::Shared), AcquireResult::Pending);
        assert_eq!(server.request(A, 't', Mode::Shared), [(A, LockNotification::Granted('t', Mode::Shared, 0))]);
        a.handle_notification(LockNotification::Granted('t', Mode::Shared, 0));
        assert_eq!(a.try_acquire('t', Mode::Shared), AcquireResult::Acquired);
        assert_eq!(a.release('t', Mode::Shared), None);
        assert_eq!(a.held_mode('t'), Some(Mode::Shared));
        assert_eq!(a.try_acquire('t', Mode::Shared), AcquireResult::Acquired, "a cached lock needs no request");

        assert_eq!(server.request(B, 't', Mode::Exclusive), [(A, LockNotification::Recalled('t', None))]);
        assert_eq!(a.handle_notification(LockNotification::Recalled('t', None)), None, "the lock is still in use");
        assert_eq!(a.try_acquire('t', Mode::Shared), AcquireResult::MustRequest, "a new request should queue behind B");
        assert_eq!(server.request(A, 't', Mode::Shared), []);
        a.raise_value('t', 7);
        assert_eq!(a.release('t', Mode::Shared), Some((None, 7)));
        assert_eq!(a.held_mode('t'), None);
        let expected = [
            (B, LockNotification::Granted('t', Mode::Exclusive, 7)),
            (B, LockNotification::Recalled('t', Some(Mode::Shared))),
        ];
        assert_eq!(server.downgrade(A, 't', None, 7), expected);
        assert_eq!(
            server.downgrade(B, 't', Some(Mode::Shared), 3),
            [(A, LockNotification::Granted('t', Mode::Shared, 7))]
        );
    }

    #[test]
    fn eviction_bounds_the_cache_and_the_server() {
        let mut server = LockServer::default();
        let mut cache = LockCache::default();
        for resource in 0..100_u32 {
            for (_, grant) in server.request(A, resource, Mode::Shared) {
                cache.handle_notification(grant);
            }
            if resource == 1 {
                assert_eq!(cache.try_acquire(resource, Mode::Shared), AcquireResult::Acquired);
            }
            for (evicted, (mode, value)) in cache.evict_unused(8, |resource| resource != 0) {
                server.downgrade(A, evicted, mode, value);
            }
            assert!(cache.locks.len().max(server.locks.len()) <= 10);
        }
        assert_eq!([0, 1, 2].map(|resource| cache.held_mode(resource).is_some()), [true, true, false]);
        assert_eq!(cache.handle_notification(LockNotification::Recalled(2, None)), None);
    }

    #[test]
    fn removed_node_blocks_no_requests() {
        let mut server = LockServer::default();
        server.request(A, 't', Mode::Exclusive);
        assert_eq!(server.request(B, 't', Mode::Exclusive), [(A, LockNotification::Recalled('t', None))]);
        assert_eq!(server.request(C, 't', Mode::Shared), []);
        assert_eq!(server.remove_node(B), []);
        assert_eq!(server.remove_node(A), [(C, LockNotification::Granted('t', Mode::Shared, 0))]);
        assert_eq!(server.remove_node(C), []);
        assert!(server.locks.is_empty());
    }

    /// A message to the lock server: a request (`Ok`) or a downgrade (`Err`).
    type Message = (u8, Result<Mode, LockDowngrade>);

    /// A simulation in which transactions on several nodes acquire and release locks at random. Messages are delayed
    /// but arrive in order.
    struct Simulation {
        rng: Rng,
        server: LockServer<u8>,
        nodes: Vec<Node>,
        to_nodes: Vec<VecDeque<LockNotification<u8>>>,
        to_server: Vec<VecDeque<Message>>,
        acquisitions: usize,
        /// The nodes that have not connected to the current lock server.
        absent: Vec<usize>,
    }

    /// A node's lock cache, with the transactions that hold locks and those that wait.
    #[derive(Debug, Default)]
    struct Node {
        cache: LockCache<u8>,
        users: Vec<(u8, Mode)>,
        waiting: Vec<(u8, Mode)>,
    }

    impl Node {
        /// Tries to acquire a lock. Returns whether it succeeded and the request to send, if any.
        fn try_lock(&mut self, lock: u8, mode: Mode) -> (bool, Option<Message>) {
            match self.cache.try_acquire(lock, mode) {
                AcquireResult::Acquired => {
                    self.users.push((lock, mode));
                    (true, None)
                }
                AcquireResult::MustRequest => (false, Some((lock, Ok(mode)))),
                AcquireResult::Pending => (false, None),
            }
        }
    }

    impl Simulation {
        fn new(seed: u64, nodes: usize) -> Simulation {
            let to_nodes = (0..nodes).map(|_| VecDeque::new()).collect();
            let to_server = (0..nodes).map(|_| VecDeque::new()).collect();
            let nodes = (0..nodes).map(|_| Default::default()).collect();
            Simulation {
                rng: Rng::new(seed),
                server: LockServer::default(),
                nodes,
                to_nodes,
                to_server,
                acquisitions: 0,
                absent: vec![],
            }
        }

        fn replace_server(&mut self) {
            (self.server, self.absent) = (LockServer::with_limit(None), (0..self.nodes.len()).collect());
        }

        /// Gives a node a new connection. The messages on the old one are lost.
        fn reconnect(&mut self, index: usize) {
            self.to_nodes[index].clear();
            self.to_server[index].clear();
            let mut messages = self.server.restore(incarnation(index as u16), self.nodes[index].cache.reconnect());
            self.absent.retain(|absent| *absent != index);
            if self.absent.is_empty() {
                messages.extend(self.server.allow(Mode::Exclusive));
            }
            for (recipient, message) in messages {
                self.to_nodes[usize::from(recipient.node.0)].push_back(message);
            }
        }

        fn step(&mut self, may_start_requests: bool) {
            let node_index = self.rng.below(self.nodes.len());
            let node = &mut self.nodes[node_index];
            match self.rng.below(5) {
                0 if may_start_requests && node.waiting.len() < 4 => {
                    let lock = self.rng.below(2) as u8;
                    let mode = [Mode::Shared, Mode::Exclusive][self.rng.below(2)];
                    let (acquired, request) = node.try_lock(lock, mode);
                    if !acquired {
                        node.cache.add_waiter(lock, mode);
                        node.waiting.push((lock, mode));
                    }
                    self.acquisitions += usize::from(acquired);
                    self.to_server[node_index].extend(request);
                }
                // A waiter retries, and sometimes gives up.
                1 if !node.waiting.is_empty() => {
                    let waiter_index = self.rng.below(node.waiting.len());
                    let (lock, mode) = node.waiting[waiter_index];
                    let (acquired, request) = node.try_lock(lock, mode);
                    self.to_server[node_index].extend(request);
                    if acquired || may_start_requests && self.rng.chance(50) {
                        node.waiting.swap_remove(waiter_index);
                        self.to_server[node_index]
                            .extend(node.cache.remove_waiter(lock, mode).map(|downgrade| (lock, Err(downgrade))));
                    }
                    self.acquisitions += usize::from(acquired);
                }
                2 if !node.users.is_empty() => {
                    let (lock, mode) = node.users.swap_remove(self.rng.below(node.users.len()));
                    self.to_server[node_index]
                        .extend(node.cache.release(lock, mode).map(|downgrade| (lock, Err(downgrade))));
                }
                3 => {
                    let downgrade = self.to_nodes[node_index]
                        .pop_front()
                        .and_then(|messages| node.cache.handle_notification(messages));
                    self.to_server[node_index].extend(downgrade.map(|(lock, downgrade)| (lock, Err(downgrade))));
                }
                _ if self.absent.contains(&node_index) => self.reconnect(node_index),
                _ => {
                    let messages = match self.to_server[node_index].pop_front() {
                        Some((lock, Ok(mode))) => self.server.request(incarnation(node_index as u16), lock, mode),
                        Some((lock, Err((retained_mode, value)))) => {
                            self.server.downgrade(incarnation(node_index as u16), lock, retained_mode, value)
                        }
                        None => vec![],
                    };
                    messages.into_iter().for_each(|(recipient, messages)| {
                        self.to_nodes[usize::from(recipient.node.0)].push_back(messages)
                    });
                }
            }
        }

        /// Asserts that no conflicting locks are in use on different nodes.
        fn check(&self, seed: u64) {
            for (node_index, node) in self.nodes.iter().enumerate() {
                for (lock, mode) in &node.users {
                    let others = self.nodes.iter().enumerate().filter(|(other, _)| *other != node_index);
                    let has_conflict = others.flat_map(|(_, node)| &node.users).any(|(other, other_mode)| {
                        other == lock && (*mode == Mode::Exclusive || *other_mode == Mode::Exclusive)
                    });
                    assert!(!has_conflict, "seed {seed}: {:?}", self.nodes);
                }
            }
        }
    }

    #[test]
    fn locks_never_conflict_and_all_waiters_finish() {
        for seed in 0..300 {
            let mut simulation = Simulation::new(seed, 2 + seed as usize % 3);
            for _ in 0..1000 {
                simulation.step(true);
                simulation.check(seed);
            }
            assert!(simulation.acquisitions > 20, "seed {seed}: {}", simulation.acquisitions);
            for _ in 0..1000 {
                match simulation.rng.below(60) {
                    0 => simulation.replace_server(),
                    1 => simulation.reconnect(0),
                    choice @ 2..=9 => {
                        let released =
                            simulation.nodes[0].cache.evict_unused(0, |lock| usize::from(lock) == choice % 2);
                        simulation.to_server[0].extend(released.into_iter().map(|(lock, to)| (lock, Err(to))));
                    }
                    _ => simulation.step(true),
                }
                simulation.check(seed);
            }
            for _ in 0..10_000 {
                simulation.step(false);
                simulation.check(seed);
            }
            let idle = |node: &Node| node.waiting.is_empty() && node.users.is_empty();
            assert!(simulation.nodes.iter().all(idle), "seed {seed}: {:?} {:?}", simulation.nodes, simulation.server);
        }
    }

    #[test]
    fn request_does_not_pass_an_earlier_one() {
        let mut server = LockServer::default();
        server.request(A, 1, Mode::Shared);
        server.request(B, 1, Mode::Exclusive);
        server.request(C, 1, Mode::Shared);
        for (node, mode) in [(A, Mode::Shared), (B, Mode::Exclusive), (C, Mode::Shared)] {
            assert_eq!(server.holders(1), [(node, mode)]);
            server.downgrade(node, 1, None, 0);
        }
    }
}
