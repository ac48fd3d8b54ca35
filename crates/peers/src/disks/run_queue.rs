//! Reads how long a thread has waited for a processor.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

/// The scheduler's statistics of one thread, if the system has them.
pub(super) struct RunQueue(Option<File>);

impl RunQueue {
    pub(super) fn of_this_thread() -> RunQueue {
        RunQueue(File::open("/proc/thread-self/schedstat").ok())
    }

    /// Returns the total time for which the thread has been ready to run without running.
    pub(super) fn waited(&self) -> Option<Duration> {
        let mut buffer = [0; 64];
        let length = self.0.as_ref()?.read_at(&mut buffer, 0).ok()?;
        let nanos = str::from_utf8(&buffer[..length]).ok()?.split_whitespace().nth(1)?;
        nanos.parse().ok().map(Duration::from_nanos)
    }
}
