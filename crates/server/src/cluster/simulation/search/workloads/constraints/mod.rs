//! Unique keys and foreign keys under concurrent changes. No read may see a violation, and every error that reports one
//! must have a cause.

mod foreign_keys;
mod unique;

use atoll_sim::Rng;

use crate::cluster::simulation::search::workload::{Shape, Workload};

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    Some(if rng.chance(500) { unique::draw(shape, rng) } else { foreign_keys::draw(shape, rng) })
}
