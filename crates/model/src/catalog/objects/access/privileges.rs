//! Sets of privileges, and their names.
//!
//! Invariant: the bit of a privilege never changes, because catalogs store it.

use serde::{Deserialize, Serialize};

/// Each privilege with its ACL letter and its name, in the order in which PostgreSQL prints them.
const NAMES: [(Privileges, char, &str); 13] = [
    (Privileges::INSERT, 'a', "INSERT"),
    (Privileges::SELECT, 'r', "SELECT"),
    (Privileges::UPDATE, 'w', "UPDATE"),
    (Privileges::DELETE, 'd', "DELETE"),
    (Privileges::TRUNCATE, 'D', "TRUNCATE"),
    (Privileges::REFERENCES, 'x', "REFERENCES"),
    (Privileges::TRIGGER, 't', "TRIGGER"),
    (Privileges::EXECUTE, 'X', "EXECUTE"),
    (Privileges::USAGE, 'U', "USAGE"),
    (Privileges::CREATE, 'C', "CREATE"),
    (Privileges::TEMPORARY, 'T', "TEMPORARY"),
    (Privileges::CONNECT, 'c', "CONNECT"),
    (Privileges::MAINTAIN, 'm', "MAINTAIN"),
];

/// A set of privileges.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Privileges(u16);

impl Privileges {
    /// The empty set.
    pub const NONE: Privileges = Privileges(0);
    /// SELECT
    pub const SELECT: Privileges = Privileges(1);
    /// INSERT
    pub const INSERT: Privileges = Privileges(2);
    /// UPDATE
    pub const UPDATE: Privileges = Privileges(4);
    /// DELETE
    pub const DELETE: Privileges = Privileges(8);
    /// TRUNCATE
    pub const TRUNCATE: Privileges = Privileges(16);
    /// REFERENCES, which allows foreign keys to reference the table.
    pub const REFERENCES: Privileges = Privileges(32);
    /// TRIGGER
    pub const TRIGGER: Privileges = Privileges(64);
    /// USAGE on a sequence, schema or type.
    pub const USAGE: Privileges = Privileges(128);
    /// CREATE in a schema or database.
    pub const CREATE: Privileges = Privileges(256);
    /// EXECUTE on a routine or endpoint.
    pub const EXECUTE: Privileges = Privileges(512);
    /// TEMPORARY, which allows temporary objects in a database.
    pub const TEMPORARY: Privileges = Privileges(1024);
    /// CONNECT to a database.
    pub const CONNECT: Privileges = Privileges(2048);
    /// MAINTAIN on a table. Default lists and GRANT ALL omit it, as in PostgreSQL 15, and an owner always has it.
    pub const MAINTAIN: Privileges = Privileges(4096);
    /// All privileges that apply to databases.
    pub const DATABASE: Privileges = Privileges(256 | 1024 | 2048);
    /// All privileges that apply to columns.
    pub const COLUMN: Privileges = Privileges(1 | 2 | 4 | 32);
    /// All privileges that apply to tables and views.
    pub const TABLE: Privileges = Privileges(1 | 2 | 4 | 8 | 16 | 32 | 64);
    /// All privileges that apply to sequences.
    pub const SEQUENCE: Privileges = Privileges(1 | 4 | 128);
    /// All privileges that apply to schemas.
    pub const SCHEMA: Privileges = Privileges(128 | 256);

    /// Given all privileges of a kind of object, returns those that a statement can name for it.
    #[must_use]
    pub fn nameable(self) -> Privileges {
        if self == Privileges::TABLE { self.union(Privileges::MAINTAIN) } else { self }
    }

    /// Returns the union of the two sets.
    #[must_use]
    pub fn union(self, other: Privileges) -> Privileges {
        Privileges(self.0 | other.0)
    }

    /// Returns the intersection of the two sets.
    #[must_use]
    pub fn intersection(self, other: Privileges) -> Privileges {
        Privileges(self.0 & other.0)
    }

    /// Returns the privileges in `self` that are not in `other`.
    #[must_use]
    pub fn without(self, other: Privileges) -> Privileges {
        Privileges(self.0 & !other.0)
    }

    /// Returns true if `self` includes every privilege in `other`.
    pub fn contains(self, other: Privileges) -> bool {
        self.0 & other.0 == other.0
    }

    /// Returns true if the set is empty.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Looks up a privilege by its upper-case name.
    pub fn from_name(name: &str) -> Option<Privileges> {
        let name = if name == "TEMP" { "TEMPORARY" } else { name };
        NAMES.iter().find(|(_, _, n)| *n == name).map(|(p, ..)| *p)
    }

    /// Iterates over the privileges in the set, yielding each with its ACL letter and its name.
    pub fn iter(self) -> impl Iterator<Item = (Privileges, char, &'static str)> {
        NAMES.into_iter().filter(move |(p, ..)| self.contains(*p))
    }
}
