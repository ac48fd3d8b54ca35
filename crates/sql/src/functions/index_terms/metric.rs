//! The distances by which an inverted index finds the nearest rows.
//!
//! A *radius* is a distance as a number from 0 to infinity, whatever the type of the operator's result.
//!
//! Invariant: a greater distance never has a smaller radius, and every key within a radius of an origin has the terms
//! of [`Metric::within`]. Test: `nearest_rows_are_those_of_a_sort`.

use super::{TermKind, cubes, shapes, sort_keys, trigrams};
use crate::functions::terms::Terms;
use crate::types::extended::Money;
use crate::types::{Date, Datum, Extended, Interval, Time, Timestamp, TimestampTz};

/// The share by which a search exceeds its radius, to allow for the rounding of a distance to `real`.
const SLACK: f64 = 1e-6;

/// The kind of a distance operator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Metric {
    /// Between two points.
    Points,
    /// Between a point and a shape.
    Shapes,
    /// Between two cubes, by any of their three metrics.
    Cubes,
    /// Between two numbers or times.
    Scalars,
    /// One minus the similarity of two texts.
    Trigrams,
}

impl Metric {
    /// Returns the metric of the operator with this implementation, if a key at the position `side` can serve it.
    pub fn find(implementation: &str, side: usize) -> Option<Metric> {
        Some(match (implementation, side) {
            ("point_distance", _) => Metric::Points,
            ("dist_bp" | "dist_pb" | "dist_polyp" | "dist_ppoly" | "dist_cpoint" | "dist_pc", _) => Metric::Shapes,
            ("cube_distance" | "distance_taxicab" | "distance_chebyshev", _) => Metric::Cubes,
            ("int2_dist" | "int4_dist" | "int8_dist" | "float4_dist" | "float8_dist" | "cash_dist" | "oid_dist", _)
            | ("date_dist" | "time_dist" | "ts_dist" | "tstz_dist" | "interval_dist", _) => Metric::Scalars,
            ("similarity_dist", _)
            | ("word_similarity_dist_op" | "strict_word_similarity_dist_op", 1)
            | ("word_similarity_dist_commutator_op" | "strict_word_similarity_dist_commutator_op", 0) => {
                Metric::Trigrams
            }
            _ => return None,
        })
    }

    /// Returns true if some index could serve the operator with this implementation.
    pub fn exists(implementation: &str) -> bool {
        Metric::find(implementation, 0).or_else(|| Metric::find(implementation, 1)).is_some()
    }

    /// Returns the terms that the key must have.
    pub fn term_kind(self) -> TermKind {
        match self {
            Metric::Points | Metric::Shapes | Metric::Cubes => TermKind::Cells,
            Metric::Scalars => TermKind::SortKey,
            Metric::Trigrams => TermKind::Items,
        }
    }

    /// Returns the power of the radius with which the number of evenly spread keys within it grows, if there is one.
    pub fn dimensions(self) -> Option<f64> {
        match self {
            Metric::Points | Metric::Shapes => Some(2.0),
            Metric::Cubes => Some(3.0),
            Metric::Scalars => Some(1.0),
            Metric::Trigrams => None,
        }
    }

    /// Returns the radius of a distance. It is infinite for infinity, NULL and NaN, which sort last.
    pub fn radius(self, distance: &Datum) -> f64 {
        let number = match distance {
            Datum::Int2(value) => f64::from(*value),
            Datum::Int4(value) => f64::from(*value),
            Datum::Int8(value) => *value as f64,
            Datum::Oid(value) => f64::from(*value),
            Datum::Float4(value) => f64::from(*value),
            Datum::Float8(value) => *value,
            Datum::Interval(value) if value.is_finite() => value.length() as f64,
            Datum::Extended(Extended::Money(value)) => value.0 as f64,
            _ => f64::NAN,
        };
        match self {
            _ if number.is_nan() => f64::INFINITY,
            Metric::Trigrams => number / (1.0 - number),
            _ => number,
        }
    }

    /// Returns the terms that the keys within a radius of `origin` have.
    pub fn within(self, origin: &Datum, radius: f64) -> Terms {
        let radius = radius * (1.0 + SLACK);
        match self {
            _ if !radius.is_finite() => Terms::Everything,
            Metric::Points | Metric::Shapes => shapes::near(origin, radius, self == Metric::Shapes),
            Metric::Cubes => cubes::near(origin, radius),
            Metric::Scalars => {
                let low = shifted(origin, -radius).map(|low| sort_keys::Test::Above { inclusive: true }.terms(&low));
                let high = shifted(origin, radius).map(|high| sort_keys::Test::Below { inclusive: true }.terms(&high));
                Terms::all(low.into_iter().chain(high))
            }
            Metric::Trigrams => match origin {
                Datum::Text(text) => trigrams::of_similarity(text, 1.0 / (1.0 + radius) - SLACK),
                _ => Terms::Everything,
            },
        }
    }
}

/// Adds an offset to a scalar, unless the result is beyond the finite values of its type.
fn shifted(origin: &Datum, offset: f64) -> Option<Datum> {
    // Distances between integers have no fraction, so neither does the offset need one.
    let add = |value: i128| i64::try_from(value.checked_add(offset as i128)?).ok();
    let add_float = |value: f64| Some(value + offset).filter(|sum| sum.is_finite());
    Some(match origin {
        Datum::Int2(_) | Datum::Int4(_) | Datum::Int8(_) => Datum::Int8(add(origin.try_get::<i64>()?.into())?),
        Datum::Oid(value) => Datum::Oid(add(i128::from(*value))?.try_into().ok()?),
        Datum::Float4(value) => Datum::Float4(add_float(f64::from(*value))? as f32),
        Datum::Float8(value) => Datum::Float8(add_float(*value)?),
        Datum::Date(value) => Datum::Date(Date::from_days(add(value.days().into())?).ok()?),
        Datum::Time(value) => Datum::Time(Time::from_micros(add(value.micros().into())?).ok()?),
        Datum::Timestamp(value) => Datum::Timestamp(Timestamp::from_micros(add(value.micros().into())?).ok()?),
        Datum::TimestampTz(value) => Datum::TimestampTz(TimestampTz::from_micros(add(value.micros().into())?).ok()?),
        Datum::Interval(value) => Datum::Interval(Interval::from_micros(add(value.length())?)),
        Datum::Extended(Extended::Money(value)) => Datum::from(Money(add(value.0.into())?)),
        _ => return None,
    })
}
