//! The shared plan cache, which lets sessions reuse statements that another session has bound and optimized.
//!
//! Invariants: an entry's key includes the latest committed catalog, the user and role, and the declared parameter
//! types. Statements that see uncommitted DDL are never shared. A new catalog empties the cache.

use atoll_model::Catalog;
use atoll_ports::session::{ParameterType, Parsed, Prepared};
use atoll_query::access::Identity;
use atoll_query::cache::Cache;
use atoll_query::row::{LiteralSettings, RowPlan};
use atoll_sql::syntax::Pattern;
use parking_lot::Mutex;
use std::hash::{Hash, Hasher};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

/// Maximum length of a cached statement in bytes. This bounds the memory of an entry.
pub(crate) const MAX_STATEMENT_BYTES: usize = 16 << 10;

/// The number of times that a pattern reuses its plan before it asks the cache, which must see that the plan is in use.
const MAX_REUSES: u32 = 64;

/// The key of a plan cache entry.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct PlanKey {
    catalog: usize,
    identity: Identity,
    sql: Arc<str>,
    declared_types: Vec<Option<ParameterType>>,
    /// Present for a prepared statement whose literals were read with other settings than those of `identity`.
    literals: Option<LiteralSettings>,
}

/// Hashes only the parts in which many entries can differ.
impl Hash for PlanKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write(self.sql.as_bytes());
        state.write(self.identity.current_user.as_bytes());
        state.write(self.identity.search_path.as_bytes());
        self.identity.database.hash(state);
        self.catalog.hash(state);
    }
}

impl PlanKey {
    /// Returns the key for the same statement with literals that were read earlier.
    pub(crate) fn with_literals(self, literals: Option<&LiteralSettings>) -> Self {
        PlanKey { literals: literals.cloned(), ..self }
    }
}

/// The pattern of statements that differ only in their constants, with their template.
pub(crate) struct CachedPattern {
    pub(crate) pattern: Pattern,
    pub(crate) template: Parsed,
    /// The plan that was last found for the template, and the number of its reuses since then.
    last_plan: Mutex<(Weak<Prepared>, u32)>,
}

impl CachedPattern {
    /// Returns the last plan of the template, without a lookup. It may be for another catalog or identity.
    pub(crate) fn last_plan(&self) -> Option<Arc<Prepared>> {
        let (plan, reuses) = &mut *self.last_plan.lock();
        if *reuses >= MAX_REUSES {
            return None;
        }
        *reuses += 1;
        plan.upgrade()
    }

    /// Remembers a plan that the cache has returned for the template.
    pub(crate) fn set_last_plan(&self, plan: &Arc<Prepared>) {
        *self.last_plan.lock() = (Arc::downgrade(plan), 0);
    }
}

/// The cache of bound statements.
pub(crate) struct PlanCache {
    /// Each entry keeps its catalog alive, so that no other catalog can have the same address.
    entries: Cache<PlanKey, (Arc<Catalog>, Arc<Prepared>)>,
    /// The plans of other nodes' shipped calls. They also keep their catalog alive.
    hosted: Cache<PlanKey, RowPlan>,
    /// Syntax trees of single statements and templates.
    syntax_trees: Cache<String, Parsed>,
    /// The syntax trees of templates, with the patterns of their statements, by fingerprint.
    patterns: Cache<u64, CachedPattern>,
    /// The address of the catalog that the entries belong to.
    catalog: AtomicUsize,
}

impl PlanCache {
    /// Creates a cache that holds at most `capacity` statements.
    pub(crate) fn new(capacity: usize) -> Self {
        PlanCache {
            syntax_trees: Cache::new(capacity as u64),
            patterns: Cache::new(capacity as u64),
            entries: Cache::new(capacity as u64),
            hosted: Cache::new(capacity as u64),
            catalog: AtomicUsize::new(0),
        }
    }

    /// Returns the cached syntax tree for a statement text.
    pub(crate) fn parsed(&self, sql: &str) -> Option<Parsed> {
        (sql.len() <= MAX_STATEMENT_BYTES).then(|| self.syntax_trees.get(sql))?.as_deref().cloned()
    }

    /// Caches the syntax tree of a single statement, unless it is too long.
    pub(crate) fn insert_parsed(&self, sql: &str, statement: &Parsed) {
        if sql.len() <= MAX_STATEMENT_BYTES {
            self.syntax_trees.insert(sql.to_owned(), Arc::new(statement.clone()));
        }
    }

    /// Returns the pattern that a statement with this fingerprint is likely to match, and its template.
    pub(crate) fn pattern(&self, fingerprint: u64) -> Option<Arc<CachedPattern>> {
        self.patterns.get(&fingerprint)
    }

    pub(crate) fn insert_pattern(&self, fingerprint: u64, pattern: Pattern, template: &Parsed) {
        let cached = CachedPattern { pattern, template: template.clone(), last_plan: Mutex::default() };
        self.patterns.insert(fingerprint, Arc::new(cached));
    }

    /// Returns the cache key for a statement, or `None` if it is too long. `catalog` is the `published` one with the
    /// session's private objects.
    pub(crate) fn key(
        &self,
        catalog: &Arc<Catalog>,
        published: &Arc<Catalog>,
        identity: &Identity,
        sql: &Arc<str>,
        declared: &[Option<ParameterType>],
    ) -> Option<PlanKey> {
        if sql.len() > MAX_STATEMENT_BYTES {
            return None;
        }
        let address = Arc::as_ptr(published) as usize;
        if self.catalog.load(Ordering::Relaxed) != address {
            self.catalog.store(address, Ordering::Relaxed);
            self.entries.clear();
            self.hosted.clear();
        }
        Some(PlanKey {
            catalog: Arc::as_ptr(catalog) as usize,
            identity: identity.clone(),
            sql: sql.clone(),
            declared_types: declared.to_vec(),
            literals: None,
        })
    }

    /// Returns the cached bound statement.
    pub(crate) fn get(&self, key: &PlanKey) -> Option<Arc<Prepared>> {
        self.entries.get(key).map(|entry| entry.1.clone())
    }

    /// Caches a bound statement.
    pub(crate) fn insert(&self, key: PlanKey, catalog: &Arc<Catalog>, prepared: &Arc<Prepared>) {
        self.entries.insert(key, Arc::new((catalog.clone(), prepared.clone())));
    }

    /// Returns the cached plan of a shipped call.
    pub(crate) fn hosted(&self, key: &PlanKey) -> Option<Arc<RowPlan>> {
        self.hosted.get(key)
    }

    pub(crate) fn insert_hosted(&self, key: PlanKey, plan: &Arc<RowPlan>) {
        self.hosted.insert(key, plan.clone());
    }
}
