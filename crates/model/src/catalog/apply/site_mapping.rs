//! The option that assigns the sites of another cluster to those of this one.

use crate::{Error, ErrorKind, Result, names_in_option, split_option};
use std::collections::BTreeMap;

/// Stands for the sites that the mapping does not name, and that the target does not have.
pub(super) const OTHER_SITES: &str = "*";

/// The option `sites` of RESTORE and START STANDBY: for sites of the source, the names of the sites that replace them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SiteMapping(pub(super) BTreeMap<String, String>);

impl SiteMapping {
    /// Parses a list such as `hk = pg2, * = main`.
    ///
    /// # Errors
    /// `InvalidParameterValue`.
    pub fn parse(list: &str) -> Result<Self> {
        let invalid = || {
            Error::new(ErrorKind::InvalidParameterValue, format!("invalid value for option \"sites\": \"{list}\""))
                .hint("Name each site of the backup at most once, as in 'old1 = new1, old2 = new2'.")
        };
        let mut mapping = BTreeMap::new();
        for pair in split_option(list, ",") {
            let names: Vec<String> = names_in_option(pair, "=");
            let [from, to] = <[String; 2]>::try_from(names).map_err(|_| invalid())?;
            if from.is_empty() || to.is_empty() || mapping.insert(from, to).is_some() {
                return Err(invalid());
            }
        }
        Ok(SiteMapping(mapping))
    }

    pub(super) fn target_of(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub(super) fn target_of_others(&self) -> Option<&str> {
        self.target_of(OTHER_SITES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::GroupOptions;

    #[test]
    fn every_short_mapping_is_rejected_or_survives_quoting() {
        let mut accepted = 0;
        for seed in 0..6_usize.pow(7) {
            let list: String = (0..7).map(|n| ['"', ',', '=', ' ', 'A', 'é'][seed / 6_usize.pow(n) % 6]).collect();
            let Ok(mapping) = SiteMapping::parse(&list) else { continue };
            let quote = |name: &String| GroupOptions::format_members([name.as_str()]);
            let pairs: Vec<_> = mapping.0.iter().map(|(from, to)| format!("{} = {}", quote(from), quote(to))).collect();
            assert_eq!(SiteMapping::parse(&pairs.join(",")).ok(), Some(mapping), "{list}");
            accepted += 1;
        }
        assert!(accepted > 1000 && SiteMapping::parse("a=b,A=c").is_err());
    }
}
