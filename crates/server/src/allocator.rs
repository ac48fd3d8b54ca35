//! Makes the allocator give back memory that the process does not use.
//!
//! mimalloc keeps freed pages for a second, and takes new ones as transparent huge pages. Both save page faults, but
//! during bulk writes they hold hundreds of megabytes.
//!
//! A huge page makes the unused parts of the allocator's own pages resident, and each thread has such a page for each
//! size. They stay resident while any of their blocks is in use, so huge pages must end well before memory is scarce.
//!
//! Invariant: a process that is far from its limit keeps both.

/// The memory that huge pages and the allocator's large pages waste in a node that writes to several groups.
const WASTE_BYTES: usize = 256 << 20;

/// Adapts the allocator to a process that has `resident` of its `total` bytes. Returns true if memory is scarce.
pub fn adapt(resident: usize, total: usize) -> bool {
    let saves_memory = !has_room_for_waste(resident, total);
    atoll_allocator::avoid_large_pages(saves_memory);
    #[cfg(target_os = "linux")]
    disable_huge_pages(saves_memory);
    let is_scarce = resident > total / 2;
    if is_scarce {
        free_unused_pages();
    }
    is_scarce
}

fn has_room_for_waste(resident: usize, total: usize) -> bool {
    resident + WASTE_BYTES < total / 2
}

#[expect(unsafe_code, reason = "mimalloc has no safe wrapper for this function")]
fn free_unused_pages() {
    // SAFETY: `mi_collect` takes no pointer, may run on any thread at any time, and releases only pages without live
    // blocks. It does nothing on a thread that has never used mimalloc.
    unsafe { libmimalloc_sys::mi_collect(true) }
}

#[cfg(target_os = "linux")]
fn disable_huge_pages(disable: bool) {
    use nix::sys::prctl::{get_thp_disable, set_thp_disable};
    static ALWAYS_DISABLED: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| get_thp_disable() != Ok(false));
    if !*ALWAYS_DISABLED && get_thp_disable() != Ok(disable) {
        // A sandbox may forbid this, which only costs memory.
        let _ = set_thp_disable(disable);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn smallest_budget_never_gets_huge_pages() {
        assert!(!has_room_for_waste(0, 512 << 20));
        assert!(!has_room_for_waste(300 << 20, 1 << 30));
        assert!(has_room_for_waste(3 << 30, 8 << 30));
    }
}
