//! The authentication method of a rule, and its options.

use crate::lines::{Token, invalid};
use atoll_model::identity::{LdapOptions, OAuthOptions};
use atoll_model::{Error, Result};
use atoll_ports::connection::Provider;
use atoll_ports::session::Credentials;
use std::sync::Arc;

/// What a client must present.
pub enum Method {
    /// Nothing.
    Trust,
    /// Nothing suffices.
    Reject,
    /// The role's password, through SCRAM.
    Scram,
    /// The role's password, through SCRAM or MD5, whichever form is stored.
    Md5,
    /// The role's password in clear text.
    Password,
    /// A certificate for the role.
    Certificate,
    /// A password that a directory accepts.
    Ldap(Arc<LdapOptions>),
    /// A token, through `OAUTHBEARER`.
    OAuth(Arc<OAuthOptions>),
    /// A token in place of a password.
    Jwt(Arc<OAuthOptions>),
    /// The user of a Unix-domain socket. No connection has one.
    Peer,
}

impl Method {
    /// Returns the keyword.
    pub fn name(&self) -> &'static str {
        match self {
            Method::Trust => "trust",
            Method::Reject => "reject",
            Method::Scram => "scram-sha-256",
            Method::Md5 => "md5",
            Method::Password => "password",
            Method::Certificate => "cert",
            Method::Ldap(_) => "ldap",
            Method::OAuth(_) => "oauth",
            Method::Jwt(_) => "jwt",
            Method::Peer => "peer",
        }
    }

    /// Returns the provider that checks the credentials, unless Atoll does.
    pub fn provider(&self) -> Option<Provider> {
        match self {
            Method::Ldap(options) => Some(Provider::Ldap(options.clone())),
            Method::OAuth(options) | Method::Jwt(options) => Some(Provider::OAuth(options.clone())),
            _ => None,
        }
    }

    /// Returns true if the method can check a password that is stored in this form.
    pub fn can_check(&self, stored: &Credentials) -> bool {
        matches!(
            (self, stored),
            (Method::Scram, Credentials::Scram(_))
                | (Method::Md5 | Method::Password, Credentials::Scram(_) | Credentials::Md5(_))
        )
    }
}

/// What a rule requires of the client's certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateCheck {
    /// The client needs none.
    Optional,
    /// Any valid certificate suffices.
    Authority,
    /// Its common name must be that of the role, or map to it.
    CommonName,
    /// Its whole subject must.
    Subject,
}

/// A method with its options.
pub(crate) struct Requirements {
    pub(crate) method: Method,
    pub(crate) map: Option<String>,
    pub(crate) certificate: CertificateCheck,
}

impl Requirements {
    /// `kind` is the rule's type of connection.
    pub(crate) fn parse(kind: &str, name: &str, options: &[Token]) -> Result<Requirements> {
        let mut map = None;
        let mut verifies_name = (name == "cert").then_some(true);
        let mut compared_name = CertificateCheck::CommonName;
        let mut others = Vec::new();
        for option in options {
            // The token may be the rest of a password.
            let (key, value) = option.text.split_once('=').ok_or_else(|| {
                invalid("authentication option not in name=value format")
                    .hint("Put double quotes around a value that has spaces or commas.")
            })?;
            match (key, value) {
                ("map", _) => map = Some(value.to_owned()),
                ("clientcert" | "clientname", _) if kind != "hostssl" => {
                    return Err(invalid(format!("{key} can only be configured for \"hostssl\" rows")));
                }
                ("clientcert", "verify-full") => verifies_name = Some(true),
                ("clientcert", "verify-ca") if name == "cert" => {
                    return Err(invalid("clientcert only accepts \"verify-full\" when using \"cert\" authentication"));
                }
                ("clientcert", "verify-ca") => verifies_name = Some(false),
                ("clientname", "CN") => compared_name = CertificateCheck::CommonName,
                ("clientname", "DN") => compared_name = CertificateCheck::Subject,
                ("clientcert" | "clientname", _) => {
                    return Err(invalid(format!("invalid value for {key}: \"{value}\"")));
                }
                _ => others.push((key.to_owned(), value.to_owned())),
            }
        }
        let method = parse_method(kind, name, &others)?;
        let has_provider = method.provider().is_some();
        if let Some((key, _)) = others.first().filter(|_| !has_provider) {
            return Err(invalid(format!("authentication option \"{key}\" is not valid for method \"{name}\"")));
        }
        if map.is_some() && !has_provider && !matches!(method, Method::Certificate | Method::Peer) {
            return Err(invalid("authentication option \"map\" is only valid for methods cert, ldap, oauth and jwt"));
        }
        let certificate = match verifies_name {
            None => CertificateCheck::Optional,
            Some(false) => CertificateCheck::Authority,
            Some(true) => compared_name,
        };
        Ok(Requirements { method, map, certificate })
    }
}

fn parse_method(kind: &str, name: &str, options: &[(String, String)]) -> Result<Method> {
    Ok(match name {
        "trust" => Method::Trust,
        "reject" => Method::Reject,
        "scram-sha-256" => Method::Scram,
        "md5" => Method::Md5,
        "password" => Method::Password,
        "cert" if kind == "hostssl" => Method::Certificate,
        "cert" => return Err(invalid("cert authentication is only supported on hostssl connections")),
        "ldap" => Method::Ldap(Arc::new(LdapOptions::parse(options).map_err(invalid)?)),
        "oauth" => Method::OAuth(Arc::new(OAuthOptions::parse(options).map_err(invalid)?)),
        "jwt" => Method::Jwt(Arc::new(OAuthOptions::parse(options).map_err(invalid)?)),
        "peer" | "ident" if kind == "local" => Method::Peer,
        "peer" => return Err(invalid("peer authentication is only supported on local sockets")),
        "ident" | "gss" | "sspi" | "pam" | "bsd" | "radius" => {
            return Err(Error::unsupported(format!("authentication method \"{name}\" is not supported"))
                .hint("Use trust, reject, scram-sha-256, md5, password, cert, ldap, oauth or jwt."));
        }
        _ => return Err(invalid(format!("invalid authentication method \"{name}\""))),
    })
}
