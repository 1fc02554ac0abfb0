//! Reads the lists of a job in parts, so that a node's memory follows the tasks that it runs
//! rather than the size of their job.
//!
//! A list is one blob with an encoded array. Opening it reads it once, and divides it into pages of
//! whole elements. Only the position and the hash of each page stay in memory.
//!
//! Invariant: a page is decoded only if it has the bytes that it had when the blob was verified.
//!
//! A decoded element takes over 500 bytes, so a million items would exhaust a small node. One blob
//! per shard would also save transfers, but would change the format of jobs for every client.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use serde::de::{DeserializeOwned, IgnoredAny};
use swarm_protocol::Hash;
use swarm_protocol::codec::{self, DecodeError};
use swarm_store::{BlobError, BlobStore};

/// A page ends with the element that brings it to this size. Decoding one takes about 0.1 ms.
const PAGE_BYTES: usize = 8 << 10;
/// The encoded size of the pages that stay decoded: one for each of a few dozen leases.
const CACHED_BYTES_MAX: u64 = 256 << 10;

/// A list in the blob store whose elements are decoded on demand.
pub(crate) struct PagedList<T> {
    blobs: BlobStore,
    hash: Hash,
    /// Stays readable if the blob is evicted.
    file: File,
    pages: Vec<ListPage>,
    /// The most recently used page comes first.
    cache: Mutex<VecDeque<CachedPage<T>>>,
    has_failed: AtomicBool,
}

/// An error from opening or reading a [`PagedList`].
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadListError {
    #[error(transparent)]
    Blob(#[from] BlobError),
    #[error("cannot decode one of the job's lists")]
    Decode(#[from] DecodeError),
}

struct ListPage {
    indexes: Range<usize>,
    bytes: Range<u64>,
    hash: Hash,
}

struct CachedPage<T> {
    number: usize,
    elements: Vec<Arc<T>>,
}

/// Hashes what is read through it, as a whole and page by page.
struct HashingReader<R> {
    source: R,
    /// What is not hashed yet. Hashing is slow for the few bytes of each read.
    pending: Vec<u8>,
    /// The positions of the current page in the source, so far.
    page: Range<u64>,
    page_hasher: blake3::Hasher,
    hasher: blake3::Hasher,
}

impl<T: DeserializeOwned> PagedList<T> {
    /// Verifies a local blob and finds its pages. Blocks.
    pub(crate) fn open(blobs: &BlobStore, hash: Hash) -> Result<Self, ReadListError> {
        let (file, _) = blobs.open_with_len(hash)?;
        let mut reader = HashingReader {
            source: BufReader::new(&file),
            pending: Vec::new(),
            page: 0..0,
            page_hasher: blake3::Hasher::new(),
            hasher: blake3::Hasher::new(),
        };
        let pages = match reader.find_pages() {
            Ok(pages) if reader.hasher.finalize().as_bytes() == hash.as_bytes() => pages,
            Ok(_) => return Err(damage_of(blobs, hash).into()),
            Err(error) => {
                // Unless the disk is at fault, the submitter is.
                blobs.verify(hash)?;
                return Err(error.into());
            }
        };
        Ok(Self {
            blobs: blobs.clone(),
            hash,
            file,
            pages,
            cache: Mutex::default(),
            has_failed: AtomicBool::new(false),
        })
    }

    /// The number of elements.
    pub(crate) fn len(&self) -> usize {
        self.pages.last().map_or(0, |page| page.indexes.end)
    }

    /// The encoded size of the largest part that is decoded at once.
    pub(crate) fn largest_page_bytes(&self) -> u64 {
        self.pages.iter().map(ListPage::len).max().unwrap_or(0)
    }

    /// Whether the file has become unreadable, so that the list must be fetched and opened again.
    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    /// Returns an element, or `None` if the list is shorter. Blocks to read one page.
    pub(crate) fn get(&self, index: u32) -> Result<Option<Arc<T>>, ReadListError> {
        let index = index as usize;
        let number = self.pages.partition_point(|it| it.indexes.end <= index);
        let Some(page) = self.pages.get(number) else {
            return Ok(None);
        };
        let mut cache = self.cache.lock();
        let position = cache.iter().position(|it| it.number == number);
        let cached = match position.and_then(|position| cache.remove(position)) {
            Some(cached) => cached,
            None => {
                self.make_room(&mut cache, page);
                let elements = self.decode(page)?.into_iter().map(Arc::new).collect();
                CachedPage { number, elements }
            }
        };
        let element = cached.elements.get(index - page.indexes.start).cloned();
        cache.push_front(cached);
        Ok(element)
    }

    /// Passes each element to `visit`, in order. Blocks.
    pub(crate) fn for_each(&self, mut visit: impl FnMut(T)) -> Result<(), ReadListError> {
        for page in &self.pages {
            self.decode(page)?.into_iter().for_each(&mut visit);
        }
        Ok(())
    }

    fn make_room(&self, cache: &mut VecDeque<CachedPage<T>>, new_page: &ListPage) {
        let mut bytes = new_page.len();
        cache.retain(|cached| {
            bytes += self.pages[cached.number].len();
            bytes <= CACHED_BYTES_MAX
        });
    }

    fn decode(&self, page: &ListPage) -> Result<Vec<T>, ReadListError> {
        let mut encoded = vec![0; page.len() as usize];
        let is_read = self.file.read_exact_at(&mut encoded, page.bytes.start);
        if is_read.is_err() || Hash::of(&encoded) != page.hash {
            self.has_failed.store(true, Ordering::Relaxed);
            return Err(damage_of(&self.blobs, self.hash).into());
        }
        let mut rest = &encoded[..];
        let elements = page.indexes.clone();
        let elements = elements.map(|_| codec::decode_list_element(&mut rest));
        Ok(elements.collect::<Result<_, _>>()?)
    }
}

/// Has the store quarantine a blob that was read with other content, or report its disk.
fn damage_of(blobs: &BlobStore, hash: Hash) -> BlobError {
    // A good copy may have replaced the file since it was opened.
    let error = blobs.verify(hash).err();
    error.unwrap_or(BlobError::Corrupt { hash })
}

impl ListPage {
    const fn len(&self) -> u64 {
        self.bytes.end - self.bytes.start
    }
}

impl<R: Read> HashingReader<R> {
    fn find_pages(&mut self) -> Result<Vec<ListPage>, DecodeError> {
        let count = codec::decode_list_len(&mut *self)?;
        self.take_page(0..0);
        let mut pages = Vec::new();
        let mut first = 0;
        for end in 1..=count {
            codec::decode_list_element::<IgnoredAny>(&mut *self)?;
            if self.page.end - self.page.start >= PAGE_BYTES as u64 || end == count {
                pages.push(self.take_page(first..end));
                first = end;
            }
        }
        match io::copy(&mut self.source, &mut io::sink()) {
            Ok(0) => Ok(pages),
            Ok(trailing) => Err(DecodeError::Trailing(trailing as usize)),
            Err(error) => Err(DecodeError::Malformed(error.to_string())),
        }
    }

    /// Makes a page of what has been read since the last one.
    fn take_page(&mut self, indexes: Range<usize>) -> ListPage {
        self.hash_pending();
        let hash = Hash::from_bytes(*self.page_hasher.finalize().as_bytes());
        self.page_hasher.reset();
        let bytes = self.page.clone();
        self.page.start = bytes.end;
        ListPage {
            indexes,
            bytes,
            hash,
        }
    }

    fn hash_pending(&mut self) {
        self.hasher.update(&self.pending);
        self.page_hasher.update(&self.pending);
        self.pending.clear();
    }
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.source.read(buffer)?;
        self.pending.extend_from_slice(&buffer[..len]);
        self.page.end += len as u64;
        if self.pending.len() >= 2 * PAGE_BYTES {
            self.hash_pending();
        }
        Ok(len)
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    const COUNT: u32 = 100_000;

    fn stored(bytes: &[u8]) -> (TempDir, BlobStore, Hash) {
        let directory = TempDir::new().unwrap();
        let blobs = BlobStore::open(&directory.path().join("blobs")).unwrap();
        let hash = blobs.put(bytes).unwrap();
        (directory, blobs, hash)
    }

    fn numbers() -> Vec<String> {
        (0..COUNT).map(|number| number.to_string()).collect()
    }

    fn overwrite(blobs: &BlobStore, hash: Hash, bytes: &[u8], offset: u64) {
        let file = File::options().write(true).open(blobs.path(hash)).unwrap();
        file.write_all_at(bytes, offset).unwrap();
    }

    #[test]
    fn every_element_is_found_with_a_bounded_cache() {
        let (_directory, blobs, hash) = stored(&codec::encode(&numbers()));
        let list = PagedList::<String>::open(&blobs, hash).unwrap();

        for index in (0..COUNT).rev() {
            assert_eq!(*list.get(index).unwrap().unwrap(), index.to_string());
        }
        assert!(list.get(COUNT).unwrap().is_none());
        let cached = list.cache.lock().len();
        assert!(cached * PAGE_BYTES <= CACHED_BYTES_MAX as usize);
        assert!(cached < list.pages.len());
    }

    #[test]
    fn empty_lists_and_elements_larger_than_the_cache_are_read() {
        let large = "x".repeat(2 * CACHED_BYTES_MAX as usize);
        for elements in [vec![], vec!["a".to_owned(), large, String::new()]] {
            let (_directory, blobs, hash) = stored(&codec::encode(&elements));
            let list = PagedList::<String>::open(&blobs, hash).unwrap();

            let mut visited = Vec::new();
            list.for_each(|element| visited.push(element)).unwrap();
            assert_eq!(visited, elements);
            assert_eq!(list.len(), elements.len());
            assert_eq!(list.get(1).unwrap().as_deref(), elements.get(1));
        }
    }

    #[test]
    fn corruption_before_opening_quarantines_the_blob() {
        // The first is a valid list with another element, and the second is not CBOR.
        for (byte, offset) in [(b"7", 7), (b"\xff", 6)] {
            let (_directory, blobs, hash) = stored(&codec::encode(&numbers()));
            overwrite(&blobs, hash, byte, offset);

            let error = PagedList::<String>::open(&blobs, hash).err().unwrap();
            assert!(matches!(
                error,
                ReadListError::Blob(BlobError::Corrupt { .. })
            ));
            assert!(!blobs.contains(hash));
        }
    }

    #[test]
    fn corruption_after_opening_is_not_decoded() {
        let (_directory, blobs, hash) = stored(&codec::encode(&numbers()));
        let list = PagedList::<String>::open(&blobs, hash).unwrap();
        overwrite(&blobs, hash, b"7", 7);

        let error = list.get(0).unwrap_err();
        assert!(matches!(
            error,
            ReadListError::Blob(BlobError::Corrupt { .. })
        ));
        assert!(list.has_failed() && !blobs.contains(hash));
    }

    #[test]
    fn malformed_lists_are_rejected() {
        let list = codec::encode(&["a", "b"].as_slice());
        let truncated = list[..list.len() - 1].to_vec();
        let trailing = [&list[..], b"\0"].concat();
        let endless = [&[codec::ENCODING_VERSION, 0x9b][..], &[0xff; 8]].concat();
        for bytes in [truncated, trailing, endless, codec::encode(&1), Vec::new()] {
            let (_directory, blobs, hash) = stored(&bytes);

            let error = PagedList::<String>::open(&blobs, hash).err().unwrap();
            assert!(matches!(error, ReadListError::Decode(_)), "{bytes:?}");
        }
    }
}
