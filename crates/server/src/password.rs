//! The first password. Nobody gets in from beyond loopback without one, so a server in a container is given it by a file.
//!
//! Invariant: where anybody has a password, nothing is changed.

use std::time::Duration;

use atoll_front::Availability;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::session::{Database, Startup};
use tokio::sync::watch;

use crate::text_file;

/// After how long it is tried again.
const PAUSE: Duration = Duration::from_secs(1);

/// The user who gets it.
const USER: &str = "atoll";

/// The password in a file: its first line.
///
/// # Errors
/// `InvalidParameterValue`: there is none. `InvalidEncoding`: the file is not valid text.
pub fn in_file(bytes: &[u8]) -> Result<String> {
    let text = text_file::decode(bytes).map_err(|e| Error::new(ErrorKind::InvalidEncoding, e.to_string()))?;
    let line = text.lines().next().filter(|line| !line.is_empty());
    let none =
        || Error::new(ErrorKind::InvalidParameterValue, "the file of the first password has none in its first line");
    line.map(str::to_owned).ok_or_else(none)
}

/// Sets the first password in the background, if there is one. The result is true until that is done.
pub fn set_in_background(database: watch::Receiver<Availability>, password: Option<String>) -> watch::Receiver<bool> {
    let (pending, is_pending) = watch::channel(password.is_some());
    if let Some(password) = password {
        tokio::spawn(async move {
            give(database, password).await;
            pending.send_replace(false);
        });
    }
    is_pending
}

/// Gives the user `atoll` this password as soon as the database can be used, if nobody has one then.
async fn give(mut database: watch::Receiver<Availability>, password: String) {
    let mut is_told = false;
    loop {
        // An error means that this process ends.
        let Ok(database) = database.wait_for(Result::is_ok).await.map(|database| database.clone()) else { return };
        let Ok(database) = database else { continue };
        if database.has_password() {
            return;
        }
        match set(&*database, &password).await {
            Ok(()) => return tracing::info!("the user {USER} has the password of password_file now"),
            Err(error) if !is_told => {
                is_told = true;
                tracing::warn!(%error, "the first password cannot be set yet; trying again");
            }
            Err(_) => {}
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn set(database: &dyn Database, password: &str) -> Result<()> {
    let who = Startup { user: USER.to_owned(), database: USER.to_owned(), ..Startup::default() };
    let mut session = database.connect(who).await?;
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
    fn it_is_the_first_line() {
        for (text, expected) in [("s3cret\n", Some("s3cret")), ("a b\r\nc", Some("a b")), ("\nx", None), ("", None)] {
            assert_eq!(in_file(text.as_bytes()).ok().as_deref(), expected, "{text:?}");
        }
    }
}
