//! A mutex for state that most sessions or transactions never use, such as cursors and savepoints.
//!
//! Each statement must check or reset dozens of such values. Locking them all would take much of a short one's time.
//!
//! Invariant: the value is the default until [`RareMutex::lock`] is first called.

use parking_lot::{Mutex, MutexGuard};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

/// A mutex that can be skipped for as long as nobody has locked it.
#[derive(Default)]
pub struct RareMutex<T> {
    is_used: AtomicBool,
    value: Mutex<T>,
}

impl<T> RareMutex<T> {
    /// Locks the value, which counts as used from then on.
    pub fn lock(&self) -> MutexGuard<'_, T> {
        if !self.is_used.load(SeqCst) {
            self.is_used.store(true, SeqCst);
        }
        self.value.lock()
    }

    /// Calls `action` with the locked value, unless that has never been used.
    pub fn if_used<R>(&self, action: impl FnOnce(&mut T) -> R) -> Option<R> {
        if self.is_used.load(SeqCst) { Some(action(&mut self.value.lock())) } else { None }
    }

    /// Returns the result of `check`, which must be false for the default value.
    pub fn is_used_and(&self, check: impl FnOnce(&T) -> bool) -> bool {
        self.is_used.load(SeqCst) && check(&self.value.lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_skipped_until_it_is_locked() {
        let numbers = RareMutex::<Vec<u8>>::default();
        assert_eq!(numbers.if_used(|own| own.len()), None);
        assert!(!numbers.is_used_and(|own| own.is_empty()));
        numbers.lock().push(7);
        assert!(numbers.is_used_and(|own| own.contains(&7)));
        assert_eq!(numbers.if_used(Vec::pop), Some(Some(7)));
        assert_eq!(numbers.if_used(Vec::pop), Some(None));
    }
}
