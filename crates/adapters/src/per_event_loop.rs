//! Values of which each event loop has its own instance.
//!
//! Client connections run on dedicated threads, each with its own event loop. A query that looks up a row by key
//! completes on that thread alone, as long as it uses no resource that another thread owns. Waking another thread would
//! cost more than the query itself. Connections to other nodes therefore exist once per event loop, plus once for all
//! tasks of the multi-threaded runtime.

use atoll_ports::task;
use parking_lot::RwLock;
use std::sync::Arc;
use std::thread::ThreadId;
use tokio::runtime::{Handle, RuntimeFlavor};

/// One lazily created value per event loop. Values are never removed, because the process's threads are long-lived.
#[derive(Debug)]
pub(crate) struct PerEventLoop<T>(RwLock<Vec<(Option<ThreadId>, Arc<T>)>>);

impl<T> Default for PerEventLoop<T> {
    fn default() -> Self {
        PerEventLoop(RwLock::default())
    }
}

impl<T: Default> PerEventLoop<T> {
    /// Returns the current event loop's value.
    pub(crate) fn get(&self) -> Arc<T> {
        self.get_or_insert_with(T::default)
    }
}

impl<T> PerEventLoop<T> {
    /// Returns the current event loop's value, creating it with `make` if necessary.
    pub(crate) fn get_or_insert_with(&self, make: impl FnOnce() -> T) -> Arc<T> {
        let current_loop = current_event_loop();
        let find = |entries: &[(_, Arc<T>)]| {
            entries.iter().find(|(loop_id, _)| *loop_id == current_loop).map(|(_, value)| value.clone())
        };
        if let Some(value) = find(&self.0.read()) {
            return value;
        }
        let mut entries = self.0.write();
        find(&entries).unwrap_or_else(|| {
            let value = Arc::new(make());
            entries.push((current_loop, value.clone()));
            value
        })
    }

    /// Returns the values of all event loops.
    pub(crate) fn all(&self) -> Vec<Arc<T>> {
        self.0.read().iter().map(|(_, value)| value.clone()).collect()
    }
}

/// Returns the thread whose event loop runs the current task, or `None` if the task can run on any thread.
pub(crate) fn current_event_loop() -> Option<ThreadId> {
    let runtime = Handle::try_current().ok()?;
    // Another thread may be assisting the loop.
    let thread = || task::event_loop().unwrap_or_else(|| std::thread::current().id());
    (runtime.runtime_flavor() == RuntimeFlavor::CurrentThread).then(thread)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::runtime::Builder;

    #[test]
    fn each_event_loop_has_its_own_value_and_workers_share_one() -> std::io::Result<()> {
        let values = PerEventLoop::<u8>::default();
        let workers = Builder::new_multi_thread().worker_threads(2).build()?;
        let shared = workers.block_on(async { values.get() });
        let get_twice_on_new_loop = |values: &PerEventLoop<u8>| {
            let event_loop = Builder::new_current_thread().build()?;
            Ok::<_, std::io::Error>(event_loop.block_on(async { [values.get(), values.get()] }))
        };
        let first_loop_values = get_twice_on_new_loop(&values)?;
        let second_loop_values = std::thread::scope(|scope| {
            scope.spawn(|| get_twice_on_new_loop(&values)).join().expect("the thread should not panic")
        })?;
        assert!(
            Arc::ptr_eq(&first_loop_values[0], &first_loop_values[1])
                && Arc::ptr_eq(&second_loop_values[0], &second_loop_values[1])
        );
        assert!(
            !Arc::ptr_eq(&first_loop_values[0], &second_loop_values[0]) && !Arc::ptr_eq(&first_loop_values[0], &shared)
        );
        assert!(Arc::ptr_eq(&shared, &workers.block_on(async { values.get() })));
        assert_eq!(values.all().len(), 3);
        Ok(())
    }
}
