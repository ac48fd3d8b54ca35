//! The memory pool that all queries share.
//!
//! An operator that can spill may hold as much memory as remains free. A single one thus gets half of the pool, `n` of
//! them get `1 / (n + 1)` each, and operators that hold nothing take no share.
//!
//! The pool is part of the node's budget, and shrinks while other work leaves less than its limit. The queries
//! of a role use it through a [`RolePool`], which applies the same rules to the role's limit.
//!
//! Invariant: the total exceeds the limit only by the working memory that each operator needs to make progress, and by
//! one reserve that all streaming operators share.

use atoll_model::memory::{BUDGET, Quota};
use atoll_ports::scheduler;
use datafusion_common::{DataFusionError, Result, human_readable_size};
use datafusion_execution::memory_pool::{MemoryConsumer, MemoryLimit, MemoryPool, MemoryReservation};
use metrics::Gauge;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The memory that an operator gets even if the pool is exhausted.
const WORKING_BYTES: usize = 4 << 20;
/// Parts of the names of DataFusion's operators that hold a few batches of each input, and fail if they may not.
const STREAMING_OPERATORS: [&str; 2] = ["Merge", "Ordered"];
/// The memory beyond the limit that all such operators share.
const RESERVE_BYTES: usize = 256 << 20;
/// The most that one operator holds. Its rows then fit into arrays with 32-bit offsets.
const MAX_OPERATOR_BYTES: usize = 2000 << 20;

#[derive(Debug)]
pub(in crate::read) struct QueryPool {
    limit: usize,
    used: AtomicUsize,
    gauge: Gauge,
}

impl QueryPool {
    pub fn new(limit: usize) -> Self {
        QueryPool { limit, used: AtomicUsize::new(0), gauge: crate::metrics::query_memory() }
    }
}

fn working_bytes(limit: usize) -> usize {
    WORKING_BYTES.min(limit / 4)
}

/// Returns the most that an operator outside of DataFusion should hold now, in a pool of `limit` bytes.
pub(in crate::read) fn spill_threshold(pool: &dyn MemoryPool, limit: usize) -> usize {
    let of_node = limit.saturating_sub(pool.reserved()).min(BUDGET.available()).max(working_bytes(limit));
    let of_role = |quota: &Quota| quota.available().max(working_bytes(quota.limit()));
    scheduler::current_account().map_or(of_node, |account| of_node.min(of_role(&account.memory)))
}

/// Returns true if an operator may take `bytes` more from a pool of `limit` bytes, of which `used` are taken.
/// `available` is the most that the pool can still get.
fn may_grow(reservation: &MemoryReservation, bytes: usize, used: usize, limit: usize, available: usize) -> bool {
    let size = reservation.size() + bytes;
    let must_stay_free = if reservation.consumer().can_spill() { size } else { 0 };
    let is_streaming = || STREAMING_OPERATORS.iter().any(|name| reservation.consumer().name().contains(name));
    let excess = (used + bytes + must_stay_free).saturating_sub(limit.min(used.saturating_add(available)));
    excess == 0 || (excess <= RESERVE_BYTES && is_streaming()) || size <= working_bytes(limit)
}

fn exhausted(reservation: &MemoryReservation, bytes: usize) -> DataFusionError {
    let operator = reservation.consumer().name();
    let size = human_readable_size(bytes);
    DataFusionError::ResourcesExhausted(format!("out of query memory: could not reserve {size} for {operator}"))
}

impl fmt::Display for QueryPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl MemoryPool for QueryPool {
    fn name(&self) -> &str {
        "query memory"
    }

    fn grow(&self, _: &MemoryReservation, bytes: usize) {
        self.used.fetch_add(bytes, Ordering::Relaxed);
        BUDGET.add(bytes);
        self.gauge.increment(bytes as f64);
    }

    fn shrink(&self, _: &MemoryReservation, bytes: usize) {
        self.used.fetch_sub(bytes, Ordering::Relaxed);
        BUDGET.subtract(bytes);
        self.gauge.decrement(bytes as f64);
    }

    fn try_grow(&self, reservation: &MemoryReservation, bytes: usize) -> Result<()> {
        let grant =
            |used: usize| may_grow(reservation, bytes, used, self.limit, BUDGET.available()).then_some(used + bytes);
        self.used
            .try_update(Ordering::Relaxed, Ordering::Relaxed, grant)
            .map_err(|_| exhausted(reservation, reservation.size() + bytes))?;
        BUDGET.add(bytes);
        self.gauge.increment(bytes as f64);
        Ok(())
    }

    fn reserved(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    fn memory_limit(&self) -> MemoryLimit {
        MemoryLimit::Finite(self.limit)
    }
}

/// One role's view of the node's pool.
#[derive(Debug)]
pub(in crate::read) struct RolePool {
    pub node: Arc<dyn MemoryPool>,
    pub quota: Arc<Quota>,
}

impl fmt::Display for RolePool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl MemoryPool for RolePool {
    fn name(&self) -> &str {
        "query memory of a role"
    }

    fn grow(&self, reservation: &MemoryReservation, bytes: usize) {
        self.quota.add(bytes);
        self.node.grow(reservation, bytes);
    }

    fn shrink(&self, reservation: &MemoryReservation, bytes: usize) {
        self.quota.subtract(bytes);
        self.node.shrink(reservation, bytes);
    }

    fn try_grow(&self, reservation: &MemoryReservation, bytes: usize) -> Result<()> {
        if !self.quota.add_if(bytes, |used| may_grow(reservation, bytes, used, self.quota.limit(), usize::MAX)) {
            // DataFusion's operators spill only after an error of this variant.
            return Err(DataFusionError::ResourcesExhausted(self.quota.shortage().message().to_owned()));
        }
        self.node.try_grow(reservation, bytes).inspect_err(|_| self.quota.subtract(bytes))
    }

    fn reserved(&self) -> usize {
        self.node.reserved()
    }

    fn memory_limit(&self) -> MemoryLimit {
        MemoryLimit::Finite(limit_of(&*self.node).min(self.quota.limit()))
    }
}

fn limit_of(pool: &dyn MemoryPool) -> usize {
    if let MemoryLimit::Finite(limit) = pool.memory_limit() { limit } else { usize::MAX }
}

/// The memory of an operator that can spill.
pub(super) struct Budget {
    reservation: MemoryReservation,
    limit: usize,
}

impl Budget {
    pub fn new(operator: &str, pool: &Arc<dyn MemoryPool>) -> Self {
        let limit = limit_of(&**pool);
        Budget { reservation: MemoryConsumer::new(operator).with_can_spill(true).register(pool), limit }
    }

    /// Sets the reserved size. An error tells the operator to spill.
    pub fn try_resize(&self, bytes: usize) -> Result<()> {
        if bytes > MAX_OPERATOR_BYTES {
            return Err(exhausted(&self.reservation, bytes));
        }
        self.reservation.try_resize(bytes)
    }

    pub fn try_grow(&self, bytes: usize) -> Result<()> {
        self.try_resize(self.reserved() + bytes)
    }

    /// Sets the reserved size, whatever is free.
    pub fn resize(&self, bytes: usize) {
        self.reservation.resize(bytes);
    }

    pub fn reserved(&self) -> usize {
        self.reservation.size()
    }

    /// Returns the size that is always granted.
    pub fn working_bytes(&self) -> usize {
        working_bytes(self.limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streaming_operators_share_one_reserve() {
        let pool: Arc<dyn MemoryPool> = Arc::new(QueryPool::new(64 << 20));
        let names = ["rows", "SortPreservingMergeExec[0]", "OrderedPartialAggregateStream[0]"];
        let [rows, merge, aggregate] = names.map(|name| MemoryConsumer::new(name).register(&pool));
        assert!(rows.try_grow(64 << 20).is_ok() && rows.try_grow(1).is_err());
        assert!(merge.try_grow(RESERVE_BYTES / 2).is_ok() && aggregate.try_grow(RESERVE_BYTES / 2).is_ok());
        assert!(merge.try_grow(1).is_err() && aggregate.try_grow(1).is_err());
        drop(aggregate);
        assert!(merge.try_grow(RESERVE_BYTES / 2).is_ok());
    }

    #[test]
    fn queries_of_a_role_share_its_limit_and_leave_the_rest_to_others() {
        let node: Arc<dyn MemoryPool> = Arc::new(QueryPool::new(256 << 20));
        let quota = Arc::new(Quota::default());
        quota.set_limit(Some(32 << 20));
        let [first, second] = ["first", "second"].map(|name| {
            let pool: Arc<dyn MemoryPool> = Arc::new(RolePool { node: node.clone(), quota: quota.clone() });
            Budget::new(name, &pool)
        });
        assert!(first.try_grow(16 << 20).is_ok() && first.try_grow(1).is_err());
        assert!(second.try_grow(8 << 20).is_ok() && second.try_grow(1).is_err());
        assert!(Budget::new("other", &node).try_grow(100 << 20).is_ok());
        quota.set_limit(None);
        assert!(first.try_grow(200 << 20).is_err());
        assert_eq!((quota.used(), node.reserved()), (24 << 20, 24 << 20));
        drop((first, second));
        assert_eq!((quota.used(), node.reserved()), (0, 0));
    }

    #[test]
    fn operator_leaves_as_much_as_it_takes() {
        let pool: Arc<dyn MemoryPool> = Arc::new(QueryPool::new(64 << 20));
        let [first, second, third] = ["first", "second", "third"].map(|name| Budget::new(name, &pool));
        assert!(first.try_grow(32 << 20).is_ok() && first.try_grow(1).is_err());
        assert!(second.try_grow(16 << 20).is_ok() && second.try_grow(1).is_err());
        let rows = MemoryConsumer::new("rows").register(&pool);
        assert!(rows.try_grow(16 << 20).is_ok() && rows.try_grow(1).is_err());
        assert!(third.try_grow(WORKING_BYTES).is_ok() && third.try_grow(1).is_err());
        drop((first, second, third, rows));
        assert_eq!(pool.reserved(), 0);
    }
}
