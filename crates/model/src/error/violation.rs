//! Reads the details of unique and exclusion violations, which sites and other nodes send only as text.
//!
//! Invariant: a key's values are kept, even if they contain the words that surround them.

use super::{Error, ErrorKind};

impl Error {
    /// Returns true if this is a unique violation whose detail shows a key with these values.
    pub fn is_duplicate_of(&self, values: &[String]) -> bool {
        // The words after the key depend on the language of an external database.
        let key = self.detail_text().and_then(|detail| detail.rsplit_once(')'));
        self.kind() == ErrorKind::UniqueViolation
            && key.is_some_and(|(key, _)| key.ends_with(&format!(")=({}", values.join(", "))))
    }

    /// Words a violation as PostgreSQL does while it builds an index. Other errors are returned unchanged.
    pub fn while_building_index(self, index: &str, table: &str) -> Error {
        let (object, detail) = match self.kind() {
            ErrorKind::UniqueViolation => ("unique index", self.detail_text().map(duplicated_key)),
            ErrorKind::ExclusionViolation => ("exclusion constraint", self.detail_text().map(conflicting_keys)),
            _ => return self,
        };
        let error = self.reworded(format!("could not create {object} \"{index}\"")).constraint(index).table(table);
        detail.into_iter().fold(error, Error::detail)
    }
}

fn duplicated_key(detail: &str) -> String {
    detail.strip_suffix(" already exists.").map_or_else(|| detail.to_owned(), |key| format!("{key} is duplicated."))
}

fn conflicting_keys(detail: &str) -> String {
    // The second key repeats the columns of the first.
    let columns = detail.strip_prefix("Key").and_then(|keys| keys.split_once("=(")).map_or("", |(columns, _)| columns);
    detail.replacen(&format!(" with existing key{columns}"), &format!(" with key{columns}"), 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn building_an_index_changes_no_value() {
        for (kind, written, built) in [
            (
                ErrorKind::UniqueViolation,
                "Key (a)=((x) already exists.) already exists.",
                "Key (a)=((x) already exists.) is duplicated.",
            ),
            (
                ErrorKind::ExclusionViolation,
                "Key (a)=(x with existing key) conflicts with existing key (a)=(x with existing key).",
                "Key (a)=(x with existing key) conflicts with key (a)=(x with existing key).",
            ),
            (ErrorKind::ExclusionViolation, "Key conflicts with existing key.", "Key conflicts with key."),
            (ErrorKind::CheckViolation, "It already exists.", "It already exists."),
        ] {
            let error = Error::new(kind, "violation").detail(written).while_building_index("i", "t");
            assert_eq!(error.detail_text(), Some(built));
        }
    }

    #[test]
    fn duplicate_matches_only_the_whole_key() {
        let error = Error::new(ErrorKind::UniqueViolation, "violation").detail("Key (a, b)=(1, x) y) already exists.");
        assert!(error.is_duplicate_of(&["1".into(), "x) y".into()]));
        assert!(!error.is_duplicate_of(&["1".into(), "x".into()]));
    }
}
