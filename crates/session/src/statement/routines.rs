//! A session's parsed routines with their plans, and its link to the interpreter.
//!
//! Invariant: the cache holds the routines of one catalog. A plan is checked again before each use, because a routine
//! can change the catalog, the role or the search path while it runs.

use atoll_model::{Catalog, DatabaseId, RelationId};
use atoll_query::routines::{self, Code};
use atoll_query::row::RowPlan;
use atoll_sql::algebra::Routine;
use atoll_sql::syntax::Parsed;
use atoll_sql::types::RowType;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// Maximum number of routines, of signatures and of conversions, that a session caches.
const MAX_ENTRIES: usize = 512;

/// Maximum number of texts of EXECUTE that a session caches, and their maximum length. Many never run again.
const MAX_DYNAMIC_ENTRIES: usize = 32;
const MAX_DYNAMIC_BYTES: usize = 4096;

/// The plan of one statement of a routine.
pub(crate) struct CachedPlan {
    pub(crate) plan: Arc<RowPlan>,
    /// The result columns, if the statement returns rows.
    pub(crate) columns: Option<Arc<RowType>>,
}

impl CachedPlan {
    pub(crate) fn new(plan: RowPlan) -> Self {
        let columns = routines::result_row(&plan.algebra);
        CachedPlan { plan: Arc::new(plan), columns }
    }
}

/// Holds the last plan of a statement.
pub(crate) type PlanSlot = Mutex<Option<Arc<CachedPlan>>>;

/// The body of a routine, with a slot for each of its statements and expressions.
pub(crate) struct Compiled {
    pub(crate) code: Code,
    pub(crate) plans: Vec<PlanSlot>,
}

/// The statements in the text of an EXECUTE, each with a slot for its plan.
pub(crate) struct DynamicSql {
    pub(crate) statements: Vec<(Parsed, PlanSlot)>,
    /// The number of values after USING.
    pub(crate) value_count: usize,
}

/// Identifies one compilation of a routine. The types of its variables depend on those of its arguments and its
/// trigger.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct RoutineKey {
    pub(crate) routine: RelationId,
    pub(crate) parameter_types: Vec<u32>,
    /// The object ID of the arguments' collation.
    pub(crate) collation: Option<u32>,
    /// The trigger, and the object ID of its rows' type. That can differ between the partitions of a table.
    pub(crate) trigger: Option<(RelationId, u32)>,
}

#[derive(Default)]
pub(crate) struct RoutineCache {
    catalog: Option<Arc<Catalog>>,
    pub(crate) routines: HashMap<RoutineKey, Arc<Compiled>>,
    /// The signatures of the trigger functions.
    pub(crate) signatures: HashMap<RelationId, Arc<Routine>>,
    /// The key has the OIDs of the source and target types, and the target's modifier.
    pub(crate) conversions: HashMap<(u32, u32, i32), Arc<RowPlan>>,
    /// The plans of the fixed statements on large objects.
    pub(super) large_objects: HashMap<(DatabaseId, &'static str), Arc<RowPlan>>,
    dynamic: HashMap<String, Arc<DynamicSql>>,
}

impl RoutineCache {
    pub(crate) fn dynamic(&self, text: &str, value_count: usize) -> Option<Arc<DynamicSql>> {
        self.dynamic.get(text).filter(|sql| sql.value_count == value_count).cloned()
    }

    pub(crate) fn add_dynamic(&mut self, text: &str, sql: &Arc<DynamicSql>) {
        if text.len() > MAX_DYNAMIC_BYTES {
            return;
        }
        if self.dynamic.len() >= MAX_DYNAMIC_ENTRIES {
            self.dynamic.clear();
        }
        self.dynamic.insert(text.to_owned(), sql.clone());
    }

    /// Empties the cache if it is full or belongs to another catalog.
    pub(crate) fn for_catalog(&mut self, catalog: &Arc<Catalog>) -> &mut Self {
        let is_full = self.routines.len().max(self.signatures.len()).max(self.conversions.len()) >= MAX_ENTRIES;
        if is_full || !self.catalog.as_ref().is_some_and(|own| Arc::ptr_eq(own, catalog)) {
            *self = RoutineCache { catalog: Some(catalog.clone()), ..RoutineCache::default() };
        }
        self
    }
}
