//! The memory budget that the transactions, statements, replication buffers, memtables and caches of a node share.
//!
//! Memory belongs to the process, so there is one budget, [`BUDGET`]. It has no limit until a server sets one.
//!
//! Invariant: large reservations never take the headroom, so small statements keep working while large ones fail.

use crate::{Error, ErrorKind, Result, RoleLimit};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

/// The budget of this process.
pub static BUDGET: Budget = Budget::new();

static QUOTA_SOURCE: OnceLock<fn() -> Option<Arc<Quota>>> = OnceLock::new();

/// The size up to which a reservation may use the headroom beyond the limit.
pub const SMALL_BYTES: usize = 16 << 20;
/// Reservations are rounded down to this unit, so a small statement never writes to the shared counter.
const UNIT_BYTES: usize = 128 << 10;

/// The memory of a node, and how much of it is reserved.
#[derive(Debug)]
pub struct Budget {
    total: AtomicUsize,
    reserved: AtomicUsize,
    /// The number of reservations that could not grow and have not been released yet.
    refused: AtomicUsize,
}

impl Budget {
    const fn new() -> Self {
        Budget { total: AtomicUsize::new(usize::MAX), reserved: AtomicUsize::new(0), refused: AtomicUsize::new(0) }
    }

    /// Sets the memory of the whole process.
    pub fn set_total(&self, bytes: usize) {
        self.total.store(bytes, Relaxed);
    }

    /// Returns the memory of the whole process.
    pub fn total(&self) -> usize {
        self.total.load(Relaxed)
    }

    /// Returns the memory that can be reserved. The rest is for connections, messages and the allocator's free lists.
    pub fn limit(&self) -> usize {
        self.total() / 16 * 11
    }

    /// Returns the size of one buffer of a bulk write. Each load has several of them in each replica group.
    pub fn buffer_bytes(&self) -> usize {
        (self.total() / 256).clamp(4 << 20, 32 << 20)
    }

    /// Returns the memory that is reserved.
    pub fn reserved(&self) -> usize {
        self.reserved.load(Relaxed)
    }

    /// Returns the memory that can still be reserved.
    pub fn available(&self) -> usize {
        self.limit().saturating_sub(self.reserved())
    }

    /// Counts memory regardless of the limit. Only a pool that tracks its own consumers needs no [`Reservation`].
    pub fn add(&self, bytes: usize) {
        self.reserved.fetch_add(bytes, Relaxed);
    }

    /// Undoes [`Budget::add`].
    pub fn subtract(&self, bytes: usize) {
        self.reserved.fetch_sub(bytes, Relaxed);
    }

    /// Counts `bytes` more for a reservation that will then have `size` bytes. Returns false if they do not fit.
    fn try_add(&self, bytes: usize, size: usize) -> bool {
        let headroom = match self.refused.load(Relaxed) {
            _ if size <= SMALL_BYTES => self.total() / 8,
            0 => 0,
            // A statement is about to free its memory. Otherwise all that grow at the same time would fail with it.
            _ => self.total() / 16,
        };
        let add = |reserved: usize| reserved.checked_add(bytes).filter(|sum| *sum <= self.limit() + headroom);
        self.reserved.try_update(Relaxed, Relaxed, add).is_ok()
    }

    /// Returns the error for work that does not fit (53200).
    pub fn shortage(&self) -> Error {
        Error::memory_shortage()
            .detail(format!("The work in progress needs more than the node's {} MiB of memory.", self.total() >> 20))
            .hint("Run fewer or smaller statements at a time, or raise limits.total_memory.")
    }
}

/// The bytes that the work of one role holds, in memory or in spill files, and their limit.
#[derive(Debug)]
pub struct Quota {
    limit: AtomicUsize,
    used: AtomicUsize,
}

impl Quota {
    /// Sets or removes the limit. Bytes that are already held stay so.
    pub fn set_limit(&self, bytes: Option<u64>) {
        self.limit.store(bytes.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(usize::MAX), Relaxed);
    }

    /// Returns the limit, which is `usize::MAX` if there is none.
    pub fn limit(&self) -> usize {
        self.limit.load(Relaxed)
    }

    /// Returns the bytes that are held.
    pub fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// Returns the bytes that can still be added.
    pub fn available(&self) -> usize {
        self.limit().saturating_sub(self.used())
    }

    /// Counts `bytes` more. Returns false if they do not fit.
    pub fn try_add(&self, bytes: usize) -> bool {
        self.add_if(bytes, |used| used + bytes <= self.limit())
    }

    /// Counts `bytes` more if `is_allowed` accepts the bytes that are held before that.
    pub fn add_if(&self, bytes: usize, is_allowed: impl Fn(usize) -> bool) -> bool {
        self.used.try_update(Relaxed, Relaxed, |used| is_allowed(used).then_some(used + bytes)).is_ok()
    }

    /// Counts bytes regardless of the limit.
    pub fn add(&self, bytes: usize) {
        self.used.fetch_add(bytes, Relaxed);
    }

    /// Releases bytes.
    pub fn subtract(&self, bytes: usize) {
        self.used.fetch_sub(bytes, Relaxed);
    }

    /// Returns the error for work that does not fit into this quota of memory (53200).
    pub fn shortage(&self) -> Error {
        let name = RoleLimit::Memory.name();
        Error::new(ErrorKind::OutOfMemory, format!("memory of the role exceeds \"{name}\" ({}kB)", self.limit() >> 10))
            .detail("The limit applies to the sum of the role's statements and transactions on a node.")
            .hint("Run fewer or smaller statements at a time, or ask a superuser to raise the limit.")
    }
}

impl Default for Quota {
    fn default() -> Self {
        Quota { limit: AtomicUsize::new(usize::MAX), used: AtomicUsize::new(0) }
    }
}

/// Sets the function that returns the memory quota of the role for which the calling code works.
pub fn set_quota_source(source: fn() -> Option<Arc<Quota>>) {
    QUOTA_SOURCE.get_or_init(|| source);
}

/// One consumer's part of the budget. Dropping it releases that part.
///
/// From its first attempt to grow for a role, it also counts in that role's [`Quota`]. The buffers that roles share
/// cannot be refused, and so never count there.
#[derive(Debug)]
pub struct Reservation {
    budget: &'static Budget,
    bytes: usize,
    is_refused: bool,
    quota: Option<Arc<Quota>>,
}

impl Reservation {
    #[inline]
    fn new(budget: &'static Budget) -> Reservation {
        Reservation { budget, bytes: 0, is_refused: false, quota: None }
    }

    /// Sets the size.
    ///
    /// # Errors
    /// 53200 if the reservation cannot grow to that size.
    #[inline]
    pub fn try_resize(&mut self, bytes: usize) -> Result<()> {
        let bytes = bytes - bytes % UNIT_BYTES;
        if bytes > self.bytes {
            return self.try_grow(bytes - self.bytes);
        }
        self.resize(bytes);
        Ok(())
    }

    /// Sets the size regardless of the node's limit, but within the role's quota.
    ///
    /// # Errors
    /// 53200 if the quota does not allow that size.
    #[inline]
    pub fn try_resize_in_quota(&mut self, bytes: usize) -> Result<()> {
        let bytes = bytes - bytes % UNIT_BYTES;
        if bytes > self.bytes {
            self.take_from_quota(bytes - self.bytes)?;
            self.budget.add(bytes - self.bytes);
            self.bytes = bytes;
        }
        self.resize(bytes);
        Ok(())
    }

    fn take_from_quota(&mut self, additional: usize) -> Result<()> {
        if self.quota.is_none() {
            self.quota = QUOTA_SOURCE.get().and_then(|source| source());
            self.quota.iter().for_each(|quota| quota.add(self.bytes));
        }
        match &self.quota {
            Some(quota) if !quota.try_add(additional) => Err(quota.shortage()),
            _ => Ok(()),
        }
    }

    fn try_grow(&mut self, additional: usize) -> Result<()> {
        self.take_from_quota(additional)?;
        if !self.budget.try_add(additional, self.bytes + additional) {
            self.quota.iter().for_each(|quota| quota.subtract(additional));
            if !std::mem::replace(&mut self.is_refused, true) {
                self.budget.refused.fetch_add(1, Relaxed);
            }
            return Err(self.budget.shortage());
        }
        self.bytes += additional;
        Ok(())
    }

    /// Sets the size regardless of the limit, for memory that is already in use.
    #[inline]
    pub fn resize(&mut self, bytes: usize) {
        let bytes = bytes - bytes % UNIT_BYTES;
        if bytes > self.bytes {
            self.budget.add(bytes - self.bytes);
            self.quota.iter().for_each(|quota| quota.add(bytes - self.bytes));
        } else if bytes < self.bytes {
            self.budget.subtract(self.bytes - bytes);
            self.quota.iter().for_each(|quota| quota.subtract(self.bytes - bytes));
        }
        self.bytes = bytes;
    }

    /// Sets the size after the work that was refused has been undone, so that others no longer expect its memory.
    pub fn reset(&mut self, bytes: usize) {
        self.resize(bytes);
        if std::mem::take(&mut self.is_refused) {
            self.budget.refused.fetch_sub(1, Relaxed);
        }
    }

    /// Returns by how much the reservation could grow now.
    pub fn available(&self) -> usize {
        self.budget.available().min(self.quota.as_ref().map_or(usize::MAX, |quota| quota.available()))
    }

    /// Returns the size that counts against the budget.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Default for Reservation {
    fn default() -> Self {
        Reservation::new(&BUDGET)
    }
}

impl Clone for Reservation {
    fn clone(&self) -> Self {
        let mut copy = Reservation::new(self.budget);
        copy.quota.clone_from(&self.quota);
        copy.resize(self.bytes);
        copy
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.reset(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_large_reservation_fails_and_the_others_continue() {
        static NODE: Budget = Budget::new();
        NODE.set_total(1600 << 20);
        let [mut first, mut second, mut small] = [(); 3].map(|()| Reservation::new(&NODE));
        assert!(first.try_resize(600 << 20).is_ok() && second.try_resize(500 << 20).is_ok());
        assert!(first.try_resize(601 << 20).is_err_and(|error| error.cause() == crate::Cause::MemoryShortage));
        assert!(second.try_resize(600 << 20).is_ok() && second.try_resize(601 << 20).is_err());
        assert!(small.try_resize(SMALL_BYTES).is_ok());
        drop((first.clone(), first, second, small));
        assert_eq!((NODE.reserved(), NODE.refused.load(Relaxed)), (0, 0));
    }

    #[test]
    fn reservations_of_a_role_share_its_quota() {
        static NODE: Budget = Budget::new();
        NODE.set_total(1600 << 20);
        let quota = Arc::new(Quota::default());
        quota.set_limit(Some(10 << 20));
        let mut first = Reservation::new(&NODE);
        first.quota = Some(quota.clone());
        let mut second = first.clone();
        assert!(first.try_resize(6 << 20).is_ok() && second.try_resize(5 << 20).is_err());
        assert_eq!((second.available(), NODE.reserved()), (4 << 20, 6 << 20));
        quota.set_limit(None);
        assert!(second.try_resize(5 << 20).is_ok() && second.try_resize(1600 << 20).is_err());
        assert_eq!(quota.used(), 11 << 20);
        drop((first.clone(), first, second));
        assert_eq!(quota.used(), 0);
    }
}
