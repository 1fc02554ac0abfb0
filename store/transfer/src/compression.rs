//! Compresses single responses, each as one Zstandard frame.

/// The default of zstd and of `rsync -z`. It takes 200 MB of text per second and core, and passes
/// over data that does not shrink at several times that rate.
const COMPRESSION_LEVEL: i32 = 3;
/// Data is sent as it is unless compression saves one part in this many.
const SAVING_DIVISOR: usize = 32;

/// Returns `None` if the bytes hardly shrink.
pub fn compress(bytes: &[u8]) -> Option<Vec<u8>> {
    let frame = zstd::bulk::compress(bytes, COMPRESSION_LEVEL).ok()?;
    (frame.len() < bytes.len() - bytes.len() / SAVING_DIVISOR).then_some(frame)
}

/// Returns `None` unless the frame is valid and has exactly `len` bytes. The result serves as the
/// decoder's window, so a frame cannot demand more memory.
pub fn decompress(frame: &[u8], len: usize) -> Option<Vec<u8>> {
    let bytes = zstd::bulk::decompress(frame, len).ok()?;
    (bytes.len() == len).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random_bytes;

    #[test]
    fn only_data_that_shrinks_is_compressed() {
        let text = b"one row of a table\n".repeat(1000);
        assert_eq!(
            decompress(&compress(&text).unwrap(), text.len()),
            Some(text)
        );
        assert_eq!(compress(&random_bytes(1, 100_000)), None);
        assert_eq!(compress(b""), None);
    }

    #[test]
    fn frame_that_is_corrupt_truncated_or_of_another_length_is_refused() {
        let text = b"one row of a table\n".repeat(1000);
        let frame = compress(&text).unwrap();
        let bomb = compress(&vec![0; 64 << 20]).unwrap();
        for (name, frame, len) in [
            ("corrupt", &frame[1..], text.len()),
            ("truncated", &frame[..frame.len() - 1], text.len()),
            ("followed by another", &frame.repeat(2), text.len()),
            ("too short", &frame, text.len() + 1),
            ("too long", &frame, text.len() - 1),
            ("a bomb", &bomb, text.len()),
        ] {
            assert_eq!(decompress(frame, len), None, "{name}");
        }
    }
}
