//! Decides which replicas of a fragment are faulty, from what each of them holds at the same moment.

use atoll_model::{Error, ErrorKind, Result, SiteId};
use atoll_ports::digest::Digest;

/// A faulty replica, or a difference for which no replica can be blamed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Fault {
    /// `None` if no majority agrees.
    pub(super) site: Option<SiteId>,
    pub(super) detail: String,
}

/// Returns the faults among the digests of all replicas of a fragment.
///
/// # Errors
/// The error of a replica that could not be read, unless that error shows that the replica is faulty.
pub(super) fn find_faults(readings: &[(SiteId, Result<Digest>)]) -> Result<Vec<Fault>> {
    let errors = || readings.iter().filter_map(|(_, reading)| reading.as_ref().err());
    if let Some(error) = errors().find(|error| !shows_fault(error)) {
        return Err(error.clone());
    }
    let digests = || readings.iter().filter_map(|(_, reading)| reading.as_ref().ok());
    let has_majority = |digest: &&Digest| digests().filter(|other| other == digest).count() * 2 > readings.len();
    let Some(expected) = digests().find(has_majority) else {
        let detail = errors().next().map_or("the replicas differ, and no majority agrees", Error::message);
        return Ok(vec![Fault { site: None, detail: detail.to_owned() }]);
    };
    let fault = |(site, reading): &(SiteId, Result<Digest>)| {
        let detail = match reading {
            Ok(digest) if digest == expected => return None,
            Ok(digest) => format!("its {} rows differ from the {} rows of the majority", digest.rows, expected.rows),
            Err(error) => error.message().to_owned(),
        };
        Some(Fault { site: Some(*site), detail })
    };
    Ok(readings.iter().filter_map(fault).collect())
}

/// A damaged store is no fault of one replica: its node replaces all of them.
fn shows_fault(error: &Error) -> bool {
    error.kind() == ErrorKind::DatatypeMismatch
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each digit is a digest, `x` is an index that does not match the rows, and `-` is a replica that is down.
    fn blamed(replicas: &str) -> Result<Vec<Option<u32>>, ErrorKind> {
        let reading = |symbol: char| match symbol.to_digit(10) {
            Some(rows) => Ok(Digest { rows: rows.into(), ..Digest::default() }),
            None if symbol == 'x' => Err(Error::new(ErrorKind::DatatypeMismatch, "index")),
            None => Err(Error::new(ErrorKind::SiteUnavailable, "down")),
        };
        let readings: Vec<_> = (0..).map(SiteId).zip(replicas.chars().map(reading)).collect();
        let faults = find_faults(&readings).map_err(|error| error.kind())?;
        Ok(faults.iter().map(|fault| fault.site.map(|site| site.0)).collect())
    }

    #[test]
    fn only_a_majority_of_all_replicas_blames_another() {
        assert_eq!(blamed("111"), Ok(vec![]));
        assert_eq!(blamed("211"), Ok(vec![Some(0)]));
        assert_eq!(blamed("11x"), Ok(vec![Some(2)]));
        assert_eq!(blamed("12131"), Ok(vec![Some(1), Some(3)]));
        for undecided in ["12", "123", "1xx", "xxx", "1122"] {
            assert_eq!(blamed(undecided), Ok(vec![None]), "{undecided}");
        }
        assert_eq!(blamed("11-"), Err(ErrorKind::SiteUnavailable));
    }
}
