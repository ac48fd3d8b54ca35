//! Applies one version of the rules to one attempt. This part of a decision needs no secret and no I/O.

use super::attempt::{Attempt, Grounds, Login};
use super::refusal::{Cause, Decision, Refusal, grounds, unauthorized};
use atoll_hba::{CertificateCheck, Method, Origin, Policy, Rule};
use atoll_model::Catalog;
use atoll_ports::connection::{ClientCertificate, ClientConnection, Proofs};
use atoll_ports::identity::Identity;
use atoll_ports::session::Credentials;
use std::sync::Arc;

/// An attempt, with the rules and roles that decide it.
pub(super) struct Screening<'a> {
    pub(super) attempt: &'a Attempt<'a>,
    catalog: Arc<Catalog>,
    policy: Arc<Policy>,
    origin: Origin,
    certificate: Option<Arc<ClientCertificate>>,
}

impl<'a> Screening<'a> {
    /// As in PostgreSQL, an invalid certificate is refused even if the rule would need none.
    pub(super) fn new(attempt: &'a Attempt<'a>, catalog: Arc<Catalog>, policy: Arc<Policy>) -> Decision<Self> {
        let certificate = attempt.client.verify_certificate().transpose().map_err(|reason| {
            let error = unauthorized("client certificate is not valid".to_owned()).detail(format!("Cause: {reason}."));
            Refusal::new(Cause::Certificate, error, reason, None)
        })?;
        Ok(Screening { attempt, catalog, policy, origin: Origin::from(attempt.client.connection()), certificate })
    }

    fn database(&self) -> &str {
        self.catalog.requested_database(self.attempt.database_name)
    }

    /// Returns the rule for a user, unless it is clear already that the user is refused.
    pub(super) fn rule(&self, user: &str, stored: Option<&Credentials>) -> Decision<&Rule> {
        let describe = |start: &str| {
            let encryption = if self.origin.is_tls { "SSL encryption" } else { "no encryption" };
            let host = self.origin.address;
            let database = self.attempt.database_name;
            unauthorized(format!("{start} for host \"{host}\", user \"{user}\", database \"{database}\", {encryption}"))
        };
        let Some(rule) = self.policy.select(&self.catalog, self.origin, self.database(), user, stored)? else {
            return Err(Refusal::new(Cause::Rule, describe("no pg_hba.conf entry"), "no rule matches", None));
        };
        if matches!(rule.method, Method::Reject | Method::Peer) {
            let error = describe("pg_hba.conf rejects connection");
            return Err(Refusal::new(Cause::Rule, error, "the rule rejects the connection", Some(rule)));
        }
        if rule.certificate != CertificateCheck::Optional && self.certificate.is_none() {
            let error = unauthorized("connection requires a valid client certificate".to_owned());
            let reason = "the client has presented no certificate, or tls.client_ca is not set";
            return Err(Refusal::new(Cause::Certificate, error, reason, Some(rule)));
        }
        Ok(rule)
    }

    /// Returns the rules that select some logins of this client.
    pub(super) fn possible_rules(&self) -> Vec<&Rule> {
        self.policy.rules_for(self.origin)
    }

    fn can_log_in(&self, role: &str) -> bool {
        self.catalog.roles().get(role).is_some_and(|role| role.login)
    }

    /// Chooses a role for a verified name.
    pub(super) fn choose_role(&self, rule: &Rule, name: &str, groups: &[String]) -> Decision<Option<String>> {
        Ok(self.policy.choose_role(&self.catalog, self.origin, self.database(), rule, name, groups)?)
    }

    /// Says why [`Screening::choose_role`] has found no role, for the log.
    pub(super) fn explain_missing_role(&self, rule: &Rule, identity: &Identity) -> Decision<String> {
        let Identity { name, groups, .. } = identity;
        let Some(role) = self.policy.candidates(&self.catalog, rule, name, groups)?.into_iter().next() else {
            return Ok(format!("the identity \"{name}\" maps to no role"));
        };
        let obstacle = if self.can_log_in(&role) {
            match self.policy.select(&self.catalog, self.origin, self.database(), &role, None)? {
                Some(first) if first.line < rule.line => format!("which the earlier line {} selects", first.line),
                _ => "which this rule does not select".to_owned(),
            }
        } else {
            "which does not exist or has NOLOGIN".to_owned()
        };
        Ok(format!("the identity \"{name}\" maps to the role \"{role}\", {obstacle}"))
    }

    /// Returns the first role that a `cert` rule gives the client.
    pub(super) fn role_of_certificate(&self) -> Decision<Option<String>> {
        let Some(certificate) = &self.certificate else { return Ok(None) };
        for rule in self.possible_rules() {
            if matches!(rule.method, Method::Certificate)
                && let Some(name) = rule.compared_name(certificate)
                && let Some(role) = self.choose_role(rule, name, &[])?
            {
                return Ok(Some(role));
            }
        }
        Ok(None)
    }

    /// Checks the remaining conditions for a client that has satisfied the method of `rule`. `identity` is what the
    /// rule's provider has said.
    pub(super) fn finish(&self, rule: &Rule, role: &str, identity: Option<Identity>) -> Decision<Login> {
        let certificate = self.certificate.as_deref();
        let certified_name = certificate.and_then(|certificate| rule.compared_name(certificate));
        if !self.policy.accepts_certificate(&self.catalog, rule, certificate, role)? {
            let name = certified_name.unwrap_or_default();
            return Err(Refusal::failed(
                rule,
                role,
                format!("the certificate for \"{name}\" does not map to the role"),
            ));
        }
        if let Some(identity) = &identity
            && !self.policy.permits(&self.catalog, rule, &identity.name, &identity.groups, role)?
        {
            // The client of a directory has not chosen the role.
            let reason = if matches!(rule.method, Method::Ldap(_)) {
                self.explain_missing_role(rule, identity)?
            } else {
                format!("the identity \"{}\" does not map to the role", identity.name)
            };
            return Err(Refusal::failed(rule, role, reason));
        }
        // A stored password has shown that the role can log in.
        if !matches!(rule.method, Method::Scram | Method::Md5 | Method::Password) && !self.can_log_in(role) {
            let error = unauthorized(format!("role \"{role}\" is not permitted to log in"));
            return Err(Refusal::new(Cause::Rule, error, "the role does not exist or has NOLOGIN", Some(rule)));
        }
        let name = identity.as_ref().map(|identity| identity.name.as_str()).or(certified_name).map(str::to_owned);
        let identity = rule.method.provider().zip(identity).map(Arc::new);
        let proofs = Proofs { certificate: self.certificate.clone(), identity };
        Ok(Login {
            role: role.to_owned(),
            connection: ClientConnection { proofs, ..self.attempt.client.connection().clone() },
            verifier: None,
            grounds: Grounds { identity: name, ..grounds(rule) },
        })
    }
}
