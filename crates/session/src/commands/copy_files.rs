//! The files of COPY at the object store site, which a statement names as `site://SITE/PATH`.
//!
//! Invariant: COPY reaches only keys under the site's prefix, and none of the objects that Atoll keeps there for blobs.

use super::copy_listing::{Listing, find_file, invalid_name, list, path_problem};
use crate::shared::EngineShared;
use crate::statement::{StatementContext, interrupted};
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::copy::{CopyFile, CopySource, Spool};
use atoll_ports::objects::{ObjectBytes, ObjectEntry, ObjectStore};
use atoll_ports::session::ObjectStoreRef;
use atoll_sql::eval::SpillFile;
use atoll_sql::syntax::tree::CopyLocation;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use std::sync::Arc;

/// A file that the current role may write, or the files that it may read.
pub(super) struct SitePath {
    pub(super) store: Arc<dyn ObjectStore>,
    pub(super) path: String,
    /// Present for COPY FROM.
    listing: Option<Listing>,
}

impl SitePath {
    /// Returns the name of the first file, if the path stands for a dataset. The path itself may have no extension.
    pub(super) fn dataset_file(&self) -> Option<&str> {
        let listing = self.listing.as_ref().filter(|listing| listing.is_dataset)?;
        listing.entries.first().map(|entry| entry.name.as_str())
    }
}

/// Checks the location of a COPY, and finds the files of an input. Returns `None` for the client.
pub(super) async fn resolve(
    cx: &StatementContext,
    location: &CopyLocation,
    is_input: bool,
) -> Result<Option<SitePath>> {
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
    let problem = match (is_input, path.contains('*')) {
        (false, true) => Some("COPY TO writes a single file."),
        (false, false) => path_problem(path),
        // An input may be a folder. Each file that it stands for is checked too.
        (true, _) => path_problem(&format!("{}/*", path.strip_suffix('/').unwrap_or(path))),
    };
    if let Some(problem) = problem {
        return Err(invalid_name(path, problem));
    }
    let store = cx.shared.objects(ObjectStoreRef::Site(Some(site)))?;
    let listing = if is_input { Some(list(&*store, path).await?) } else { None };
    Ok(Some(SitePath { store, path: path.to_owned(), listing }))
}

/// Returns the input of a COPY from `path`, or from the client.
pub(super) fn source(cx: &StatementContext, path: Option<SitePath>, allows_extra_columns: bool) -> CopySource {
    let mut files = None;
    let mut total_bytes = 0;
    if let Some(SitePath { store, listing: Some(Listing { entries, dataset, .. }), .. }) = path {
        total_bytes = entries.iter().map(|entry| entry.bytes).sum::<u64>();
        let open = |entry: ObjectEntry| CopyFile {
            name: entry.name.clone(),
            partition_folders: dataset.partition_folders(&entry.name).into_iter().map(str::to_owned).collect(),
            bytes: contents(store.clone(), entry),
        };
        files = Some(entries.into_iter().map(open).collect());
    }
    let canceller = cx.view.session.canceller.clone();
    let timeout = cx.settings().statement_timeout();
    CopySource {
        files,
        total_bytes,
        allows_extra_columns,
        spool: Arc::new(SpillSpool {
            shared: cx.shared.clone(),
            database: cx.identity().database,
            file: Mutex::new(None),
        }),
        interrupted: Box::pin(async move { interrupted(&canceller, timeout).await }),
    }
}

/// Returns a stream that opens the file when it is first polled.
fn contents(store: Arc<dyn ObjectStore>, entry: ObjectEntry) -> ObjectBytes {
    let reader = store.clone();
    let name = entry.name.clone();
    let length = entry.bytes;
    let data: ObjectBytes = stream::once(async move { reader.read(&name, 0..length).await }).try_flatten().boxed();
    data.chain(stream::once(check_unchanged(store, entry)).map_ok(|()| Vec::<u8>::new().into())).boxed()
}

/// Fails if a file has been replaced since it was listed, because only a part of the new one may have been read.
async fn check_unchanged(store: Arc<dyn ObjectStore>, entry: ObjectEntry) -> Result<()> {
    if find_file(&*store, &entry.name).await?.as_ref() == Some(&entry) {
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
