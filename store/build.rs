//! Links the C++ standard library that RocksDB needs statically, if the compiler provides a static
//! archive. The binary then runs on machines with no libstdc++ or an older one, and starts faster.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{env, fs};

const ARCHIVE: &str = "libstdc++.a";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=build.rs");
    if prebuilt_rocksdb_has_archive() {
        // librocksdb-sys adds that directory to the search path.
        return Ok(());
    }
    let compiler = cc::Build::new()
        .cpp(true)
        .cargo_metadata(false)
        .try_get_compiler()?;
    let output = compiler
        .to_command()
        .arg(format!("-print-file-name={ARCHIVE}"))
        .output()?;
    // The compiler prints the bare file name if it has no such archive.
    let archive = PathBuf::from(String::from_utf8(output.stdout)?.trim());
    if archive.is_absolute() {
        // The linker prefers a shared library over an archive only within one directory, so give
        // the archive a directory of its own.
        let dir = Path::new(&env::var("OUT_DIR")?).join("static");
        fs::create_dir_all(&dir)?;
        fs::copy(&archive, dir.join(ARCHIVE))?;
        println!("cargo::rustc-link-search=native={}", dir.display());
    }
    Ok(())
}

/// Returns whether a prebuilt RocksDB is linked, and comes with the C++ standard library of its own
/// compiler. That of `make setup` does, because it needs a newer one than most systems have.
fn prebuilt_rocksdb_has_archive() -> bool {
    println!("cargo::rerun-if-env-changed=ROCKSDB_COMPILE");
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    let is_compiled = env::var("ROCKSDB_COMPILE")
        .is_ok_and(|value| value == "1" || value.eq_ignore_ascii_case("true"));
    let library_dir = env::var_os("ROCKSDB_LIB_DIR").map(PathBuf::from);
    !is_compiled && library_dir.is_some_and(|dir| dir.join(ARCHIVE).exists())
}
