//! Runs many scenarios against one sequence of faults, because each fault takes seconds.
//!
//! Each scenario has its own tables and thread. Before each fault it waits for the other scenarios. A failing scenario
//! does not hide the failures of others. `ATOLL_LEADERLESS=word` runs only the scenarios whose names contain `word`.

use super::{Bed, variable};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Instant;

/// A named test scenario.
pub type Story = (&'static str, fn(&Bed, &Cue));

/// Synchronizes a scenario with the others at each phase.
pub struct Cue {
    is_ready: Sender<()>,
    goes_on: Receiver<&'static str>,
}

impl Cue {
    /// Waits until the next phase has been reached, and asserts that it is the expected one.
    #[track_caller]
    pub fn after(&self, act: &str) {
        let happened = self.is_ready.send(()).ok().and_then(|()| self.goes_on.recv().ok());
        assert_eq!(happened, Some(act));
    }
}

/// Runs the scenarios concurrently. Each action in `phases` runs once all scenarios are waiting for it.
pub fn tell(bed: &Bed, stories: &[Story], acts: &[(&'static str, &dyn Fn())]) {
    let (word, began) = (variable::<String>("ATOLL_LEADERLESS").unwrap_or_default(), Instant::now());
    let failed: Vec<&str> = std::thread::scope(|scope| {
        let (mut threads, mut cues) = (vec![], vec![]);
        for &(name, story) in stories.iter().filter(|(name, _)| name.contains(&word)) {
            let ((is_ready, readiness), (go_on, goes_on)) = (channel(), channel());
            let thread = std::thread::Builder::new().name(name.to_owned());
            let thread = thread.spawn_scoped(scope, move || story(bed, &Cue { is_ready, goes_on }));
            threads.push((name, thread.expect("thread should start")));
            // Start the scenarios one at a time, because their catalog changes would block each other anyway.
            if readiness.recv().is_ok() {
                cues.push((readiness, go_on));
            }
        }
        for (at, (name, act)) in acts.iter().enumerate() {
            cues.retain(|(readiness, _)| at == 0 || readiness.recv().is_ok());
            println!("{:.1?}: all scenarios are waiting for phase: {name}", began.elapsed());
            act();
            println!("{:.1?}: {name}", began.elapsed());
            cues.retain(|(_, go_on)| go_on.send(*name).is_ok());
        }
        drop(cues);
        threads.into_iter().filter_map(|(name, thread)| thread.join().is_err().then_some(name)).collect()
    });
    assert!(failed.is_empty(), "{failed:#?}");
}
