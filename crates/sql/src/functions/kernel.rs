//! Functions that are prepared for many calls in which only one argument varies.
//!
//! Invariant: a kernel returns the results and errors of the registered function, with which it shares the code for one
//! value. If a constant argument is invalid, there is no kernel, so the error arises only for a row that is evaluated.

use super::{Environment, datetime, pattern};
use crate::types::Datum;
use atoll_model::Result;

/// Computes a strict function from its varying argument, which is not NULL.
pub(crate) type Kernel<'a> = Box<dyn FnMut(&Datum) -> Result<Datum> + 'a>;

/// Prepares the function with the given key. `arguments` has the constants, and `None` for each varying argument.
pub(crate) fn prepare<'a>(
    key: &str,
    arguments: &[Option<&'a Datum>],
    environment: &'a dyn Environment,
) -> Option<Kernel<'a>> {
    match *arguments {
        [None, Some(Datum::Text(text))] => datetime::prepare_format(key, text, environment.settings())
            .or_else(|| pattern::prepare_like(key, text, environment)),
        [Some(Datum::Text(text)), None] => datetime::prepare_extract(key, text, environment.settings())
            .or_else(|| datetime::prepare_truncate(key, text, None, environment.settings()))
            .or_else(|| datetime::prepare_zone(key, text)),
        [Some(Datum::Text(unit)), None, Some(Datum::Text(zone))] => {
            datetime::prepare_truncate(key, unit, Some(zone.as_str()), environment.settings())
        }
        _ => None,
    }
}
