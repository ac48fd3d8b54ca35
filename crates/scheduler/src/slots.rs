//! Limits the number of a role's bulk statements that run at a time.
//!
//! Invariants:
//! - Slots are granted in the order of their requests.
//! - No request waits while fewer slots than the limit are granted.

use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::Notify;

/// The requests, by their numbers. A session has at most one, which bounds them.
#[derive(Default)]
struct Requests {
    limit: Option<u64>,
    granted: BTreeSet<u64>,
    waiting: BTreeSet<u64>,
    last_number: u64,
}

impl Requests {
    fn add(&mut self) -> u64 {
        self.last_number += 1;
        self.waiting.insert(self.last_number);
        self.last_number
    }

    fn remove(&mut self, number: u64) {
        self.waiting.remove(&number);
        self.granted.remove(&number);
    }

    fn grant(&mut self, number: u64) {
        self.granted.extend(self.waiting.take(&number));
    }

    fn grant_up_to_limit(&mut self) {
        while self.limit.is_none_or(|limit| (self.granted.len() as u64) < limit)
            && let Some(first) = self.waiting.pop_first()
        {
            self.granted.insert(first);
        }
    }
}

/// The slots of one role on this node.
#[derive(Default)]
pub struct Slots {
    requests: Mutex<Requests>,
    changed: Notify,
}

impl Slots {
    /// Requests a slot.
    pub fn request(self: &Arc<Self>) -> Slot {
        Slot { slots: self.clone(), number: self.change(Requests::add) }
    }

    /// Changes the limit. Slots that are granted stay so.
    pub(crate) fn set_limit(&self, limit: Option<u64>) {
        self.change(|requests| requests.limit = limit);
    }

    /// Returns the numbers of granted and of waiting requests.
    pub(crate) fn counts(&self) -> (usize, usize) {
        let requests = self.requests.lock();
        (requests.granted.len(), requests.waiting.len())
    }

    fn change<T>(&self, change: impl FnOnce(&mut Requests) -> T) -> T {
        let mut requests = self.requests.lock();
        let result = change(&mut requests);
        let waiting = requests.waiting.len();
        requests.grant_up_to_limit();
        let has_granted = requests.waiting.len() < waiting;
        drop(requests);
        if has_granted {
            self.changed.notify_waiters();
        }
        result
    }
}

/// A request for a slot. Dropping it withdraws the request, or releases the slot.
pub struct Slot {
    slots: Arc<Slots>,
    number: u64,
}

impl Slot {
    /// Returns true if the statement may run.
    pub fn is_granted(&self) -> bool {
        self.slots.requests.lock().granted.contains(&self.number)
    }

    /// Waits until the statement may run.
    pub async fn granted(&self) {
        loop {
            let changed = self.slots.changed.notified();
            if self.is_granted() {
                return;
            }
            changed.await;
        }
    }

    /// Grants the slot beyond the limit. It counts like any other, so later requests wait for it.
    pub fn force(&self) {
        self.slots.change(|requests| requests.grant(self.number));
        self.slots.changed.notify_waiters();
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.slots.change(|requests| requests.remove(self.number));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn slots_are_granted_in_order_up_to_the_limit(steps in prop::collection::vec((0..5_u8, 0..8_usize), 0..60)) {
            let slots = Arc::new(Slots::default());
            let mut limit = 1;
            slots.set_limit(Some(1));
            let mut requests: Vec<Slot> = vec![];
            for (action, operand) in steps {
                let granted_before = slots.counts().0;
                match action {
                    0 => {
                        limit = operand + 1;
                        slots.set_limit(Some(limit as u64));
                    }
                    1 | 2 if operand < requests.len() => drop(requests.remove(operand)),
                    _ => requests.push(slots.request()),
                }
                let granted = requests.iter().take_while(|slot| slot.is_granted()).count();
                prop_assert_eq!(slots.counts(), (granted, requests.len() - granted));
                prop_assert!(granted >= limit.min(requests.len()) && granted <= limit.max(granted_before));
            }
        }
    }

    #[test]
    fn forced_slot_counts_against_the_limit() {
        let slots = Arc::new(Slots::default());
        slots.set_limit(Some(1));
        let [first, second, third] = [(); 3].map(|()| slots.request());
        third.force();
        drop(first);
        assert!(third.is_granted() && !second.is_granted());
        drop(third);
        assert!(second.is_granted());
    }
}
