//! The segments of each replica, and the state that scans share with the builder.
//!
//! Invariant: a replica's segments are disjoint and in key order. The keys between them are read from rows.

use super::patch::PatchCache;
use super::replica::ReplicaKey;
use super::schedule::Scheduler;
use super::segment::{Descriptor, TrackedSegment};
use crate::columns::{ColumnCache, Segment};
use crate::kv::{KeySpan, SegmentOptions, Store, TrackedRange, Tracker};
use atoll_model::{Error, ErrorKind, Result, probes};
use parking_lot::{Mutex, RwLock};
use std::collections::{HashMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The directory of the files in a data directory.
const DIRECTORY: &str = "segments";

/// Patches get this fraction of the cache (1/4), and encoded blocks the rest.
const PATCH_CACHE_DIVISOR: u64 = 4;

/// A key span, with the segment that contains it, if any.
pub(super) struct Piece {
    pub(super) span: KeySpan,
    pub(super) segment: Option<Arc<TrackedSegment>>,
}

/// The source of [`SegmentCounters`](super::SegmentCounters).
#[derive(Default)]
pub(super) struct Counters {
    pub(super) built: AtomicU64,
    pub(super) build_failures: AtomicU64,
    pub(super) damaged: AtomicU64,
    pub(super) rows_from_segments: AtomicU64,
    pub(super) rows_from_store: AtomicU64,
}

pub(super) struct Directory {
    replicas: RwLock<HashMap<ReplicaKey, Vec<Arc<TrackedSegment>>>>,
    /// The restored ranges whose files have yet to be opened, with their descriptors. Scans read their rows meanwhile.
    unopened: Mutex<Vec<(Arc<TrackedRange>, Vec<u8>)>>,
    pub(super) path: PathBuf,
    pub(super) options: SegmentOptions,
    pub(super) tracker: Arc<Tracker>,
    pub(super) scheduler: Arc<Scheduler>,
    pub(super) blocks: Arc<ColumnCache>,
    pub(super) patches: PatchCache,
    pub(super) counters: Counters,
}

impl Directory {
    /// Keeps the segments whose ranges the store has restored, unless `cache_bytes` is 0, and removes all other files.
    /// Opens only the first of them, and leaves the others to [`Directory::open_next`].
    pub(super) fn open(store: &Store, cache_bytes: u64) -> Directory {
        let options = store.options().segments;
        let patch_bytes = cache_bytes / PATCH_CACHE_DIVISOR;
        let directory = Directory {
            replicas: RwLock::default(),
            unopened: Mutex::default(),
            path: store.dir().join(DIRECTORY),
            options,
            tracker: store.tracker().clone(),
            scheduler: Arc::new(Scheduler::new(options)),
            blocks: ColumnCache::new(cache_bytes - patch_bytes),
            patches: PatchCache::new(patch_bytes),
            counters: Counters::default(),
        };
        let mut restored = directory.tracker.installed();
        if cache_bytes == 0 {
            restored.drain(..).for_each(|(range, _)| directory.tracker.abandon(&range));
        }
        let in_use: HashSet<PathBuf> = restored.iter().map(|(range, _)| directory.file_path(range)).collect();
        // They are taken from the end, and each replica's list then grows at its own end.
        restored.reverse();
        *directory.unopened.lock() = restored;
        for _ in 0..probes::threshold("segments: files that are opened at the start", 0, options.opened_at_start) {
            if !directory.open_next() {
                break;
            }
        }
        let files = fs::read_dir(&directory.path).into_iter().flatten().flatten().map(|entry| entry.path());
        for path in files.filter(|path| !in_use.contains(path)) {
            if let Err(error) = fs::remove_file(&path) {
                tracing::warn!(%error, file = %path.display(), "could not remove an unused column segment");
            }
        }
        let blocks = directory.blocks.clone();
        store.on_trim(move |room| blocks.set_room(room));
        let scheduler = directory.scheduler.clone();
        directory.tracker.on_abandon(move || scheduler.request_sweep());
        directory
    }

    /// Opens the file of a restored range. Returns false if none is left. No segment may be built until then, because
    /// it could overlap one that is opened later.
    pub(super) fn open_next(&self) -> bool {
        let Some((range, descriptor)) = self.unopened.lock().pop() else { return false };
        if let Err(error) = self.restore(&range, &descriptor) {
            self.discard_damaged(&range, &error);
            // A file that remains is removed when the store is next opened.
            let _ = fs::remove_file(self.file_path(&range));
        }
        true
    }

    fn restore(&self, range: &Arc<TrackedRange>, descriptor: &[u8]) -> Result<()> {
        let descriptor = decode_descriptor(descriptor)?;
        let file = Segment::open(self.file_path(range), descriptor.checksum, &self.blocks)?;
        self.insert(TrackedSegment::new(file, range.clone(), descriptor));
        Ok(())
    }

    pub(super) fn file_path(&self, range: &TrackedRange) -> PathBuf {
        self.path.join(file_name(range.id))
    }

    /// Adds a segment in place of those that it overlaps.
    pub(super) fn insert(&self, new: Arc<TrackedSegment>) {
        let mut replicas = self.replicas.write();
        let segments = replicas.entry((new.range.space.index, new.descriptor.fragment)).or_default();
        let first = segments.partition_point(|old| old.upper() <= new.lower());
        let end = segments.partition_point(|old| old.lower() < new.upper());
        let replaced: Vec<_> = segments.splice(first..end, [new]).collect();
        // Dropping a segment deletes its file, for which scans must not wait.
        drop(replicas);
        replaced.iter().for_each(|segment| self.patches.evict(segment));
    }

    /// Removes the segments whose ranges are no longer tracked.
    pub(super) fn sweep(&self) {
        let mut removed = Vec::new();
        self.replicas.write().retain(|_, segments| {
            removed.extend(segments.extract_if(.., |segment| !segment.range.is_open()));
            !segments.is_empty()
        });
        removed.iter().for_each(|segment| self.patches.evict(segment));
    }

    pub(super) fn discard_damaged(&self, range: &TrackedRange, error: &Error) {
        if range.is_open() {
            tracing::warn!(%error, "discarding a damaged column segment; its rows are not affected");
            self.counters.damaged.fetch_add(1, Ordering::Relaxed);
            self.tracker.abandon(range);
        }
    }

    /// Divides a span into consecutive pieces at the bounds of a replica's segments.
    pub(super) fn pieces(&self, replica: ReplicaKey, span: &KeySpan) -> Vec<Piece> {
        let mut pieces = Vec::new();
        let mut lower = &span.lower;
        if span.lower >= span.upper {
            return pieces;
        }
        let replicas = self.replicas.read();
        let segments = replicas.get(&replica).map(Vec::as_slice).unwrap_or_default();
        let first = segments.partition_point(|segment| *segment.upper() <= span.lower);
        let overlapping = segments[first..].iter().take_while(|segment| *segment.lower() < span.upper);
        for segment in overlapping.filter(|segment| segment.range.is_open()) {
            if lower < segment.lower() {
                pieces.push(Piece { span: KeySpan::new(lower, segment.lower()), segment: None });
                lower = segment.lower();
            }
            let upper = std::cmp::min(segment.upper(), &span.upper);
            pieces.push(Piece { span: KeySpan::new(lower, upper), segment: Some(segment.clone()) });
            lower = upper;
        }
        if *lower < span.upper {
            pieces.push(Piece { span: KeySpan::new(lower, &span.upper), segment: None });
        }
        pieces
    }

    /// Returns the number of rows in a replica's segments.
    pub(super) fn covered_rows(&self, replica: ReplicaKey) -> u64 {
        let replicas = self.replicas.read();
        let segments = replicas.get(&replica).into_iter().flatten().filter(|segment| segment.range.is_open());
        segments.map(|segment| u64::from(segment.file.rows())).sum()
    }

    /// Returns the segments of all replicas.
    pub(super) fn all(&self) -> Vec<Arc<TrackedSegment>> {
        self.replicas.read().values().flatten().filter(|segment| segment.range.is_open()).cloned().collect()
    }
}

fn file_name(id: u64) -> String {
    format!("{id}.seg")
}

fn decode_descriptor(bytes: &[u8]) -> Result<Descriptor> {
    postcard::from_bytes(bytes)
        .map_err(|error| Error::new(ErrorKind::DataCorrupted, format!("invalid segment descriptor: {error}")))
}

/// Verifies the file of a saved segment in the data directory `dir`. It may be missing, because a discarded segment
/// loses its file before its record.
pub(crate) fn verify_saved(dir: &Path, id: u64, descriptor: &[u8]) -> Result<()> {
    let path = dir.join(DIRECTORY).join(file_name(id));
    if !path.exists() {
        return Ok(());
    }
    let checksum = decode_descriptor(descriptor)?.checksum;
    let verified = Segment::open(path, checksum, &ColumnCache::new(0)).and_then(|segment| segment.verify());
    verified.map_err(|error| error.hint("No rows are lost. The server discards the segment when it next reads it."))
}
