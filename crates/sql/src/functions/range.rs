//! The functions, operators and aggregates of ranges and multiranges.
//!
//! Invariant: one implementation serves both kinds of operands. An empty operand has no position, so it is neither
//! before, after nor adjacent to another.

use super::registry::{Registry, scalar_functions, set_functions, single_column};
use super::{Accumulator, Call};
use crate::types::{Array, Datum, Ranges, Span};
use atoll_model::{Error, ErrorKind, Result, check_value_size};

pub(super) fn register(registry: &mut Registry) {
    register_predicates(registry);
    scalar_functions! { registry, call;
        "range_constructor2" (lower: &Datum, upper: &Datum) => construct(call, lower, upper, Some("[)"))?;
        "range_constructor3" (lower: &Datum, upper: &Datum, flags: Option<&str>) =>
            construct(call, lower, upper, flags)?;
        "multirange_constructor0" | "multirange_constructor1" () => multirange(call.arguments)?;
        "multirange_constructor2" (ranges: &Array) => multirange(members(ranges)?)?;
        "range_lower" | "multirange_lower" (a: &Ranges) => a.extent().map(|(lower, _)| lower.value.clone());
        "range_upper" | "multirange_upper" (a: &Ranges) => a.extent().map(|(_, upper)| upper.value.clone());
        "range_union" (a: &Ranges, b: &Ranges) => contiguous(union(a, b)?, "union")?;
        "range_minus" (a: &Ranges, b: &Ranges) => contiguous(a.difference(b), "difference")?;
        "range_intersect" (a: &Ranges, b: &Ranges) => Datum::Range(a.intersection(b));
        "range_merge" (a: &Ranges, b: &Ranges) => Datum::Range(union(a, b)?.hull());
        "range_merge_from_multirange" (a: &Ranges) => Datum::Range(a.hull());
        "multirange_union" (a: &Ranges, b: &Ranges) => Datum::Multirange(union(a, b)?);
        "multirange_minus" (a: &Ranges, b: &Ranges) => Datum::Multirange(a.difference(b));
        "multirange_intersect" (a: &Ranges, b: &Ranges) => Datum::Multirange(a.intersection(b));
    }
    set_functions! { registry, call;
        "multirange_unnest" (a: &Ranges) => single_column(unnest(a.clone()));
    }
    registry.aggregate(&["range_agg(anyrange)", "range_agg(anymultirange)"], || Box::new(Union::default()));
    let keys = ["range_intersect_agg(anyrange)", "range_intersect_agg(anymultirange)"];
    registry.aggregate(&keys, || Box::new(Intersection(Datum::Null)));
}

fn register_predicates(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "range_empty" | "multirange_empty" (a: &Ranges) => a.spans().is_empty();
        "range_lower_inc" | "multirange_lower_inc" (a: &Ranges) => a.spans().first().is_some_and(Span::includes_lower);
        "range_upper_inc" | "multirange_upper_inc" (a: &Ranges) => a.spans().last().is_some_and(Span::includes_upper);
        "range_lower_inf" | "multirange_lower_inf" (a: &Ranges) => a.extent().is_some_and(|a| a.0.value.is_null());
        "range_upper_inf" | "multirange_upper_inf" (a: &Ranges) => a.extent().is_some_and(|a| a.1.value.is_null());
        "range_contains_elem" | "multirange_contains_elem" (a: &Ranges, b: &Datum) => a.contains_value(b)?;
        "elem_contained_by_range" | "elem_contained_by_multirange" (a: &Datum, b: &Ranges) => b.contains_value(a)?;
        "range_overlaps" | "range_overlaps_multirange" | "multirange_overlaps_range" | "multirange_overlaps_multirange"
            (a: &Ranges, b: &Ranges) => a.overlaps(b);
        "range_contains" | "range_contains_multirange" | "multirange_contains_range" | "multirange_contains_multirange"
            (a: &Ranges, b: &Ranges) => a.contains(b);
        "range_contained_by" | "range_contained_by_multirange" | "multirange_contained_by_range"
            | "multirange_contained_by_multirange" (a: &Ranges, b: &Ranges) => b.contains(a);
        "range_adjacent" | "range_adjacent_multirange" | "multirange_adjacent_range" | "multirange_adjacent_multirange"
            (a: &Ranges, b: &Ranges) => a.extent().zip(b.extent()).is_some_and(|(a, b)| a.1 == b.0 || b.1 == a.0);
        "range_before" | "range_before_multirange" | "multirange_before_range" | "multirange_before_multirange"
            (a: &Ranges, b: &Ranges) => a.extent().zip(b.extent()).is_some_and(|(a, b)| a.1 <= b.0);
        "range_after" | "range_after_multirange" | "multirange_after_range" | "multirange_after_multirange"
            (a: &Ranges, b: &Ranges) => a.extent().zip(b.extent()).is_some_and(|(a, b)| b.1 <= a.0);
        "range_overleft" | "range_overleft_multirange" | "multirange_overleft_range" | "multirange_overleft_multirange"
            (a: &Ranges, b: &Ranges) => a.extent().zip(b.extent()).is_some_and(|(a, b)| a.1 <= b.1);
        "range_overright" | "range_overright_multirange" | "multirange_overright_range"
            | "multirange_overright_multirange"
            (a: &Ranges, b: &Ranges) => a.extent().zip(b.extent()).is_some_and(|(a, b)| b.0 <= a.0);
    }
}

fn construct(call: &Call<'_>, lower: &Datum, upper: &Datum, flags: Option<&str>) -> Result<Datum> {
    match flags.map(str::as_bytes) {
        Some(&[opening @ (b'[' | b'('), closing @ (b']' | b')')]) => {
            let lower = (lower.clone(), opening == b'[');
            let upper = (upper.clone(), closing == b']');
            Ranges::new(call.result_type, lower, upper).map(Datum::Range)
        }
        Some(_) => Err(Error::new(ErrorKind::Syntax, "invalid range bound flags")
            .hint("Valid values are \"[]\", \"[)\", \"(]\", and \"()\".")),
        None => Err(Error::new(ErrorKind::DataException, "range constructor flags argument must not be null")),
    }
}

fn members(array: &Array) -> Result<&[Datum]> {
    if array.dimensions().len() > 1 {
        let message = "multiranges cannot be constructed from multidimensional arrays";
        return Err(Error::new(ErrorKind::Cardinality, message));
    }
    Ok(array.elements())
}

fn multirange(ranges: &[Datum]) -> Result<Datum> {
    let mut spans = Vec::new();
    for range in ranges {
        let Datum::Range(range) = range else {
            return Err(Error::new(ErrorKind::NullValueNotAllowed, "multirange values cannot contain null members"));
        };
        spans.extend_from_slice(range.spans());
    }
    Ranges::union(spans).map(Datum::Multirange)
}

fn unnest(ranges: Ranges) -> impl Iterator<Item = Datum> {
    (0..ranges.spans().len()).map(move |index| Datum::Range(Ranges::of([ranges.spans()[index].clone()])))
}

fn union(a: &Ranges, b: &Ranges) -> Result<Ranges> {
    Ranges::union([a.spans(), b.spans()].concat())
}

fn contiguous(result: Ranges, operation: &str) -> Result<Datum> {
    if result.spans().len() > 1 {
        let message = format!("result of range {operation} would not be contiguous");
        return Err(Error::new(ErrorKind::DataException, message));
    }
    Ok(Datum::Range(result))
}

#[derive(Default)]
struct Union {
    /// `None` before the first row.
    spans: Option<Vec<Span>>,
    size: usize,
}

impl Accumulator for Union {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        let value: &Ranges = call.argument(0)?;
        self.spans.get_or_insert_default().extend_from_slice(value.spans());
        self.size += value.size();
        check_value_size(self.size)
    }

    fn finish(&self, _: &Call<'_>) -> Result<Datum> {
        self.spans.clone().map_or(Ok(Datum::Null), |spans| Ranges::union(spans).map(Datum::Multirange))
    }
}

struct Intersection(Datum);

impl Accumulator for Intersection {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        match &mut self.0 {
            Datum::Range(common) | Datum::Multirange(common) => *common = common.intersection(call.argument(0)?),
            first => *first = call.argument::<&Datum>(0)?.clone(),
        }
        Ok(())
    }

    fn finish(&self, _: &Call<'_>) -> Result<Datum> {
        Ok(self.0.clone())
    }
}
