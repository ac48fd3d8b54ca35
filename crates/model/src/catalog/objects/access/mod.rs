//! Roles, privileges and access control lists.

mod acl;
mod privileges;
pub(crate) mod roles;

pub use acl::*;
pub use privileges::Privileges;
pub use roles::*;
