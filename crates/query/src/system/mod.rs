//! PostgreSQL's view of the catalog: the OIDs and SQL definitions of objects, their privileges, and the functions that
//! need the catalog or the session.
//!
//! Invariant: functions and system tables take their OIDs and names from the same code, so they agree.

pub(crate) mod acl;
pub(crate) mod addresses;
pub mod auxiliaries;
pub(crate) mod bounds;
pub(crate) mod counters;
pub mod ddl_events;
pub mod definitions;
mod descriptions;
pub(crate) mod extended_statistics;
pub mod functions;
mod identifiers;
mod identities;
pub(crate) mod lookup;
pub(crate) mod measures;
pub(crate) mod members;
pub(crate) mod naming;
pub(crate) mod operator_classes;
pub mod partition_not_null;
pub(crate) mod print;
pub(crate) mod publications;
pub(crate) mod reader;
pub(crate) mod settings;
pub(crate) mod signatures;
pub(crate) mod texts;

pub use addresses::object_of;
pub use members::{find_index_copy, index_oids, is_partitioned};
pub use operator_classes::check_operator_class;
pub use publications::stored_index_name;
pub use reader::Reader;

use crate::access::{Identity, SessionAccess};
use crate::names::SearchPath;
use atoll_model::{Catalog, Error, ObjectId, RelationName, Result, Routine, TypeRef};
use atoll_sql::algebra::Table;
use atoll_sql::bind::{Context, Schema};
use atoll_sql::types::{Settings, Type};
use std::sync::Arc;

/// The version string that clients use for feature detection.
pub const VERSION: &str = "PostgreSQL 15.0 (Atoll)";

/// An object, and the objects that its stored texts refer to.
pub type TextDependencies = (ObjectId, Vec<ObjectId>);

/// A catalog as the binder sees it, together with the system tables.
pub trait Relations: Send + Sync {
    /// Returns the catalog.
    fn stored(&self) -> &Catalog;
    /// Returns the part of the catalog that a session may see, with its definitions, or `None` if it may see all.
    fn visible_to(
        &self,
        identity: &Identity,
        session: &dyn SessionAccess,
    ) -> Option<(Arc<Catalog>, Arc<dyn Relations>)>;
    /// Returns the OID of a system table.
    fn system_oid(&self, schema: &str, name: &str) -> Option<u32>;
    /// Returns the schema and the name of the system table with this OID.
    fn system_name(&self, oid: u32) -> Option<(&'static str, &'static str)>;
    /// Returns a table, sequence or view, unless the view's query no longer binds.
    fn table(&self, name: &RelationName) -> Option<Arc<Table>>;
    /// Returns a type.
    fn resolve_type(&self, ty: TypeRef) -> Option<Type>;
    /// Returns the row over which the constraints of a domain are bound.
    fn domain_row(&self, base: TypeRef) -> Option<Arc<Table>>;
    /// Returns the settings with which the literals of stored texts are read.
    fn definition_settings(&self) -> &Settings;
    /// Calls `bind` with the objects that `path` finds, and with the parameters of `routine`.
    fn with_schema(&self, path: &SearchPath, routine: Option<&Routine>, bind: &mut dyn FnMut(&dyn Schema));
    /// Returns the dependencies of all stored texts.
    fn text_dependencies(&self) -> &[TextDependencies];
}

/// Runs the binder. Its errors have no position, because they do not concern the text of the current statement.
pub(crate) fn with_context<T>(
    relations: &dyn Relations,
    path: &SearchPath,
    routine: Option<&Routine>,
    bind: impl Fn(Context<'_>) -> Result<T>,
) -> Result<T> {
    let mut result = None;
    let settings = relations.definition_settings();
    relations.with_schema(path, routine, &mut |schema| result = Some(bind(Context { schema, settings, text: "" })));
    result.ok_or_else(|| Error::internal("the binder did not run"))?.map_err(Error::without_position)
}
