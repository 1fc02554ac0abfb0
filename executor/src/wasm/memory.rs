//! Linear memory for guests. Each thread keeps one address space reservation and reuses it for
//! successive guests.
//!
//! Invariants: a new guest's memory is entirely zero, and neither the guest nor the host can access
//! it beyond its current size.
//!
//! Dirty pages are found with one system call (`PAGEMAP_SCAN`, Linux 6.7) and zeroed in place.
//! Unlike returning the pages to the kernel, this leaves the mappings unchanged, so guests on other
//! CPUs are not interrupted (bytecodealliance/wasmtime 11372). Every page that may have been
//! touched counts as dirty, including pages that are swapped out or being migrated, which
//! wasmtime's own use of the call treats as clean (bytecodealliance/wasmtime 14357). If the call is
//! unavailable, the whole memory is remapped.
//!
//! Setting up memory dominates the cost of a short task. With wasmtime's pooling allocator, bare
//! calls were three to six times slower. The price is 4 GiB of address space per thread, and a copy
//! of the data segments for each instance.
#![expect(unsafe_code, reason = "manages memory mappings with system calls")]

use std::cell::RefCell;
use std::ffi::c_void;
use std::fs::File;
use std::io;
use std::ptr::{self, NonNull};
use std::sync::LazyLock;

use rustix::ioctl;
use rustix::mm::{self, MapFlags, MprotectFlags, ProtFlags};
use wasmtime::{LinearMemory, MemoryCreator, MemoryType};

/// The amount of dirty memory that is zeroed and kept resident for the next guest. The rest is
/// returned to the kernel. Zeroing this much takes about 100 µs, and a small program dirties a
/// tenth of it.
const RESIDENT_BYTES_MAX: usize = 2 * 1024 * 1024;
/// The number of dirty regions requested per scan. A small program has three (stack, data and
/// heap), and the kernel copies this many on every call.
const REGIONS_PER_SCAN: usize = 16;

thread_local! {
    static CACHED_RESERVATION: RefCell<Option<AddressSpaceReservation>> = const { RefCell::new(None) };
}

/// Creates linear memories for wasmtime, reusing the current thread's address space reservation.
pub(crate) struct GuestMemoryCreator;

// SAFETY: `new_memory` returns memory that is page-aligned, zeroed, reserved as requested, and
// inaccessible beyond its size.
unsafe impl MemoryCreator for GuestMemoryCreator {
    fn new_memory(
        &self,
        _: MemoryType,
        minimum: usize,
        _: Option<usize>,
        reserved: Option<usize>,
        guard: usize,
    ) -> Result<Box<dyn LinearMemory>, String> {
        let capacity = reserved.ok_or("the engine reserves no address space")?;
        let len = capacity
            .checked_add(guard)
            .ok_or("the engine reserves too much address space")?;
        let cached = CACHED_RESERVATION
            .with_borrow_mut(Option::take)
            .filter(|cached| cached.len == len);
        let reservation = cached
            .map_or_else(|| AddressSpaceReservation::new(len), Ok)
            .map_err(|error| error.to_string())?;
        let mut memory = GuestLinearMemory {
            reservation: Some(reservation),
            size: 0,
            capacity,
        };
        memory.resize(minimum).map_err(|error| error.to_string())?;
        Ok(Box::new(memory))
    }
}

/// The linear memory of one guest.
struct GuestLinearMemory {
    /// Always `Some`, until `drop` takes the reservation for reuse.
    reservation: Option<AddressSpaceReservation>,
    size: usize,
    capacity: usize,
}

impl GuestLinearMemory {
    fn resize(&mut self, size: usize) -> io::Result<()> {
        if size > self.capacity {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        self.reservation
            .as_mut()
            .expect("the reservation is only taken on drop")
            .set_accessible_len(size)?;
        self.size = size;
        Ok(())
    }
}

// SAFETY: as for `GuestMemoryCreator`; growing never moves the memory.
unsafe impl LinearMemory for GuestLinearMemory {
    fn byte_size(&self) -> usize {
        self.size
    }

    fn byte_capacity(&self) -> usize {
        self.capacity
    }

    fn grow_to(&mut self, size: usize) -> wasmtime::Result<()> {
        Ok(self.resize(size)?)
    }

    fn as_ptr(&self) -> *mut u8 {
        self.reservation
            .as_ref()
            .expect("the reservation is only taken on drop")
            .base
            .as_ptr()
    }
}

impl Drop for GuestLinearMemory {
    /// Zeroes the reservation and caches it for the next guest. If zeroing fails, the reservation
    /// is discarded.
    fn drop(&mut self) {
        let reservation = self
            .reservation
            .take()
            .and_then(|used| used.zeroed(PAGEMAP.as_ref()).ok());
        // The thread-local cache is already destroyed if the thread is exiting.
        let _ = CACHED_RESERVATION.try_with(|cached| *cached.borrow_mut() = reservation);
    }
}

/// A reserved range of address space, of which only the first `accessible_len` bytes can be read
/// and written.
struct AddressSpaceReservation {
    base: NonNull<u8>,
    len: usize,
    accessible_len: usize,
}

// SAFETY: the reservation owns its mapping, which is not tied to a thread.
unsafe impl Send for AddressSpaceReservation {}
// SAFETY: a shared reference exposes only the base address.
unsafe impl Sync for AddressSpaceReservation {}

impl AddressSpaceReservation {
    fn new(len: usize) -> io::Result<Self> {
        let flags = MapFlags::PRIVATE | MapFlags::NORESERVE;
        // SAFETY: the kernel picks an unused address range.
        let base = unsafe { mm::mmap_anonymous(ptr::null_mut(), len, ProtFlags::empty(), flags)? };
        let base = NonNull::new(base.cast()).ok_or(io::ErrorKind::OutOfMemory)?;
        Ok(Self {
            base,
            len,
            accessible_len: 0,
        })
    }

    /// Makes exactly the first `size` bytes accessible.
    fn set_accessible_len(&mut self, size: usize) -> io::Result<()> {
        if size > self.accessible_len {
            self.protect(
                self.accessible_len,
                size,
                MprotectFlags::READ | MprotectFlags::WRITE,
            )?;
        } else if size < self.accessible_len {
            self.protect(size, self.accessible_len, MprotectFlags::empty())?;
        }
        self.accessible_len = size;
        Ok(())
    }

    fn protect(&self, from: usize, to: usize, flags: MprotectFlags) -> io::Result<()> {
        // SAFETY: the range is within this reservation, and no reference into it outlives a guest's
        // call.
        unsafe { mm::mprotect(self.ptr_at(from), to - from, flags)? };
        Ok(())
    }

    fn ptr_at(&self, offset: usize) -> *mut c_void {
        self.base.as_ptr().wrapping_add(offset).cast()
    }

    /// Zeroes the whole reservation. If the dirty pages cannot be determined, all pages are
    /// returned to the kernel.
    fn zeroed(mut self, pagemap: Option<&File>) -> io::Result<Self> {
        let zeroed_len = pagemap
            .and_then(|pagemap| self.zero_dirty_pages(pagemap).ok())
            .unwrap_or(0);
        if zeroed_len < self.accessible_len {
            self.decommit_from(zeroed_len)?;
        }
        Ok(self)
    }

    /// Zeroes up to [`RESIDENT_BYTES_MAX`] of dirty pages. Returns the offset up to which the
    /// memory is now zero.
    fn zero_dirty_pages(&self, pagemap: &File) -> io::Result<usize> {
        let base = self.base.as_ptr() as usize;
        let mut clean = 0;
        let mut zeroed_bytes = 0;
        while clean < self.accessible_len && zeroed_bytes < RESIDENT_BYTES_MAX {
            let mut regions = [PagemapScanRegion::default(); REGIONS_PER_SCAN];
            let scan = PagemapScanArgs::new(
                base + clean..base + self.accessible_len,
                RESIDENT_BYTES_MAX - zeroed_bytes,
                &mut regions,
            );
            // SAFETY: the ioctl writes only to `scan` and `regions`, which outlive the call.
            let (found, walked) = unsafe { ioctl::ioctl(pagemap, scan)? };
            for region in regions.iter().take(found) {
                let start = region.start as usize - base;
                let len = (region.end - region.start) as usize;
                // SAFETY: the reported pages lie within the scanned range, which is accessible, and
                // no guest uses them any more.
                unsafe { ptr::write_bytes(self.base.as_ptr().add(start), 0, len) };
                zeroed_bytes += len;
            }
            clean = walked - base;
        }
        Ok(clean)
    }

    /// Returns the pages from offset `from` onwards to the kernel by remapping them. They are
    /// inaccessible, and read as zero once made accessible again.
    fn decommit_from(&mut self, from: usize) -> io::Result<()> {
        let flags = MapFlags::PRIVATE | MapFlags::NORESERVE | MapFlags::FIXED;
        // SAFETY: the range is within this reservation, and no guest uses it any more.
        unsafe {
            mm::mmap_anonymous(
                self.ptr_at(from),
                self.accessible_len - from,
                ProtFlags::empty(),
                flags,
            )?
        };
        self.accessible_len = from;
        Ok(())
    }
}

impl Drop for AddressSpaceReservation {
    fn drop(&mut self) {
        // SAFETY: the reservation owns the whole mapping, and no guest uses it any more.
        let unmapped = unsafe { mm::munmap(self.ptr_at(0), self.len) };
        debug_assert!(unmapped.is_ok(), "{unmapped:?}");
    }
}

// ---- dirty page tracking

/// `/proc/self/pagemap`, if the kernel supports `PAGEMAP_SCAN`.
static PAGEMAP: LazyLock<Option<File>> = LazyLock::new(|| {
    let pagemap = File::open("/proc/self/pagemap").ok()?;
    let mut regions = [PagemapScanRegion::default(); REGIONS_PER_SCAN];
    // SAFETY: the ioctl writes only to its argument and `regions`, which outlive the call.
    let result = unsafe { ioctl::ioctl(&pagemap, PagemapScanArgs::new(0..0, 0, &mut regions)) };
    result.is_ok().then_some(pagemap)
});

/// Returns whether guest memory can be zeroed page by page, which is much faster than remapping on
/// multi-core machines.
pub(crate) fn supports_pagemap_scan() -> bool {
    PAGEMAP.is_some()
}

/// The ioctl request number for [`PagemapScanArgs`]: `_IOWR('f', 16, struct pm_scan_arg)`.
pub(crate) const PAGEMAP_SCAN: ioctl::Opcode =
    ioctl::opcode::read_write::<PagemapScanArgs>(b'f', 16);
const PAGE_IS_PRESENT: u64 = 1 << 3;
/// Also set for a page that is being migrated.
const PAGE_IS_SWAPPED: u64 = 1 << 4;
/// The shared zero page, which is mapped for memory that was read but never written.
const PAGE_IS_PFNZERO: u64 = 1 << 5;

/// A range of pages reported by `PAGEMAP_SCAN`: `struct page_region` in `linux/fs.h`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct PagemapScanRegion {
    start: u64,
    end: u64,
    categories: u64,
}

/// The argument of `PAGEMAP_SCAN`: `struct pm_scan_arg` in `linux/fs.h`.
#[repr(C)]
struct PagemapScanArgs {
    size: u64,
    flags: u64,
    start: u64,
    end: u64,
    walk_end: u64,
    regions: u64,
    regions_len: u64,
    pages_max: u64,
    category_inverted: u64,
    category_mask: u64,
    category_anyof_mask: u64,
    return_mask: u64,
}

impl PagemapScanArgs {
    /// Builds a scan that finds at most `bytes_max` bytes of dirty pages in `range` and stores them
    /// in `regions`.
    fn new(
        range: std::ops::Range<usize>,
        bytes_max: usize,
        regions: &mut [PagemapScanRegion; REGIONS_PER_SCAN],
    ) -> Self {
        Self {
            size: size_of::<Self>() as u64,
            flags: 0,
            start: range.start as u64,
            end: range.end as u64,
            walk_end: 0,
            regions: regions.as_mut_ptr() as u64,
            regions_len: regions.len() as u64,
            pages_max: (bytes_max / rustix::param::page_size()) as u64,
            category_inverted: PAGE_IS_PFNZERO,
            category_mask: PAGE_IS_PFNZERO,
            category_anyof_mask: PAGE_IS_PRESENT | PAGE_IS_SWAPPED,
            return_mask: 0,
        }
    }
}

// SAFETY: the ioctl accesses only its argument and the region array.
unsafe impl ioctl::Ioctl for PagemapScanArgs {
    /// The number of regions found, and the address at which the scan stopped.
    type Output = (usize, usize);
    const IS_MUTATING: bool = true;

    fn opcode(&self) -> ioctl::Opcode {
        PAGEMAP_SCAN
    }

    fn as_ptr(&mut self) -> *mut c_void {
        ptr::from_mut(self).cast()
    }

    unsafe fn output_from_ptr(
        found: ioctl::IoctlOutput,
        scan: *mut c_void,
    ) -> rustix::io::Result<Self::Output> {
        // SAFETY: the pointer was returned by `as_ptr`.
        let walk_end = unsafe { (*scan.cast::<Self>()).walk_end };
        Ok((found as usize, walk_end as usize))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: usize = 64 * 1024;
    const CAPACITY: usize = 256 * PAGE;

    /// Simulates a guest with `size` bytes of memory: returns the offset of the first non-zero
    /// byte, if any, and dirties every `step`th byte.
    fn check_and_dirty(
        reservation: &mut AddressSpaceReservation,
        size: usize,
        step: usize,
    ) -> Option<usize> {
        reservation
            .set_accessible_len(size)
            .expect("the size fits in the reservation");
        // SAFETY: `size` bytes are accessible, and there is no other reference to them.
        let bytes = unsafe { std::slice::from_raw_parts_mut(reservation.base.as_ptr(), size) };
        let found = bytes.iter().position(|byte| *byte != 0);
        bytes.iter_mut().step_by(step).for_each(|byte| *byte = 0xa5);
        found
    }

    fn assert_no_data_leaks(pagemap: Option<&File>) {
        let mut reservation =
            AddressSpaceReservation::new(CAPACITY + PAGE).expect("address space can be reserved");
        // Covers few and many pages, sparse and dense writes, more than `RESIDENT_BYTES_MAX`, and
        // smaller guests after larger ones.
        for (pages, step) in [
            (1, 1),
            (17, 9000),
            (17, 1),
            (3, 50),
            (200, 4096),
            (200, 70_000),
            (40, 1),
            (256, 1),
            (2, 1),
        ] {
            assert_eq!(
                check_and_dirty(&mut reservation, pages * PAGE, step),
                None,
                "{pages} pages, every {step}th byte"
            );
            reservation = reservation.zeroed(pagemap).expect("zeroing succeeds");
        }
        assert_eq!(check_and_dirty(&mut reservation, CAPACITY, CAPACITY), None);
    }

    #[test]
    fn memory_is_zeroed_between_guests_with_pagemap_scan() {
        assert_no_data_leaks(PAGEMAP.as_ref());
    }

    #[test]
    fn memory_is_zeroed_between_guests_without_pagemap_scan() {
        assert_no_data_leaks(None);
    }

    #[test]
    fn swapped_out_pages_are_zeroed() {
        let mut reservation =
            AddressSpaceReservation::new(CAPACITY).expect("address space can be reserved");
        assert_eq!(check_and_dirty(&mut reservation, 64 * PAGE, 4096), None);
        // SAFETY: the range is accessible. The pages are swapped out if the machine has swap space.
        unsafe { mm::madvise(reservation.ptr_at(0), 64 * PAGE, mm::Advice::LinuxPageOut) }
            .expect("madvise succeeds");
        let mut reservation = reservation
            .zeroed(PAGEMAP.as_ref())
            .expect("zeroing succeeds");
        assert_eq!(check_and_dirty(&mut reservation, 64 * PAGE, 4096), None);
    }
}
