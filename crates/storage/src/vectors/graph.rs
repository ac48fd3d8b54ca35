//! A set of distinct vectors as a hierarchical navigable small world (Malkov and Yashunin, *Efficient and robust
//! approximate nearest neighbor search using Hierarchical Navigable Small World graphs*, TPAMI 2020).
//!
//! Adding a node is cheap, and linking it is not. Nodes are therefore linked later, in their order, and a search
//! compares the unlinked ones one by one. Searches can run while nodes are linked. Nodes are never removed.

use super::point::{Distance, Point};
use atoll_model::{VectorIndex, effort};
use parking_lot::{Mutex, RwLock, RwLockUpgradableReadGuard};
use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use xxhash_rust::xxh3::xxh3_64;

const MAX_LAYERS: usize = 16;

/// The fewest candidates that a descent keeps in each layer. With few, it can end in the wrong cluster of vectors, which
/// the lowest layer has few links to leave.
const MIN_DESCENT_BREADTH: usize = 64;

/// The fewest linked nodes from which several threads link. Nodes that are linked at the same time miss each other,
/// which only a small graph would notice.
const MIN_PARALLEL_NODES: usize = 2048;

/// The fewest nodes for which a thread is started.
const MIN_NODES_PER_THREAD: usize = 32;

/// A scaled graph is too coarse once this many nodes, and this fraction of all (1/20), are blurred.
const MIN_BLURRED_NODES: usize = 16;
const BLURRED_DIVISOR: usize = 20;

/// The approximate memory of a node apart from its elements and its neighbors, in bytes.
const NODE_BYTES: usize = 144;

/// The position of a node.
pub(super) type NodeId = u32;

/// A node with its distance from some point.
pub(super) type Neighbor = (Distance, NodeId);

/// How a graph keeps dense vectors with many dimensions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Precision {
    /// See [`Point::compact`].
    Scaled,
    Single,
}

struct Node {
    point: Point,
    /// The neighbors in each layer that has the node, from the lowest.
    layers: Box<[RwLock<Box<[NodeId]>>]>,
}

pub(super) struct Graph {
    index: VectorIndex,
    precision: Precision,
    /// The number of nodes that were [blurred with](Point::is_blurred_with) the nearest one when they were linked.
    blurred: AtomicUsize,
    nodes: Vec<Node>,
    /// Finds a node by the hash of its point. Equal nodes would become each other's only neighbors.
    by_hash: HashMap<u64, NodeId>,
    /// The number of leading nodes that are linked.
    linked: AtomicUsize,
    /// The first linked node of the highest layer.
    entry: Mutex<Option<NodeId>>,
    bytes: usize,
}

impl Graph {
    pub(super) fn new(index: VectorIndex, precision: Precision) -> Graph {
        Graph {
            index,
            precision,
            blurred: AtomicUsize::new(0),
            nodes: Vec::new(),
            by_hash: HashMap::new(),
            linked: AtomicUsize::new(0),
            entry: Mutex::new(None),
            bytes: 0,
        }
    }

    pub(super) fn precision(&self) -> Precision {
        self.precision
    }

    /// Returns true if the vectors are too close for their scaled form, as are those with a large common offset.
    pub(super) fn is_too_coarse(&self) -> bool {
        self.blurred.load(Ordering::Relaxed) >= MIN_BLURRED_NODES.max(self.linked_count() / BLURRED_DIVISOR)
    }

    /// Returns a point in the form that the nodes have.
    fn convert(&self, point: Point) -> Point {
        if self.precision == Precision::Scaled { point.compact() } else { point }
    }

    pub(super) fn node_count(&self) -> usize {
        self.nodes.len()
    }

    pub(super) fn linked_count(&self) -> usize {
        self.linked.load(Ordering::Acquire)
    }

    /// Returns the memory that the graph takes once all nodes are linked.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn point(&self, id: NodeId) -> &Point {
        &self.nodes[id as usize].point
    }

    /// Returns the neighbors of a node in each of its layers.
    pub(super) fn layers(&self, id: NodeId) -> Vec<Box<[NodeId]>> {
        self.nodes[id as usize].layers.iter().map(|layer| layer.read().clone()).collect()
    }

    /// Returns the node that has a point, and adds it if there is none.
    pub(super) fn add(&mut self, point: Point) -> NodeId {
        let point = self.convert(point);
        let hash = hash(&point);
        if let Some(id) = self.by_hash.get(&hash) {
            return *id;
        }
        // Each layer has a share of the nodes below it. Drawing from the hash makes builds repeatable.
        let draw = ((hash >> 11) + 1) as f64 / (1_u64 << 53) as f64;
        let upper_layers = (-draw.ln() / f64::from(self.index.links).ln()) as usize;
        self.push(hash, point, vec![Box::default(); (1 + upper_layers).min(MAX_LAYERS)])
    }

    /// Adds a linked node to a graph that has no others. Its neighbors must be added before any search.
    pub(super) fn restore(&mut self, point: Point, layers: Vec<Box<[NodeId]>>) {
        self.precision = if point.is_scalable() { Precision::Single } else { Precision::Scaled };
        let id = self.push(hash(&point), point, layers);
        self.offer_as_entry(id);
        *self.linked.get_mut() = self.nodes.len();
    }

    fn push(&mut self, hash: u64, point: Point, layers: Vec<Box<[NodeId]>>) -> NodeId {
        let id = NodeId::try_from(self.nodes.len()).expect("a graph exceeds its memory before its node numbers");
        self.bytes += NODE_BYTES + point.bytes() + self.max_neighbors(0) * size_of::<NodeId>();
        self.by_hash.insert(hash, id);
        self.nodes.push(Node { point, layers: layers.into_iter().map(RwLock::new).collect() });
        id
    }

    /// Links up to `count` further nodes, with up to `threads` threads. Calls must not overlap.
    pub(super) fn link_next(&self, count: usize, threads: usize) {
        let first = self.linked_count();
        let end = self.nodes.len().min(first + count);
        let threads = if first < MIN_PARALLEL_NODES { 1 } else { threads.min((end - first) / MIN_NODES_PER_THREAD) };
        let next = AtomicUsize::new(first);
        let link_all = || {
            let positions = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
            positions.take_while(|position| *position < end).for_each(|position| self.link(position as NodeId));
        };
        thread::scope(|scope| {
            for _ in 1..threads {
                // The other threads do the work of one that cannot be started.
                let _ = thread::Builder::new().spawn_scoped(scope, link_all);
            }
            link_all();
        });
        self.linked.store(end, Ordering::Release);
    }

    fn link(&self, id: NodeId) {
        let node = &self.nodes[id as usize];
        let breadth = (self.index.build_breadth as usize).max(self.max_neighbors(0));
        if let Some(mut start) = self.descend(&node.point, node.layers.len() - 1, breadth) {
            for layer in (0..node.layers.len().min(self.layer_count(start))).rev() {
                let candidates = self.search_layer(&node.point, start, layer, breadth, &|_| true);
                start = candidates.first().map_or(start, |(_, nearest)| *nearest);
                *node.layers[layer].write() = self.choose_neighbors(&candidates, layer).into();
            }
            if node.point.is_blurred_with(self.point(start)) {
                self.blurred.fetch_add(1, Ordering::Relaxed);
            }
        }
        // Only now can a search reach the node, and it finds a way onward in each layer.
        for (layer, neighbors) in self.layers(id).iter().enumerate() {
            neighbors.iter().for_each(|neighbor| self.add_neighbor(*neighbor, layer, id));
        }
        self.offer_as_entry(id);
    }

    fn offer_as_entry(&self, id: NodeId) {
        let mut entry = self.entry.lock();
        if entry.is_none_or(|entry| self.layer_count(entry) < self.layer_count(id)) {
            *entry = Some(id);
        }
    }

    fn add_neighbor(&self, id: NodeId, layer: usize, new: NodeId) {
        let node = &self.nodes[id as usize];
        let Some(list) = node.layers.get(layer) else { return };
        // This excludes the other threads that link, but no search.
        let list = list.upgradable_read();
        let mut neighbors: Vec<NodeId> = list.iter().copied().chain([new]).collect();
        if neighbors.len() > self.max_neighbors(layer) {
            neighbors.iter().for_each(|other| self.point(*other).prefetch());
            let mut candidates: Vec<Neighbor> =
                neighbors.iter().map(|other| self.measure(&node.point, *other)).collect();
            candidates.sort_unstable();
            neighbors = self.choose_neighbors(&candidates, layer);
        }
        *RwLockUpgradableReadGuard::upgrade(list) = neighbors.into();
    }

    /// Chooses among sorted candidates. It prefers those that are not nearer to another chosen one, because they lead
    /// in new directions.
    fn choose_neighbors(&self, candidates: &[Neighbor], layer: usize) -> Vec<NodeId> {
        let mut chosen: Vec<NodeId> = Vec::new();
        let mut others = Vec::new();
        for &(distance, id) in candidates {
            if chosen.len() == self.max_neighbors(layer) {
                break;
            }
            let is_covered = chosen.iter().any(|other| self.measure(self.point(id), *other).0 < distance);
            if is_covered { others.push(id) } else { chosen.push(id) }
        }
        others.truncate((self.index.links as usize).saturating_sub(chosen.len()));
        chosen.append(&mut others);
        chosen
    }

    /// Returns up to `breadth` wanted nodes that are near a point, in ascending order.
    pub(super) fn search(&self, origin: &Point, breadth: usize, is_wanted: &dyn Fn(NodeId) -> bool) -> Vec<Neighbor> {
        let origin = &self.convert(origin.clone());
        let unlinked = (self.linked_count()..self.nodes.len()).map(|id| id as NodeId).filter(|id| is_wanted(*id));
        let mut found: Vec<Neighbor> = unlinked.map(|id| self.measure(origin, id)).collect();
        effort::add_steps(found.len() as u64);
        if found.len() > breadth {
            found.select_nth_unstable(breadth);
            found.truncate(breadth);
        }
        if let Some(start) = self.descend(origin, 0, breadth) {
            found.extend(self.search_layer(origin, start, 0, breadth, is_wanted));
        }
        found.sort_unstable();
        // A node may have been linked meanwhile.
        found.dedup();
        found.truncate(breadth);
        found
    }

    /// Walks toward a point through the layers above `layer`, which will be searched with `breadth`. Returns `None` if
    /// no node is linked.
    fn descend(&self, origin: &Point, layer: usize, breadth: usize) -> Option<NodeId> {
        let breadth = MIN_DESCENT_BREADTH.max(breadth / 4);
        let entry = (*self.entry.lock())?;
        let mut nearest = entry;
        for upper in (layer + 1..self.layer_count(entry)).rev() {
            let found = self.search_layer(origin, nearest, upper, breadth, &|_| true);
            nearest = found.first().map_or(nearest, |(_, id)| *id);
        }
        Some(nearest)
    }

    /// Like [`Graph::search`], for the nodes that can be reached from `start`. It also passes through unwanted nodes.
    fn search_layer(
        &self,
        origin: &Point,
        start: NodeId,
        layer: usize,
        breadth: usize,
        is_wanted: &dyn Fn(NodeId) -> bool,
    ) -> Vec<Neighbor> {
        let mut visited = Visited::new(self.nodes.len());
        let mut frontier = BinaryHeap::new();
        let mut nearest: BinaryHeap<Neighbor> = BinaryHeap::new();
        let is_too_far = |nearest: &BinaryHeap<Neighbor>, node: Neighbor| {
            nearest.len() >= breadth && nearest.peek().is_some_and(|farthest| node > *farthest)
        };
        let mut unmeasured = vec![start];
        visited.insert(start);
        loop {
            effort::add_steps(unmeasured.len() as u64);
            unmeasured.iter().for_each(|id| self.point(*id).prefetch());
            for id in unmeasured.drain(..) {
                let node = self.measure(origin, id);
                if is_too_far(&nearest, node) {
                    continue;
                }
                frontier.push(Reverse(node));
                if is_wanted(id) {
                    nearest.push(node);
                }
                if nearest.len() > breadth {
                    nearest.pop();
                }
            }
            match frontier.pop() {
                Some(Reverse(node)) if !is_too_far(&nearest, node) => {
                    let Some(list) = self.nodes[node.1 as usize].layers.get(layer) else { continue };
                    unmeasured.extend(list.read().iter().copied().filter(|id| visited.insert(*id)));
                }
                _ => return nearest.into_sorted_vec(),
            }
        }
    }

    fn measure(&self, origin: &Point, id: NodeId) -> Neighbor {
        (origin.distance(self.point(id), self.index.distance), id)
    }

    fn layer_count(&self, id: NodeId) -> usize {
        self.nodes[id as usize].layers.len()
    }

    fn max_neighbors(&self, layer: usize) -> usize {
        self.index.links as usize * if layer == 0 { 2 } else { 1 }
    }
}

fn hash(point: &Point) -> u64 {
    let mut bytes = Vec::with_capacity(2 * point.bytes());
    postcard::to_extend(point, &mut bytes).expect("a point consists of numbers");
    xxh3_64(&bytes)
}

thread_local! {
    /// Zeroed words for the next [`Visited`]. A search touches few of them, so it need not clear them all.
    static SPARE_WORDS: Cell<Vec<u64>> = const { Cell::new(Vec::new()) };
}

/// One bit for each node.
struct Visited {
    words: Vec<u64>,
    /// The positions of the words that are not zero.
    used: Vec<usize>,
}

impl Visited {
    fn new(nodes: usize) -> Visited {
        let mut words = SPARE_WORDS.take();
        words.resize(words.len().max(nodes.div_ceil(64)), 0);
        Visited { words, used: Vec::new() }
    }

    /// Returns true if the node was not visited before.
    fn insert(&mut self, id: NodeId) -> bool {
        let position = id as usize / 64;
        let word = &mut self.words[position];
        if *word == 0 {
            self.used.push(position);
        }
        let bit = 1 << (id % 64);
        let is_new = *word & bit == 0;
        *word |= bit;
        is_new
    }
}

impl Drop for Visited {
    fn drop(&mut self) {
        for position in &self.used {
            self.words[*position] = 0;
        }
        SPARE_WORDS.set(std::mem::take(&mut self.words));
    }
}
