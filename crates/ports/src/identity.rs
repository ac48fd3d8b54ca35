//! Identity providers: the LDAP directories and OpenID providers that check logins.

use atoll_macros::dyn_async;
use atoll_model::identity::{LdapOptions, OAuthOptions};

/// A user for whom a provider has vouched.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The user's name. It is not empty, and does not begin with [`atoll_model::identity::GROUP_PREFIX`].
    pub name: String,
    /// The user's groups. Those of a directory are distinguished names.
    pub groups: Vec<String>,
    /// The time at which a token expires, in seconds since 1970.
    pub expires: Option<u64>,
}

/// The reason why a login is denied. The text contains no secret, but is meant for the log and not for the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Denial {
    /// The credentials are wrong.
    Rejected(String),
    /// The provider could not check the credentials.
    Unavailable(String),
}

/// Checks credentials at identity providers.
///
/// Every call ends within 20 seconds. A provider that is down or slow occupies a few callers, and the others that need
/// it are denied at once. It has no effect on the callers of another provider.
#[dyn_async]
pub trait IdentityProviders: Send + Sync {
    /// Checks a user's password at a directory. The identity has the name `user`.
    ///
    /// # Errors
    /// An empty password is always rejected.
    async fn verify_password(&self, options: &LdapOptions, user: &str, password: &str) -> Result<Identity, Denial>;

    /// Checks a JSON Web Token.
    ///
    /// # Errors
    /// The token of another issuer is rejected without any I/O.
    async fn verify_token(&self, options: &OAuthOptions, token: &str) -> Result<Identity, Denial>;
}

/// Denies all logins. It serves programs that have no adapters, such as tests.
pub struct NoProviders;

#[dyn_async]
impl IdentityProviders for NoProviders {
    async fn verify_password(&self, _options: &LdapOptions, _user: &str, _password: &str) -> Result<Identity, Denial> {
        Err(Denial::Unavailable("this server has no LDAP client".to_owned()))
    }

    async fn verify_token(&self, _options: &OAuthOptions, _token: &str) -> Result<Identity, Denial> {
        Err(Denial::Unavailable("this server has no OpenID client".to_owned()))
    }
}
