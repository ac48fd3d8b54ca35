//! Prevents servers that run on copies of one data directory from deleting each other's blobs.
//!
//! Before each sweep (a run that deletes unreferenced blobs), a server announces its presence by writing a marker to
//! the object store. The marker is an empty object named `server-<directory>-<time>`.
//!
//! Invariant: a server sweeps only if no other server has written a marker recently, and only after every running
//! server has had time to write one.

use atoll_model::Result;
use atoll_ports::cluster::DataDirectory;
use atoll_ports::objects::{ObjectEntry, ObjectStore};
use futures::{StreamExt as _, TryStreamExt as _, stream};

const PREFIX: &str = "server-";

/// An hour in microseconds.
const HOUR: i64 = 3_600_000_000;

/// How long another server counts as running after its last sweep.
const PRESENCE_TTL: i64 = 24 * HOUR;

/// How long a server whose data directory may be a copy waits before it sweeps. This gives the original server time to
/// write a marker in its next hourly sweep.
const RELOCATION_DELAY: i64 = 3 * HOUR;

/// Writes this server's marker to the object store, and returns true if the server may remove blobs. `now` is in
/// microseconds since the Unix epoch.
pub(super) async fn may_sweep(store: &dyn ObjectStore, directory: DataDirectory, now: i64) -> Result<bool> {
    let own_prefix = format!("{PREFIX}{:016x}-", directory.id);
    let name = format!("{own_prefix}{now}");
    store.write(&name, stream::empty().boxed()).await?;
    let is_earlier = |entry: &ObjectEntry| std::future::ready(is_marker(&entry.name) && entry.name != name);
    let earlier_markers: Vec<ObjectEntry> = store.list("").try_filter(is_earlier).try_collect().await?;
    let mut is_shared = false;
    for entry in earlier_markers {
        if entry.name.starts_with(&own_prefix) || entry.written_at < now - PRESENCE_TTL {
            store.remove(&entry.name).await?;
        } else {
            is_shared = true;
        }
    }
    if is_shared {
        tracing::info!("not removing unused blobs: another server has used the object store within the last day");
    }
    Ok(!is_shared && directory.relocated_at.is_none_or(|relocated_at| relocated_at < now - RELOCATION_DELAY))
}

fn is_marker(name: &str) -> bool {
    let parts = name.strip_prefix(PREFIX).and_then(|rest| rest.split_once('-'));
    parts.is_some_and(|(id, time)| id.len() == 16 && u64::from_str_radix(id, 16).is_ok() && time.parse::<i64>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_macros::dyn_async;
    use atoll_model::Error;
    use atoll_ports::objects::ObjectBytes;
    use futures::stream::BoxStream;
    use parking_lot::Mutex;
    use std::ops::Range;

    /// An object store that records only names, and takes each object's time from its name.
    #[derive(Default)]
    struct FakeStore(Mutex<Vec<ObjectEntry>>);

    #[dyn_async]
    impl ObjectStore for FakeStore {
        async fn write(&self, name: &str, _bytes: ObjectBytes) -> Result<()> {
            let written_at = name.rsplit('-').next().and_then(|time| time.parse().ok()).unwrap_or(0);
            self.0.lock().push(ObjectEntry { name: name.to_owned(), bytes: 0, written_at });
            Ok(())
        }

        async fn read(&self, _name: &str, _range: Range<u64>) -> Result<ObjectBytes> {
            Err(Error::internal("markers are never read"))
        }

        async fn remove(&self, name: &str) -> Result<()> {
            self.0.lock().retain(|entry| entry.name != name);
            Ok(())
        }

        fn list(&self, _prefix: &str) -> BoxStream<'static, Result<ObjectEntry>> {
            let entries = self.0.lock().clone();
            stream::iter(entries.into_iter().map(Ok)).boxed()
        }

        async fn check(&self) -> Result<()> {
            Ok(())
        }
    }

    #[tokio::test]
    async fn cloned_directory_sweeps_only_after_original_server_stops() -> Result<()> {
        let store = FakeStore::default();
        store.write("server-logs", stream::empty().boxed()).await?;
        let original = DataDirectory { id: 1, relocated_at: None };
        let cloned = DataDirectory { id: 2, relocated_at: Some(0) };
        assert!(!may_sweep(&store, cloned, 1).await?, "the original server has not had time to write its marker");
        for hour in 1..30 {
            assert!(!may_sweep(&store, original, hour * HOUR).await?);
            assert!(!may_sweep(&store, cloned, hour * HOUR + 1).await?);
        }
        assert!(may_sweep(&store, cloned, 54 * HOUR).await?);
        assert_eq!(store.0.lock().len(), 2, "one marker and the unrelated object remain");
        Ok(())
    }

    #[tokio::test]
    async fn restarted_server_sweeps_immediately() -> Result<()> {
        let store = FakeStore::default();
        let directory = DataDirectory { id: 1, relocated_at: None };
        assert!(may_sweep(&store, directory, 1).await?);
        assert!(may_sweep(&store, directory, 2).await?);
        Ok(())
    }
}
