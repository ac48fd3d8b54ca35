//! Functions over Arrow arrays that replace DataFusion's where those differ from PostgreSQL's, or are slow.

mod accelerate;
mod arithmetic;
mod connective;
mod decimal;
mod float_sum;
mod like;
mod min_max;
pub(crate) mod numbers;
pub(crate) mod numeric;
mod order;
mod sliding_count;
mod sum;
pub(crate) mod words;

pub(super) use accelerate::{accelerate, accelerate_condition, planned_expr};
pub(crate) use arithmetic::{arithmetic_functions, checked_arithmetic};
pub(crate) use min_max::{MAX, MIN};
pub(crate) use order::RowOrder;
pub(super) use sliding_count::SLIDING_COUNT;
pub(crate) use sum::SUM;
