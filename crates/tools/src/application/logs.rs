//! `atoll logs`

use std::io::{self, BufRead, BufReader, Write};
use std::time::Duration;

use super::folder::Folder;
use super::{ApplicationError, Result, process};

/// How often it is looked whether there is more.
const PAUSE: Duration = Duration::from_millis(200);

/// Shows the log, or its lines with a word in them; `follow`: also those that are still to come.
pub(super) async fn show(folder: &Folder, word: Option<&str>, follow: bool) -> Result<()> {
    let path = folder.kept(process::LOG);
    let failed = |source| ApplicationError::File { path: path.clone(), source };
    let mut log = BufReader::new(std::fs::File::open(&path).map_err(failed)?);
    let mut line = vec![];
    loop {
        let read = log.read_until(b'\n', &mut line).map_err(failed)?;
        if read > 0 && line.ends_with(b"\n") || !follow && !line.is_empty() {
            if word.is_none_or(|word| String::from_utf8_lossy(&line).contains(word)) {
                match io::stdout().lock().write_all(&line) {
                    // The reader of a pipe has seen enough.
                    Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
                    written => written.map_err(failed)?,
                }
            }
            line.clear();
        } else if !follow {
            return Ok(());
        } else {
            tokio::time::sleep(PAUSE).await;
        }
    }
}
