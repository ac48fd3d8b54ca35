//! Binds scalar expressions other than calls, and resolves the names of columns and variables in them.

pub(super) mod column_name;
mod comparison;
pub(super) mod constructor;
pub(super) mod expr;
pub(super) mod indirection;
pub(super) mod json;
pub(super) mod reference;
pub(super) mod row_address;
pub(super) mod subquery;
pub(super) mod suggestion;
pub(super) mod system_column;
pub(super) mod variables;
