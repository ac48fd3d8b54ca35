//! Tests of the SQL language, its types and its objects. Most compare Atoll with PostgreSQL.

mod catalog;
mod catalog_keys;
mod collated_indexes;
mod default_collation;
mod differential;
mod exact_columns;
mod indexes;
mod namespaces;
mod object_names;
mod routines;
mod settings;
mod slt;
mod sort_key_versions;
mod stale_state;
mod statement_times;
mod templates;
mod text_formats;
mod triggers;
mod user_types;
