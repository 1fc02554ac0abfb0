//! The zone file that tasks get as `/etc/localtime`.
//!
//! A node drops a `TZ` that names a zone it lacks, so the file is that of the effective zone. There
//! always is one, since the node's own zone would otherwise apply.

use std::path::Path;

use super::variables::TaskVariables;
use super::{EnvironmentError, read_regular_file};

pub(super) const LOCAL_TIME_PATH: &str = "/etc/localtime";
/// Has the name of that zone on Debian. Java, R and others read it, since they need more than offsets.
pub(super) const ZONE_NAME_PATH: &str = "/etc/timezone";
/// Where zone names are looked up unless `TZDIR` is set.
const ZONE_DIRECTORY: &str = "/usr/share/zoneinfo";
/// Maximum size of a zone file. Real ones have a few kilobytes.
const ZONE_FILE_BYTES_MAX: u64 = 1 << 20;
const ZONE_FILE_MAGIC: &[u8] = b"TZif";

/// Reads the effective zone. `local_time` is the file of this machine's default zone.
pub(super) fn capture(
    variables: &TaskVariables,
    local_time: &Path,
    warnings: &mut Vec<String>,
) -> Result<Vec<u8>, EnvironmentError> {
    let default_zone = || Ok(read_zone(local_time)?.unwrap_or_else(utc_zone));
    let Some(value) = variables.passed.get("TZ") else {
        return default_zone();
    };
    let name = value.strip_prefix(':').unwrap_or(value);
    let directory = variables.local("TZDIR");
    let directory = directory.map_or(Path::new(ZONE_DIRECTORY), Path::new);
    if let Some(zone) = read_zone(&directory.join(name))? {
        return Ok(zone);
    }
    if is_posix_rule(name) {
        return default_zone();
    }
    if !matches!(name, "" | "UTC" | "GMT" | "Etc/UTC") {
        let name = name.escape_debug();
        warnings.push(format!(
            "the time zone `{name}` is not installed on this machine, so local programs use UTC, \
             but tasks use that zone on nodes that have it"
        ));
    }
    Ok(utc_zone())
}

/// The content of [`ZONE_NAME_PATH`]. Without that file, programs take the name from the link
/// `local_time`, which tasks get as a regular file.
pub(super) fn default_zone_name(name_file: &Path, local_time: &Path) -> Option<Vec<u8>> {
    if let Ok(Some(name)) = read_regular_file(name_file, ZONE_FILE_BYTES_MAX) {
        return Some(name);
    }
    let target = local_time.read_link().ok()?;
    let (_, name) = target.to_str()?.rsplit_once("/zoneinfo/")?;
    Some(format!("{name}\n").into_bytes())
}

fn read_zone(path: &Path) -> Result<Option<Vec<u8>>, EnvironmentError> {
    let content = read_regular_file(path, ZONE_FILE_BYTES_MAX).map_err(|source| {
        let path = path.to_owned();
        EnvironmentError::ReadTimeZone { path, source }
    })?;
    Ok(content.filter(|bytes| bytes.starts_with(ZONE_FILE_MAGIC)))
}

/// Whether `TZ` is a rule such as `CET-1CEST,M3.5.0,M10.5.0/3`, which has an offset before any `/`.
fn is_posix_rule(value: &str) -> bool {
    let mut start = value.bytes().take_while(|byte| *byte != b'/');
    start.any(|byte| byte.is_ascii_digit())
}

/// A zone file for UTC (RFC 8536, section 3), which is what a machine without a zone uses.
fn utc_zone() -> Vec<u8> {
    let abbreviation = b"UTC\0";
    let version_and_reserved = [0; 16];
    // No indicators, leap seconds or transitions; one local time type.
    let counts = [0, 0, 0, 0, 1, abbreviation.len() as u32].map(u32::to_be_bytes);
    let local_time_type = [0; 6];
    [
        ZONE_FILE_MAGIC,
        &version_and_reserved,
        counts.as_flattened(),
        &local_time_type,
        abbreviation,
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn zone_name_comes_from_its_file_or_the_link() {
        let directory = tempfile::tempdir().unwrap();
        let [name_file, link] = ["timezone", "localtime"].map(|it| directory.path().join(it));
        assert_eq!(default_zone_name(&name_file, &link), None);
        std::os::unix::fs::symlink("../usr/share/zoneinfo/Asia/Tokyo", &link).unwrap();
        assert_eq!(
            default_zone_name(&name_file, &link).unwrap(),
            b"Asia/Tokyo\n"
        );
        fs::write(&name_file, "Japan\n").unwrap();
        assert_eq!(default_zone_name(&name_file, &link).unwrap(), b"Japan\n");
    }

    #[test]
    fn tz_selects_the_zone_file() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().to_str().unwrap();
        let local_time = directory.path().join("localtime");
        fs::write(&local_time, "TZif default").unwrap();
        fs::write(directory.path().join("Tokyo"), "TZif Tokyo").unwrap();
        fs::write(directory.path().join("notes"), "private").unwrap();

        let (absolute, utc) = (format!("{root}/Tokyo"), utc_zone());
        for (tz, expected, warning_count) in [
            (None, &b"TZif default"[..], 0),
            (Some("Tokyo"), b"TZif Tokyo", 0),
            (Some(":Tokyo"), b"TZif Tokyo", 0),
            (Some(absolute.as_str()), b"TZif Tokyo", 0),
            (Some("JST-9"), b"TZif default", 0),
            (Some(""), &utc, 0),
            (Some("Mars/Olympus"), &utc, 1),
            (Some("notes"), &utc, 1),
        ] {
            let mut pairs = vec![("TZDIR", root)];
            pairs.extend(tz.map(|value| ("TZ", value)));
            let variables = TaskVariables::from_pairs(&pairs);
            let mut warnings = Vec::new();
            let zone = capture(&variables, &local_time, &mut warnings).unwrap();
            assert_eq!(zone, expected, "{tz:?}");
            assert_eq!(warnings.len(), warning_count, "{tz:?}");
        }
    }
}
