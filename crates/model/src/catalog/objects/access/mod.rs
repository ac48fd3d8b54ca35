//! Roles, privileges and access control lists.

mod acl;
mod host_rules;
mod privileges;
pub(crate) mod roles;

pub use acl::*;
pub use host_rules::HostRuleTexts;
pub use privileges::Privileges;
pub use roles::*;
