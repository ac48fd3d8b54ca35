//! Runs many scenarios against one sequence of faults, because each fault takes seconds.
//!
//! Each scenario has its own tables and thread. Before each fault it waits for the other scenarios. A failing scenario
//! does not hide the failures of others. `ATOLL_LEADERLESS=word` runs only the scenarios whose names contain `word`.

use super::{SharedCluster, env_value};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Instant;

/// A named test scenario.
pub type Scenario = (&'static str, fn(&SharedCluster, &PhaseSync));

/// Synchronizes a scenario with the others at each phase.
pub struct PhaseSync {
    ready_tx: Sender<()>,
    phase_rx: Receiver<&'static str>,
}

impl PhaseSync {
    /// Waits until the next phase has been reached, and asserts that it is the expected one.
    #[track_caller]
    pub fn wait_for(&self, phase: &str) {
        let reached = self.ready_tx.send(()).ok().and_then(|()| self.phase_rx.recv().ok());
        assert_eq!(reached, Some(phase));
    }
}

/// Runs the scenarios concurrently. Each action in `phases` runs once all scenarios are waiting for its phase.
pub fn run_scenarios(cluster: &SharedCluster, scenarios: &[Scenario], phases: &[(&'static str, &dyn Fn())]) {
    let name_filter = env_value::<String>("ATOLL_LEADERLESS").unwrap_or_default();
    let started = Instant::now();
    let failed: Vec<&str> = std::thread::scope(|scope| {
        let mut threads = vec![];
        let mut channels = vec![];
        for &(name, scenario) in scenarios.iter().filter(|(name, _)| name.contains(&name_filter)) {
            let (ready_tx, ready_rx) = channel();
            let (phase_tx, phase_rx) = channel();
            let thread = std::thread::Builder::new().name(name.to_owned());
            let thread = thread.spawn_scoped(scope, move || scenario(cluster, &PhaseSync { ready_tx, phase_rx }));
            threads.push((name, thread.expect("thread should start")));
            // Start the scenarios one at a time, because their catalog changes would block each other anyway.
            if ready_rx.recv().is_ok() {
                channels.push((ready_rx, phase_tx));
            }
        }
        for (phase_index, (name, phase)) in phases.iter().enumerate() {
            channels.retain(|(ready_rx, _)| phase_index == 0 || ready_rx.recv().is_ok());
            println!("{:.1?}: all scenarios are waiting for phase: {name}", started.elapsed());
            phase();
            println!("{:.1?}: {name}", started.elapsed());
            channels.retain(|(_, phase_tx)| phase_tx.send(*name).is_ok());
        }
        drop(channels);
        threads.into_iter().filter_map(|(name, thread)| thread.join().is_err().then_some(name)).collect()
    });
    assert!(failed.is_empty(), "{failed:#?}");
}
