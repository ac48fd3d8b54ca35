//! The options of host rules whose logins an identity provider checks: an LDAP directory or an OpenID provider.
//!
//! Invariant: no error message and no `Debug` output contains a password.

mod ldap;
mod oauth;
mod options;
mod url;

pub use ldap::{BindAccount, LdapBind, LdapEncryption, LdapGroups, LdapOptions, LdapScope};
pub use oauth::OAuthOptions;
pub use url::Endpoint;

/// The prefix that marks a group in a user name map.
pub const GROUP_PREFIX: &str = "group:";

#[cfg(test)]
mod tests;
