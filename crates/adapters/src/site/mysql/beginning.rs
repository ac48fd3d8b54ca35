//! The SQL that begins transactions at a MySQL site.

use super::branch::Inner;
use super::link::Kind;
use atoll_ports::site::Isolation;

/// The largest row lock timeout in seconds, which the server treats as unlimited.
const FOR_EVER: u64 = 100_000_000;

/// The largest metadata lock timeout in seconds (one year).
pub(super) const YEAR: u64 = 31_536_000;

/// Begins a read-only transaction with a consistent snapshot.
pub(super) const SNAPSHOT: &str =
    "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; START TRANSACTION WITH CONSISTENT SNAPSHOT, READ ONLY";

impl Inner {
    /// Returns the lock timeout, rounded up to whole seconds as the server requires.
    pub(super) fn patience(&self) -> u64 {
        let timeout = self.options.lock_timeout;
        let whole = timeout.as_secs() + u64::from(timeout.subsec_nanos() > 0);
        // A timeout of zero means no limit.
        if timeout.is_zero() { FOR_EVER } else { whole.clamp(1, FOR_EVER) }
    }

    /// Returns the kind of the branch's main transaction and the SQL that begins it.
    pub(super) fn beginning(&self) -> (Kind, String) {
        let seconds = self.patience();
        let metadata = seconds.min(YEAR);
        let waiting =
            format!("SET SESSION innodb_lock_wait_timeout = {seconds}, SESSION lock_wait_timeout = {metadata}");
        if self.options.read_only {
            return (Kind::Reading, format!("{waiting}; {SNAPSHOT}"));
        }
        let xid = self.site.fresh_xid();
        let level = match self.options.isolation {
            Isolation::ReadCommitted => "READ COMMITTED",
            Isolation::RepeatableRead | Isolation::Serializable => "REPEATABLE READ",
        };
        let begin = format!("{waiting}; SET TRANSACTION ISOLATION LEVEL {level}; XA START '{xid}'");
        (Kind::Xa(xid), begin)
    }
}
