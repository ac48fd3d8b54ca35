//! The SQL that begins transactions at a MySQL site.

use super::branch::{BEGIN_SNAPSHOT, BranchInner};
use super::site_connection::TransactionKind;
use atoll_ports::site::Isolation;

/// The largest row lock timeout in seconds, which the server treats as unlimited.
const MAX_ROW_LOCK_TIMEOUT_SECONDS: u64 = 100_000_000;

/// The largest metadata lock timeout in seconds (one year).
pub(super) const MAX_METADATA_LOCK_TIMEOUT_SECONDS: u64 = 31_536_000;

impl BranchInner {
    /// Returns the lock timeout, rounded up to whole seconds as the server requires.
    pub(super) fn lock_timeout_seconds(&self) -> u64 {
        let timeout = self.lock_timeout.get();
        let seconds = timeout.as_secs() + u64::from(timeout.subsec_nanos() > 0);
        // A timeout of zero means no limit.
        if timeout.is_zero() { MAX_ROW_LOCK_TIMEOUT_SECONDS } else { seconds.clamp(1, MAX_ROW_LOCK_TIMEOUT_SECONDS) }
    }

    pub(super) fn lock_timeout_command(&self) -> String {
        let seconds = self.lock_timeout_seconds();
        let metadata_seconds = seconds.min(MAX_METADATA_LOCK_TIMEOUT_SECONDS);
        format!("SET SESSION innodb_lock_wait_timeout = {seconds}, SESSION lock_wait_timeout = {metadata_seconds}")
    }

    /// Returns the kind of the branch's main transaction and the SQL that begins it.
    pub(super) fn begin_command(&self) -> (TransactionKind, String) {
        let set_timeouts = self.lock_timeout_command();
        if self.options.read_only {
            return (TransactionKind::ReadOnly, format!("{set_timeouts}; {BEGIN_SNAPSHOT}"));
        }
        let xid = self.site.generate_xid();
        let level = match self.options.isolation {
            Isolation::ReadCommitted => "READ COMMITTED",
            Isolation::RepeatableRead | Isolation::Serializable => "REPEATABLE READ",
        };
        let begin = format!("{set_timeouts}; SET TRANSACTION ISOLATION LEVEL {level}; XA START '{xid}'");
        (TransactionKind::Xa(xid), begin)
    }
}
