//! Records each decision in the server's log, the metrics and the audit log.
//!
//! Invariant: a client's text reaches the server's log only with its control characters replaced.

use super::attempt::{Attempt, Grounds, Login};
use super::refusal::{Cause, Decision, Refusal};
use atoll_hba::RULES_SETTING;
use atoll_model::{Error, Result};
use atoll_ports::audit;

/// Records a decision, and returns what the client is told.
pub(super) fn record(attempt: &Attempt<'_>, decision: Decision<Login>) -> Result<Login> {
    match decision {
        Ok(login) if attempt.is_monitoring && attempt.database.refuses_login(&login.role, attempt.database_name) => {
            attempt.database.count_unrecorded_login();
            Ok(login)
        }
        Ok(login) => {
            attempt.database.record_login(&event(attempt, &login.role, &login.grounds, None), None)?;
            Ok(login)
        }
        Err(refusal) => Err(record_refusal(attempt, *refusal)),
    }
}

impl Login {
    /// Records that the session of this login cannot start.
    pub(crate) fn record_failure(&self, attempt: &Attempt<'_>, error: &Error) {
        let event = event(attempt, &self.role, &self.grounds, Some(error.message()));
        // The session fails either way.
        let _ = attempt.database.record_login(&event, Some(error));
    }
}

fn record_refusal(attempt: &Attempt<'_>, refusal: Refusal) -> Error {
    let Refusal { cause, error, reason, grounds } = refusal;
    let label = match cause {
        Cause::Anonymous => return error,
        Cause::Password => "password",
        Cause::Certificate => "certificate",
        Cause::Rule => "rule",
        Cause::Provider => "provider",
        Cause::Throttled => "throttled",
    };
    metrics::counter!("atoll_connections_refused_total", "reason" => label).increment(1);
    let rule = grounds.rule.map(|line| format!("line {line} of {RULES_SETTING}"));
    tracing::info!(
        peer = %attempt.client.address,
        protocol = attempt.protocol.name(),
        rule = rule.as_deref(),
        reason = printable(&reason).as_str(),
        "{}",
        printable(error.message())
    );
    let event = event(attempt, attempt.user.unwrap_or_default(), &grounds, Some(&reason));
    // The login fails either way.
    let _ = attempt.database.record_login(&event, Some(&error));
    error
}

fn event<'a>(attempt: &Attempt<'a>, user: &'a str, grounds: &'a Grounds, reason: Option<&'a str>) -> audit::Login<'a> {
    audit::Login {
        user,
        database: attempt.database_name,
        address: attempt.client.address,
        protocol: attempt.protocol,
        method: grounds.method,
        identity: grounds.identity.as_deref(),
        rule: grounds.rule,
        reason,
    }
}

fn printable(text: &str) -> String {
    text.replace(char::is_control, "\u{fffd}")
}
