//! Decides whether a query uses the result cache, and under which key.
//!
//! Invariant: only a query whose result depends on nothing but its key and its tables is cached.

use super::block::TransactionBlock;
use super::bound::{CachePolicy, Portal};
use crate::shared::{CacheLookup, ResultKey};
use atoll_model::{Result, SiteEngine, Value};
use atoll_ports::cluster::Transaction;
use atoll_ports::site::{Isolation, ReadConsistency};
use atoll_query::row::RowPlan;
use std::sync::Arc;

/// Returns the cache lookup for a statement, or `None` if the statement is not cacheable.
pub(super) fn lookup(
    block: &TransactionBlock,
    txn: &dyn Transaction,
    portal: Portal<'_>,
    plan: &RowPlan,
) -> Result<Option<CacheLookup>> {
    let session_ttl = block.settings().cache_ttl();
    let catalog = plan.definitions.catalog();
    if session_ttl.map_or(catalog.cache_ttls().is_empty(), |ttl| ttl.is_zero())
        || plan.writes_or_locks()
        || plan.earlier_literals().is_some()
        || txn.options().isolation != Isolation::ReadCommitted
        // With site-level read consistency, a committed write may not be visible at every site yet.
        || txn.options().read_consistency == ReadConsistency::Site
        // Validating a result would ask the leaders, which such a reader wants to avoid.
        || block.settings().max_staleness().is_some()
        || txn.has_writes()
        // Only a committed catalog is identified by its version.
        || (block.identity().temporary_schema.is_some() && !Arc::ptr_eq(catalog, &block.shared().cluster.catalog()))
        || portal.values.iter().any(|value| matches!(value, Value::Text(text) if is_relative_time(text)))
    {
        return Ok(None);
    }
    let Some(policy) = *portal.bound.cache_policy.get_or_init(|| CachePolicy::of(plan, catalog)) else {
        return Ok(None);
    };
    let Some(ttl) = session_ttl.or(policy.table_ttl) else { return Ok(None) };
    let key = ResultKey {
        sql: portal.prepared.sql.clone(),
        params: format!("{:?} {:?}", plan.parameter_types, portal.values),
        identity: block.identity().clone(),
        role: catalog.roles().key_of(&block.identity().current_user).to_owned(),
        catalog: catalog.version(),
    };
    let Some(site) = catalog.services().of_engine(SiteEngine::Redis) else {
        return Ok(Some(CacheLookup { key, ttl, server: None }));
    };
    // Version numbers of fragments in external databases are reset when the process restarts, so the key includes the
    // incarnation.
    let incarnation = policy.reads_external_database.then_some(block.shared().result_cache.incarnation);
    let text = format!("{} {} {incarnation:?} {key:?}", env!("CARGO_PKG_VERSION"), key.identity.zone.name());
    Ok(Some(CacheLookup { key, ttl, server: Some((block.shared().external.services()?.cache(site)?, text)) }))
}

/// Returns true if a text may be read as a time that depends on the clock.
fn is_relative_time(text: &str) -> bool {
    let is_relative =
        |word: &str| ["now", "today", "tomorrow", "yesterday"].iter().any(|w| word.eq_ignore_ascii_case(w));
    text.split(|c: char| !c.is_ascii_alphabetic()).any(is_relative)
}
