//! Places cubes in the [grid], by their first four axes. A cube is at zero on the axes that it lacks.
//!
//! Invariant: a cube with a NaN on one of those axes has no place in the grid, and every search finds it.

use super::grid::{self, Limits, UNPLACED};
use super::shapes::{ROUNDING, Relation};
use crate::functions::terms::Terms;
use crate::types::Datum;
use crate::types::extended::Cube;
use crate::types::float::order_key;

const AXES: usize = 4;
/// The square of a smaller gap may underflow, and then adds nothing to a distance.
const NEGLIGIBLE_GAP: f64 = 1e-150;

pub(super) fn term(cube: &Cube) -> Vec<u8> {
    bounds(cube).map_or(UNPLACED.to_vec(), |bounds| grid::term(&bounds.map(|axis| axis.map(order_key))))
}

/// Returns the least and the greatest coordinate on each axis of the grid.
fn bounds(cube: &Cube) -> Option<[[f64; 2]; AXES]> {
    let has_nan = (0..AXES).any(|axis| cube.has_nan(axis));
    (!has_nan).then(|| std::array::from_fn(|axis| <[f64; 2]>::from(cube.bounds(axis))))
}

/// Requires a cube whose gap to `origin` is at most `distance` on every axis.
pub(super) fn near(origin: &Datum, distance: f64) -> Terms {
    let Some(bounds) = origin.try_get::<&Cube>().and_then(bounds) else { return Terms::Everything };
    let magnitude = bounds.as_flattened().iter().fold(0.0_f64, |greatest, at| greatest.max(at.abs()));
    let margin = distance + magnitude * ROUNDING + NEGLIGIBLE_GAP;
    if !margin.is_finite() {
        return Terms::Everything;
    }
    Terms::any([grid::within(&bounds.map(|axis| Relation::Overlaps.limits(axis, margin))), Terms::one(UNPLACED)])
}

/// How the indexed cube must relate to the operand.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Test(Relation);

impl Test {
    pub(super) fn find(implementation: &str, side: usize) -> Option<Test> {
        Some(Test(match (implementation, side) {
            ("=", _) => Relation::Same,
            ("cube_overlap", _) => Relation::Overlaps,
            ("cube_contains", 0) | ("cube_contained", 1) => Relation::Contains,
            ("cube_contains", 1) | ("cube_contained", 0) => Relation::Within,
            _ => return None,
        }))
    }

    pub(super) fn terms(self, operand: &Datum) -> Terms {
        let Some(cube) = operand.try_get::<&Cube>() else { return Terms::Everything };
        let Some(bounds) = bounds(cube) else { return Terms::Everything };
        let dimensions = cube.dimensions().min(AXES);
        // Applies the relation to the first `count` axes, and `rest` to the others.
        let region = |count: usize, rest: Limits| {
            let limits: [Limits; AXES] =
                std::array::from_fn(|axis| if axis < count { self.0.limits(bounds[axis], 0.0) } else { rest });
            grid::within(&limits)
        };
        let at_zero = Relation::Same.limits([0.0; 2], 0.0);
        // Containment ignores the axes that the inner cube lacks.
        let mut regions: Vec<Terms> = match self.0 {
            Relation::Contains => vec![region(dimensions, Limits::NONE)],
            Relation::Within => (0..=dimensions).map(|count| region(count, at_zero)).collect(),
            _ => vec![region(AXES, Limits::NONE)],
        };
        regions.push(Terms::one(UNPLACED));
        Terms::any(regions)
    }
}
