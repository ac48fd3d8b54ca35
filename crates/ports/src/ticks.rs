//! Lets periodic jobs wake together. Waking a thread costs more than most of these jobs do on an idle server.
//!
//! Invariant: a pause is never longer than requested, and at most one [`TICK`] or one half shorter.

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
    FIRST_TICK.get_or_init(Instant::now);
}

/// Sleeps between two rounds of a periodic job.
pub fn pause(period: Duration) -> Sleep {
    sleep_until(end_of_pause(Instant::now(), period))
}

/// Returns the time at which a pause that began at `start` ends.
pub fn end_of_pause(start: Instant, period: Duration) -> Instant {
    start + FIRST_TICK.get().map_or(period, |first| shorten(period, start - *first))
}

fn shorten(period: Duration, since_first_tick: Duration) -> Duration {
    let past = |time: Duration, tick: Duration| Duration::from_nanos((time.as_nanos() % tick.as_nanos()) as u64);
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
}
