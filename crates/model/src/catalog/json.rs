//! The JSON of catalogs and tables.
//!
//! Serde's code is generic, so each crate that reads a catalog would compile the code for all of its types again. Here
//! it is compiled once, and other crates only copy the text. A catalog therefore has no other encoding than JSON.

use super::objects::Table;
use super::state::Catalog;
use serde::de::Error as _;
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::{RawValue, to_raw_value};

impl Serialize for Catalog {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        write_catalog(self).map_err(S::Error::custom)?.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Catalog {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Catalog, D::Error> {
        let json = Box::<RawValue>::deserialize(deserializer)?;
        read_catalog(&json).map_err(D::Error::custom)
    }
}

/// Serializes a catalog with the derived code, which `#[serde(remote = "Self")]` makes an inherent function.
struct Derived<'a>(&'a Catalog);

impl Serialize for Derived<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Catalog::serialize(self.0, serializer)
    }
}

fn write_catalog(catalog: &Catalog) -> serde_json::Result<Box<RawValue>> {
    to_raw_value(&Derived(catalog))
}

fn read_catalog(json: &RawValue) -> serde_json::Result<Catalog> {
    Catalog::deserialize(&mut serde_json::Deserializer::from_str(json.get()))
}

impl Table {
    /// Returns the definition as JSON.
    ///
    /// # Errors
    /// Fails if JSON cannot represent the definition.
    pub fn to_json(&self) -> serde_json::Result<String> {
        serde_json::to_string(self)
    }

    /// Reads a definition from JSON.
    ///
    /// # Errors
    /// Fails if the text is not the definition of a table.
    pub fn from_json(json: &str) -> serde_json::Result<Table> {
        serde_json::from_str(json)
    }

    /// Serializes a field of a JSON document, for `#[serde(serialize_with)]`.
    ///
    /// # Errors
    /// The same as [`Table::to_json`].
    pub fn serialize_field<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.to_json().and_then(RawValue::from_string).map_err(S::Error::custom)?.serialize(serializer)
    }

    /// Deserializes a field of a JSON document, for `#[serde(deserialize_with)]`.
    ///
    /// # Errors
    /// The same as [`Table::from_json`].
    pub fn deserialize_field<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Table, D::Error> {
        let json = Box::<RawValue>::deserialize(deserializer)?;
        Table::from_json(json.get()).map_err(D::Error::custom)
    }
}
