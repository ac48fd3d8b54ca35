//! Atoll's data model: IDs, types, values, rows, the catalog, fragmentation and error codes.
//!
//! Invariant: this crate performs no I/O and spawns no tasks. It provides [`clock`] to other crates, but never calls
//! it. Every type is plain data that a test can construct directly. Terminology follows Özsu & Valduriez, *Principles
//! of Distributed Database Systems*.

pub mod binary;
mod catalog;
pub mod clock;
mod column_mask;
mod commit_time;
pub mod compare;
mod convert;
pub mod datetime;
mod distinct;
pub mod effort;
mod error;
mod exact;
mod fragmentation;
pub mod identity;
mod ids;
mod invariants;
pub mod jsonb;
pub mod leaderless;
mod locality;
pub mod memory;
mod output;
pub mod packed;
pub mod persistent_map;
pub mod probes;
pub mod quote;
mod regions;
mod rounding;
mod size;
mod stamp;
pub mod table_options;
pub mod term_search;
pub mod text;
mod types;
pub mod unicode;
mod value;
pub mod vector_search;
mod votes;
mod zone;

pub use catalog::*;
pub use column_mask::ColumnMask;
pub use commit_time::CommitTime;
pub use convert::round_seconds;
pub use distinct::estimate_distinct;
pub use error::{Cause, CompleteError, DetailValues, Error, ErrorKind, Outcome, Result};
pub use error::{InternalErrorObserver, catch_library_panic, is_expected_panic, observe_internal_errors};
pub use fragmentation::*;
pub use ids::*;
pub use invariants::{broken_invariant, runs_costly_checks};
pub use locality::{DEFAULT_REGION_SETTING, Locality, Survival};
pub use output::{Sink, excerpt};
pub use persistent_map::{PersistentMap, Revision};
pub use regions::{NodeRegion, Regions, is_region_name};
pub use rounding::{round_time, round_timestamp};
pub use size::{MAX_VALUE_BYTES, TextBudget, check_value_size};
pub use stamp::{LogPosition, Stamp};
pub use types::{ExactType, MAX_SECOND_DIGITS, SqlType, TYPE_METADATA_KEY, UNCONSTRAINED_SCALE};
pub use value::{ExactValue, Row, UnreadValue, Value};
pub use votes::{CommitId, CommitOutcome, VoteStatus};
pub use zone::{OutputFormats, Zone};
