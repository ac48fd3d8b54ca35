//! The options in `WITH (…)` of tables, partitions, topics and materialized views.
//!
//! `definitions.rs` lists every option once. The parser, the binding of DDL, SHOW CREATE and dumps all work from that
//! list, and so do the tests in `testing/e2e/tests/e2e/commands/table_options.rs`.

mod definitions;
mod formats;
mod option;

pub use definitions::{TABLE_OPTIONS, TableOptions};
pub use formats::{QuoteName, parse_boolean, topology_text, unrecognized};
pub use option::{Alteration, Scope, TableOption};
