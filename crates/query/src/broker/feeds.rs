//! Reads and writes the only row of a changefeed's progress table.
//!
//! Invariant: the row is locked before it is changed, so a changefeed's job and ALTER CHANGEFEED take turns.

pub use crate::job_state::{lock, read, write};

use crate::job_state::{Messages, Record};
use atoll_ports::changefeed::FeedProgress;

impl Record for FeedProgress {
    const KEY: i32 = 1;
    const MESSAGES: Messages = Messages {
        dropped: "changefeed was dropped concurrently",
        lost: "the position of the changefeed is lost",
        lost_hint: "Run ALTER CHANGEFEED ... RESTART.",
    };
}
