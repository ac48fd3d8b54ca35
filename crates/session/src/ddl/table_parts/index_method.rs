//! What each access method accepts, and the form in which its keys are stored.
//!
//! Invariant: a key is omitted only from an index that enforces no constraint.

use atoll_model::{
    Column, Error, ErrorKind, GLOBAL_PARAMETER, IndexDefinition, IndexKey, KeyEncoding, Result, VectorParameter,
};
use atoll_query::datums;
use atoll_sql::catalog::TypeId;
use atoll_sql::types::Type;

/// The limits on the vectors of a graph.
pub(super) const MAX_GRAPH_DIMENSIONS: i32 = 4000;
pub(super) const MAX_GRAPH_BITS: i32 = 64_000;

/// Returns the storage parameters of an access method.
pub(super) fn parameters(method: &str) -> Result<&'static [&'static str]> {
    Ok(match method {
        "btree" => &["fillfactor", "deduplicate_items", "vacuum_cleanup_index_scale_factor", GLOBAL_PARAMETER],
        "hash" | "spgist" => &["fillfactor"],
        "gist" => &["fillfactor", "buffering"],
        "gin" => &["fastupdate", "gin_pending_list_limit"],
        "bloom" => &["length", "col1", "col2", "col3", "col4", "col5", "col6", "col7", "col8"],
        "hnsw" => &["m", "ef_construction"],
        "ivfflat" => &["lists"],
        "brin" => &["pages_per_range", "autosummarize"],
        _ => return Err(Error::new(ErrorKind::UndefinedObject, format!("access method \"{method}\" does not exist"))),
    })
}

/// Rejects the values of storage parameters that pgvector rejects. It ignores the parameters of other methods.
pub(crate) fn check_vector_parameters(options: &[(String, String)]) -> Result<()> {
    for VectorParameter { name, min, max, .. } in
        [VectorParameter::LINKS, VectorParameter::BUILD_BREADTH, VectorParameter::LISTS]
    {
        let Some((_, value)) = options.iter().rfind(|(own, _)| own == name) else { continue };
        let invalid = |_| Error::invalid_value(format!("invalid value for integer option \"{name}\": {value}"));
        if !(i64::from(min)..=i64::from(max)).contains(&value.trim().parse::<i64>().map_err(invalid)?) {
            return Err(Error::invalid_value(format!("value {value} out of bounds for option \"{name}\""))
                .detail(format!("Valid values are between \"{min}\" and \"{max}\".")));
        }
    }
    if VectorParameter::BUILD_BREADTH.value_in(options) < 2 * VectorParameter::LINKS.value_in(options) {
        return Err(Error::invalid_value("ef_construction must be greater than or equal to 2 * m"));
    }
    Ok(())
}

/// Rejects the clauses that PostgreSQL rejects for the index's method.
pub(super) fn check_clauses(definition: &IndexDefinition<String>) -> Result<()> {
    let method = definition.method.as_str();
    let keys = &definition.keys;
    let feature = match method {
        "btree" => return Ok(()),
        _ if definition.unique => "unique indexes",
        "hash" | "gin" | "brin" | "hnsw" | "ivfflat" if !definition.include.is_empty() => "included columns",
        "hash" | "spgist" | "hnsw" | "ivfflat" if keys.len() > 1 => "multicolumn indexes",
        "gin" | "brin" | "hnsw" | "ivfflat" if definition.is_exclusion() => "exclusion constraints",
        _ if keys.iter().any(|key| key.descending) => "ASC/DESC options",
        _ if keys.iter().any(|key| key.nulls_first) => "NULLS FIRST/LAST options",
        _ => return Ok(()),
    };
    Err(Error::unsupported(format!("access method \"{method}\" does not support {feature}")))
}

/// Returns true if an operator class is the one that a key of this type has anyway.
pub(super) fn is_default_class(class: &str, ty: &Type) -> bool {
    let family = class.strip_suffix("_ops").unwrap_or(class);
    let name = if ty.id == TypeId::VARCHAR { "text" } else { ty.id.info().name };
    (family == name && name != "inet") || matches!(family, "array" | "range" | "multirange" | "enum")
}

/// What is known about the values of a key.
pub(crate) struct KeyValues<'a> {
    pub(crate) ty: Type,
    /// The column, unless the key is an expression.
    pub(crate) column: Option<&'a Column>,
    /// False if the key's collation finds different strings equal.
    pub(crate) is_deterministic: bool,
}

/// Chooses the form in which a key is stored. Without `allows_all_forms`, a key that would need a graph, or terms for
/// ranges, shapes or scalars, is only recorded.
pub(super) fn encoding(
    definition: &IndexDefinition<String>,
    key: &IndexKey<String>,
    values: &KeyValues<'_>,
    allows_all_forms: bool,
) -> Result<KeyEncoding> {
    let method = definition.method.as_str();
    let ty = &values.ty;
    let is_range = ty.subtype().is_some() || ty.range().is_some();
    let is_set = ty.element().is_some() || matches!(ty.id, TypeId::INET | TypeId::CIDR);
    let has_terms = ty.element().is_some() || matches!(ty.id, TypeId::JSONB | TypeId::TSVECTOR | TypeId::HSTORE);
    let has_trigrams = key.operator_class.as_deref().is_some_and(|class| class.ends_with("_trgm_ops"));
    let intervals = if allows_all_forms { KeyEncoding::SearchableIntervals } else { KeyEncoding::Intervals };
    match (method, key.operator.as_deref()) {
        (_, Some("&&")) if is_range || is_set => Ok(intervals),
        (_, Some("-|-")) if is_range => Ok(intervals),
        ("btree" | "hash", None) | (_, Some("=" | "<>")) => ordered_encoding(definition, values),
        (_, Some(operator)) => Err(Error::unsupported(format!(
            "operator {operator} on type {} is not supported in exclusion constraints",
            ty.name()
        ))
        .hint("Use = or <> on any type, && on ranges, arrays and networks, or -|- on ranges.")),
        ("gin" | "gist", None) if has_trigrams && ty.id == TypeId::CITEXT && !allows_all_forms => {
            Ok(KeyEncoding::Omitted)
        }
        ("gin" | "gist", None) if has_terms || has_trigrams => Ok(KeyEncoding::Terms),
        ("hnsw", None) if key.operator_class.is_none() => Err(no_operator_class(ty, method)),
        ("ivfflat", None) if key.operator_class.is_none() && ty.id != TypeId::VECTOR => {
            Err(no_operator_class(ty, method))
        }
        _ if ty.id == TypeId::JSON => Err(no_operator_class(ty, method)),
        ("hnsw" | "ivfflat", None) if allows_all_forms && fits_graph(ty) => Ok(KeyEncoding::Graph),
        ("hnsw" | "ivfflat", None) => Ok(KeyEncoding::Omitted),
        _ if !allows_all_forms || has_terms => Ok(KeyEncoding::Omitted),
        _ if is_range || matches!(ty.id, TypeId::POINT | TypeId::BOX | TypeId::POLYGON | TypeId::CIRCLE) => {
            Ok(KeyEncoding::Cells)
        }
        ("gist", None) if ty.id == TypeId::CUBE => Ok(KeyEncoding::Cells),
        _ => scalar_encoding(definition, values),
    }
}

/// Returns true if the values of a type all have the same dimensions, and not too many for a graph.
fn fits_graph(ty: &Type) -> bool {
    let limit = match ty.id {
        TypeId::VECTOR | TypeId::HALFVEC => MAX_GRAPH_DIMENSIONS,
        TypeId::SPARSEVEC => i32::MAX,
        _ => MAX_GRAPH_BITS,
    };
    (1..=limit).contains(&ty.modifier)
}

/// Chooses the form of a scalar key in an index that is not declared as a B-tree.
fn scalar_encoding(definition: &IndexDefinition<String>, values: &KeyValues<'_>) -> Result<KeyEncoding> {
    let id = values.ty.id;
    let is_scalar = id.is_ordered() && !matches!(id, TypeId::RECORD | TypeId::TSQUERY) && !id.is_pgvector();
    // A B-tree needs no hidden column, but rejects long values and the earlier form of intervals.
    let is_short = (id.info().length > 0 && id != TypeId::INTERVAL) || id == TypeId::NUMERIC;
    // Only terms serve the distances of GiST.
    let needs_terms = definition.keys.len() > 1 || definition.method == "gist";
    if !is_scalar || !values.is_deterministic {
        Ok(KeyEncoding::Omitted)
    } else if is_short && !needs_terms {
        ordered_encoding(definition, values)
    } else {
        Ok(KeyEncoding::SortTerm)
    }
}

fn ordered_encoding(definition: &IndexDefinition<String>, values: &KeyValues<'_>) -> Result<KeyEncoding> {
    let is_scanned = definition.is_exclusion() || !definition.deferral.is_never();
    let is_stored =
        |column: &Column| column.has_stored_equality() && (!is_scanned || datums::is_searchable(&column.ty));
    Ok(if !values.ty.id.is_ordered() {
        return Err(no_operator_class(&values.ty, &definition.method));
    } else if !values.is_deterministic {
        KeyEncoding::CollationKey
    } else if values.column.is_some_and(is_stored) && !(definition.unique && definition.nulls_not_distinct) {
        KeyEncoding::Value
    } else {
        KeyEncoding::SortKey
    })
}

fn no_operator_class(ty: &Type, method: &str) -> Error {
    let message = format!("data type {} has no default operator class for access method \"{method}\"", ty.name());
    Error::new(ErrorKind::UndefinedObject, message)
}
