//! Decides who gets the next turn on a processor: a group by its share, and then the work of that group that has run
//! least. Both levels use start-time fair queueing. A *position* is the time that some work has run, on a clock that
//! follows the turns. Work that has been idle rejoins at that clock, so it saves no credit.
//!
//! Invariant: urgent entries get at most every second turn while others wait, so nothing starves.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

/// The nanoseconds by which work can be ahead of its group's clock. That clock restarts after the group has been idle.
const MAX_LEAD: u64 = 200_000_000;

/// Names the bulk work that has one share of the processors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GroupId {
    /// The statements of one role. The number is a hash of its key.
    Role(u64),
    /// The requests of other nodes that name no role.
    Remote,
    /// Background jobs.
    Background,
}

impl GroupId {
    /// Returns the group of the role with this key.
    pub fn of_role(key: &str) -> GroupId {
        GroupId::Role(BuildHasherDefault::<DefaultHasher>::default().hash_one(key))
    }
}

/// A group, and its weight among the groups that have work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Group {
    /// The group's name.
    pub id: GroupId,
    /// The weight. Zero counts as one.
    pub share: u32,
}

impl Group {
    /// The share of a role that has no other.
    pub const DEFAULT_SHARE: u32 = 100;
    /// The group of background jobs.
    pub const BACKGROUND: Group = Group { id: GroupId::Background, share: Group::DEFAULT_SHARE };
    /// The group of requests from other nodes.
    pub const REMOTE: Group = Group { id: GroupId::Remote, share: Group::DEFAULT_SHARE };
}

struct GroupQueue<T> {
    /// The group's time, divided by its share.
    position: u128,
    /// The position of the work that got the group's latest turn.
    clock: u64,
    /// The keys are the work's position and the order of arrival.
    entries: BTreeMap<(u64, u64), T>,
}

/// The entries that wait for a turn.
pub(crate) struct FairQueue<T> {
    /// Has the groups that wait, and those that are ahead of the clock.
    groups: BTreeMap<GroupId, GroupQueue<T>>,
    /// The position of the group that got the latest turn.
    clock: u128,
    urgent: VecDeque<T>,
    was_last_urgent: bool,
    arrivals: u64,
    len: usize,
}

impl<T> FairQueue<T> {
    pub(crate) fn new() -> Self {
        FairQueue {
            groups: BTreeMap::new(),
            clock: 0,
            urgent: VecDeque::new(),
            was_last_urgent: false,
            arrivals: 0,
            len: 0,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Adds an entry for work at `position`, and returns the position that the work has from now on.
    pub(crate) fn push(&mut self, id: GroupId, position: u64, entry: T) -> u64 {
        self.len += 1;
        self.arrivals += 1;
        let arrival = self.arrivals;
        let group = self.group(id);
        let position = position.clamp(group.clock, group.clock.saturating_add(MAX_LEAD));
        group.entries.insert((position, arrival), entry);
        position
    }

    /// Adds an entry for which other work waits.
    pub(crate) fn push_urgent(&mut self, entry: T) {
        self.len += 1;
        self.urgent.push_back(entry);
    }

    /// Removes the entry that gets the next turn.
    pub(crate) fn pop(&mut self) -> Option<T> {
        let has_others = self.len > self.urgent.len();
        self.was_last_urgent = !has_others || (!self.was_last_urgent && !self.urgent.is_empty());
        let entry = if self.was_last_urgent { self.urgent.pop_front() } else { self.pop_by_share() };
        assert_eq!(entry.is_some(), self.len > 0, "every entry is in one queue");
        self.len -= usize::from(entry.is_some());
        entry
    }

    /// Records the length of a turn.
    pub(crate) fn charge(&mut self, group: Group, time: Duration) {
        let weighted = time.as_nanos() * u128::from(Group::DEFAULT_SHARE) / u128::from(group.share.max(1));
        self.group(group.id).position += weighted;
    }

    fn pop_by_share(&mut self) -> Option<T> {
        let clock = self.clock;
        self.groups.retain(|_, group| !group.entries.is_empty() || group.position > clock);
        let waiting = self.groups.values_mut().filter(|group| !group.entries.is_empty());
        let group = waiting.min_by_key(|group| group.position)?;
        let ((position, _), entry) = group.entries.pop_first()?;
        assert!(position >= group.clock && group.position >= clock, "nothing waits behind a clock");
        group.clock = position;
        self.clock = group.position;
        Some(entry)
    }

    fn group(&mut self, id: GroupId) -> &mut GroupQueue<T> {
        let clock = self.clock;
        let group = self.groups.entry(id).or_insert(GroupQueue { position: clock, clock: 0, entries: BTreeMap::new() });
        group.position = group.position.max(clock);
        group
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const MILLISECOND: u64 = 1_000_000;

    proptest! {
        /// Each group has a share, a number of tasks that never wait, and a length of its turns in milliseconds.
        #[test]
        fn time_follows_the_shares(groups in prop::collection::vec((1..500u32, 1..8usize, 1..20u64), 2..5)) {
            let group = |index: usize| Group { id: GroupId::Role(index as u64), share: groups[index].0 };
            let mut queue = FairQueue::new();
            for (index, (_, tasks, _)) in groups.iter().enumerate() {
                for _ in 0..*tasks {
                    queue.push(group(index).id, 0, index);
                }
            }
            let mut times = vec![0; groups.len()];
            for _ in 0..2000 {
                let index = queue.pop().expect("every task has returned");
                let turn = groups[index].2;
                times[index] += turn;
                queue.charge(group(index), Duration::from_millis(turn));
                queue.push(group(index).id, 0, index);
            }
            // No group was ahead of another before its last turn.
            for (time, (share, _, turn)) in times.iter().zip(&groups) {
                for (other_time, (other_share, ..)) in times.iter().zip(&groups) {
                    let before = time.saturating_sub(*turn);
                    prop_assert!(before * u64::from(*other_share) <= (other_time + 1) * u64::from(*share));
                }
            }
        }
    }

    #[test]
    fn new_work_goes_first_but_has_no_credit() {
        let id = GroupId::Background;
        let mut queue = FairQueue::new();
        queue.push(id, 50 * MILLISECOND, "old");
        queue.push(id, 52 * MILLISECOND, "older");
        assert_eq!(queue.pop(), Some("old"));
        assert_eq!(queue.push(id, 0, "new"), 50 * MILLISECOND);
        assert_eq!(queue.push(id, u64::MAX, "returning"), 50 * MILLISECOND + MAX_LEAD);
        assert_eq!([(); 4].map(|()| queue.pop()), [Some("new"), Some("older"), Some("returning"), None]);
    }

    #[test]
    fn group_keeps_its_debt_while_it_is_idle() {
        let mut queue = FairQueue::new();
        queue.charge(Group::REMOTE, Duration::from_millis(3));
        let mut turns = vec![];
        for turn in 0..3 {
            queue.push(GroupId::Background, 0, "job");
            if turn == 1 {
                queue.push(GroupId::Remote, 0, "request");
            }
            turns.extend(queue.pop());
            queue.charge(Group::BACKGROUND, Duration::from_millis(2));
        }
        assert_eq!(turns, ["job", "job", "request"]);
    }

    #[test]
    fn urgent_entries_get_every_second_turn() {
        let mut queue = FairQueue::new();
        for number in [1, 2] {
            queue.push(GroupId::Background, 0, number);
        }
        for number in [10, 20, 30, 40] {
            queue.push_urgent(number);
        }
        let turns: Vec<_> = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!(turns, [10, 1, 20, 2, 30, 40]);
    }
}
