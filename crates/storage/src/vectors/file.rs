//! The file with the linked nodes of a graph. It names no rows, so even an outdated one saves work and does no harm.
//!
//! It consists of a header and one record for each node. Each has its length, a checksum and `postcard` data.

use super::graph::{Graph, NodeId, Precision};
use super::point::Point;
use crate::synced_writer::SyncedWriter;
use atoll_model::VectorIndex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::Path;

/// A file of another version is ignored.
const VERSION: u32 = 1;

const MAX_RECORD_BYTES: usize = 1 << 20;
const BUFFER_BYTES: usize = 1 << 20;

/// The version, and everything on which the links depend.
type Signature = [u32; 5];

fn signature(index: VectorIndex) -> Signature {
    [VERSION, index.format as u32, index.distance as u32, index.links, index.build_breadth]
}

/// Replaces the file. No node may be linked meanwhile.
pub(super) fn save(path: &Path, index: VectorIndex, graph: &Graph) -> io::Result<()> {
    let temporary = path.with_extension("new");
    let saved = write(&temporary, index, graph).and_then(|()| fs::rename(&temporary, path));
    saved.inspect_err(|_| drop(fs::remove_file(&temporary)))
}

fn write(path: &Path, index: VectorIndex, graph: &Graph) -> io::Result<()> {
    let mut out = BufWriter::with_capacity(BUFFER_BYTES, SyncedWriter::new(File::create(path)?));
    let count = graph.linked_count() as NodeId;
    write_record(&mut out, &(signature(index), count))?;
    for id in 0..count {
        write_record(&mut out, &(graph.point(id), graph.layers(id)))?;
    }
    out.flush()?;
    out.get_ref().file().sync_data()
}

/// Reads a file. Returns `None` if it belongs to another index, or as soon as `may_continue` returns false.
pub(super) fn load(
    path: &Path,
    index: VectorIndex,
    may_continue: &dyn Fn(&Graph) -> bool,
) -> io::Result<Option<Graph>> {
    let mut input = BufReader::with_capacity(BUFFER_BYTES, File::open(path)?);
    let (stored, count): (Signature, NodeId) = read_record(&mut input)?;
    if stored != signature(index) {
        return Ok(None);
    }
    let mut graph = Graph::new(index, Precision::Scaled);
    for _ in 0..count {
        let (point, layers): (Point, Vec<Box<[NodeId]>>) = read_record(&mut input)?;
        if layers.is_empty() || layers.iter().any(|layer| layer.iter().any(|neighbor| *neighbor >= count)) {
            return Err(damaged());
        }
        graph.restore(point, layers);
        if !may_continue(&graph) {
            return Ok(None);
        }
    }
    Ok(Some(graph))
}

fn write_record(out: &mut impl Write, record: &impl Serialize) -> io::Result<()> {
    let bytes = postcard::to_vec(record).map_err(|error| io::Error::other(error.to_string()))?;
    out.write_all(&(bytes.len() as u32).to_le_bytes())?;
    out.write_all(&crc32fast::hash(&bytes).to_le_bytes())?;
    out.write_all(&bytes)
}

fn read_record<T: DeserializeOwned>(input: &mut impl Read) -> io::Result<T> {
    let length = read_u32(input)? as usize;
    let checksum = read_u32(input)?;
    let mut bytes = vec![0; length.min(MAX_RECORD_BYTES)];
    input.read_exact(&mut bytes)?;
    if crc32fast::hash(&bytes) != checksum {
        return Err(damaged());
    }
    postcard::from_bytes(&bytes).map_err(|_| damaged())
}

fn read_u32(input: &mut impl Read) -> io::Result<u32> {
    let mut bytes = [0; 4];
    input.read_exact(&mut bytes).map(|()| u32::from_le_bytes(bytes))
}

fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the file is damaged")
}
