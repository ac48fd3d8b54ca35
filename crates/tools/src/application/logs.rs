//! `atoll logs`: prints an application's server log.

use std::io::{self, BufRead, BufReader, Write};
use std::time::Duration;

use super::error::{ApplicationError, Result};
use super::folder::Folder;
use super::process;

/// The interval between checks for new lines.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Prints the log, or only the lines that contain `word`. With `follow`, keeps printing new lines.
pub(super) async fn show(folder: &Folder, word: Option<&str>, follow: bool) -> Result<()> {
    let path = folder.state_path(process::LOG);
    let file_error = |source| ApplicationError::File { path: path.clone(), source };
    let mut log = BufReader::new(std::fs::File::open(&path).map_err(file_error)?);
    let mut line = vec![];
    loop {
        let read = log.read_until(b'\n', &mut line).map_err(file_error)?;
        if read > 0 && line.ends_with(b"\n") || !follow && !line.is_empty() {
            if word.is_none_or(|word| String::from_utf8_lossy(&line).contains(word)) {
                match io::stdout().lock().write_all(&line) {
                    // The reader has closed the pipe.
                    Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
                    written => written.map_err(file_error)?,
                }
            }
            line.clear();
        } else if !follow {
            return Ok(());
        } else {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
