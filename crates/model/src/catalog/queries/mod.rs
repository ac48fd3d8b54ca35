//! Read-only queries that need several collections, grouped by subject.

/// Declares a group of queries, and the method of the catalog that returns it.
macro_rules! queries {
    ($(#[$doc:meta])* $method:ident: $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy)]
        pub struct $name<'a> {
            pub(super) catalog: &'a $crate::Catalog,
        }

        impl $crate::Catalog {
            $(#[$doc])*
            pub fn $method(&self) -> $name<'_> {
                $name { catalog: self }
            }
        }
    };
}

mod families;
mod global_indexes;
mod global_tables;
mod logging;
mod lookups;
mod objects;
mod placement;
mod publishing;
mod regions;
mod routes;
mod security;
mod shard_keys;
mod spreading;
pub(super) mod tags;
mod texts;

pub use families::{Families, Family, FamilyId, FamilyMember, Realignment};
pub use global_indexes::GlobalIndexes;
pub use global_tables::GlobalTables;
pub use logging::Logging;
pub use lookups::Tags;
pub use objects::Objects;
pub use placement::Placement;
pub use publishing::{Coverage, Obstacle, Publishing};
pub use routes::Routes;
pub use security::Security;
pub use shard_keys::{ShardKey, ShardKeys};
pub use texts::{StoredTexts, Texts};
