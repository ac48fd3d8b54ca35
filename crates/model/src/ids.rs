//! Identifiers. Each is a newtype over an integer that the catalog never reuses, so an ID found on disk or on the wire
//! can only refer to the object that it was assigned to.

use serde::{Deserialize, Serialize};
use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $inner);
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

id!(
    /// Identifies a site.
    SiteId(u32)
);
id!(
    /// Identifies a table, view or sequence. These share one ID space, like PostgreSQL's `pg_class.oid`.
    RelationId(u32)
);
id!(
    /// Identifies a database. It is the database's OID.
    DatabaseId(u32)
);
id!(
    /// Identifies a schema among those of all databases. It is the schema's OID.
    SchemaId(u32)
);
id!(
    /// Identifies a fragment. Never reused, so dropping a fragment needs no coordination with readers of its key range.
    FragmentId(u32)
);
id!(
    /// Identifies an index within its table. 0 is the primary index, which stores the rows.
    IndexId(u16)
);
id!(
    /// Identifies a column within its table. Never reused, even after `DROP COLUMN`.
    ColumnId(u16)
);
id!(
    /// The version of a catalog. Each applied command increments it.
    CatalogVersion(u64)
);
id!(
    /// A commit or snapshot timestamp. Approximates microseconds since the Unix epoch, but only the order is
    /// meaningful.
    Timestamp(u64)
);
id!(
    /// Identifies a commit participant: all embedded sites of a process, or one external database. Stable across
    /// restarts, because recovery uses it to find decision records and prepared transactions.
    ParticipantId(u32)
);
id!(
    /// Identifies a node: an Atoll process and its data directory.
    NodeId(u16)
);
id!(
    /// Distinguishes the transactions of clusters that share an external database. Generated at random when a cluster
    /// is created.
    ClusterId(u64)
);

impl DatabaseId {
    /// The database that every catalog has.
    pub const DEFAULT: DatabaseId = DatabaseId(1);
}

impl SchemaId {
    /// The schema `public` of the default database.
    pub const PUBLIC: SchemaId = SchemaId(2200);
}
