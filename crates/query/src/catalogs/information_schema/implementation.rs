//! The character set, the collations, and the limits and properties of the implementation.
//!
//! Invariant: the IDs and names of limits and properties are those of the SQL standard.

use crate::catalogs::declare::{declare, list};
use crate::catalogs::table::{Context, Declaration, PG_CATALOG};
use atoll_sql::catalog::reference::standard_features;
use atoll_sql::types::Collation;
use std::iter::once;

const UTF8: &str = "UTF8";

/// A limit is 0 if it is not fixed, and `None` if the feature does not exist.
const LIMITS: [(i32, &str, Option<i32>); 23] = [
    (0, "MAXIMUM DRIVER CONNECTIONS", None),
    (1, "MAXIMUM CONCURRENT ACTIVITIES", Some(0)),
    (30, "MAXIMUM COLUMN NAME LENGTH", Some(63)),
    (31, "MAXIMUM CURSOR NAME LENGTH", Some(63)),
    (32, "MAXIMUM SCHEMA NAME LENGTH", Some(63)),
    (34, "MAXIMUM CATALOG NAME LENGTH", Some(63)),
    (35, "MAXIMUM TABLE NAME LENGTH", Some(63)),
    (97, "MAXIMUM COLUMNS IN GROUP BY", Some(0)),
    (99, "MAXIMUM COLUMNS IN ORDER BY", Some(0)),
    (100, "MAXIMUM COLUMNS IN SELECT", Some(1664)),
    (101, "MAXIMUM COLUMNS IN TABLE", Some(1600)),
    (106, "MAXIMUM TABLES IN SELECT", Some(0)),
    (107, "MAXIMUM USER NAME LENGTH", Some(63)),
    (10_005, "MAXIMUM IDENTIFIER LENGTH", Some(63)),
    (20_000, "MAXIMUM STATEMENT OCTETS", Some(0)),
    (20_001, "MAXIMUM STATEMENT OCTETS DATA", Some(0)),
    (20_002, "MAXIMUM STATEMENT OCTETS SCHEMA", Some(0)),
    (25_000, "MAXIMUM CURRENT DEFAULT TRANSFORM GROUP LENGTH", None),
    (25_001, "MAXIMUM CURRENT TRANSFORM GROUP LENGTH", None),
    (25_002, "MAXIMUM CURRENT PATH LENGTH", Some(0)),
    (25_003, "MAXIMUM CURRENT ROLE LENGTH", None),
    (25_004, "MAXIMUM SESSION USER LENGTH", Some(63)),
    (25_005, "MAXIMUM SYSTEM USER LENGTH", Some(63)),
];

/// A property is a number or a text. The numbers are those of the standard's call-level interface.
const PROPERTIES: [(&str, &str, Option<i32>, Option<&str>); 12] = [
    ("2", "DATA SOURCE NAME", None, Some("")),
    ("13", "SERVER NAME", None, Some("")),
    ("17", "DBMS NAME", None, Some("PostgreSQL")),
    ("18", "DBMS VERSION", None, Some("15.00.0000")),
    ("23", "CURSOR COMMIT BEHAVIOR", Some(1), None),
    ("26", "DEFAULT TRANSACTION ISOLATION", Some(2), None),
    ("28", "IDENTIFIER CASE", Some(3), None),
    ("46", "TRANSACTION CAPABLE", Some(2), None),
    ("85", "NULL COLLATION", Some(0), None),
    ("94", "SPECIAL CHARACTERS", None, Some("")),
    ("10003", "CATALOG NAME", None, Some("Y")),
    ("10004", "COLLATING SEQUENCE", None, Some("ucs_basic")),
];

/// The parts of the standard. Like PostgreSQL, Atoll supports none of them in full.
const PARTS: [(i32, &str); 10] = [
    (1, "Framework (SQL/Framework)"),
    (2, "Foundation (SQL/Foundation)"),
    (3, "Call-Level Interface (SQL/CLI)"),
    (4, "Persistent Stored Modules (SQL/PSM)"),
    (9, "Management of External Data (SQL/MED)"),
    (10, "Object Language Bindings (SQL/OLB)"),
    (11, "Information and Definition Schema (SQL/Schemata)"),
    (13, "Routines and Types Using the Java Programming Language (SQL/JRT)"),
    (14, "XML-Related Specifications (SQL/XML)"),
    (15, "Multi-Dimensional Arrays (SQL/MDA)"),
];

/// Returns the tables that state which features and parts of the standard Atoll supports.
pub(in crate::catalogs) fn conformance() -> Vec<Declaration> {
    let features = declare! { sql_features(_) for own in standard_features() =>
        feature_id: text = own.feature.0, feature_name: text = own.feature.1, sub_feature_id: text = own.subfeature.0,
        sub_feature_name: text = own.subfeature.1, is_supported: text = own.is_supported, is_verified_by: text,
        comments: text,
    };
    let parts = declare! { sql_parts(_) for (id, name) in PARTS =>
        feature_id: text = id, feature_name: text = name, is_supported: text = false, is_verified_by: text,
        comments: text,
    };
    vec![features, parts]
}

pub(super) fn tables() -> Vec<Declaration> {
    let character_sets = declare! { character_sets(cx) for name in once(UTF8) =>
        character_set_catalog: text, character_set_schema: text, character_set_name: text = name,
        character_repertoire: text = "UCS", form_of_use: text = name, default_collate_catalog: text = cx.database(),
        default_collate_schema: text = PG_CATALOG, default_collate_name: text = "ucs_basic",
    };
    let collations = declare! { collations(cx) for (schema, name) in collation_names(cx) =>
        collation_catalog: text = cx.database(), collation_schema: text = schema, collation_name: text = name,
        pad_attribute: text = "NO PAD",
    };
    let applicability = declare! { collation_character_set_applicability(cx)
        for (schema, name) in collation_names(cx) =>
        collation_catalog: text = cx.database(), collation_schema: text = schema, collation_name: text = name,
        character_set_catalog: text, character_set_schema: text, character_set_name: text = UTF8,
    };
    let limits = declare! { sql_sizing(_) for (id, name, value) in LIMITS =>
        sizing_id: int4 = id, sizing_name: text = name, supported_value: int4 = value, comments: text,
    };
    let properties = declare! { sql_implementation_info(_) for (id, name, number, value) in PROPERTIES =>
        implementation_info_id: text = id, implementation_info_name: text = name, integer_value: int4 = number,
        character_value: text = value, comments: text,
    };
    vec![character_sets, collations, applicability, limits, properties]
}

/// Returns the schema and the name of each collation.
fn collation_names<'a>(cx: &Context<'a>) -> Vec<(&'a str, &'a str)> {
    let mut all: Vec<(&str, &str)> = list(Collation::built_in().map(|(_, name)| (PG_CATALOG, name)));
    let defined = cx.reader.catalog.collations().values().filter(|own| cx.reader.contains(&own.name));
    all.extend(defined.map(|own| (cx.schema(&own.name), own.name.as_str())));
    all
}
