//! The definitions of each kind of object, and the collection that holds them.
//!
//! Invariant: nothing here knows the catalog. The methods of a collection need no other collection.

/// Declares the collection of one kind of object. It is stored as its map, and also has that map's methods.
macro_rules! collection {
    ($(#[$doc:meta])* $name:ident($map:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq, ::serde::Serialize, ::serde::Deserialize)]
        #[serde(transparent)]
        pub struct $name($map);

        impl From<$map> for $name {
            fn from(map: $map) -> Self {
                $name(map)
            }
        }

        impl ::std::ops::Deref for $name {
            type Target = $map;

            fn deref(&self) -> &$map {
                &self.0
            }
        }

        impl ::std::ops::DerefMut for $name {
            fn deref_mut(&mut self) -> &mut $map {
                &mut self.0
            }
        }
    };
}

pub(super) mod access;
mod auxiliary;
mod cluster;
mod collation;
mod extension;
mod large_objects;
pub(super) mod limits;
mod materialized;
pub(super) mod names;
pub(super) mod namespace;
pub(super) mod object;
mod policy;
mod publication;
mod relation_name;
mod relations;
mod role_limits;
mod routine;
mod rules;
mod sequence;
pub(super) mod services;
pub(super) mod stored_settings;
pub(super) mod tables;
pub(super) mod tag;
mod trigger;
mod user_type;

pub use access::*;
pub use auxiliary::*;
pub use cluster::*;
pub use collation::*;
pub use extension::*;
pub use large_objects::{large_object_table, large_object_tables};
pub(crate) use limits::MAX_FRAGMENTS;
pub use materialized::{MaterializedView, RefreshSettings};
pub use names::choose_name;
pub use namespace::*;
pub use object::{Annotations, NewLayout, ObjectCommand, ObjectId};
pub use policy::{Policies, Policy, PolicyCommand, RowSecurity};
pub use publication::*;
pub use relation_name::{RelationName, SYSTEM_SCHEMA};
pub use relations::{NamedObject, RelationNames, Sequences, Tables, View, Views};
pub use role_limits::{RoleLimit, RoleLimits};
pub use routine::*;
pub use rules::{CheckOption, RuleChange, ViewOptions};
pub use sequence::{Sequence, SequenceTraits};
pub use services::*;
pub use tables::*;
pub use tag::{Dependents, Tag};
pub use trigger::*;
pub use user_type::*;
