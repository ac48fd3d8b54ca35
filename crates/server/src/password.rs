//! The initial password. Remote clients cannot connect without one, so a server in a container reads it from a file.
//!
//! Invariant: nothing is changed if any role already has a password.

use std::time::Duration;

use atoll_front::Availability;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::session::{Database, Startup};
use atoll_ports::task;
use tokio::sync::watch;

use crate::text_file;

/// The delay between attempts.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The user whose password is set.
const USER: &str = "atoll";

/// Returns the password in a file's content, which is its first line.
///
/// # Errors
/// `InvalidParameterValue` if the first line is empty, or `InvalidEncoding` if the file is not valid text.
pub fn parse_password_file(bytes: &[u8]) -> Result<String> {
    let text = text_file::decode(bytes).map_err(|e| Error::new(ErrorKind::InvalidEncoding, e.to_string()))?;
    let line = text.lines().next().filter(|line| !line.is_empty());
    let empty_error = || Error::new(ErrorKind::InvalidParameterValue, "first line of the password file is empty");
    line.map(str::to_owned).ok_or_else(empty_error)
}

/// Sets the initial password in the background, if one is given. The returned channel holds true until that is done.
pub fn set_in_background(database: watch::Receiver<Availability>, password: Option<String>) -> watch::Receiver<bool> {
    let (pending, is_pending) = watch::channel(password.is_some());
    if let Some(password) = password {
        task::spawn(async move {
            set_when_available(database, password).await;
            pending.send_replace(false);
        });
    }
    is_pending
}

/// Sets the password of the user `atoll` as soon as the database is available, unless a role already has one.
async fn set_when_available(mut database: watch::Receiver<Availability>, password: String) {
    let mut warned = false;
    loop {
        // An error means that the process is shutting down.
        let Ok(database) = database.wait_for(Result::is_ok).await.map(|database| database.clone()) else { return };
        let Ok(database) = database else { continue };
        if database.has_password() {
            return;
        }
        match set(&*database, &password).await {
            Ok(()) => return tracing::info!("set the password of user {USER} from password_file"),
            Err(error) if !warned => {
                warned = true;
                tracing::warn!(%error, "could not set the initial password; retrying");
            }
            Err(_) => {}
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn set(database: &dyn Database, password: &str) -> Result<()> {
    let startup = Startup { user: USER.to_owned(), database: USER.to_owned(), ..Startup::default() };
    let mut session = database.connect(startup).await?;
    let escaped = password.replace('\'', "''");
    for statement in session.parse(&format!("ALTER ROLE {USER} PASSWORD '{escaped}'"))? {
        let prepared = session.prepare(statement, &[]).await?;
        session.execute(&prepared, vec![]).await?;
    }
    session.sync(false).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_is_the_first_line() {
        for (text, expected) in [("s3cret\n", Some("s3cret")), ("a b\r\nc", Some("a b")), ("\nx", None), ("", None)] {
            assert_eq!(parse_password_file(text.as_bytes()).ok().as_deref(), expected, "{text:?}");
        }
    }
}
