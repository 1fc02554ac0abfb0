//! RocksDB layout and tuning: one column family per [`Table`], named after it. Keys and values are
//! documented on the variants of `Table` and written by the protocol core.
//!
//! Memory use is capped for small nodes: write buffers and block cache together stay under 24 MiB.

use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType, DBRecoveryMode, LogLevel,
    Options,
};
use swarm_protocol::Table;

/// The stored format that this program writes, under `format` in [`Table::Meta`], as 4 bytes,
/// big-endian. Raise it if an older program could misread the stored data, and document here how
/// each older format is read. Formats 1 to 3 predate the first release and encode jobs
/// differently, so they are refused. Stored jobs cannot be converted: a job's id is the hash of its
/// encoding, and its submitter has signed the id.
pub const FORMAT_VERSION: u32 = 4;
/// The key of the storage format version in [`Table::Meta`].
pub(crate) const FORMAT_KEY: &[u8] = b"format";

const MIB: usize = 1 << 20;
/// The write buffer size per table. A batch of task outcomes is about 100 KiB, so each flush covers
/// many batches.
const WRITE_BUFFER_BYTES: usize = 4 * MIB;
/// The limit for the write buffers of all tables together. When it is reached, the fullest buffer
/// is flushed.
const WRITE_BUFFERS_BYTES: usize = 12 * MIB;
/// The block cache for all tables, including indexes and filters. Reads are rare after startup,
/// since the protocol core keeps its state in memory.
const CACHE_BYTES: usize = 8 * MIB;
/// The allocation step of write buffers. Each of the six mostly idle tables holds one block.
const ARENA_BLOCK_BYTES: usize = 64 << 10;
/// The size at which the write-ahead log is flushed into tables. Replaying this much at startup
/// takes about 250 ms.
const WAL_BYTES_MAX: u64 = 32 * MIB as u64;
/// Each open SST file costs a file descriptor and memory for its footer. A node typically has tens
/// of them.
const OPEN_FILES_MAX: i32 = 128;
/// One flush and one compaction at a time, which leaves the CPUs to tasks.
const BACKGROUND_JOBS: i32 = 2;
/// The size limit of RocksDB's diagnostic log. Two such files are kept.
const LOG_BYTES_MAX: usize = MIB;

pub(crate) fn database_options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_paranoid_checks(true);
    // Every acknowledged write was synced, so only the tail of the write-ahead log can be torn, and
    // a torn tail was never acknowledged. This mode tolerates exactly that. Corruption earlier in
    // the log means lost acknowledged writes: this mode then refuses to open, whereas RocksDB's
    // default (point in time) would silently drop them. The commit marker detects the loss of an
    // acknowledged tail.
    options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    options.set_track_and_verify_wals_in_manifest(true); // also detects a deleted write-ahead log
    options.set_max_total_wal_size(WAL_BYTES_MAX);
    options.set_db_write_buffer_size(WRITE_BUFFERS_BYTES);
    options.set_max_open_files(OPEN_FILES_MAX);
    options.set_max_file_opening_threads(1);
    options.set_max_background_jobs(BACKGROUND_JOBS);
    options.set_log_level(LogLevel::Warn);
    options.set_max_log_file_size(LOG_BYTES_MAX);
    options.set_keep_log_file_num(2);
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    options
}

/// Options for inspecting the database before it is opened. Recovery stops at the first missing
/// write, whereas with [`database_options`] it would skip over a zeroed region of the log.
pub(crate) fn inspection_options() -> Options {
    let mut options = database_options();
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    options
}

/// Returns descriptors for all known tables and for those already stored (possibly by a newer
/// release), since RocksDB requires opening every column family.
pub(crate) fn column_families(stored: Vec<String>) -> Vec<ColumnFamilyDescriptor> {
    let cache = Cache::new_lru_cache(CACHE_BYTES);
    let known = Table::ALL.iter().map(|table| table.name());
    let mut names: Vec<String> = known
        .chain(["default"])
        .map(String::from)
        .chain(stored)
        .collect();
    names.sort();
    names.dedup();
    names
        .into_iter()
        .map(|name| ColumnFamilyDescriptor::new(name, table_options(&cache)))
        .collect()
}

fn table_options(cache: &Cache) -> Options {
    let mut blocks = BlockBasedOptions::default();
    blocks.set_block_cache(cache);
    blocks.set_cache_index_and_filter_blocks(true);
    let mut options = Options::default();
    options.set_block_based_table_factory(&blocks);
    options.set_write_buffer_size(WRITE_BUFFER_BYTES);
    options.set_arena_block_size(ARENA_BLOCK_BYTES);
    options.set_compression_type(DBCompressionType::Lz4);
    options
}
