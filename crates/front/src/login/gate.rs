//! The decision itself: selects the rule, and checks the credentials by its method.

use super::attempt::{Answer, Attempt, Challenge, Grounds, Login};
use super::passwords::Passwords;
use super::refusal::{Cause, Decision, Refusal, invalid_token};
use super::report;
use super::screening::Screening;
use super::throttle::Throttle;
use crate::config::FrontConfig;
use atoll_hba::{Method, Policy, Rule};
use atoll_model::identity::LdapOptions;
use atoll_model::{Catalog, Error, ErrorKind, HostRuleTexts, Result};
use atoll_ports::audit::Protocol;
use atoll_ports::identity::{Denial, IdentityProviders};
use atoll_ports::session::Credentials;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Instant;

/// Rules, with the texts from which they were parsed.
struct ParsedTexts {
    texts: Option<Arc<HostRuleTexts>>,
    policy: Arc<Policy>,
}

/// Decides the logins of all listeners.
pub(crate) struct Gate {
    /// The role of an HTTP request that names none.
    default_user: String,
    unlocks_superusers: bool,
    providers: Arc<dyn IdentityProviders>,
    latest: Mutex<ParsedTexts>,
    passwords: Passwords,
    throttle: Throttle,
}

impl Gate {
    pub(crate) fn new(config: &FrontConfig, secret: [u8; 32]) -> Gate {
        if config.unlocks_superusers {
            tracing::warn!("unlock_superusers is on, so any local process can log in as a superuser");
        }
        Gate {
            default_user: config.default_user.clone(),
            unlocks_superusers: config.unlocks_superusers,
            providers: config.providers.clone(),
            latest: Mutex::new(ParsedTexts { texts: None, policy: Arc::default() }),
            passwords: Passwords::new(secret),
            throttle: Throttle::default(),
        }
    }

    /// Returns what the client must be asked before [`Gate::admit`].
    pub(crate) fn challenge(&self, attempt: &Attempt<'_>) -> Challenge {
        if self.recovery_login(attempt).is_some() {
            return Challenge::Nothing;
        }
        let user = attempt.user.unwrap_or_default();
        let stored = attempt.database.credentials(user);
        let Ok(screening) = self.screen(attempt) else { return Challenge::Nothing };
        let Ok(rule) = screening.rule(user, stored.as_ref()) else { return Challenge::Nothing };
        match (&rule.method, stored) {
            (Method::Trust | Method::Certificate | Method::Reject | Method::Peer, _) => Challenge::Nothing,
            (Method::Md5, Some(Credentials::Md5(hash))) => Challenge::Md5(hash),
            (Method::Scram | Method::Md5, Some(Credentials::Scram(verifier))) => Challenge::Scram(Some(verifier)),
            (Method::Scram | Method::Md5, _) => Challenge::Scram(None),
            (Method::Password | Method::Ldap(_) | Method::Jwt(_), _) => Challenge::Password,
            (Method::OAuth(options), _) => Challenge::Token(options.clone()),
        }
    }

    /// Decides a login, and records the decision.
    ///
    /// # Errors
    /// 28P01 for a wrong password, 53300 after too many of them, and 28000 for any other refusal.
    pub(crate) async fn admit(&self, attempt: &Attempt<'_>, answer: Answer) -> Result<Login> {
        let decision = match self.recovery_login(attempt) {
            Some(login) => Ok(login),
            None => self.decide_in_turn(attempt, answer).await,
        };
        report::record(attempt, decision)
    }

    /// Admits a local superuser whatever the rules say, if the node was started for that.
    fn recovery_login(&self, attempt: &Attempt<'_>) -> Option<Login> {
        if !(self.unlocks_superusers && attempt.client.is_local() && attempt.may_trust_address) {
            return None;
        }
        let catalog = attempt.database.catalog();
        let role = catalog.roles().get(attempt.user.unwrap_or(&self.default_user))?;
        (role.superuser && role.login).then(|| Login {
            role: role.name.clone(),
            connection: attempt.client.connection().clone(),
            verifier: None,
            grounds: Grounds { method: "unlock_superusers", ..Grounds::default() },
        })
    }

    async fn decide_in_turn(&self, attempt: &Attempt<'_>, answer: Answer) -> Decision<Login> {
        // Without a role and a secret, nothing can be guessed.
        let Some(user) = attempt.user.filter(|_| !matches!(answer, Answer::Nothing)) else {
            return self.decide(attempt, answer).await;
        };
        let key = self.throttle.key(attempt.client.address.ip(), user);
        let Some(turn) = self.throttle.take_turn(key, Instant::now()) else {
            let message = format!("too many failed logins for user \"{user}\" from this address");
            let error = Error::new(ErrorKind::TooManyConnections, message).hint("Try again in a few seconds.");
            return Err(Refusal::new(Cause::Throttled, error, "too many attempts are waiting for their turn", None));
        };
        if !turn.wait.is_zero() {
            tokio::time::sleep(turn.wait).await;
        }
        let decision = self.decide(attempt, answer).await;
        match &decision {
            Ok(_) => self.throttle.record_success(key),
            Err(refusal) if refusal.cause == Cause::Password => self.throttle.record_failure(key, Instant::now()),
            Err(_) => {}
        }
        decision
    }

    fn screen<'a>(&self, attempt: &'a Attempt<'a>) -> Decision<Screening<'a>> {
        let catalog = attempt.database.catalog();
        let policy = self.policy(&catalog)?;
        Screening::new(attempt, catalog, policy)
    }

    fn policy(&self, catalog: &Catalog) -> Result<Arc<Policy>> {
        let mut latest = self.latest.lock();
        if latest.texts != *catalog.host_rules() {
            latest.policy = Arc::new(Policy::stored_in(catalog)?);
        }
        // Equal pointers make the next comparison trivial.
        latest.texts.clone_from(catalog.host_rules());
        Ok(latest.policy.clone())
    }

    async fn decide(&self, attempt: &Attempt<'_>, answer: Answer) -> Decision<Login> {
        let screening = self.screen(attempt)?;
        let user = match (attempt.user, &answer) {
            (Some(user), _) => user.to_owned(),
            (None, Answer::Token(token)) => return self.admit_bearer(&screening, token).await,
            (None, _) => screening.role_of_certificate()?.unwrap_or_else(|| self.default_user.clone()),
        };
        let user = user.as_str();
        let stored = attempt.database.credentials(user);
        let rule = screening.rule(user, stored.as_ref())?;
        // A client that `trust` does not cover can still use its password.
        let fallback = Method::Password;
        let method = if matches!(rule.method, Method::Trust) { &fallback } else { &rule.method };
        let is_trusted = matches!(rule.method, Method::Trust) && attempt.may_trust_address;
        let used_method = password_method(attempt.protocol, method, stored.as_ref(), &answer);
        let mut decision = match (method, answer) {
            (Method::Certificate, _) => screening.finish(rule, user, None),
            (_, Answer::Nothing | Answer::Password(_)) if is_trusted => return screening.finish(rule, user, None),
            (_, Answer::Nothing) => Err(Refusal::anonymous()),
            (Method::Ldap(options), Answer::Password(password)) => {
                self.admit_directory_user(&screening, rule, options, user, &password).await
            }
            (Method::OAuth(options) | Method::Jwt(options), Answer::Password(token) | Answer::Token(token)) => {
                let identity = self.providers.verify_token(options, &token).await;
                screening.finish(rule, user, Some(identity.map_err(|denial| Refusal::denied(rule, user, denial))?))
            }
            (Method::Scram | Method::Md5 | Method::Password, Answer::Proof(proved)) => {
                let reason = password_failure(method, stored.as_ref());
                if proved.is_some_and(|proved| method.can_check(&proved) && Some(&proved) == stored.as_ref()) {
                    screening.finish(rule, user, None)
                } else {
                    Err(Refusal::failed(rule, user, reason))
                }
            }
            (Method::Scram | Method::Md5 | Method::Password, Answer::Password(password)) => {
                let reason = password_failure(method, stored.as_ref());
                let usable = stored.filter(|stored| method.can_check(stored) && !password.is_empty());
                match self.passwords.check(user, usable, password).await? {
                    Some(verifier) => {
                        screening.finish(rule, user, None).map(|login| Login { verifier: Some(verifier), ..login })
                    }
                    None => Err(Refusal::failed(rule, user, reason)),
                }
            }
            _ => Err(Refusal::failed(rule, user, "the rule requires another kind of credentials")),
        };
        if let Some(used_method) = used_method {
            match &mut decision {
                Ok(login) => login.grounds.method = used_method,
                Err(refusal) => refusal.grounds.method = used_method,
            }
        }
        decision
    }

    /// Checks the password of a directory's user, whose role can have another name.
    async fn admit_directory_user(
        &self,
        screening: &Screening<'_>,
        rule: &Rule,
        options: &Arc<LdapOptions>,
        user: &str,
        password: &str,
    ) -> Decision<Login> {
        let identity = if screening.attempt.protocol == Protocol::Http {
            self.passwords.check_at_directory(&*self.providers, options, user, password).await
        } else {
            self.providers.verify_password(options, user, password).await
        };
        let identity = identity.map_err(|denial| Refusal::denied(rule, user, denial))?;
        let role = screening.choose_role(rule, &identity.name, &identity.groups)?;
        screening.finish(rule, role.as_deref().unwrap_or(user), Some(identity))
    }

    /// Finds the rule and the role for a token that comes without a user name.
    async fn admit_bearer(&self, screening: &Screening<'_>, token: &str) -> Decision<Login> {
        let mut cause = Cause::Password;
        let mut reasons = Vec::new();
        for rule in screening.possible_rules() {
            let (Method::OAuth(options) | Method::Jwt(options)) = &rule.method else { continue };
            let reason = match self.providers.verify_token(options, token).await {
                Ok(identity) => match screening.choose_role(rule, &identity.name, &identity.groups)? {
                    Some(role) => return screening.finish(rule, &role, Some(identity)),
                    None => screening.explain_missing_role(rule, &identity)?,
                },
                Err(Denial::Rejected(reason)) => reason,
                Err(Denial::Unavailable(reason)) => {
                    cause = Cause::Provider;
                    reason
                }
            };
            reasons.push(format!("line {}: {reason}", rule.line));
        }
        let reason = if reasons.is_empty() { "no rule accepts tokens".to_owned() } else { reasons.join("; ") };
        Err(Refusal::new(cause, invalid_token(), reason, None))
    }
}

/// Names the way in which a client has presented its role's password, which the rule's method only limits.
fn password_method(
    protocol: Protocol,
    method: &Method,
    stored: Option<&Credentials>,
    answer: &Answer,
) -> Option<&'static str> {
    if !matches!(method, Method::Scram | Method::Md5 | Method::Password) {
        return None;
    }
    match (answer, method, stored) {
        (Answer::Nothing | Answer::Token(_), ..) => None,
        (Answer::Password(_), ..) => Some(Method::Password.name()),
        (Answer::Proof(_), ..) if protocol == Protocol::Http => Some("token"),
        (Answer::Proof(_), Method::Md5, Some(Credentials::Md5(_))) => Some(Method::Md5.name()),
        (Answer::Proof(_), ..) => Some(Method::Scram.name()),
    }
}

/// Says why a password has failed, for the log.
fn password_failure(method: &Method, stored: Option<&Credentials>) -> &'static str {
    match stored {
        None => "the role does not exist, has NOLOGIN, or its password has expired",
        Some(Credentials::NoPassword) => "the role has no password",
        Some(stored) if !method.can_check(stored) => "the role has only an MD5 hash, which SCRAM cannot use",
        Some(_) => "the password is wrong",
    }
}
