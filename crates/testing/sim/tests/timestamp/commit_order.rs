//! Checks the steps by which backups and the archiver of the change log read all sites, on a model whose clients
//! interleave with them at random. Each procedure must hold for all seeds, and must fail without any one of its
//! precautions.

use Step::{Drain, Lock, RejectTorn, Snapshots, Stamp};
use atoll_sim::Rng;

const SITES: usize = 3;
const SEEDS: u64 = 4000;

/// A step of the reader.
#[derive(Clone, Copy, PartialEq)]
enum Step {
    /// Keeps commits from beginning.
    Lock,
    /// Obtains the stamp up to which transactions count.
    Stamp,
    /// Waits for the commits that have begun.
    Drain,
    /// Reads the sites one by one.
    Snapshots,
    /// Gives up if a commit is partially visible, as `atoll_protocol::snapshot` does.
    RejectTorn,
}

/// Each field that is a number is the time of an event.
struct Transaction {
    read: u64,
    began: Option<u64>,
    stamp: Option<u64>,
    /// The sites that it writes to, and when the commit became visible there.
    applied: Vec<(usize, Option<u64>)>,
}

impl Transaction {
    fn is_done(&self) -> bool {
        self.applied.iter().all(|(_, time)| time.is_some())
    }

    /// Returns the number of sites at which the commit is in the snapshots.
    fn visible(&self, snapshots: [u64; SITES]) -> usize {
        self.applied.iter().filter(|(site, time)| time.is_some_and(|time| time < snapshots[*site])).count()
    }
}

struct World {
    rng: Rng,
    now: u64,
    is_locked: bool,
    transactions: Vec<Transaction>,
}

impl World {
    /// Lets the clients take some steps, and returns a later time.
    fn advance(&mut self) -> u64 {
        for _ in 0..self.rng.below(24) {
            self.now += 1;
            let now = Some(self.now);
            let client = self.rng.below(2);
            match self.transactions.iter_mut().filter(|txn| !txn.is_done()).nth(client) {
                Some(txn) if txn.began.is_none() => txn.began = now.filter(|_| !self.is_locked),
                Some(txn) if txn.stamp.is_none() => txn.stamp = now,
                Some(txn) => {
                    txn.applied.iter_mut().filter(|site| site.1.is_none()).take(1).for_each(|site| site.1 = now)
                }
                None => {
                    let first = self.rng.below(SITES);
                    let applied = (0..=self.rng.below(2)).map(|offset| ((first + offset) % SITES, None)).collect();
                    self.transactions.push(Transaction { read: self.now, began: None, stamp: None, applied });
                }
            }
        }
        self.now += 1;
        self.now
    }
}

/// The guarantees of a procedure, each including the previous one.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Guarantee {
    None,
    /// The transactions that count are whole, and include everything that they may have read.
    Consistent,
    /// They are all transactions up to the stamp.
    Prefix,
    /// The snapshots contain no others.
    Exact,
}

fn run(steps: &[Step], seed: u64) -> Option<Guarantee> {
    let mut world = World { rng: Rng::new(seed), now: 0, is_locked: false, transactions: vec![] };
    let mut limit = u64::MAX;
    let mut snapshots = [0; SITES];
    for step in steps {
        let now = world.advance();
        match step {
            Lock => world.is_locked = true,
            Stamp => limit = now,
            Drain => {
                while world.transactions.iter().any(|txn| txn.began.is_some_and(|time| time < now) && !txn.is_done()) {
                    world.advance();
                }
            }
            Snapshots => snapshots = [(); SITES].map(|()| world.advance()),
            RejectTorn
                if world.transactions.iter().any(|txn| (1..txn.applied.len()).contains(&txn.visible(snapshots))) =>
            {
                return None;
            }
            RejectTorn => {}
        }
    }
    let all = || world.transactions.iter();
    let is_due = |txn: &Transaction| txn.stamp.is_some_and(|stamp| stamp < limit);
    let is_whole = |txn: &Transaction| is_due(txn) && txn.visible(snapshots) == txn.applied.len();
    let follows_its_reads = |txn: &Transaction| {
        all().filter(|read| read.visible([txn.read; SITES]) > 0).all(|read| is_whole(read) && read.stamp < txn.stamp)
    };
    let mut counted = all().filter(|txn| is_due(txn) && txn.visible(snapshots) > 0);
    Some(if !counted.all(|txn| is_whole(txn) && follows_its_reads(txn)) {
        Guarantee::None
    } else if all().any(|txn| is_due(txn) && !is_whole(txn)) {
        Guarantee::Consistent
    } else if all().any(|txn| !is_due(txn) && txn.visible(snapshots) > 0) {
        Guarantee::Prefix
    } else {
        Guarantee::Exact
    })
}

fn guarantee(steps: &[Step]) -> Guarantee {
    (0..SEEDS).filter_map(|seed| run(steps, seed)).min().expect("some snapshots are accepted")
}

#[test]
fn a_backup_needs_the_commit_lock() {
    assert_eq!(guarantee(&[Lock, Snapshots, RejectTorn]), Guarantee::Consistent);
    assert_eq!(guarantee(&[Snapshots, RejectTorn]), Guarantee::None);
    assert_eq!(guarantee(&[Lock, Snapshots]), Guarantee::None);
}

#[test]
fn a_backup_equals_a_stamp_that_follows_the_drain() {
    assert_eq!(guarantee(&[Lock, Drain, Stamp, Snapshots]), Guarantee::Exact);
    assert_eq!(guarantee(&[Lock, Stamp, Drain, Snapshots]), Guarantee::Prefix);
}

#[test]
fn a_segment_needs_a_stamp_that_precedes_the_drain() {
    assert_eq!(guarantee(&[Stamp, Drain, Snapshots]), Guarantee::Prefix);
    assert_eq!(guarantee(&[Drain, Stamp, Snapshots]), Guarantee::None);
    assert_eq!(guarantee(&[Stamp, Snapshots, RejectTorn]), Guarantee::Consistent);
    assert_eq!(guarantee(&[Snapshots, RejectTorn, Stamp]), Guarantee::None);
}
