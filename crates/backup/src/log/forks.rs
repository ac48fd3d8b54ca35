//! The points at which promoted standbys have continued the logs of their primaries.
//!
//! A *fork* is the empty object `forks/GENERATION-CLUSTER-PARENT-END-LOG`. The newest fork and its ancestors form the
//! *timeline*, which is the history of the current primary.
//!
//! Invariant: a fork is written before the first segment of its log, and before its parent is archived any further
//! by a primary that knows of the promotion. Readers therefore list the segments first, and then the forks.

use atoll_model::{ClusterId, LogPosition, Result, Stamp};
use atoll_ports::objects::{ObjectEntry, ObjectStore};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use std::sync::Arc;

const PREFIX: &str = "forks/";

/// The continuation of one log by another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fork {
    /// The generation of the promotion's claim.
    pub generation: u64,
    /// The promoted cluster.
    pub cluster: ClusterId,
    /// The last position of the earlier log that counts.
    pub parent: LogPosition,
    /// The new log, which also begins at this stamp.
    pub log: Stamp,
}

impl Fork {
    fn parse(name: &str) -> Option<Fork> {
        let fields: Vec<&str> = name.strip_prefix(PREFIX)?.split('-').collect();
        let [generation, cluster, parent, end, log] = fields[..] else { return None };
        Some(Fork {
            generation: u64::from_str_radix(generation, 16).ok()?,
            cluster: ClusterId(u64::from_str_radix(cluster, 16).ok()?),
            parent: LogPosition { log: Stamp::parse(parent)?, stamp: Stamp::parse(end)? },
            log: Stamp::parse(log)?,
        })
    }

    fn name(self) -> String {
        let Fork { generation, cluster, parent, log } = self;
        format!("{PREFIX}{generation:x}-{:016x}-{}-{}-{log}", cluster.0, parent.log, parent.stamp)
    }

    /// Writes the fork, unless it exists.
    ///
    /// # Errors
    /// Any error from the store.
    pub async fn write(self, store: &Arc<dyn ObjectStore>) -> Result<()> {
        if Forks::read(store).await?.0.contains(&self) {
            return Ok(());
        }
        store.write(&self.name(), stream::iter([Ok(bytes::Bytes::new())]).boxed()).await
    }
}

/// The forks of a repository.
#[derive(Clone, Debug, Default)]
pub struct Forks(Vec<Fork>);

impl Forks {
    /// Lists the forks.
    ///
    /// # Errors
    /// Any error from the store.
    pub async fn read(store: &Arc<dyn ObjectStore>) -> Result<Forks> {
        let entries: Vec<ObjectEntry> = store.list(PREFIX).try_collect().await?;
        let mut forks: Vec<Fork> = entries.iter().filter_map(|entry| Fork::parse(&entry.name)).collect();
        forks.sort_by_key(|fork| fork.generation);
        Ok(Forks(forks))
    }

    /// Returns the forks that have led to a log, newest first.
    pub fn ancestry(&self, mut log: Stamp) -> Vec<Fork> {
        let mut ancestry = vec![];
        for fork in self.0.iter().rev() {
            if fork.log == log {
                ancestry.push(*fork);
                log = fork.parent.log;
            }
        }
        ancestry
    }

    /// Returns the forks of the timeline, newest first.
    pub fn timeline(&self) -> Vec<Fork> {
        self.0.last().map_or_else(Vec::new, |newest| self.ancestry(newest.log))
    }

    /// Returns the fork that continues a log. If there are several, that of the timeline is preferred.
    pub fn successor(&self, log: Stamp) -> Option<Fork> {
        let continues = |fork: &Fork| fork.parent.log == log;
        self.timeline().into_iter().find(continues).or_else(|| self.0.iter().copied().rfind(continues))
    }

    /// Returns the forks that a reader passes from a position on. It passes none if it is beyond the first.
    pub fn after(&self, start: LogPosition) -> Vec<Fork> {
        let mut passed: Vec<Fork> = vec![];
        let mut next = self.successor(start.log).filter(|fork| start.stamp <= fork.parent.stamp);
        while let Some(fork) = next {
            passed.push(fork);
            next = self.successor(fork.log).filter(|later| later.generation > fork.generation);
        }
        passed
    }

    /// Returns true if the timeline has left a log before this position, or has never had that log.
    pub fn is_abandoned(&self, position: LogPosition) -> bool {
        let timeline = self.timeline();
        match timeline.iter().find(|fork| fork.parent.log == position.log) {
            Some(fork) => position.stamp > fork.parent.stamp,
            None => self.0.iter().any(|fork| fork.log == position.log && !timeline.contains(fork)),
        }
    }

    /// Returns true if a fork begins or ends this log.
    pub fn involve(&self, log: Stamp) -> bool {
        self.0.iter().any(|fork| fork.log == log || fork.parent.log == log)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamp(time: i64) -> Stamp {
        Stamp { run: 1, time }
    }

    fn at(log: i64, time: i64) -> LogPosition {
        LogPosition { log: stamp(log), stamp: stamp(time) }
    }

    fn fork(generation: u64, parent: LogPosition, log: i64) -> Fork {
        Fork { generation, cluster: ClusterId(generation), parent, log: stamp(log) }
    }

    #[test]
    fn readers_follow_the_newest_promotion() {
        let first = fork(2, at(10, 19), 20);
        let second = fork(3, at(10, 15), 30);
        let third = fork(4, at(30, 35), 40);
        assert_eq!(Fork::parse(&first.name()), Some(first));
        let forks = Forks(vec![first, second, third]);
        assert_eq!(forks.successor(stamp(10)), Some(second));
        assert_eq!(forks.after(at(10, 15)), [second, third]);
        assert_eq!(forks.after(at(10, 16)), []);
        let positions = [at(10, 15), at(10, 16), at(20, 21), at(30, 31), at(40, 99), at(5, 6)];
        assert_eq!(positions.map(|position| forks.is_abandoned(position)), [false, true, true, false, false, false]);
    }
}
