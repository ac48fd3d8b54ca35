//! The files of COPY at the object store site, which a statement names as `site://SITE/PATH`.
//!
//! Invariant: COPY reaches only keys under the site's prefix, and none of the objects that Atoll keeps there for blobs.

use crate::shared::EngineShared;
use crate::statement::{StatementContext, interrupted};
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::copy::{CopySource, Spool};
use atoll_ports::objects::{ObjectBytes, ObjectEntry, ObjectStore};
use atoll_ports::session::ObjectStoreRef;
use atoll_sql::eval::SpillFile;
use atoll_sql::syntax::tree::CopyLocation;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use std::sync::Arc;

/// Maximum number of files that a pattern may match.
const MAX_FILES: usize = 10_000;

/// A file or a pattern that the current role may use.
pub(super) struct SitePath {
    pub(super) store: Arc<dyn ObjectStore>,
    pub(super) path: String,
}

/// Checks the location of a COPY. Returns `None` for the client.
pub(super) fn resolve(cx: &StatementContext, location: &CopyLocation, is_input: bool) -> Result<Option<SitePath>> {
    let address = match location {
        CopyLocation::Client => return Ok(None),
        CopyLocation::File(name) => name.strip_prefix("site://"),
        CopyLocation::Program(_) => None,
    };
    let Some(address) = address else {
        return Err(Error::unsupported("COPY with a server-side file or program is not supported").hint(
            "Use STDIN or STDOUT (psql's \\copy), `atoll load`, or a file in an object store as 'site://SITE/PATH'.",
        ));
    };
    let (direction, role) = if is_input { ("from", "pg_read_server_files") } else { ("to", "pg_write_server_files") };
    if !cx.authorization().current().security().has_privileges_of_role(&cx.identity().current_user, role) {
        let message = format!("permission denied to COPY {direction} a file");
        return Err(Error::new(ErrorKind::InsufficientPrivilege, message)
            .detail(format!("Only roles with privileges of the \"{role}\" role may COPY {direction} a file.")));
    }
    let (name, path) = address.split_once('/').unwrap_or((address, ""));
    let catalog = cx.catalog();
    let site = catalog.services().object_store().filter(|site| site.name == name).ok_or_else(|| {
        Error::new(ErrorKind::UndefinedObject, format!("object store site \"{name}\" does not exist"))
    })?;
    let problem = match path.matches('*').count() {
        1.. if !is_input => Some("COPY TO writes a single file."),
        2.. => Some("A pattern can have only one \"*\"."),
        _ => path_problem(path),
    };
    if let Some(problem) = problem {
        return Err(Error::new(ErrorKind::InvalidName, format!("invalid file name \"{path}\"")).detail(problem));
    }
    Ok(Some(SitePath { store: cx.shared.objects(ObjectStoreRef::Site(Some(site)))?, path: path.to_owned() }))
}

/// Returns the reason why COPY must not access a path.
fn path_problem(path: &str) -> Option<&'static str> {
    if path.split('/').any(|part| matches!(part.trim(), "" | "." | "..")) {
        Some("No part of a path can be empty, \".\" or \"..\".")
    } else if path.contains(|c: char| c == '\\' || c.is_control()) {
        Some("A path cannot contain a backslash or a control character.")
    } else if !path.contains(['/', '.']) {
        Some("Names without a directory or an extension are reserved for blobs.")
    } else if path.starts_with("server-") || path.ends_with(".part") {
        Some("Names that start with \"server-\" or end in \".part\" are reserved.")
    } else {
        None
    }
}

/// Returns the input of a COPY from `path`, or from the client.
pub(super) async fn source(
    cx: &StatementContext,
    path: Option<SitePath>,
    allows_extra_columns: bool,
) -> Result<CopySource> {
    let (mut files, mut total_bytes) = (None, 0);
    if let Some(SitePath { store, path }) = path {
        let entries = find(&*store, &path).await?;
        total_bytes = entries.iter().map(|entry| entry.bytes).sum::<u64>();
        files = Some(entries.into_iter().map(|entry| (entry.name.clone(), contents(store.clone(), entry))).collect());
    }
    let (canceller, timeout) = (cx.view.session.canceller.clone(), cx.settings().statement_timeout());
    Ok(CopySource {
        files,
        total_bytes,
        allows_extra_columns,
        spool: Arc::new(SpillSpool {
            shared: cx.shared.clone(),
            database: cx.identity().database,
            file: Mutex::new(None),
        }),
        interrupted: Box::pin(async move { interrupted(&canceller, timeout).await }),
    })
}

/// Lists the files that match a pattern, in the order of their names.
async fn find(store: &dyn ObjectStore, pattern: &str) -> Result<Vec<ObjectEntry>> {
    let (prefix, suffix) = match pattern.split_once('*') {
        Some((prefix, suffix)) => (prefix, Some(suffix)),
        None => (pattern, None),
    };
    let (mut listing, mut found) = (store.list(prefix), Vec::new());
    while let Some(entry) = listing.try_next().await? {
        let Some(rest) = entry.name.strip_prefix(prefix) else { continue };
        match suffix {
            None if rest.is_empty() => return Ok(vec![entry]),
            Some(suffix) if rest.strip_suffix(suffix).is_some_and(|matched| !matched.contains('/')) => {}
            _ => continue,
        }
        if path_problem(&entry.name).is_none() {
            found.push(entry);
        }
        if found.len() > MAX_FILES {
            return Err(Error::new(
                ErrorKind::ProgramLimit,
                format!("more than {MAX_FILES} files match \"{pattern}\""),
            ));
        }
    }
    if found.is_empty() {
        return Err(Error::new(ErrorKind::UndefinedFile, format!("file \"{pattern}\" does not exist"))
            .hint("The path is relative to the option \"prefix\" of the site."));
    }
    found.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(found)
}

/// Returns a stream that opens the file when it is first polled.
fn contents(store: Arc<dyn ObjectStore>, entry: ObjectEntry) -> ObjectBytes {
    let (reader, name, length) = (store.clone(), entry.name.clone(), entry.bytes);
    let data: ObjectBytes = stream::once(async move { reader.read(&name, 0..length).await }).try_flatten().boxed();
    data.chain(stream::once(check_unchanged(store, entry)).map_ok(|()| Vec::<u8>::new().into())).boxed()
}

/// Fails if a file has been replaced since it was listed, because only a part of the new one may have been read.
async fn check_unchanged(store: Arc<dyn ObjectStore>, entry: ObjectEntry) -> Result<()> {
    if find(&*store, &entry.name).await?.contains(&entry) {
        return Ok(());
    }
    Err(Error::new(ErrorKind::Io, format!("file \"{}\" has changed during COPY", entry.name)))
}

struct SpillSpool {
    shared: Arc<EngineShared>,
    database: atoll_model::DatabaseId,
    file: Mutex<Option<Arc<dyn SpillFile>>>,
}

impl SpillSpool {
    fn file(&self) -> Result<Arc<dyn SpillFile>> {
        self.file.lock().clone().ok_or_else(|| Error::internal("the temporary file of COPY has not been created"))
    }
}

#[dyn_async]
impl Spool for SpillSpool {
    async fn reset(&self) -> Result<()> {
        let file = self.shared.read_engine.create_spill_file(self.database).await?;
        *self.file.lock() = Some(file);
        Ok(())
    }

    async fn append(&self, bytes: Vec<u8>) -> Result<()> {
        let file = self.file()?;
        file.append(bytes).await.map(drop)
    }

    async fn read(&self, offset: u64, length: usize) -> Result<Vec<u8>> {
        let file = self.file()?;
        file.read(offset, length).await
    }
}
