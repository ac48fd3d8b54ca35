//! Functions over Arrow arrays that replace DataFusion's where those differ from PostgreSQL's.

mod arithmetic;
mod min_max;
pub(crate) mod numeric;
mod sum;

pub(crate) use arithmetic::checked_arithmetic;
pub(crate) use min_max::{MAX, MIN};
pub(crate) use sum::SUM;
