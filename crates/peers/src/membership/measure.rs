//! Measures a node's CPU load and the latency of a small durable write. The `seer` election policy uses both.
//!
//! Invariant: measuring costs one small write per [`MEASUREMENT_INTERVAL`], and none on an idle node.

use super::Members;
use crate::activity::WriteActivity;
use crate::records::Records;
use atoll_model::Result;
use atoll_ports::task::spawn_essential;
use atoll_ports::ticks;
use atoll_protocol::membership::NodeStats;
use atoll_storage::Store;
use nix::time::{ClockId, clock_gettime};
use std::collections::VecDeque;
use std::num::NonZeroUsize;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// Interval between measurements.
const MEASUREMENT_INTERVAL: Duration = Duration::from_secs(2);

/// Number of recent writes from which the minimum latency is reported. Slower writes waited for concurrent ones, and
/// that wait is already reflected in the load.
const WRITE_SAMPLES: usize = 8;

/// The name of the record that is written.
const PROBE_RECORD: &str = "probe";

/// Reports measurements until this incarnation ends.
async fn run(members: Weak<Members>, records: Records) {
    let processors = std::thread::available_parallelism().map_or(1, NonZeroUsize::get) as f64;
    let records = records.periodic();
    let mut activity = WriteActivity::default();
    let mut writes = VecDeque::with_capacity(WRITE_SAMPLES);
    let mut sampled_at = Instant::now();
    let mut cpu_time = processor_time();
    loop {
        ticks::pause(MEASUREMENT_INTERVAL).await;
        let Some(members) = members.upgrade().filter(|members| !members.is_terminated()) else { return };
        let started_at = Instant::now();
        if activity.check(&records.store) && records.write(PROBE_RECORD, &()).await.is_ok() {
            writes.truncate(WRITE_SAMPLES - 1);
            writes.push_front(started_at.elapsed());
        }
        let now = Instant::now();
        let current_cpu_time = processor_time();
        let load =
            current_cpu_time.saturating_sub(cpu_time).as_secs_f64() / (now - sampled_at).as_secs_f64() / processors;
        (sampled_at, cpu_time) = (now, current_cpu_time);
        members.set_stats(NodeStats {
            load: (load.clamp(0.0, 1.0) * 1000.0) as u16,
            apply_time: writes.iter().min().copied().unwrap_or_default(),
            ..NodeStats::default()
        });
    }
}

/// Returns the CPU time used by all threads of this process.
fn processor_time() -> Duration {
    clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID).map_or(Duration::ZERO, Duration::from)
}

impl Members {
    /// Starts to measure and report this node's load and write latency, until this incarnation ends. Requires a tokio
    /// runtime.
    ///
    /// # Errors
    /// Fails if the store cannot be opened.
    pub fn start_measuring(&self, store: &Arc<Store>) -> Result<()> {
        let records = Records::open(store)?;
        spawn_essential(run(self.this.clone(), records));
        Ok(())
    }
}
