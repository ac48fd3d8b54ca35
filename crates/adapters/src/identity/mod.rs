//! The clients of identity providers: LDAP directories and OpenID providers.
//!
//! Invariants: no lock is held during I/O, and each provider has places for logins that no other can take. No denial
//! quotes a password or a token.

mod gate;
mod ldap;
mod openid;
mod registry;
mod trust;

use std::sync::Arc;

use atoll_macros::dyn_async;
use atoll_model::identity::{GROUP_PREFIX, LdapOptions, OAuthOptions};
use atoll_ports::identity::{Denial, Identity, IdentityProviders};

use gate::{Gate, SharedCapacity};
use ldap::{Directory, DirectoryAddress};
use openid::{Issuer, IssuerAddress};
use registry::Registry;

/// The state of all providers that host rules have used. It can serve several runtimes.
pub struct Providers {
    directories: Registry<DirectoryAddress, Directory>,
    issuers: Registry<IssuerAddress, Issuer>,
    capacity: Arc<SharedCapacity>,
}

impl Providers {
    /// Creates the clients for a server that permits `max_sessions`.
    pub fn new(max_sessions: usize) -> Providers {
        let capacity = SharedCapacity::new(max_sessions);
        Providers { directories: Registry::default(), issuers: Registry::default(), capacity }
    }

    fn new_gate(&self) -> Gate {
        Gate::new(self.capacity.clone())
    }
}

#[dyn_async]
impl IdentityProviders for Providers {
    async fn verify_password(&self, options: &LdapOptions, user: &str, password: &str) -> Result<Identity, Denial> {
        check_name(user)?;
        let directory =
            self.directories.get(DirectoryAddress::of(options), |address| Directory::new(address, self.new_gate()));
        let groups = directory.log_in(options, user, password).await?;
        Ok(Identity { name: user.to_owned(), groups, expires: None })
    }

    async fn verify_token(&self, options: &OAuthOptions, token: &str) -> Result<Identity, Denial> {
        let issuer = self.issuers.get(IssuerAddress::of(options), |address| Issuer::new(address, self.new_gate()));
        let identity = issuer.verify(options, token).await?;
        check_name(&identity.name)?;
        Ok(identity)
    }
}

fn check_name(name: &str) -> Result<(), Denial> {
    // Directories ignore such characters, so that one user could log in under many names.
    if name.is_empty() || name.trim() != name || name.contains(char::is_control) {
        return Err(Denial::Rejected("the user name is empty, or has control characters or outer spaces".to_owned()));
    }
    // A user who can choose a name could otherwise pose as a group in a map.
    if name.starts_with(GROUP_PREFIX) {
        return Err(Denial::Rejected(format!("the user name begins with \"{GROUP_PREFIX}\"")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::check_name;

    #[test]
    fn names_that_could_stand_for_others_are_rejected() {
        assert_eq!(check_name("Zoë O'Neil"), Ok(()));
        for name in ["", " ann", "ann ", "ann\n", "a\0nn", "group:admins"] {
            assert!(check_name(name).is_err(), "{name:?}");
        }
    }
}
