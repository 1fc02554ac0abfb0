//! Runs the properties of the fuzz target `job_file` on its seeds.

#[path = "../../../fuzz/fuzz_targets/job_file/properties.rs"]
mod properties;

use std::path::Path;

#[test]
fn fuzz_seeds_satisfy_the_properties_and_most_are_accepted() {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let seeds = properties::seeds(&repository);
    // Most examples name files that the fixtures lack.
    let accepted = seeds
        .iter()
        .filter(|seed| properties::check(seed.as_bytes(), &repository))
        .count();
    assert!(accepted > seeds.len() / 2, "{accepted} of {}", seeds.len());
}
