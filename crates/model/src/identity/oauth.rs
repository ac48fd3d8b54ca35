//! The options of the methods `oauth` and `jwt`, which accept the tokens of an OpenID provider.

use super::options::Options;
use super::url::{self, Endpoint};

const OPTIONS: &[&str] = &["issuer", "audience", "scope", "cafile", "user_claim", "groups_claim", "algorithms"];

/// The supported signature algorithms. Those with a shared secret are absent, because a provider's keys are public.
const ALGORITHMS: &[&str] = &["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "EdDSA"];

/// The paths below an issuer at which it can describe itself. The first is the default.
const DISCOVERY_PATHS: [&str; 2] = ["/.well-known/openid-configuration", "/.well-known/oauth-authorization-server"];

/// Describes the tokens that a rule accepts.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct OAuthOptions {
    /// The exact value of the claim `iss`.
    pub issuer: String,
    /// The path of the discovery document below the issuer, with a leading slash.
    pub discovery_path: &'static str,
    /// A value that the claim `aud` must have.
    pub audience: String,
    /// The scopes that clients are told to request, separated by spaces.
    pub scope: String,
    /// The file of the authorities that may sign the provider's certificate, or `None` for those of the system.
    pub ca_file: Option<String>,
    /// The claim that names the user.
    pub user_claim: String,
    /// The claim that lists the user's groups.
    pub groups_claim: String,
    /// The permitted values of the header `alg`.
    pub algorithms: Vec<&'static str>,
}

impl OAuthOptions {
    /// Interprets the options of a rule, except those that all methods have.
    ///
    /// # Errors
    /// A message about the first option that is unknown, missing or invalid.
    pub fn parse(pairs: &[(String, String)]) -> Result<OAuthOptions, String> {
        let mut options = Options::new(pairs, OPTIONS)?;
        let issuer = options.require("issuer")?;
        check_issuer(issuer)?;
        // As in PostgreSQL, the option may be the address of the discovery document.
        let document = DISCOVERY_PATHS.into_iter().find_map(|path| Some((issuer.strip_suffix(path)?, path)));
        let (issuer, discovery_path) = document.unwrap_or((issuer, DISCOVERY_PATHS[0]));
        let algorithms = match options.take_nonempty("algorithms")? {
            Some(list) => list.split(',').map(|name| algorithm(name.trim())).collect::<Result<_, _>>()?,
            None => ALGORITHMS.to_vec(),
        };
        Ok(OAuthOptions {
            issuer: issuer.to_owned(),
            discovery_path,
            audience: options.require("audience")?.to_owned(),
            scope: options.take("scope").unwrap_or("openid").to_owned(),
            ca_file: options.take_nonempty("cafile")?.map(str::to_owned),
            user_claim: options.take_nonempty("user_claim")?.unwrap_or("sub").to_owned(),
            groups_claim: options.take_nonempty("groups_claim")?.unwrap_or("groups").to_owned(),
            algorithms,
        })
    }
}

fn check_issuer(issuer: &str) -> Result<(), String> {
    let invalid = || "issuer must be a URL without a user, a query or a fragment".to_owned();
    let (scheme, authority, path) = url::split(issuer).ok_or_else(invalid)?;
    let endpoint = Endpoint::parse(authority, 443).ok_or_else(invalid)?;
    if path.contains(|c: char| !c.is_ascii_graphic() || c == '?' || c == '#') {
        return Err(invalid());
    }
    // Anyone on the network could replace keys that are fetched without TLS.
    let is_protected = scheme == "https" || (scheme == "http" && endpoint.is_loopback());
    if is_protected { Ok(()) } else { Err("issuer must begin with https://, unless its host is local".to_owned()) }
}

fn algorithm(name: &str) -> Result<&'static str, String> {
    let found = ALGORITHMS.iter().copied().find(|supported| *supported == name);
    found.ok_or_else(|| format!("algorithm \"{name}\" is not one of {}", ALGORITHMS.join(", ")))
}
