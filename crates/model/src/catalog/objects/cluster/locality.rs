//! *Regional groups*: the default groups that belong to a region. Each node of a region has one that is confined to
//! the region. Once a table must survive the loss of the region, it has a second one with members in other regions.
//!
//! Invariant: the locality of a group never changes.

use crate::{Error, GroupOptions, Locality, NodeId, Result, Site, SiteEngine, SiteId, Sites, Survival, is_region_name};
use std::collections::{BTreeMap, BTreeSet};

impl GroupOptions {
    /// Checks the two options of a group.
    pub(crate) fn check_locality_options(options: &BTreeMap<String, String>) -> Result<()> {
        let region = options.get(Self::REGION);
        let survive = options.get(Self::SURVIVE).map(String::as_str);
        let is_valid = region.is_some_and(|name| is_region_name(name))
            && matches!(survive, Some("zone" | "region"))
            && options.contains_key(Self::DEFAULT_FOR);
        if is_valid || (region.is_none() && survive.is_none()) {
            return Ok(());
        }
        Err(Error::invalid_value("options \"region\" and \"survive\" are reserved for regional replica groups")
            .hint("Give the table these options. Its replica groups are created automatically."))
    }
}

impl Site {
    /// Returns the region of a regional group.
    pub fn region(&self) -> Option<&str> {
        self.options.get(GroupOptions::REGION).filter(|_| self.engine == SiteEngine::Quorum).map(String::as_str)
    }

    /// Returns the locality of a regional group.
    pub fn locality(&self) -> Option<Locality> {
        Some(Locality::new(self.region()?, self.survival()))
    }

    /// Returns true for a regional group of this locality. `None` matches any site that is not a regional group.
    pub fn has_locality(&self, locality: Option<&Locality>) -> bool {
        self.region().map(|region| (region, self.survival())) == locality.map(|own| (own.region.as_str(), own.survive))
    }

    fn survival(&self) -> Survival {
        let survives_region =
            self.options.get(GroupOptions::SURVIVE).is_some_and(|value| value == Survival::Region.name());
        if survives_region { Survival::Region } else { Survival::Zone }
    }
}

impl Sites {
    /// Returns all regional groups.
    pub fn regional_groups(&self) -> impl Iterator<Item = &Site> {
        self.groups().filter(|group| group.region().is_some())
    }

    /// Returns the regional groups of a locality, or else the ordinary default groups.
    pub fn groups_of(&self, locality: Option<&Locality>) -> Vec<&Site> {
        self.groups().filter(|group| group.default_for().is_some() && group.has_locality(locality)).collect()
    }

    /// Returns a node's group in a locality, or else its ordinary default group.
    pub fn group_of(&self, owner: NodeId, locality: Option<&Locality>) -> Option<&Site> {
        self.groups().find(|group| group.default_for() == Some(owner) && group.has_locality(locality))
    }

    /// Returns the regions that have groups.
    pub fn regions(&self) -> BTreeSet<&str> {
        self.groups().filter_map(Site::region).collect()
    }

    /// Returns the region of a regional group.
    pub fn region_of(&self, site: SiteId) -> Option<&str> {
        self.get(&site)?.region()
    }

    /// Returns the locality of a regional group.
    pub fn locality_of(&self, site: SiteId) -> Option<Locality> {
        self.get(&site)?.locality()
    }

    /// Returns true for a regional group that is lost together with its region.
    pub fn is_confined(&self, site: SiteId) -> bool {
        self.get(&site).is_some_and(|site| site.region().is_some() && site.survival().is_zone())
    }

    /// Returns the region of a node's newest regional group.
    pub fn region_of_node(&self, node: NodeId) -> Option<&str> {
        self.regional_groups().filter(|group| group.default_for() == Some(node)).max_by_key(|group| group.id)?.region()
    }
}
