//! Faults take seconds, so many checks share them. Each is a story with tables of its own, told from its beginning to its end in a thread; where it
//! needs the next fault, it waits for the others.
//!
//! One that fails does not hide the others. `ATOLL_LEADERLESS=word` tells only those whose names contain it.

use super::{Bed, variable};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Instant;

/// A story, with its name.
pub type Story = (&'static str, fn(&Bed, &Cue));

/// By which a story keeps in step with the others.
pub struct Cue {
    is_ready: Sender<()>,
    goes_on: Receiver<&'static str>,
}

impl Cue {
    /// Waits until the next act is over, which has to be this one.
    #[track_caller]
    pub fn after(&self, act: &str) {
        let happened = self.is_ready.send(()).ok().and_then(|()| self.goes_on.recv().ok());
        assert_eq!(happened, Some(act));
    }
}

/// Tells the stories, with the acts between their parts.
pub fn tell(bed: &Bed, stories: &[Story], acts: &[(&'static str, &dyn Fn())]) {
    let (word, began) = (variable::<String>("ATOLL_LEADERLESS").unwrap_or_default(), Instant::now());
    let failed: Vec<&str> = std::thread::scope(|scope| {
        let (mut threads, mut cues) = (vec![], vec![]);
        for &(name, story) in stories.iter().filter(|(name, _)| name.contains(&word)) {
            let ((is_ready, readiness), (go_on, goes_on)) = (channel(), channel());
            let thread = std::thread::Builder::new().name(name.to_owned());
            let thread = thread.spawn_scoped(scope, move || story(bed, &Cue { is_ready, goes_on }));
            threads.push((name, thread.expect("a thread starts")));
            // They begin one after the other, as changes of the catalog would only wait for each other.
            if readiness.recv().is_ok() {
                cues.push((readiness, go_on));
            }
        }
        for (at, (name, act)) in acts.iter().enumerate() {
            cues.retain(|(readiness, _)| at == 0 || readiness.recv().is_ok());
            println!("{:.1?}: all wait for {name}", began.elapsed());
            act();
            println!("{:.1?}: {name}", began.elapsed());
            cues.retain(|(_, go_on)| go_on.send(*name).is_ok());
        }
        drop(cues);
        threads.into_iter().filter_map(|(name, thread)| thread.join().is_err().then_some(name)).collect()
    });
    assert!(failed.is_empty(), "{failed:#?}");
}
