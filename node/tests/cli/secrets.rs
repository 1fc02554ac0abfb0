//! Secrets stay where they belong: out of data directories, API responses, process lists and systemd units.

use std::fs;
use std::path::{Path, PathBuf};

use crate::support::{Dir, Node, eventually};

/// Has no repetitions, so that compression leaves it as it is.
const VALUE: &str = "q7Zk2xVb9wTe4Rm";

#[test]
fn an_expired_job_leaves_no_variables_in_the_data_directory() {
    let dir = Dir::new();
    let node = Node::start(&dir);
    // It runs for more than a second: earlier versions copied such jobs into the DHT.
    let task = format!("wasm = \"loop.wasm\"\ntimeout = \"2s\"\nenv.PASSWORD = \"{VALUE}\"\n");
    let job = format!("name = \"brief\"\nkeep = \"1m\"\n[task.main]\n{task}");
    let id = dir.swarm(&["submit", "-", "--wait"]).stdin(&job).finish().stdout;
    assert!(!files_containing(&dir.data(), VALUE).is_empty());
    eventually("the job expires", || dir.swarm(&["show", id.trim()]).finish().code == 5);
    node.leaves_in_order_when_told();
    // The start replaces the write-ahead log, which has every record that was ever written.
    Node::start(&dir).leaves_in_order_when_told();
    assert_eq!(files_containing(&dir.data(), VALUE), [] as [PathBuf; 0]);
}

fn files_containing(dir: &Path, text: &str) -> Vec<PathBuf> {
    let files = walkdir::WalkDir::new(dir).into_iter().flatten().filter(|entry| entry.file_type().is_file());
    let has_text = |path: &PathBuf| fs::read(path).is_ok_and(|bytes| contains(&bytes, text));
    files.map(walkdir::DirEntry::into_path).filter(has_text).collect()
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|window| window == text.as_bytes())
}
