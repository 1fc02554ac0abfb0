//! A Rabin-Karp hash, which moves over data one byte at a time.
//!
//! Its values are sent between nodes. Changing them loses no data, but nodes of different versions
//! would then transfer whole blobs.

/// How many bytes a hash covers: enough to tell the rows of a table apart.
pub(crate) const WINDOW_BYTES: usize = 512;
/// Any large odd number will do.
const BASE: u64 = 0x9e37_79b9_7f4a_7c15;
/// The factor of the oldest byte in a window.
const OLDEST_FACTOR: u64 = BASE.wrapping_pow(WINDOW_BYTES as u32);

/// The hash of each window of `bytes`, from the one at offset 0.
pub(crate) fn window_hashes(bytes: &[u8]) -> impl Iterator<Item = u64> {
    let append = |hash: u64, byte: &u8| hash.wrapping_add((*byte).into()).wrapping_mul(BASE);
    let (first, rest) = bytes.split_at(WINDOW_BYTES.min(bytes.len()));
    let mut hash = first.iter().fold(0, append);
    let first_hash = (first.len() == WINDOW_BYTES).then_some(hash);
    let later_hashes = bytes.iter().zip(rest).map(move |(oldest, newest)| {
        let oldest = u64::from(*oldest).wrapping_mul(OLDEST_FACTOR);
        hash = append(hash.wrapping_sub(oldest), newest);
        hash
    });
    first_hash.into_iter().chain(later_hashes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random_bytes;

    #[test]
    fn hash_depends_only_on_its_window() {
        let bytes = random_bytes(1, 3 * WINDOW_BYTES);
        let one_by_one = bytes.windows(WINDOW_BYTES).flat_map(window_hashes);
        assert!(window_hashes(&bytes).eq(one_by_one));
        assert_eq!(window_hashes(&bytes[..WINDOW_BYTES - 1]).count(), 0);
    }
}
