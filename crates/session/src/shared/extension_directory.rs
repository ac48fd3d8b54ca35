//! Reads the files of extensions from this node's `extension_directory`.
//!
//! Invariant: a client chooses only among the entries that a listing has returned, so no name reaches another file.

use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::extensions::{ExtensionDirectory, ExtensionFiles};
use atoll_ports::task::join_error;
use atoll_query::packages::Control;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Component, Path, PathBuf};

const MAX_CONTROL_BYTES: u64 = 64 << 10;
const MAX_SCRIPT_BYTES: u64 = 16 << 20;
/// The maximum number of entries in a directory.
const MAX_ENTRIES: usize = 20_000;
/// The maximum size of all control files in a listing.
const MAX_LISTED_BYTES: usize = 16 << 20;
const BYTE_ORDER_MARK: &[u8] = b"\xEF\xBB\xBF";

/// The configured directory, if there is one. One that does not exist is empty.
pub(super) struct LocalDirectory(pub(super) Option<PathBuf>);

#[dyn_async]
impl ExtensionDirectory for LocalDirectory {
    async fn list(&self, extension: Option<&str>) -> Result<Vec<ExtensionFiles>> {
        let Some(path) = self.0.clone() else { return Ok(Vec::new()) };
        let extension = extension.map(str::to_owned);
        tokio::task::spawn_blocking(move || list(path, extension.as_deref())).await.map_err(join_error)?
    }

    async fn script(&self, extension: &str, versions: &str) -> Result<Vec<u8>> {
        let file = format!("{extension}--{versions}.sql");
        let Some(path) = self.0.clone() else { return Err(missing(&file)) };
        let extension = extension.to_owned();
        tokio::task::spawn_blocking(move || read_script(path, &extension, &file)).await.map_err(join_error)?
    }
}

fn list(path: PathBuf, wanted: Option<&str>) -> Result<Vec<ExtensionFiles>> {
    let root = Listing::of(path)?;
    let names = root.entries.iter().filter_map(|entry| entry.strip_suffix(".control"));
    let mut all = Vec::new();
    let mut listed_bytes = 0;
    for name in names.filter(|name| !name.contains("--") && wanted.is_none_or(|wanted| wanted == *name)) {
        match files_of(&root, name, &mut listed_bytes) {
            Ok(files) => all.push(files),
            Err(error) if wanted.is_some() => return Err(error),
            Err(error) => tracing::warn!(%error, extension = name, "skipping the files of an extension"),
        }
    }
    Ok(all)
}

fn files_of(root: &Listing, name: &str, listed_bytes: &mut usize) -> Result<ExtensionFiles> {
    let mut read_control = |listing: &Listing, file: &str| -> Result<String> {
        let text = listing.read_control(file)?;
        *listed_bytes += text.len();
        if *listed_bytes > MAX_LISTED_BYTES {
            return Err(Error::new(ErrorKind::ProgramLimit, "the control files of extensions are too large"));
        }
        Ok(text)
    };
    let control = read_control(root, &format!("{name}.control"))?;
    let other = root.script_directory(name, &control)?;
    let listing = other.as_ref().unwrap_or(root);
    let prefix = format!("{name}--");
    let mut secondary_controls = BTreeMap::new();
    let mut scripts = Vec::new();
    for file in listing.entries.range(prefix.clone()..) {
        let Some(rest) = file.strip_prefix(prefix.as_str()) else { break };
        if let Some(version) = rest.strip_suffix(".control") {
            secondary_controls.insert(version.to_owned(), read_control(listing, file)?);
        }
        scripts.extend(rest.strip_suffix(".sql").map(str::to_owned));
    }
    Ok(ExtensionFiles { name: name.to_owned(), control, secondary_controls, scripts })
}

fn read_script(path: PathBuf, extension: &str, file: &str) -> Result<Vec<u8>> {
    let root = Listing::of(path)?;
    let control = root.read_control(&format!("{extension}.control"))?;
    let other = root.script_directory(extension, &control)?;
    other.as_ref().unwrap_or(&root).read(file, MAX_SCRIPT_BYTES)
}

/// A directory with the names of its entries.
struct Listing {
    path: PathBuf,
    entries: BTreeSet<String>,
}

impl Listing {
    fn of(path: PathBuf) -> Result<Listing> {
        let failed = |error: io::Error| Error::new(ErrorKind::Io, format!("could not list extension files: {error}"));
        let mut entries = BTreeSet::new();
        let found = match fs::read_dir(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Listing { path, entries }),
            result => result.map_err(failed)?,
        };
        for (count, entry) in found.enumerate() {
            if count == MAX_ENTRIES {
                let message = format!("a directory of extensions can have at most {MAX_ENTRIES} entries");
                return Err(Error::new(ErrorKind::ProgramLimit, message));
            }
            entries.extend(entry.map_err(failed)?.file_name().into_string().ok());
        }
        Ok(Listing { path, entries })
    }

    /// Returns the directory that the parameter `directory` of a control file names.
    ///
    /// PostgreSQL resolves it in the parent of its directory `extension`. Here it is also found within this directory,
    /// so that one directory can hold everything.
    fn script_directory(&self, extension: &str, control: &str) -> Result<Option<Listing>> {
        let Some(directory) = Control::parse(extension, control)?.directory else { return Ok(None) };
        let relative = Path::new(&directory);
        if !relative.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir)) {
            let message = format!("invalid directory \"{directory}\" in the control file of extension \"{extension}\"");
            return Err(Error::invalid_value(message).detail("The path must be relative, and must not contain \"..\"."));
        }
        let within = self.path.join(relative.strip_prefix("extension").unwrap_or(relative));
        let parent = self.path.parent().filter(|_| self.path.ends_with("extension") && !within.is_dir());
        Listing::of(parent.map_or(within, |parent| parent.join(relative))).map(Some)
    }

    fn read_control(&self, file: &str) -> Result<String> {
        Ok(String::from_utf8_lossy(&self.read(file, MAX_CONTROL_BYTES)?).into_owned())
    }

    /// Returns the contents of an entry, without a byte order mark.
    fn read(&self, file: &str, max_bytes: u64) -> Result<Vec<u8>> {
        let path = self.path.join(self.entries.get(file).ok_or_else(|| missing(file))?);
        let failed = |error: io::Error| Error::new(ErrorKind::Io, format!("could not read file \"{file}\": {error}"));
        // Opening a pipe could wait forever.
        if !fs::metadata(&path).map_err(failed)?.is_file() {
            return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{file}\" is not a regular file")));
        }
        let mut bytes = Vec::new();
        File::open(&path).and_then(|opened| opened.take(max_bytes + 1).read_to_end(&mut bytes)).map_err(failed)?;
        if bytes.len() as u64 > max_bytes {
            return Err(Error::new(ErrorKind::ProgramLimit, format!("file \"{file}\" is too large"))
                .detail(format!("The limit is {max_bytes} bytes.")));
        }
        Ok(if bytes.starts_with(BYTE_ORDER_MARK) { bytes.split_off(BYTE_ORDER_MARK.len()) } else { bytes })
    }
}

fn missing(file: &str) -> Error {
    Error::new(ErrorKind::UndefinedFile, format!("extension file \"{file}\" does not exist"))
}
