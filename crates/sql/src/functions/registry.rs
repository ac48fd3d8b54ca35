//! The table that maps the catalog's functions to Rust code.
//!
//! Invariant: each key is a value of the `implementation` column in the catalog, and is registered once.

use super::Call;
use crate::types::Datum;
use atoll_model::{Error, Result};
use std::any::Any;
use std::collections::HashMap;

/// The rows of a set-returning function, with one value for each output column. They are produced on demand.
pub type Rows = Box<dyn Iterator<Item = Result<Vec<Datum>>> + Send>;

/// The state of an aggregate for one group.
pub trait Accumulator: Send {
    /// Adds the row whose values are the arguments of `call`. An ordered-set aggregate receives its aggregated
    /// arguments here, in sorted order.
    ///
    /// # Errors
    /// Those of the aggregate.
    fn add(&mut self, call: &Call<'_>) -> Result<()>;

    /// Returns the result for the rows so far. A window function adds more rows afterwards. `call` has the direct
    /// arguments of an ordered-set aggregate, and otherwise no arguments.
    ///
    /// # Errors
    /// Those of the aggregate.
    fn finish(&self, call: &Call<'_>) -> Result<Datum>;

    /// Returns the state if it has a bounded size, and merging it gives exactly the result of adding its rows. That is
    /// not true of a sum of floats.
    fn mergeable_state(&self) -> Option<&dyn Any> {
        None
    }

    /// Adds the rows of another state of the same aggregate. They follow the rows of this state.
    ///
    /// # Errors
    /// Those of the aggregate, and XX000 if it has no [`Accumulator::mergeable_state`].
    fn merge(&mut self, _later: &dyn Accumulator) -> Result<()> {
        Err(cannot_merge())
    }

    /// Appends the state and returns true, if the state has a bounded size and the order of the rows affects at most
    /// the rounding of the result. Only the same build can read the bytes.
    fn write_partial_state(&self, _out: &mut Vec<u8>) -> bool {
        false
    }

    /// Adds the rows of a state that [`Accumulator::write_partial_state`] has written for the same aggregate.
    ///
    /// # Errors
    /// Those of the aggregate, and XX000 if the bytes are no such state.
    fn add_partial_state(&mut self, _bytes: &[u8]) -> Result<()> {
        Err(cannot_merge())
    }
}

/// Returns the [`Accumulator::mergeable_state`] of an aggregate, which must have the type `T`.
pub(super) fn state_of<T: Any>(accumulator: &dyn Accumulator) -> Result<&T> {
    accumulator.mergeable_state().and_then(|state| state.downcast_ref::<T>()).ok_or_else(cannot_merge)
}

fn cannot_merge() -> Error {
    Error::internal("an aggregate cannot merge its states")
}

/// The code of a function.
#[derive(Clone, Copy, Debug)]
pub enum Implementation {
    /// A function that returns one value.
    Scalar(fn(&Call<'_>) -> Result<Datum>),
    /// A set-returning function.
    Set(fn(&Call<'_>) -> Result<Rows>),
    /// An aggregate.
    Aggregate {
        /// Creates the state for a group.
        new: fn() -> Box<dyn Accumulator>,
        /// True if the aggregate also receives rows in which an argument is NULL.
        accepts_nulls: bool,
    },
}

/// The implementations by key.
#[derive(Default)]
pub(super) struct Registry {
    pub(super) entries: HashMap<&'static str, Implementation>,
    /// The keys that were registered more than once. A test checks that there are none.
    pub(super) duplicates: Vec<&'static str>,
}

impl Registry {
    pub(super) fn add(&mut self, keys: &[&'static str], implementation: Implementation) {
        for key in keys {
            if self.entries.insert(key, implementation).is_some() {
                self.duplicates.push(key);
            }
        }
    }

    /// Registers an aggregate that skips rows in which an argument is NULL.
    pub(super) fn aggregate(&mut self, keys: &[&'static str], new: fn() -> Box<dyn Accumulator>) {
        self.add(keys, Implementation::Aggregate { new, accepts_nulls: false });
    }

    /// Registers an aggregate that receives all rows.
    pub(super) fn aggregate_with_nulls(&mut self, keys: &[&'static str], new: fn() -> Box<dyn Accumulator>) {
        self.add(keys, Implementation::Aggregate { new, accepts_nulls: true });
    }
}

/// Registers scalar functions. Each entry has its keys, its arguments as Rust types, and an expression whose value
/// converts into a [`Datum`]. The expression may use `?`, and the [`Call`] under the name given in the first line.
///
/// ```text
/// scalar_functions! { registry, call;
///     "textlen" | "bpcharlen" (text: &str) => text.chars().count() as i32;
///     "now" () => call.settings().now;
/// }
/// ```
macro_rules! scalar_functions {
    ($registry:ident, $call:ident; $($($key:literal)|+ ($($name:ident: $ty:ty),*) => $body:expr;)*) => {$(
        $registry.add(&[$($key),+], $crate::functions::Implementation::Scalar(|$call| {
            $crate::functions::registry::read_arguments!($call, 0; $($name: $ty),*);
            let result = $body;
            Ok($crate::types::Datum::from(result))
        }));
    )*};
}

/// Registers set-returning functions like [`scalar_functions`]. Each expression has the type [`Rows`].
macro_rules! set_functions {
    ($registry:ident, $call:ident; $($($key:literal)|+ ($($name:ident: $ty:ty),*) => $body:expr;)*) => {$(
        $registry.add(&[$($key),+], $crate::functions::Implementation::Set(|$call| {
            $crate::functions::registry::read_arguments!($call, 0; $($name: $ty),*);
            let rows: $crate::functions::Rows = $body;
            Ok(rows)
        }));
    )*};
}

/// Declares a variable for each argument of `$call`, starting at `$index`.
macro_rules! read_arguments {
    ($call:ident, $index:expr;) => {
        let _ = $call;
    };
    ($call:ident, $index:expr; $name:ident: $ty:ty $(, $names:ident: $types:ty)*) => {
        let $name: $ty = $call.argument($index)?;
        $crate::functions::registry::read_arguments!($call, $index + 1; $($names: $types),*);
    };
}

pub(super) use {read_arguments, scalar_functions, set_functions};

/// Returns the rows of a function with one output column.
pub(super) fn single_column<T: Into<Datum>>(values: impl Iterator<Item = T> + Send + 'static) -> Rows {
    Box::new(values.map(|value| Ok(vec![value.into()])))
}
