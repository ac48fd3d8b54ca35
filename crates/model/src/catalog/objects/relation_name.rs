//! The name of an object together with its schema.
//!
//! Invariant: only constants convert from strings. Code that loses the schema of a name therefore does not compile.

use crate::SchemaId;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

/// Follows the schema's ID in the serialized form. No identifier contains it.
const SEPARATOR: char = '\0';

/// The name prefix of system tables. Users cannot create, alter or drop them.
pub const SYSTEM_SCHEMA: &str = "atoll.";

/// The name of a relation, type, routine or collation in a schema. It is displayed without the schema, and sorts by the
/// schema first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RelationName {
    schema: SchemaId,
    name: Arc<str>,
}

impl RelationName {
    /// Creates a name in a schema.
    pub fn new(schema: SchemaId, name: &str) -> Self {
        RelationName { schema, name: name.into() }
    }

    /// Creates a name in [`SchemaId::PUBLIC`].
    pub fn public(name: &str) -> Self {
        RelationName::new(SchemaId::PUBLIC, name)
    }

    /// Returns the schema.
    pub fn schema(&self) -> SchemaId {
        self.schema
    }

    /// Returns the name without the schema.
    pub fn as_str(&self) -> &str {
        &self.name
    }

    /// Returns another name in the same schema.
    #[must_use]
    pub fn sibling(&self, name: &str) -> Self {
        RelationName::new(self.schema, name)
    }

    /// Returns the name within the schema `atoll`, if this is the name of a stored system table or of one of its parts.
    pub fn system_name(&self) -> Option<&str> {
        self.name.strip_prefix(SYSTEM_SCHEMA).filter(|_| self.schema == SchemaId::PUBLIC)
    }
}

impl Deref for RelationName {
    type Target = str;

    fn deref(&self) -> &str {
        &self.name
    }
}

impl fmt::Display for RelationName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name.fmt(f)
    }
}

impl From<&'static str> for RelationName {
    fn from(name: &'static str) -> Self {
        RelationName::public(name)
    }
}

impl From<&RelationName> for RelationName {
    fn from(name: &RelationName) -> Self {
        name.clone()
    }
}

impl From<&RelationName> for String {
    fn from(name: &RelationName) -> Self {
        name.as_str().to_owned()
    }
}

impl Serialize for RelationName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.schema == SchemaId::PUBLIC && !self.name.contains(SEPARATOR) {
            return serializer.serialize_str(&self.name);
        }
        serializer.serialize_str(&format!("{}{SEPARATOR}{}", self.schema, self.name))
    }
}

impl<'de> Deserialize<'de> for RelationName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let qualified = text.split_once(SEPARATOR).and_then(|(schema, name)| Some((schema.parse().ok()?, name)));
        let (schema, name) = qualified.unwrap_or((SchemaId::PUBLIC.0, &text));
        Ok(RelationName::new(SchemaId(schema), name))
    }
}
