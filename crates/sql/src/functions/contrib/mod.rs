//! The functions of the extensions that PostgreSQL distributes in `contrib`, and those of pgvector.
//!
//! Invariant: the code does not depend on whether an extension is installed. The binder decides what a name can call.

mod btree_gist;
mod citext;
mod crypto;
mod cube;
mod earthdistance;
mod hstore;
mod ltree;
mod password;
mod sparse_vector;
pub(super) mod trigram;
pub(super) mod unaccent;
mod vector;

use super::registry::Registry;

pub(super) fn register(registry: &mut Registry) {
    btree_gist::register(registry);
    citext::register(registry);
    crypto::register(registry);
    cube::register(registry);
    earthdistance::register(registry);
    hstore::register(registry);
    ltree::register(registry);
    password::register(registry);
    sparse_vector::register(registry);
    trigram::register(registry);
    vector::register(registry);
}
