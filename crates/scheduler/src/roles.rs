//! The accounts of the roles that work in this process.
//!
//! Invariant: a role has one account for as long as anything refers to it or counts in it.

use crate::account::{RoleAccount, RoleTerms, RoleUsage};
use crate::work::current_owner;
use atoll_model::memory;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The number of accounts from which unused ones are removed.
const MAX_UNUSED_ACCOUNTS: usize = 256;

/// The accounts by the keys of their roles.
static ACCOUNTS: Mutex<BTreeMap<String, Arc<RoleAccount>>> = Mutex::new(BTreeMap::new());

/// Returns the account of a role, with these limits unless it knows later ones.
pub fn account_for(terms: RoleTerms) -> Arc<RoleAccount> {
    memory::set_quota_source(|| current_account().map(|account| account.memory.clone()));
    let mut accounts = ACCOUNTS.lock();
    if let Some(account) = accounts.get(&terms.key).cloned() {
        drop(accounts);
        account.update(terms);
        return account;
    }
    if accounts.len() >= MAX_UNUSED_ACCOUNTS {
        // A prepared transaction holds memory after its session has ended.
        accounts.retain(|_, account| Arc::strong_count(account) > 1 || account.usage().is_some());
    }
    let key = terms.key.clone();
    let account = Arc::new(RoleAccount::new(terms));
    accounts.insert(key, account.clone());
    account
}

/// Returns the account of the role for which the calling code works.
pub fn current_account() -> Option<Arc<RoleAccount>> {
    current_owner()?.account().cloned()
}

/// Returns the usage of each role that has any.
pub fn role_usage() -> Vec<RoleUsage> {
    ACCOUNTS.lock().values().filter_map(|account| account.usage()).collect()
}
