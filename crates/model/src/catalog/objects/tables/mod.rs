//! Tables and their parts.

mod collated_order;
mod column_order;
mod constraint;
mod definitions;
pub mod derived_values;
mod entry_table;
mod exclusion;
mod expiry;
mod fragment;
mod fragments;
pub(crate) mod global_index;
mod global_table;
mod hidden_parts;
mod index;
mod index_definition;
mod large_values;
pub(crate) mod layout;
mod leaderless;
mod partition_bounds;
mod preparation;
mod rekey;
mod repartition;
mod repartition_state;
mod routing;
mod shadows;
mod sort_keys;
mod stored_form;
mod subpartitions;
pub(crate) mod table;
pub(crate) mod vector_index;
mod widening;

pub use collated_order::{CollatedOrder, SORT_KEY_VERSION};
pub use constraint::{Check, Deferral, ForeignKey, ForeignKeyOptions, PartitionMember, ReferentialAction};
pub use definitions::*;
pub use entry_table::EntryTable;
pub use exclusion::Exclusion;
pub use expiry::Lifetime;
pub use fragment::*;
pub use fragments::Fragments;
pub use global_index::{GLOBAL_PARAMETER, GlobalIndex, GlobalIndexState};
pub use index_definition::{HiddenValue, IndexDefinition, IndexKey, KeyEncoding, KeySource};
pub use large_values::MAX_INLINE_BYTES;
pub use layout::{LayoutRequest, LayoutStep, SpreadCause, SpreadPlan};
pub use leaderless::{Conflict, LeaderlessChange, LeaderlessOptions, Merge, SIBLINGS_COLUMN, Topology};
pub use partition_bounds::PartitionBounds;
pub use preparation::{Preparation, PreparationStep, PreparedPart, Shadows};
pub use rekey::{ColumnSource, Rekey, RekeyProjection, RekeyStep};
pub use repartition::{RepartitionOp, RepartitionStep};
pub use repartition_state::{Repartition, RepartitionState, StoredCopy};
pub use shadows::ShadowTracker;
pub use table::{
    CHANGE_STREAM_TABLE, Column, ColumnOrder, Generated, Index, OUTBOX_NAME, ROW_ID_COLUMN, SkippedNumbers, Table,
};
pub use vector_index::{VectorDistance, VectorFormat, VectorIndex, VectorParameter};
