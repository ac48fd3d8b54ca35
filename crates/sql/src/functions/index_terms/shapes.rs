//! Places points, boxes, polygons and circles in the [grid], by their bounding boxes.
//!
//! Invariant: a search allows for the tolerance and the rounding of the operators. Shapes for which it cannot have no
//! place in the grid, and every search finds them.

use super::grid::{self, Limits, UNPLACED};
use crate::functions::terms::Terms;
use crate::types::extended::Geometry;
use crate::types::extended::geometry::plane::TOLERANCE;
use crate::types::float::order_key;
use crate::types::{Datum, Extended};

/// The radius up to which distances are rounded by less than the tolerance.
const MAX_RADIUS: f64 = (1 << 28) as f64;
/// The margin of a search for rounding, relative to the greatest coordinate of its operand.
pub(super) const ROUNDING: f64 = 1e-14;

pub(super) fn term(shape: &Datum) -> Vec<u8> {
    bounds(shape).map_or(UNPLACED.to_vec(), |bounds| grid::term(&bounds.map(|axis| axis.map(order_key))))
}

/// Returns the least and the greatest coordinate on each axis, if all are finite.
fn bounds(shape: &Datum) -> Option<[[f64; 2]; 2]> {
    let (a, b) = match shape {
        Datum::Extended(Extended::Point(point)) => (point.0, point.0),
        Datum::Extended(Extended::Geometry(shape)) => match &**shape {
            Geometry::Rectangle(corners) => (corners.low, corners.high),
            Geometry::Polygon(polygon) => {
                let corners = polygon.0.bounds();
                (corners.low, corners.high)
            }
            Geometry::Circle(circle) if circle.radius <= MAX_RADIUS => {
                (circle.center.map(|at| at - circle.radius), circle.center.map(|at| at + circle.radius))
            }
            _ => return None,
        },
        _ => return None,
    };
    let is_finite = a.iter().chain(&b).all(|coordinate| coordinate.is_finite());
    is_finite.then(|| [0, 1].map(|axis| [a[axis].min(b[axis]), a[axis].max(b[axis])]))
}

/// Requires a shape within a distance of `origin`. `is_fuzzy` is false if that distance has no tolerance.
pub(super) fn near(origin: &Datum, distance: f64, is_fuzzy: bool) -> Terms {
    Test { axes: [Relation::Overlaps; 2], is_fuzzy }.widened_terms(origin, distance)
}

/// How the bounding box of the indexed shape must relate to that of the operand.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Test {
    /// The relation on each axis.
    axes: [Relation; 2],
    /// False if the operator has no tolerance.
    is_fuzzy: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Relation {
    Free,
    Same,
    Overlaps,
    Contains,
    Within,
    Before,
    After,
    EndsNoLater,
    EndsNoEarlier,
    StartsNoEarlier,
    StartsNoLater,
}

impl Test {
    pub(super) fn find(implementation: &str, side: usize) -> Option<Test> {
        use Relation::{After, Before, Contains, EndsNoLater, Free, Overlaps, Same, StartsNoEarlier, Within};
        let name = match implementation.split_once('_')? {
            ("point", "eq") => "same",
            ("on", "pb") | ("pt", "contained_poly" | "contained_circle") => "contained",
            ("point" | "box" | "poly" | "circle", name) => name,
            _ => return None,
        };
        let axes = match name {
            "same" => [Same; 2],
            "overlap" => [Overlaps; 2],
            "contain" | "contain_pt" => [Contains; 2],
            "contained" => [Within; 2],
            "left" => [Before, Free],
            "right" => [After, Free],
            "below" => [Free, Before],
            "above" => [Free, After],
            "overleft" => [EndsNoLater, Free],
            "overright" => [StartsNoEarlier, Free],
            "overbelow" => [Free, EndsNoLater],
            "overabove" => [Free, StartsNoEarlier],
            _ => return None,
        };
        let is_exact = matches!(
            (implementation, side),
            ("on_pb" | "box_contain_pt", _) | ("pt_contained_circle", 0) | ("circle_contain_pt", 1)
        );
        Some(Test { axes: if side == 0 { axes } else { axes.map(Relation::converse) }, is_fuzzy: !is_exact })
    }

    pub(super) fn terms(self, operand: &Datum) -> Terms {
        self.widened_terms(operand, 0.0)
    }

    /// Like [`Test::terms`], for an operand that extends by `distance` in each direction.
    fn widened_terms(self, operand: &Datum, distance: f64) -> Terms {
        let Some(bounds) = bounds(operand) else { return Terms::Everything };
        let magnitude = bounds.as_flattened().iter().fold(0.0_f64, |greatest, at| greatest.max(at.abs()));
        let margin = distance + magnitude * ROUNDING + if self.is_fuzzy { 4.0 * TOLERANCE } else { 0.0 };
        let limits = [0, 1].map(|axis| self.axes[axis].limits(bounds[axis], margin));
        Terms::any([grid::within(&limits), Terms::one(UNPLACED)])
    }
}

impl Relation {
    /// Returns the relation of the right operand to the left one.
    fn converse(self) -> Relation {
        match self {
            Relation::Free | Relation::Same | Relation::Overlaps => self,
            Relation::Contains => Relation::Within,
            Relation::Within => Relation::Contains,
            Relation::Before => Relation::After,
            Relation::After => Relation::Before,
            Relation::EndsNoLater => Relation::EndsNoEarlier,
            Relation::EndsNoEarlier => Relation::EndsNoLater,
            Relation::StartsNoEarlier => Relation::StartsNoLater,
            Relation::StartsNoLater => Relation::StartsNoEarlier,
        }
    }

    pub(super) fn limits(self, [start, end]: [f64; 2], margin: f64) -> Limits {
        let below = |at: f64| order_key(at - margin);
        let above = |at: f64| order_key(at + margin);
        let any = Limits::NONE;
        match self {
            Relation::Free => any,
            Relation::Same => Limits { start: [below(start), above(start)], end: [below(end), above(end)] },
            Relation::Overlaps => any.start_up_to(above(end)).end_from(below(start)),
            Relation::Contains => any.start_up_to(above(start)).end_from(below(end)),
            Relation::Within => any.start_from(below(start)).end_up_to(above(end)),
            Relation::Before => any.end_up_to(above(start)),
            Relation::After => any.start_from(below(end)),
            Relation::EndsNoLater => any.end_up_to(above(end)),
            Relation::EndsNoEarlier => any.end_from(below(end)),
            Relation::StartsNoEarlier => any.start_from(below(start)),
            Relation::StartsNoLater => any.start_up_to(above(start)),
        }
    }
}
