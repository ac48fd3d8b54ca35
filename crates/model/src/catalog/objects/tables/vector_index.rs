//! The indexes of the methods `hnsw` and `ivfflat`. Each embedded replica derives a graph for them from its rows.

use crate::{ColumnId, HiddenValue, Index, IndexId, KeyEncoding, Table};

/// The type of the indexed values. A column stores them in the binary format of that type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VectorFormat {
    /// `vector`
    Single,
    /// `halfvec`
    Half,
    /// `sparsevec`
    Sparse,
    /// `bit`
    Bits,
}

/// The operator by which an index finds the nearest vectors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VectorDistance {
    /// `<->`
    Euclidean,
    /// `<#>`
    InnerProduct,
    /// `<=>`
    Cosine,
    /// `<+>`
    Manhattan,
    /// `<~>`
    Hamming,
    /// `<%>`
    Jaccard,
}

/// An integer storage parameter of a vector index.
#[derive(Clone, Copy, Debug)]
pub struct VectorParameter {
    /// The name.
    pub name: &'static str,
    /// The value of an index that does not declare one.
    pub default: u32,
    /// The least valid value.
    pub min: u32,
    /// The greatest valid value.
    pub max: u32,
}

impl VectorParameter {
    /// See [`VectorIndex::links`].
    pub const LINKS: Self = VectorParameter { name: "m", default: 16, min: 2, max: 100 };
    /// See [`VectorIndex::build_breadth`].
    pub const BUILD_BREADTH: Self = VectorParameter { name: "ef_construction", default: 64, min: 4, max: 1000 };
    /// See [`VectorIndex::lists`].
    pub const LISTS: Self = VectorParameter { name: "lists", default: 100, min: 1, max: 32_768 };

    /// Returns the value among the parameters of an index. Release 0.4 has also stored invalid ones.
    pub fn value_in(self, options: &[(String, String)]) -> u32 {
        let declared = options.iter().rfind(|(name, _)| name == self.name);
        declared
            .and_then(|(_, value)| value.trim().parse::<u32>().ok())
            .unwrap_or(self.default)
            .clamp(self.min, self.max)
    }
}

/// What determines the graph of an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VectorIndex {
    /// The index.
    pub id: IndexId,
    /// The column that has the vectors. It is hidden unless a declared column has exactly those of the index.
    pub column: ColumnId,
    /// The type of the vectors.
    pub format: VectorFormat,
    /// The operator.
    pub distance: VectorDistance,
    /// The number of neighbors that a vector has in the upper layers of the graph. The lowest one allows twice as many.
    pub links: u32,
    /// The number of candidates among which those neighbors are chosen.
    pub build_breadth: u32,
    /// For `ivfflat`, the number of probes from which a search is exact.
    pub lists: Option<u32>,
}

/// Returns what an operator class of `hnsw` or `ivfflat` stands for. `None` is the default class.
pub(crate) fn vector_class(name: Option<&str>) -> Option<(VectorFormat, VectorDistance)> {
    let (format, distance) = name.unwrap_or("vector_l2_ops").strip_suffix("_ops")?.split_once('_')?;
    let format = match format {
        "vector" => VectorFormat::Single,
        "halfvec" => VectorFormat::Half,
        "sparsevec" => VectorFormat::Sparse,
        "bit" => VectorFormat::Bits,
        _ => return None,
    };
    let distance = match distance {
        "l2" => VectorDistance::Euclidean,
        "ip" => VectorDistance::InnerProduct,
        "cosine" => VectorDistance::Cosine,
        "l1" => VectorDistance::Manhattan,
        "hamming" => VectorDistance::Hamming,
        "jaccard" => VectorDistance::Jaccard,
        _ => return None,
    };
    Some((format, distance))
}

impl Index {
    /// Returns the description of the index's graph, if it has one.
    pub fn vector_index(&self) -> Option<VectorIndex> {
        let definition = self.definition.as_deref()?;
        let key = definition.keys.first().filter(|key| key.encoding == KeyEncoding::Graph)?;
        let (format, distance) = vector_class(key.operator_class.as_deref())?;
        let options = definition.options.as_slice();
        Some(VectorIndex {
            id: self.id,
            column: self.hidden_column(HiddenValue::Vector).or_else(|| key.column().copied())?,
            format,
            distance,
            links: VectorParameter::LINKS.value_in(options),
            build_breadth: VectorParameter::BUILD_BREADTH.value_in(options),
            lists: (definition.method == "ivfflat").then(|| VectorParameter::LISTS.value_in(options)),
        })
    }
}

impl Table {
    /// Returns the indexes for which the table's embedded replicas keep graphs.
    pub fn vector_indexes(&self) -> impl Iterator<Item = VectorIndex> {
        self.valid_indexes().filter_map(Index::vector_index).filter(move |_| self.leaderless().is_none())
    }
}
