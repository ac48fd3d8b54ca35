//! The intervals that a value covers, by which an exclusion constraint decides `&&` and `-|-`.
//!
//! Invariant: two values overlap if and only if two of their intervals do. An interval excludes its end.

use super::Datum;
use atoll_model::Result;

/// Returns the start and the end of each interval of a range, a multirange, an array or a network, in ascending order.
///
/// # Errors
/// Those of [`Datum::append_key`].
pub fn interval_bounds(value: &Datum) -> Result<Vec<Vec<u8>>> {
    let mut bounds = Vec::new();
    match value {
        Datum::Range(ranges) | Datum::Multirange(ranges) => {
            bounds.extend(ranges.spans().iter().flat_map(|span| [span.lower.key.clone(), span.upper.key.clone()]));
        }
        Datum::Inet(value) | Datum::Cidr(value) => {
            let cut = |address: u128, side: u8| [&[value.width()][..], &address.to_be_bytes(), &[side]].concat();
            bounds.extend([cut(value.network().number(), 0), cut(value.number() | value.host_mask(), 1)]);
        }
        Datum::Array(array) => {
            for element in array.elements().iter().filter(|element| !element.is_null()) {
                let mut key = Vec::new();
                element.append_key(&mut key)?;
                bounds.extend([[key.as_slice(), &[0]].concat(), key]);
            }
            bounds.sort_unstable();
            bounds.dedup();
        }
        _ => {}
    }
    Ok(bounds)
}
