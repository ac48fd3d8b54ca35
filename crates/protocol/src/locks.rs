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
//! Each lock carries a number: the greatest value that any holder passed when releasing it (like the value block of the
//! VMS lock manager).
//!
//! Invariants: two nodes never hold conflicting locks on the same resource. Requests are granted in FIFO order.

use crate::gid::Incarnation;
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
pub enum Told<R> {
    /// The lock is granted in this mode, with its number.
    Granted(R, Mode, u64),
    /// The node must downgrade the lock to at most this mode as soon as possible.
    Recalled(R, Option<Mode>),
}

/// The central table of lock holders and waiters.
#[derive(Debug)]
pub struct Keeper<R> {
    locks: BTreeMap<R, Lock>,
    /// True while nodes may still hold locks granted by a previous lock server.
    succeeds: bool,
}

#[derive(Debug, Default)]
struct Lock {
    holders: BTreeMap<Incarnation, Holder>,
    waiting: VecDeque<(Incarnation, Mode)>,
    number: u64,
}

#[derive(Debug)]
struct Holder {
    mode: Mode,
    /// The mode that the holder was asked to downgrade to, until it responds.
    recalled: Option<Option<Mode>>,
}

impl<R> Default for Keeper<R> {
    fn default() -> Self {
        Keeper { locks: BTreeMap::new(), succeeds: false }
    }
}

impl<R: Copy + Ord> Keeper<R> {
    /// Creates a lock server while nodes may still act on locks granted by a previous one. No exclusive lock is granted
    /// until [`LockServer::end_grace_period`] is called.
    pub fn succeeding() -> Keeper<R> {
        Keeper { succeeds: true, ..Keeper::default() }
    }

    /// Records that no node acts on locks of a previous lock server any more. Returns the messages to send.
    pub fn is_alone(&mut self) -> Vec<(Incarnation, Told<R>)> {
        if !std::mem::take(&mut self.succeeds) {
            return vec![];
        }
        let resources: Vec<R> = self.locks.keys().copied().collect();
        resources.into_iter().flat_map(|resource| self.serve(resource)).collect()
    }

    /// Handles a node's lock request. Returns the messages to send.
    pub fn wants(&mut self, node: Incarnation, resource: R, mode: Mode) -> Vec<(Incarnation, Told<R>)> {
        self.locks.entry(resource).or_default().waiting.push_back((node, mode));
        self.serve(resource)
    }

    /// Handles a node's downgrade of a lock to `keep`, where `None` releases it. `number` is the node's greatest value
    /// for the lock. Returns the messages to send.
    pub fn keeps(
        &mut self,
        node: Incarnation,
        resource: R,
        keep: Option<Mode>,
        number: u64,
    ) -> Vec<(Incarnation, Told<R>)> {
        let Some(lock) = self.locks.get_mut(&resource) else { return vec![] };
        lock.number = lock.number.max(number);
        match (lock.holders.get_mut(&node), keep) {
            (Some(holder), Some(mode)) => {
                holder.mode = holder.mode.min(mode);
                holder.recalled = holder.recalled.filter(|most| Some(holder.mode) > *most);
            }
            _ => drop(lock.holders.remove(&node)),
        }
        self.serve(resource)
    }

    /// Releases all locks of a node and cancels its requests. Returns the messages to send.
    pub fn gone(&mut self, node: Incarnation) -> Vec<(Incarnation, Told<R>)> {
        let concerned = |lock: &Lock| lock.holders.contains_key(&node) || lock.waiting.iter().any(|(n, _)| *n == node);
        let resources: Vec<R> =
            self.locks.iter().filter(|(_, lock)| concerned(lock)).map(|(resource, _)| *resource).collect();
        let mut told = vec![];
        for resource in resources {
            if let Some(lock) = self.locks.get_mut(&resource) {
                lock.holders.remove(&node);
                lock.waiting.retain(|(waiting, _)| *waiting != node);
            }
            told.extend(self.serve(resource));
        }
        told
    }

    /// Grants waiting requests in FIFO order, and recalls the locks that block the first one that cannot be granted.
    fn serve(&mut self, resource: R) -> Vec<(Incarnation, Told<R>)> {
        let mut told = vec![];
        let Some(lock) = self.locks.get_mut(&resource) else { return told };
        while let Some((node, mode)) = lock.waiting.front().copied() {
            let most = match mode {
                Mode::Shared => Some(Mode::Shared),
                Mode::Exclusive => None,
            };
            let mut is_free = mode == Mode::Shared || !self.succeeds;
            for (other, holder) in &mut lock.holders {
                // The requester's response to an earlier recall may still be in flight. Wait for it, or it would be
                // mistaken for a release of the new grant.
                let awaited = *other == node && holder.recalled.is_some();
                let disturbs = *other != node && Some(holder.mode) > most;
                is_free &= !awaited && !disturbs;
                if disturbs && holder.recalled.is_none_or(|before| before > most) {
                    holder.recalled = Some(most);
                    told.push((*other, Told::Recalled(resource, most)));
                }
            }
            if !is_free {
                return told;
            }
            lock.waiting.pop_front();
            let held = lock.holders.entry(node).or_insert(Holder { mode, recalled: None });
            held.mode = held.mode.max(mode);
            told.push((node, Told::Granted(resource, held.mode, lock.number)));
        }
        if lock.holders.is_empty() && lock.number == 0 {
            self.locks.remove(&resource);
        }
        told
    }
}

/// The locks that one node holds, and their use by local transactions.
#[derive(Debug)]
pub struct Cache<R> {
    locks: HashMap<R, Entry>,
}

#[derive(Debug, Default)]
struct Entry {
    has: Option<Mode>,
    asked: Option<Mode>,
    recalled: Option<Option<Mode>>,
    used: Users,
    /// Local transactions that are waiting for the lock.
    waiting: Users,
    /// The number of waiters that the last grant satisfies and that have not yet acquired the lock or given up. They
    /// take priority over a recall.
    owed: usize,
    number: u64,
}

/// The number of transactions per lock mode.
#[derive(Clone, Copy, Debug, Default)]
struct Users {
    shared: usize,
    exclusive: usize,
}

impl Users {
    fn of(&mut self, mode: Mode) -> &mut usize {
        match mode {
            Mode::Shared => &mut self.shared,
            Mode::Exclusive => &mut self.exclusive,
        }
    }

    /// Returns the number of transactions whose request is satisfied by the `held` mode.
    fn content_with(self, has: Option<Mode>) -> usize {
        match has {
            None => 0,
            Some(Mode::Shared) => self.shared,
            Some(Mode::Exclusive) => self.shared + self.exclusive,
        }
    }

    fn most(self) -> Option<Mode> {
        match self {
            Users { exclusive: 1.., .. } => Some(Mode::Exclusive),
            Users { shared: 1.., .. } => Some(Mode::Shared),
            _ => None,
        }
    }
}

/// The result of trying to acquire a lock from the cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Taken {
    /// The lock was acquired and must be [released](LockCache::release).
    Here,
    /// The caller must request the lock from the lock server.
    Ask,
    /// The lock has already been requested. Retry after the next grant.
    Wait,
}

/// The mode that a node retains after a recall, and the lock's number to send back.
pub type Left = (Option<Mode>, u64);

impl<R> Default for Cache<R> {
    fn default() -> Self {
        Cache { locks: HashMap::new() }
    }
}

impl<R: Copy + Eq + Hash> Cache<R> {
    /// Tries to acquire a lock for a transaction.
    pub fn takes(&mut self, resource: R, mode: Mode) -> Taken {
        let entry = self.locks.entry(resource).or_default();
        // Requests that arrive after a recall wait, so that other nodes are not starved.
        let is_open = entry.owed > 0 || entry.recalled.is_none_or(|most| Some(mode) <= most);
        if entry.has >= Some(mode) && is_open {
            *entry.used.of(mode) += 1;
            entry.owed = entry.owed.saturating_sub(1);
            return Taken::Here;
        }
        if entry.asked >= Some(mode) {
            return Taken::Wait;
        }
        entry.asked = Some(mode);
        Taken::Ask
    }

    /// Registers a waiting transaction. A lock granted in the meantime is not given up before the transaction has had a
    /// chance to acquire it.
    pub fn waits(&mut self, resource: R, mode: Mode) {
        *self.locks.entry(resource).or_default().waiting.of(mode) += 1;
    }

    /// Unregisters a waiter that acquired the lock or gave up. Returns the downgrade to send to the lock server if this
    /// completes a recall.
    pub fn leaves(&mut self, resource: R, mode: Mode) -> Option<Left> {
        let entry = self.locks.get_mut(&resource)?;
        let waiting = entry.waiting.of(mode);
        *waiting = waiting.saturating_sub(1);
        entry.owed = entry.owed.min(entry.waiting.content_with(entry.has));
        self.settle(resource)
    }

    /// Releases a transaction's lock. Returns the downgrade to send to the lock server if this completes a recall.
    pub fn gives(&mut self, resource: R, mode: Mode) -> Option<Left> {
        let entry = self.locks.get_mut(&resource)?;
        let users = entry.used.of(mode);
        *users = users.saturating_sub(1);
        self.settle(resource)
    }

    /// Handles a message from the lock server. Returns the downgrade to send back if a recall can be completed now.
    pub fn hears(&mut self, told: Told<R>) -> Option<(R, Left)> {
        let resource = match told {
            Told::Granted(resource, mode, number) => {
                let entry = self.locks.entry(resource).or_default();
                entry.has = entry.has.max(Some(mode));
                entry.owed = entry.waiting.content_with(entry.has);
                entry.asked = entry.asked.filter(|asked| *asked > mode);
                entry.number = entry.number.max(number);
                resource
            }
            Told::Recalled(resource, most) => {
                let entry = self.locks.entry(resource).or_default();
                entry.recalled = Some(entry.recalled.map_or(most, |before| before.min(most)));
                resource
            }
        };
        Some((resource, self.settle(resource)?))
    }

    /// Returns the mode in which this node holds the lock, whether or not it is in use.
    pub fn has(&self, resource: R) -> Option<Mode> {
        self.locks.get(&resource).and_then(|entry| entry.has)
    }

    /// Returns the greatest known number of a lock.
    pub fn number(&self, resource: R) -> u64 {
        self.locks.get(&resource).map_or(0, |entry| entry.number)
    }

    /// Raises the number that is sent to the lock server when the lock is given up.
    pub fn note(&mut self, resource: R, number: u64) {
        let entry = self.locks.entry(resource).or_default();
        entry.number = entry.number.max(number);
    }

    fn settle(&mut self, resource: R) -> Option<Left> {
        let entry = self.locks.get_mut(&resource)?;
        let most = entry.recalled?;
        if entry.used.most() > most || entry.owed > 0 {
            return None;
        }
        entry.recalled = None;
        entry.has = entry.has.min(most);
        Some((entry.has, entry.number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::NodeId;
    use atoll_sim::Rng;

    const A: Incarnation = run(1);
    const B: Incarnation = run(2);
    const C: Incarnation = run(3);

    const fn run(node: u16) -> Incarnation {
        Incarnation { node: NodeId(node), run: 1 }
    }

    #[test]
    fn nobody_gets_a_lock_alone_while_others_may_have_it_from_another_keeper() {
        let mut keeper = Keeper::succeeding();
        assert_eq!(keeper.wants(A, 't', Mode::Shared), [(A, Told::Granted('t', Mode::Shared, 0))]);
        assert_eq!(keeper.wants(B, 't', Mode::Exclusive), [(A, Told::Recalled('t', None))]);
        assert_eq!(keeper.keeps(A, 't', None, 0), []);
        assert_eq!(keeper.is_alone(), [(B, Told::Granted('t', Mode::Exclusive, 0))]);
        assert_eq!(keeper.wants(A, 'u', Mode::Exclusive), [(A, Told::Granted('u', Mode::Exclusive, 0))]);
    }

    #[test]
    fn a_lock_stays_until_another_node_wants_it() {
        let (mut keeper, mut a) = (Keeper::default(), Cache::default());
        assert_eq!(a.takes('t', Mode::Shared), Taken::Ask);
        assert_eq!(a.takes('t', Mode::Shared), Taken::Wait);
        assert_eq!(keeper.wants(A, 't', Mode::Shared), [(A, Told::Granted('t', Mode::Shared, 0))]);
        a.hears(Told::Granted('t', Mode::Shared, 0));
        assert_eq!(a.takes('t', Mode::Shared), Taken::Here);
        assert_eq!(a.gives('t', Mode::Shared), None);
        assert_eq!(a.has('t'), Some(Mode::Shared));
        assert_eq!(a.takes('t', Mode::Shared), Taken::Here, "a cached lock needs no request");

        assert_eq!(keeper.wants(B, 't', Mode::Exclusive), [(A, Told::Recalled('t', None))]);
        assert_eq!(a.hears(Told::Recalled('t', None)), None, "the lock is still in use");
        assert_eq!(a.takes('t', Mode::Shared), Taken::Ask, "a new request should queue behind B");
        assert_eq!(keeper.wants(A, 't', Mode::Shared), []);
        a.note('t', 7);
        assert_eq!(a.gives('t', Mode::Shared), Some((None, 7)));
        assert_eq!(a.has('t'), None);
        let after = [(B, Told::Granted('t', Mode::Exclusive, 7)), (B, Told::Recalled('t', Some(Mode::Shared)))];
        assert_eq!(keeper.keeps(A, 't', None, 7), after);
        assert_eq!(keeper.keeps(B, 't', Some(Mode::Shared), 3), [(A, Told::Granted('t', Mode::Shared, 7))]);
    }

    #[test]
    fn a_node_that_is_gone_holds_nobody_up() {
        let mut keeper = Keeper::default();
        keeper.wants(A, 't', Mode::Exclusive);
        assert_eq!(keeper.wants(B, 't', Mode::Exclusive), [(A, Told::Recalled('t', None))]);
        assert_eq!(keeper.wants(C, 't', Mode::Shared), []);
        assert_eq!(keeper.gone(B), []);
        assert_eq!(keeper.gone(A), [(C, Told::Granted('t', Mode::Shared, 0))]);
        assert_eq!(keeper.gone(C), []);
        assert!(keeper.locks.is_empty());
    }

    /// A message to the lock server: a request (`Ok`) or a downgrade (`Err`).
    type Message = (u8, Result<Mode, Left>);

    /// A simulation in which transactions on several nodes acquire and release locks at random. Messages are delayed
    /// but arrive in order.
    struct World {
        rng: Rng,
        keeper: Keeper<u8>,
        nodes: Vec<Node>,
        to: Vec<VecDeque<Told<u8>>>,
        from: Vec<VecDeque<Message>>,
        taken: usize,
    }

    /// A node's lock cache, with the transactions that hold locks and those that wait.
    #[derive(Debug, Default)]
    struct Node {
        cache: Cache<u8>,
        users: Vec<(u8, Mode)>,
        waiting: Vec<(u8, Mode)>,
    }

    impl Node {
        /// Tries to acquire a lock. Returns whether it succeeded and the request to send, if any.
        fn tries(&mut self, lock: u8, mode: Mode) -> (bool, Option<Message>) {
            match self.cache.takes(lock, mode) {
                Taken::Here => {
                    self.users.push((lock, mode));
                    (true, None)
                }
                Taken::Ask => (false, Some((lock, Ok(mode)))),
                Taken::Wait => (false, None),
            }
        }
    }

    impl World {
        fn new(seed: u64, nodes: usize) -> World {
            let (to, from) =
                ((0..nodes).map(|_| VecDeque::new()).collect(), (0..nodes).map(|_| VecDeque::new()).collect());
            let nodes = (0..nodes).map(|_| Default::default()).collect();
            World { rng: Rng::new(seed), keeper: Keeper::default(), nodes, to, from, taken: 0 }
        }

        fn step(&mut self, wants: bool) {
            let at = self.rng.below(self.nodes.len());
            let node = &mut self.nodes[at];
            match self.rng.below(5) {
                0 if wants && node.waiting.len() < 4 => {
                    let (lock, mode) = (self.rng.below(2) as u8, [Mode::Shared, Mode::Exclusive][self.rng.below(2)]);
                    let (taken, said) = node.tries(lock, mode);
                    if !taken {
                        node.cache.waits(lock, mode);
                        node.waiting.push((lock, mode));
                    }
                    self.taken += usize::from(taken);
                    self.from[at].extend(said);
                }
                // A waiter retries, and sometimes gives up.
                1 if !node.waiting.is_empty() => {
                    let which = self.rng.below(node.waiting.len());
                    let (lock, mode) = node.waiting[which];
                    let (taken, said) = node.tries(lock, mode);
                    self.from[at].extend(said);
                    if taken || wants && self.rng.chance(50) {
                        node.waiting.swap_remove(which);
                        self.from[at].extend(node.cache.leaves(lock, mode).map(|left| (lock, Err(left))));
                    }
                    self.taken += usize::from(taken);
                }
                2 if !node.users.is_empty() => {
                    let (lock, mode) = node.users.swap_remove(self.rng.below(node.users.len()));
                    self.from[at].extend(node.cache.gives(lock, mode).map(|left| (lock, Err(left))));
                }
                3 => {
                    let left = self.to[at].pop_front().and_then(|told| node.cache.hears(told));
                    self.from[at].extend(left.map(|(lock, left)| (lock, Err(left))));
                }
                _ => {
                    let told = match self.from[at].pop_front() {
                        Some((lock, Ok(mode))) => self.keeper.wants(run(at as u16), lock, mode),
                        Some((lock, Err((keep, number)))) => self.keeper.keeps(run(at as u16), lock, keep, number),
                        None => vec![],
                    };
                    told.into_iter().for_each(|(who, told)| self.to[usize::from(who.node.0)].push_back(told));
                }
            }
        }

        /// Asserts that no conflicting locks are in use on different nodes.
        fn check(&self, seed: u64) {
            for (at, node) in self.nodes.iter().enumerate() {
                for (lock, mode) in &node.users {
                    let others = self.nodes.iter().enumerate().filter(|(other, _)| *other != at);
                    let clash = others
                        .flat_map(|(_, node)| &node.users)
                        .any(|(other, with)| other == lock && (*mode == Mode::Exclusive || *with == Mode::Exclusive));
                    assert!(!clash, "seed {seed}: {:?}", self.nodes);
                }
            }
        }
    }

    #[test]
    fn locks_in_use_go_together_and_nobody_waits_for_ever() {
        for seed in 0..300 {
            let mut world = World::new(seed, 2 + seed as usize % 3);
            for _ in 0..1000 {
                world.step(true);
                world.check(seed);
            }
            assert!(world.taken > 20, "seed {seed}: {}", world.taken);
            for _ in 0..10_000 {
                world.step(false);
                world.check(seed);
            }
            let idle = |node: &Node| node.waiting.is_empty() && node.users.is_empty();
            assert!(world.nodes.iter().all(idle), "seed {seed}: {:?} {:?}", world.nodes, world.keeper);
        }
    }
}
