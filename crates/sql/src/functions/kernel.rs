//! Functions that are prepared for many calls in which only one argument varies.
//!
//! Invariant: a kernel returns the results and errors of the registered function, with which it shares the code for one
//! value. If a constant argument is invalid, there is no kernel, so the error arises only for a row that is evaluated.

use crate::types::Datum;
use atoll_model::Result;

/// Computes a strict function from its varying argument, which is not NULL.
pub(crate) type Kernel<'a> = Box<dyn FnMut(&Datum) -> Result<Datum> + 'a>;
