//! Lets periodic jobs wake together. Waking a thread costs more than most of these jobs do on an idle server.
//!
//! Nodes whose clocks agree have the same ticks, so a peer's heartbeat arrives while this node is awake anyway. Nothing
//! else depends on that agreement.
//!
//! Invariant: a pause is never longer than requested, and at most one [`TICK`] or one half shorter.

use atoll_model::clock;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep_until};

/// The distance between the times at which pauses end.
pub const TICK: Duration = Duration::from_millis(150);
/// Replaces [`TICK`] for a job that it would make run much more often.
const SHORT_TICK: Duration = Duration::from_millis(50);

static FIRST_TICK: OnceLock<Instant> = OnceLock::new();

/// Starts the ticks of this process. Until then pauses are exact, which suits runtimes with simulated clocks.
pub fn start() {
    let now = Instant::now();
    FIRST_TICK.get_or_init(|| now.checked_sub(past(clock::since_epoch(), TICK)).unwrap_or(now));
}

/// Sleeps between two rounds of a periodic job.
pub fn pause(period: Duration) -> Sleep {
    sleep_until(end_of_pause(Instant::now(), period))
}

/// Returns the time at which a pause that began at `start` ends.
pub fn end_of_pause(start: Instant, period: Duration) -> Instant {
    start + FIRST_TICK.get().map_or(period, |first| shorten(period, start - *first))
}

/// Returns the last tick up to `deadline`, or `deadline` itself if that tick has passed. A task whose deadline is
/// usually postponed can look at it again then, and need not wake by itself.
pub fn last_before(deadline: Instant) -> Instant {
    FIRST_TICK.get().map_or(deadline, |first| last_tick(*first, Instant::now(), deadline))
}

fn last_tick(first: Instant, now: Instant, deadline: Instant) -> Instant {
    let tick = deadline - past(deadline - first, TICK);
    if tick > now { tick } else { deadline }
}

/// Returns the time since the last multiple of `tick`.
fn past(time: Duration, tick: Duration) -> Duration {
    Duration::from_nanos((time.as_nanos() % tick.as_nanos()) as u64)
}

fn shorten(period: Duration, since_first_tick: Duration) -> Duration {
    let tick = if past(period, TICK) <= period / 8 { TICK } else { SHORT_TICK };
    if period < tick { period } else { period - past(since_first_tick + period, tick).min(period / 2) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_ends_on_a_tick_unless_it_is_short() {
        let shortened = |period, now| shorten(Duration::from_millis(period), Duration::from_millis(now)).as_millis();
        assert_eq!([shortened(150, 900), shortened(150, 901), shortened(100, 1049)], [150, 149, 51]);
        assert_eq!([shortened(150, 1000), shortened(200, 900), shortened(500, 900)], [75, 200, 450]);
        assert_eq!([shortened(10, 1001), shortened(0, 1001)], [10, 0]);
    }

    #[test]
    fn deadline_is_reached_after_its_last_tick() {
        let first = Instant::now();
        let at = |millis| first + Duration::from_millis(millis);
        assert_eq!(last_tick(first, at(10), at(415)), at(300));
        assert_eq!(last_tick(first, at(300), at(415)), at(415));
        assert_eq!(last_tick(first, at(300), at(450)), at(450));
        assert_eq!(last_tick(first, at(500), at(415)), at(415));
    }
}
