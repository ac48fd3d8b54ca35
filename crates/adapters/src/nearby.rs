//! Per-event-loop values.
//!
//! Client connections run on dedicated threads, each with its own event loop. A key lookup completes there without
//! involving other threads, as long as it needs nothing that they own. Waking another thread would cost more than the
//! statement itself. Connections to other nodes therefore exist once per event loop, plus once for all tasks of the
//! multi-threaded runtime.

use parking_lot::RwLock;
use std::sync::Arc;
use std::thread::ThreadId;
use tokio::runtime::{Handle, RuntimeFlavor};

/// One lazily created value per event loop. Values are never removed, because the process's threads are long-lived.
#[derive(Debug)]
pub(crate) struct Nearby<T>(RwLock<Vec<(Option<ThreadId>, Arc<T>)>>);

impl<T> Default for Nearby<T> {
    fn default() -> Self {
        Nearby(RwLock::default())
    }
}

impl<T: Default> Nearby<T> {
    /// Returns the current event loop's value.
    pub(crate) fn get(&self) -> Arc<T> {
        self.get_or(T::default)
    }
}

impl<T> Nearby<T> {
    /// Returns the current event loop's value, creating it with `make` if necessary.
    pub(crate) fn get_or(&self, make: impl FnOnce() -> T) -> Arc<T> {
        let here = event_loop();
        let find = |all: &[(_, Arc<T>)]| all.iter().find(|(of, _)| *of == here).map(|(_, one)| one.clone());
        if let Some(one) = find(&self.0.read()) {
            return one;
        }
        let mut all = self.0.write();
        find(&all).unwrap_or_else(|| {
            let one = Arc::new(make());
            all.push((here, one.clone()));
            one
        })
    }

    /// Returns the values of all event loops.
    pub(crate) fn all(&self) -> Vec<Arc<T>> {
        self.0.read().iter().map(|(_, one)| one.clone()).collect()
    }
}

/// Returns the thread whose event loop runs the current task, or `None` if the task can run on any thread.
pub(crate) fn event_loop() -> Option<ThreadId> {
    let runtime = Handle::try_current().ok()?;
    (runtime.runtime_flavor() == RuntimeFlavor::CurrentThread).then(|| std::thread::current().id())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::runtime::Builder;

    #[test]
    fn each_event_loop_has_one_and_all_workers_have_one() -> std::io::Result<()> {
        let nearby = Nearby::<u8>::default();
        let workers = Builder::new_multi_thread().worker_threads(2).build()?;
        let shared = workers.block_on(async { nearby.get() });
        let own = |nearby: &Nearby<u8>| {
            let event_loop = Builder::new_current_thread().build()?;
            Ok::<_, std::io::Error>(event_loop.block_on(async { [nearby.get(), nearby.get()] }))
        };
        let here = own(&nearby)?;
        let there =
            std::thread::scope(|scope| scope.spawn(|| own(&nearby)).join().expect("the thread should not panic"))?;
        assert!(Arc::ptr_eq(&here[0], &here[1]) && Arc::ptr_eq(&there[0], &there[1]));
        assert!(!Arc::ptr_eq(&here[0], &there[0]) && !Arc::ptr_eq(&here[0], &shared));
        assert!(Arc::ptr_eq(&shared, &workers.block_on(async { nearby.get() })));
        assert_eq!(nearby.all().len(), 3);
        Ok(())
    }
}
