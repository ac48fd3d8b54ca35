//! Creates the errors whose [`Cause`] other nodes recognize, and recognizes theirs.
//!
//! The encoding between nodes has no field for the cause. A node therefore derives the cause of a received error from
//! its kind and its message. Nothing else may depend on the wording of a message.
//!
//! Invariant: the texts in this file never change, because nodes of other releases recognize them.

use super::{Cause, Error, ErrorKind};
use serde::{Deserialize, Deserializer};
use std::fmt::Display;

const CONCURRENT_UPDATE: &str = "could not serialize access due to concurrent update";
const LEADER_CHANGE_END: &str = "\" that ran the transaction failed or is no longer the leader";
const MEMORY_SHORTAGE: &str = "out of memory";
const UNKNOWN_DEFINITION: &str = "the node was started anew";
const CATCHING_UP: &str = "it is still receiving changes";
const TRANSACTION_ENDED: &str = "the transaction has ended";
const SITE_START: &str = "site \"";
const GROUP_START: &str = "replica group \"";
const MEMBER_START: &str = "member \"";

impl<'de> Deserialize<'de> for Error {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let mut error = Error(Box::deserialize(from)?);
        // Release 0.5.0 gives this error an SQLSTATE after which no client retries.
        if error.kind() == ErrorKind::NoActiveTransaction && error.message().ends_with(TRANSACTION_ENDED) {
            error.0.kind = ErrorKind::SerializationFailure;
        }
        let cause = remote_cause(&error);
        Ok(error.because(cause))
    }
}

/// Derives the cause of an error that another node has sent.
///
/// The errors of routines have the kind `Raised`, so they have no cause. Only the two ends of a message are read,
/// because names and values are between them. The beginning says what is unavailable, so a prefix that the sender
/// has added hides an outage.
fn remote_cause(error: &Error) -> Cause {
    let message = error.message();
    let last_clause = message.rsplit_once(": ").map_or(message, |(_, clause)| clause);
    match error.kind() {
        ErrorKind::SerializationFailure if last_clause == CONCURRENT_UPDATE => Cause::ConcurrentUpdate,
        ErrorKind::SerializationFailure if message.ends_with(LEADER_CHANGE_END) => Cause::LeaderChange,
        ErrorKind::OutOfMemory if last_clause == MEMORY_SHORTAGE => Cause::MemoryShortage,
        // With a prefix or a detail, the error concerns a request that the sender has made itself.
        ErrorKind::SiteUnavailable if message == UNKNOWN_DEFINITION && error.detail_text().is_none() => {
            Cause::UnknownDefinition
        }
        ErrorKind::SiteUnavailable if message.starts_with(SITE_START) => Cause::SiteOutage,
        ErrorKind::SiteUnavailable if message.starts_with(GROUP_START) || message.starts_with(MEMBER_START) => {
            Cause::GroupOutage
        }
        ErrorKind::SiteUnavailable if last_clause == CATCHING_UP => Cause::CatchingUp,
        _ => Cause::Other,
    }
}

impl Error {
    /// Creates the error for [`Cause::ConcurrentUpdate`] (40001).
    pub fn concurrent_update() -> Error {
        Error::new(ErrorKind::SerializationFailure, CONCURRENT_UPDATE).because(Cause::ConcurrentUpdate)
    }

    /// Creates the error for [`Cause::LeaderChange`] (40001).
    pub fn leader_change(group: &str) -> Error {
        let message = format!("the member of replica group \"{group}{LEADER_CHANGE_END}");
        Error::new(ErrorKind::SerializationFailure, message).because(Cause::LeaderChange)
    }

    /// Creates the error for a call on a transaction or a branch that has ended (40001).
    ///
    /// A failover rolls a branch back while a statement may still use it, and any call can be the first to notice.
    /// Nothing repeats a commit, so a client that gets this error has merely lost its transaction.
    pub fn transaction_ended() -> Error {
        Error::new(ErrorKind::SerializationFailure, TRANSACTION_ENDED)
    }

    /// Creates the error for [`Cause::MemoryShortage`] (53200).
    pub(crate) fn memory_shortage() -> Error {
        Error::new(ErrorKind::OutOfMemory, MEMORY_SHORTAGE).because(Cause::MemoryShortage)
    }

    /// Creates the error for [`Cause::UnknownDefinition`] (08006).
    pub fn unknown_definition() -> Error {
        Error::new(ErrorKind::SiteUnavailable, UNKNOWN_DEFINITION).because(Cause::UnknownDefinition)
    }

    /// Creates the error for [`Cause::CatchingUp`] (08006). Its context must name the replica.
    pub fn catching_up() -> Error {
        Error::new(ErrorKind::SiteUnavailable, CATCHING_UP).because(Cause::CatchingUp)
    }

    /// Creates an error for [`Cause::SiteOutage`] (08006). `state` completes the sentence, as in "is down".
    pub fn site_outage(site: &str, state: impl Display) -> Error {
        Error::new(ErrorKind::SiteUnavailable, format!("{SITE_START}{site}\" {state}")).because(Cause::SiteOutage)
    }

    /// Creates an error for [`Cause::GroupOutage`] (08006). `state` completes the sentence.
    pub fn group_outage(group: &str, state: impl Display) -> Error {
        Error::new(ErrorKind::SiteUnavailable, format!("{GROUP_START}{group}\" {state}")).because(Cause::GroupOutage)
    }

    /// Like [`Error::group_outage`], for one member.
    pub fn member_outage(member: &str, state: impl Display) -> Error {
        Error::new(ErrorKind::SiteUnavailable, format!("{MEMBER_START}{member}\" {state}")).because(Cause::GroupOutage)
    }

    /// Adds the name of the site that a `SiteUnavailable` error concerns.
    pub fn at_unavailable_site(self, site: &str) -> Error {
        self.context(format_args!("{SITE_START}{site}\" is unavailable")).because(Cause::SiteOutage)
    }

    /// Adds the name of the group member that has failed. An unavailable member is a [`Cause::GroupOutage`].
    pub fn at_member(self, member: &str) -> Error {
        let cause = if self.kind() == ErrorKind::SiteUnavailable { Cause::GroupOutage } else { self.cause() };
        self.context(format_args!("{MEMBER_START}{member}\"")).because(cause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CompleteError;

    type TestResult<T = ()> = Result<T, serde_json::Error>;

    fn received_cause(error: &Error) -> TestResult<Cause> {
        let plain: Error = serde_json::from_str(&serde_json::to_string(error)?)?;
        let complete = serde_json::to_string(&CompleteError::from(error.clone()))?;
        assert_eq!(serde_json::from_str::<CompleteError>(&complete)?.into_error().cause(), plain.cause());
        Ok(plain.cause())
    }

    /// Returns errors with their causes, and with the messages that other releases send and recognize.
    fn samples() -> Vec<(Error, Cause, &'static str)> {
        let lost = || Error::new(ErrorKind::SiteUnavailable, "lost");
        vec![
            (
                Error::concurrent_update(),
                Cause::ConcurrentUpdate,
                "could not serialize access due to concurrent update",
            ),
            (
                Error::leader_change("g"),
                Cause::LeaderChange,
                "the member of replica group \"g\" that ran the transaction failed or is no longer the leader",
            ),
            (Error::memory_shortage(), Cause::MemoryShortage, "out of memory"),
            (Error::memory_shortage().at_member("m"), Cause::MemoryShortage, "member \"m\": out of memory"),
            (Error::unknown_definition(), Cause::UnknownDefinition, "the node was started anew"),
            (Error::unknown_definition().at_member("m"), Cause::GroupOutage, "member \"m\": the node was started anew"),
            (Error::site_outage("s", "is down"), Cause::SiteOutage, "site \"s\" is down"),
            (lost().at_unavailable_site("s"), Cause::SiteOutage, "site \"s\" is unavailable: lost"),
            (Error::group_outage("g", "is down"), Cause::GroupOutage, "replica group \"g\" is down"),
            (Error::member_outage("m", "is down"), Cause::GroupOutage, "member \"m\" is down"),
            (Error::catching_up().context("r"), Cause::CatchingUp, "r: it is still receiving changes"),
            (lost(), Cause::Other, "lost"),
        ]
    }

    #[test]
    fn receiver_derives_the_senders_cause() -> TestResult {
        for (error, cause, message) in samples() {
            assert_eq!((error.message(), error.cause(), received_cause(&error)?), (message, cause, cause));
        }
        for error in [Error::concurrent_update(), Error::leader_change("g: h"), Error::memory_shortage()] {
            assert_eq!(received_cause(&error.clone().context("a").context("b").detail("c"))?, error.cause());
        }
        Ok(())
    }

    #[test]
    fn transaction_that_has_ended_on_an_earlier_release_can_be_retried() -> TestResult {
        let received = |message: &'static str| {
            let sent = serde_json::to_string(&Error::new(ErrorKind::NoActiveTransaction, message))?;
            serde_json::from_str::<Error>(&sent).map(|error| error.kind())
        };
        assert_eq!(received("the transaction has ended")?, ErrorKind::SerializationFailure);
        assert_eq!(received("SAVEPOINT can only be used in transaction blocks")?, ErrorKind::NoActiveTransaction);
        Ok(())
    }

    #[test]
    fn rewording_keeps_the_cause() {
        for (error, cause, _) in samples() {
            assert_eq!(error.reworded("other words").cause(), cause);
            assert_eq!(error.context("a").within("b").map_texts(str::to_uppercase).cause(), cause);
        }
    }

    #[test]
    fn same_words_have_no_cause() -> TestResult {
        for (error, _, message) in samples() {
            let raised = Error::with_sqlstate(error.sqlstate(), message);
            let in_name = Error::new(error.kind(), format!("could not lock relation \"{message}\""));
            let in_value = Error::new(error.kind(), format!("invalid value: \"a: {message}\""));
            for imitation in [raised, in_name, in_value] {
                assert_eq!(
                    (imitation.cause(), received_cause(&imitation)?),
                    (Cause::Other, Cause::Other),
                    "{imitation}"
                );
            }
        }
        Ok(())
    }
}
