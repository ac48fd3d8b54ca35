//! Checks that a session could log in again under changed rules.
//!
//! Invariant: the check relies only on the role's stored password and on what the session has proved. Whether a
//! provider with other options knows the user is unknown, so such a rule counts as a lockout.

use crate::method::Method;
use crate::policy::Policy;
use crate::rule::Origin;
use atoll_model::{Catalog, Error, ErrorKind, Result};
use atoll_ports::connection::ClientConnection;
use atoll_ports::identity::Identity;
use atoll_ports::session::Credentials;

impl Policy {
    /// Checks that the client of `connection` could log in again as `role`, whose password is `stored`.
    ///
    /// # Errors
    /// 55000 with the reason.
    pub fn check_no_lockout(
        &self,
        catalog: &Catalog,
        connection: &ClientConnection,
        database: &str,
        role: &str,
        stored: Option<&Credentials>,
    ) -> Result<()> {
        let origin = Origin::from(connection);
        let encryption = if origin.is_tls { "with TLS" } else { "without TLS" };
        let login = format!("user \"{role}\" of database \"{database}\" from {} {encryption}", origin.address);
        let lockout = |detail: String| {
            Error::new(ErrorKind::NotInPrerequisiteState, "the change would lock out this session").detail(detail).hint(
                "Keep a rule that admits this session. To remove that rule, first log in in the way that is to remain.",
            )
        };
        let Some(rule) = self.select(catalog, origin, database, role, stored)? else {
            return Err(lockout(format!("No rule matches {login}.")));
        };
        let proofs = &connection.proofs;
        let obstacle = match &rule.method {
            Method::Reject | Method::Peer => "rejects it",
            _ if !self.accepts_certificate(catalog, rule, proofs.certificate.as_deref(), role)? => {
                if proofs.certificate.is_some() {
                    "does not map the certificate of this session to the role"
                } else {
                    "requires a certificate that this session has not presented"
                }
            }
            Method::Trust | Method::Certificate => return Ok(()),
            method if stored.is_some_and(|stored| method.can_check(stored)) => return Ok(()),
            Method::Scram | Method::Md5 | Method::Password => "requires a password that the role does not have",
            method @ (Method::Ldap(_) | Method::OAuth(_) | Method::Jwt(_)) => match proofs.identity.as_deref() {
                Some((provider, identity)) if method.provider().as_ref() == Some(provider) => {
                    let Identity { name, groups, .. } = identity;
                    // The client of a directory sends its own name, and cannot choose its role.
                    let gets_role = if matches!(method, Method::Ldap(_)) {
                        if self.select(catalog, origin, database, name, None)?.is_none_or(|own| own.line != rule.line) {
                            let line = rule.line;
                            return Err(lockout(format!(
                                "Line {line} matches {login}, but is not the rule for the directory's user \"{name}\"."
                            )));
                        }
                        self.choose_role(catalog, origin, database, rule, name, groups)?.as_deref() == Some(role)
                    } else {
                        self.permits(catalog, rule, name, groups, role)?
                    };
                    if gets_role {
                        return Ok(());
                    }
                    "does not map the identity of this session to the role"
                }
                _ => "requires a provider, with options, through which this session has not logged in",
            },
        };
        let subject = rule.written_line().map_or_else(|| "The default rule".to_owned(), |line| format!("Line {line}"));
        Err(lockout(format!("{subject} matches {login}, and {obstacle}.")))
    }
}
