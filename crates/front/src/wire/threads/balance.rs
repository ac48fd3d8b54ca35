//! Decides which connections migrate between threads, without I/O.
//!
//! A read from the disk blocks its thread, so it counts as load. With one thread for each core, the disk would get only
//! that many requests at a time, and each would delay the other connections of its thread. A thread that often waits
//! for the disk therefore also sends connections to *spare* threads, which return them when the reads have ended.

/// Load above which a thread migrates connections to another. Statements queue long before a thread is saturated.
const SPREAD_THRESHOLD: u32 = 400;
/// Minimum load difference between two threads for a migration.
const MIN_IMBALANCE: u32 = 200;
/// Two threads are consolidated if their combined load is below this threshold.
const CONSOLIDATION_THRESHOLD: u32 = 300;
/// Load below which a thread counts as idle.
const IDLE_THRESHOLD: u32 = 20;

/// The percentage of a thread's load that must be waits for the disk before it uses spare threads. A core is idle for
/// that part of the time, which already costs more than the switches between further threads.
const DISK_PERCENT_TO_SPREAD: u32 = 12;
/// The percentage below which a spare thread returns its connections.
const DISK_PERCENT_TO_RETURN: u32 = 4;

/// The count of a migration that takes all connections that are active in the next tick.
pub(super) const ALL_ACTIVE: usize = usize::MAX;

/// How much of its time a thread is occupied, in thousandths.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Load {
    pub(super) total: u32,
    /// The part of `total` for which it waits for the disk.
    pub(super) disk: u32,
}

impl Load {
    /// Returns the smoothed load after two more ticks. It rises within those ticks but decays slowly, so that short
    /// pauses are ignored.
    pub(super) fn after(self, [previous, last]: [Load; 2]) -> Load {
        let smooth = |old: u32, previous: u32, last: u32| u32::midpoint(previous, last).max(old - old.div_ceil(8));
        Load {
            total: smooth(self.total, previous.total, last.total),
            disk: smooth(self.disk, previous.disk, last.disk),
        }
    }

    /// Adds `total` thousandths of another load, with their share of its waits for the disk.
    pub(super) fn add_part_of(&mut self, other: Load, total: u32) {
        self.total += total;
        self.disk += total * other.disk_percent() / 100;
    }

    pub(super) fn is_idle(self) -> bool {
        self.total < IDLE_THRESHOLD
    }

    fn disk_percent(self) -> u32 {
        self.disk * 100 / self.total.max(1)
    }

    fn needs_spare_threads(self) -> bool {
        self.total > SPREAD_THRESHOLD && self.disk_percent() >= DISK_PERCENT_TO_SPREAD
    }
}

/// A planned migration: the target thread, the number of connections and their estimated load.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Migration {
    pub(super) to: usize,
    pub(super) count: usize,
    pub(super) load: u32,
}

/// The loads of all threads. The first `regular` threads are not spare.
#[derive(Clone, Copy)]
pub(super) struct Balance<'a> {
    pub(super) loads: &'a [Load],
    pub(super) regular: usize,
}

impl Balance<'_> {
    /// Plans a migration away from the thread at `from`, which has `active` active connections.
    pub(super) fn plan(self, from: usize, active: usize) -> Option<Migration> {
        let load = self.loads[from];
        if active == 0 {
            return None;
        }
        if from >= self.regular && load.disk_percent() < DISK_PERCENT_TO_RETURN {
            let to = self.least_loaded(self.regular)?;
            let mut combined = self.loads[to];
            combined.add_part_of(load, load.total);
            // That thread would send the connections away again, and delay them with its reads until then.
            if !combined.needs_spare_threads() {
                return Some(Migration { to, count: ALL_ACTIVE, load: load.total });
            }
        }
        if load.total > SPREAD_THRESHOLD && active > 1 {
            return self.spread(load, active);
        }
        let has_room = |other: &Load| other.is_idle() || other.total + load.total < CONSOLIDATION_THRESHOLD;
        let to = self.loads[..from].iter().position(has_room)?;
        Some(Migration { to, count: ALL_ACTIVE, load: load.total })
    }

    fn spread(self, load: Load, active: usize) -> Option<Migration> {
        let candidates = if load.needs_spare_threads() { self.loads.len() } else { self.regular };
        let to = self.least_loaded(candidates)?;
        let half = load.total.saturating_sub(self.loads[to].total) / 2;
        // Round up only from three quarters, or a connection could move back and forth.
        let count = (active * half as usize + load.total as usize / 4) / load.total as usize;
        (count > 0 && half > MIN_IMBALANCE / 2).then_some(Migration { to, count, load: half })
    }

    fn least_loaded(self, candidates: usize) -> Option<usize> {
        (0..candidates).min_by_key(|index| self.loads[*index].total)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the target, the count and the load of the migration.
    fn plan(loads: &[(u32, u32)], regular: usize, from: usize, active: usize) -> Option<(usize, usize, u32)> {
        let loads: Vec<_> = loads.iter().map(|&(total, disk)| Load { total, disk }).collect();
        let migration = Balance { loads: &loads, regular }.plan(from, active)?;
        Some((migration.to, migration.count, migration.load))
    }

    #[test]
    fn spreads_a_high_load_and_gathers_a_light_one() {
        // Each case is: loads, thread, active connections, and the expected migration.
        for (totals, from, active, expected) in [
            (&[980, 0, 0][..], 0, 8, Some((1, 4, 490))),
            (&[980, 0, 0], 0, 1, None),
            (&[1000, 500], 0, 3, Some((1, 1, 250))),
            (&[980, 850, 960], 0, 8, None),
            (&[500, 0, 0], 0, 8, Some((1, 4, 250))),
            (&[350, 0, 0], 0, 8, None),
            // Moving one of two connections would only reverse the imbalance.
            (&[600, 300], 0, 2, None),
            (&[350, 300, 0], 1, 4, None),
            (&[150, 100, 0], 1, 4, Some((0, ALL_ACTIVE, 100))),
            (&[150, 100, 0], 1, 0, None),
            (&[150, 100, 0], 0, 4, None),
            (&[600, 100, 100], 2, 1, Some((1, ALL_ACTIVE, 100))),
            (&[0, 700], 1, 1, Some((0, ALL_ACTIVE, 700))),
        ] {
            let loads: Vec<_> = totals.iter().map(|total| (*total, 0)).collect();
            assert_eq!(plan(&loads, loads.len(), from, active), expected, "{totals:?} {from} {active}");
        }
    }

    #[test]
    fn spare_threads_have_connections_only_while_they_read_the_disk() {
        assert_eq!(plan(&[(1000, 100), (950, 100), (0, 0)], 2, 0, 8), None);
        assert_eq!(plan(&[(1000, 900), (950, 900), (0, 0)], 2, 0, 8), Some((2, 4, 500)));
        assert_eq!(plan(&[(1000, 250), (950, 250), (0, 0)], 2, 0, 8), Some((2, 4, 500)));
        assert_eq!(plan(&[(1000, 900), (0, 0), (0, 0)], 2, 0, 8), Some((1, 4, 500)));
        assert_eq!(plan(&[(700, 100), (600, 100), (500, 100)], 2, 2, 2), None);
        assert_eq!(plan(&[(700, 0), (600, 0), (500, 10)], 2, 2, 2), Some((1, ALL_ACTIVE, 500)));
    }

    #[test]
    fn connections_do_not_return_to_a_thread_that_waits_for_the_disk() {
        assert_eq!(plan(&[(1000, 900), (900, 800), (200, 0)], 2, 2, 2), None);
        assert_eq!(plan(&[(1000, 900), (300, 250), (200, 0)], 2, 2, 2), None);
        assert_eq!(plan(&[(1000, 900), (300, 50), (200, 0)], 2, 2, 2), Some((1, ALL_ACTIVE, 200)));
    }

    #[test]
    fn load_rises_quickly_and_decays_slowly() {
        let after = |ticks: &[u32]| {
            let tick = |total: u32| Load { total, disk: total };
            let load = ticks.windows(2).fold(Load::default(), |load, two| load.after([tick(two[0]), tick(two[1])]));
            assert_eq!(load.disk, load.total);
            load.total
        };
        assert_eq!([after(&[0, 1000]), after(&[0, 1000, 950]), after(&[1000, 1000, 0, 0])], [500, 975, 765]);
        assert_eq!(after(&[[1000; 2].as_slice(), &[0; 60]].concat()), 0);
    }
}
