//! The objects that describe the cluster itself: sites, replica groups, settings and repositories.

mod change_log;
mod group;
mod locality;
mod repository;
mod settings;
mod site;
mod sites;
mod standby;

pub use change_log::{ChangeLog, LogParent, StreamScope, StreamedTables};
pub use group::{GroupOptions, Quorum, name_in_option, names_in_option, split_option};
pub use repository::{Repositories, Repository, RepositoryChange, normalize_prefix};
pub use settings::{
    ClusterSetting, ClusterSettings, DefaultLayout, DefaultReplication, SnapshotSettings, SpreadThreshold,
};
pub use site::{OptionChange, Site, SiteEngine};
pub use sites::{DEFAULT_SITE, Services, Sites};
pub use standby::{Promotion, PromotionStep, PromotionTarget, Standby, StandbyChange, StandbyOptions, StandbyPhase};
