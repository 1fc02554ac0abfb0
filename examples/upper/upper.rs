//! upper IN OUT: copies a file in upper case.

use std::{env, fs, io};

fn main() -> io::Result<()> {
    let args: Vec<String> = env::args().collect();
    fs::write(&args[2], fs::read_to_string(&args[1])?.to_uppercase())
}
