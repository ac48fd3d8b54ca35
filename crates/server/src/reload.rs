//! Applies changes to certificate files while the server runs.
//!
//! Invariant: files that cannot be read or used change nothing, so they can be replaced one at a time.

use std::fmt::Display;
use std::path::PathBuf;
use std::time::Duration;

use atoll_ports::supervisor;
use atoll_ports::ticks;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Calls `apply` whenever the contents of `files` differ from `current`, for the lifetime of the process. The log names
/// the `audience` of the certificate.
pub(crate) fn watch<const N: usize, E: Display + 'static>(
    audience: &'static str,
    files: [PathBuf; N],
    current: [Vec<u8>; N],
    apply: impl Fn(&[Vec<u8>; N]) -> Result<(), E> + Clone + Send + 'static,
) {
    supervisor::spawn("certificate reload", move |_| poll(audience, files.clone(), current.clone(), apply.clone()));
}

async fn poll<const N: usize, E: Display>(
    audience: &'static str,
    files: [PathBuf; N],
    mut current: [Vec<u8>; N],
    apply: impl Fn(&[Vec<u8>; N]) -> Result<(), E>,
) {
    let mut last_problem = None;
    loop {
        ticks::pause(CHECK_INTERVAL).await;
        let paths = files.clone();
        let Ok(contents) = tokio::task::spawn_blocking(move || read_all(&paths)).await else { return };
        // Unusable files are tried again, because a certificate may only become valid later.
        let outcome = contents.and_then(|contents| {
            if contents != current {
                apply(&contents).map_err(|error| error.to_string())?;
                current = contents;
                tracing::info!("reloaded the certificate for {audience}");
            }
            Ok(())
        });
        let problem = outcome.err();
        if let Some(error) = problem.as_ref().filter(|_| problem != last_problem) {
            tracing::warn!(%error, "could not reload the certificate for {audience}; the previous one stays in use");
        }
        last_problem = problem;
    }
}

fn read_all<const N: usize>(files: &[PathBuf; N]) -> Result<[Vec<u8>; N], String> {
    let mut contents = [const { Vec::new() }; N];
    for (content, file) in contents.iter_mut().zip(files) {
        *content = std::fs::read(file).map_err(|error| format!("{}: {error}", file.display()))?;
    }
    Ok(contents)
}
