//! Tables and their parts.

mod collated_order;
mod constraint;
mod definitions;
mod entry_table;
mod exclusion;
mod fragment;
mod fragments;
pub(crate) mod global_index;
mod index;
mod index_definition;
mod large_values;
pub(crate) mod layout;
mod leaderless;
mod repartition;
mod repartition_state;
mod routing;
mod subpartitions;
pub(crate) mod table;
pub(crate) mod vector_index;

pub use collated_order::{CollatedOrder, SORT_KEY_VERSION};
pub use constraint::{Check, Deferral, ForeignKey, ForeignKeyOptions, PartitionMember, ReferentialAction};
pub use definitions::*;
pub use entry_table::EntryTable;
pub use exclusion::Exclusion;
pub use fragment::*;
pub use fragments::Fragments;
pub use global_index::{GLOBAL_PARAMETER, GlobalIndex, GlobalIndexState};
pub use index_definition::{HiddenValue, IndexDefinition, IndexKey, KeyEncoding, KeySource};
pub use large_values::MAX_INLINE_BYTES;
pub use layout::{LayoutRequest, LayoutStep, SpreadCause, SpreadPlan};
pub use leaderless::{Conflict, LeaderlessChange, LeaderlessOptions, Merge, SIBLINGS_COLUMN, Topology};
pub use repartition::{RepartitionOp, RepartitionStep};
pub use repartition_state::{Repartition, RepartitionState};
pub use table::{CHANGE_STREAM_TABLE, Column, Generated, Index, OUTBOX_NAME, ROW_ID_COLUMN, Table};
pub use vector_index::{VectorDistance, VectorFormat, VectorIndex, VectorParameter};
