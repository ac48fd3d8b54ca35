//! The functions of the extension `earthdistance` that do not use its domain `earth`. A script defines the others.

use crate::functions::registry::{Registry, scalar_functions};
use crate::types::extended::Point;
use std::f64::consts::{PI, TAU};

const RADIUS_METERS: f64 = 6_378_168.0;
const DIAMETER_METERS: f64 = 2.0 * RADIUS_METERS;
/// The functions on points assume a slightly smaller sphere.
const RADIUS_MILES: f64 = 3_958.747_716;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "earth" () => RADIUS_METERS;
        "sec_to_gc" (chord: f64) => arc_of_chord(chord);
        "gc_to_sec" (arc: f64) => chord_of_arc(arc);
        "geo_distance" (a: &Point, b: &Point) => miles_between(a, b);
    }
}

fn arc_of_chord(chord: f64) -> f64 {
    if chord < 0.0 {
        0.0
    } else if chord / DIAMETER_METERS <= 1.0 {
        DIAMETER_METERS * (chord / DIAMETER_METERS).asin()
    } else {
        PI * RADIUS_METERS
    }
}

fn chord_of_arc(arc: f64) -> f64 {
    if arc < 0.0 {
        0.0
    } else if arc / RADIUS_METERS <= PI {
        DIAMETER_METERS * (arc / DIAMETER_METERS).sin()
    } else {
        DIAMETER_METERS
    }
}

/// Applies the haversine formula to two points, each with a longitude and a latitude in degrees.
fn miles_between(a: &Point, b: &Point) -> f64 {
    let radians = |degrees: f64| degrees / 360.0 * TAU;
    let [a_longitude, a_latitude] = a.0.map(radians);
    let [b_longitude, b_latitude] = b.0.map(radians);
    let eastward = (a_longitude - b_longitude).abs();
    let eastward = if eastward > PI { TAU - eastward } else { eastward };
    let east = (eastward / 2.0).sin();
    let north = ((a_latitude - b_latitude).abs() / 2.0).sin();
    let half_chord = (north * north + a_latitude.cos() * b_latitude.cos() * east * east).sqrt();
    2.0 * RADIUS_MILES * half_chord.clamp(0.0, 1.0).asin()
}
