//! Implements [`TransactionSettings`]: what a session tells a transaction about itself and about its next statement.

use crate::transaction::{Txn, timestamp};
use atoll_ports::cluster::{OnlyStatement, Staleness, TransactionSettings};
use atoll_ports::leaderless::SessionClock;
use atoll_ports::site::BranchOptions;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

impl TransactionSettings for Txn {
    fn options(&self) -> BranchOptions {
        BranchOptions { lock_timeout: self.lock_set.timeout.get(), read_only: self.is_read_only(), ..self.options }
    }

    fn set_lock_timeout(&self, timeout: Duration) {
        if self.lock_set.timeout.set(timeout) {
            self.branch_set.all().iter().for_each(|(_, branch)| branch.set_lock_timeout(timeout));
        }
    }

    fn set_read_only(&self, is_read_only: bool) {
        self.is_read_only.store(is_read_only || self.options.read_only, Ordering::Relaxed);
    }

    fn set_only_statement(&self, statement: OnlyStatement) {
        match statement {
            OnlyStatement::Read => self.branch_set.set_single_read(),
            OnlyStatement::Write => self.branch_set.set_single_write(),
        }
    }

    fn set_staleness(&self, staleness: Option<Staleness>) {
        timestamp::set_staleness(self, staleness);
    }

    fn work_for(&self, principal: u64) {
        let principal = self.node.active.principal_of(principal);
        self.principal.get_or_init(|| principal);
    }

    fn set_author(&self, role: &Arc<str>, session_role: &Arc<str>) {
        if self.node.catalog.current.load().logging().archive().is_some() {
            self.capture_state.lock().set_author(role, session_role);
        }
    }

    fn attach_session(&self, session: &Arc<SessionClock>, request_id: Option<&str>) {
        self.leaderless_state.lock().attach_session(session, request_id);
    }
}
