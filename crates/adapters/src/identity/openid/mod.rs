//! Verifies the JSON Web Tokens of an OpenID provider, with the public keys that it publishes.

mod discovery;
mod key_cache;
mod keys;
mod signatures;
mod token;

use std::sync::Arc;

use atoll_model::clock;
use atoll_model::identity::OAuthOptions;
use atoll_ports::identity::{Denial, Identity};

use super::gate::Gate;
use discovery::Discovery;
use key_cache::KeyCache;
use token::UnverifiedToken;

/// What distinguishes one provider from another.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct IssuerAddress {
    issuer: String,
    discovery_path: &'static str,
    ca_file: Option<String>,
}

impl IssuerAddress {
    pub(super) fn of(options: &OAuthOptions) -> IssuerAddress {
        let OAuthOptions { issuer, discovery_path, ca_file, .. } = options.clone();
        IssuerAddress { issuer, discovery_path, ca_file }
    }
}

/// An OpenID provider.
pub(super) struct Issuer {
    keys: Arc<KeyCache>,
}

impl Issuer {
    pub(super) fn new(address: IssuerAddress, gate: Gate) -> Issuer {
        let discovery = Discovery::new(address.issuer, address.discovery_path, address.ca_file.as_deref());
        Issuer { keys: Arc::new(KeyCache::new(Box::new(discovery), gate)) }
    }

    /// Returns the user for whom a valid token was issued.
    pub(super) async fn verify(&self, options: &OAuthOptions, token: &str) -> Result<Identity, Denial> {
        let token = UnverifiedToken::parse(token, options)?;
        let keys = self.keys.containing(&token.signer).await?;
        token.verify(&keys, clock::since_epoch())
    }
}
