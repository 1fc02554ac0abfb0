//! Test jobs for real nodes whose output is known in advance.
//!
//! Each task spins briefly and reads its stdin. It writes the input followed by its index to
//! stdout, and the index followed by the input to `copy.bin`. Each module writes a different marker
//! character after the index, which reveals a module that runs in place of another. With a large
//! input, the input, stdout and output files are stored as blobs; with an empty one, everything
//! stays inline in the records. The native command variant does the same with an input file.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde_json::{Value, json};
use swarm_protocol::INLINE_BYTES_MAX;

/// The input size: large enough that the input and the outputs are stored as blobs, and small
/// enough for the guest's memory.
const STDIN_BYTES: usize = 8 * INLINE_BYTES_MAX;

/// A test job in its own directory, with its expected results.
#[derive(Clone, Debug)]
pub struct JobFixture {
    dir: PathBuf,
    tasks: u32,
    marker: char,
    stdin: Vec<u8>,
}

/// The parameters of a [`JobFixture`].
#[derive(Clone, Copy, Debug)]
pub struct JobFixtureParams {
    /// The name of the job and of its directory.
    pub name: &'static str,
    pub tasks: u32,
    /// Busy-loop iterations at the start of each task. One million take about 1.3 ms.
    pub rounds: u32,
    /// The ASCII character that each task writes after its index.
    pub marker: char,
    /// Whether the job's input and output are large enough to be stored as blobs.
    pub blobs: bool,
}

impl JobFixture {
    /// Writes the job's files below `dir`.
    pub fn write(dir: &Path, params: JobFixtureParams, seed: u64) -> io::Result<Self> {
        let JobFixtureParams {
            name,
            tasks,
            rounds,
            marker,
            blobs,
        } = params;
        let dir = dir.join(name);
        let mut rng = fastrand::Rng::with_seed(seed);
        let stdin = if blobs {
            (0..STDIN_BYTES).map(|_| rng.alphanumeric() as u8).collect()
        } else {
            Vec::new()
        };
        fs::create_dir_all(&dir)?;
        fs::write(
            dir.join("echo.wasm"),
            wat::parse_str(guest_wat(rounds, marker)).map_err(io::Error::other)?,
        )?;
        fs::write(dir.join("stdin.bin"), &stdin)?;
        let mut task =
            json!({ "wasm": "echo.wasm", "args": ["{{ index }}"], "array": format!("0..{tasks}") });
        if blobs {
            task["stdin"] = json!({ "file": "stdin.bin" });
            task["outputs"] = json!(["copy.bin"]);
        }
        let fixture = Self {
            dir,
            tasks,
            marker,
            stdin,
        };
        fixture.write_job(name, &task)?;
        Ok(fixture)
    }

    /// Writes the same job as a native command that reads an input file. It always uses blobs and
    /// ignores `rounds`.
    pub fn write_command(dir: &Path, params: JobFixtureParams, seed: u64) -> io::Result<Self> {
        let JobFixtureParams {
            name,
            tasks,
            marker,
            ..
        } = params;
        let fixture = Self::write(
            dir,
            JobFixtureParams {
                blobs: true,
                ..params
            },
            seed,
        )?;
        let line = format!(r#"printf "%s\{:03o}" "$1""#, u32::from(marker));
        let script = format!(
            "cat /in/data.bin && {line} && {line} > copy.bin && cat /in/data.bin >> copy.bin"
        );
        let task = json!({
            "command": ["sh", "-c", script, "sh", "{{ index }}"],
            "inputs": { "data.bin": { "file": "stdin.bin" } },
            "outputs": ["copy.bin"],
            "array": format!("0..{tasks}"),
        });
        fixture.write_job(name, &task)?;
        Ok(fixture)
    }

    fn write_job(&self, name: &str, task: &Value) -> io::Result<()> {
        // Without `keep`, a full disk would release results that were verified once.
        let job = json!({ "name": name, "keep": "30d", "task": { "echo": task } });
        fs::write(self.job_file(), job.to_string())
    }

    /// Returns the path of the job file.
    pub fn job_file(&self) -> PathBuf {
        self.dir.join("job.json")
    }

    /// Returns the expected stdout of all tasks, in task order.
    pub fn expected_logs(&self) -> Vec<u8> {
        (0..self.tasks)
            .flat_map(|index| [&self.stdin[..], self.line(index).as_bytes()].concat())
            .collect()
    }

    /// Returns whether `actual` is a concatenation of a possibly empty prefix of each task's
    /// expected stdout.
    pub fn is_partial_logs(&self, actual: &[u8]) -> bool {
        let mut ends = BTreeSet::from([0]);
        for index in 0..self.tasks {
            let log = [&self.stdin[..], self.line(index).as_bytes()].concat();
            let common_prefix_len = |from: usize| {
                log.iter()
                    .zip(&actual[from..])
                    .take_while(|(one, other)| one == other)
                    .count()
            };
            ends = ends
                .into_iter()
                .flat_map(|from| from..=from + common_prefix_len(from))
                .collect();
        }
        ends.contains(&actual.len())
    }

    fn line(&self, index: u32) -> String {
        format!("{index}{}", self.marker)
    }

    /// Returns the relative path and contents of each file that `swarm get` should create.
    pub fn expected_files(&self) -> Vec<(PathBuf, Vec<u8>)> {
        let tasks = if self.stdin.is_empty() { 0 } else { self.tasks };
        let bytes = |index: u32| [self.line(index).as_bytes(), &self.stdin].concat();
        (0..tasks)
            .map(|index| {
                (
                    PathBuf::from(format!("echo/{index}/copy.bin")),
                    bytes(index),
                )
            })
            .collect()
    }
}

fn guest_wat(rounds: u32, marker: char) -> String {
    let marker = u32::from(marker);
    format!(
        r#"(module
  (import "wasi_snapshot_preview1" "args_sizes_get" (func $args_sizes_get (param i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "args_get" (func $args_get (param i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "fd_read" (func $fd_read (param i32 i32 i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "fd_write" (func $fd_write (param i32 i32 i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "path_open"
    (func $path_open (param i32 i32 i32 i32 i32 i64 i64 i32 i32) (result i32)))
  (memory (export "memory") 4)
  ;; 0: number of arguments, 4: their bytes, 8: a buffer to read into, 16: bytes read or written, 20: the opened file,
  ;; 24: the generator, 32: the index (address, length), 40: the input, 512: the file's name, 1024: addresses of the arguments,
  ;; 2048: the arguments, each with a zero byte after it, 65536: the input
  (data (i32.const 512) "copy.bin")
  (func (export "_start")
    (local $left i32) (local $state i64) (local $text i32) (local $end i32) (local $len i32)
    (local.set $left (i32.const {rounds}))
    (loop $step
      (local.set $state
        (i64.add (i64.mul (local.get $state) (i64.const 6364136223846793005)) (i64.const 1442695040888963407)))
      (br_if $step (local.tee $left (i32.sub (local.get $left) (i32.const 1)))))
    (i64.store (i32.const 24) (local.get $state))
    (drop (call $args_sizes_get (i32.const 0) (i32.const 4)))
    (drop (call $args_get (i32.const 1024) (i32.const 2048)))
    (local.set $text
      (i32.load (i32.add (i32.const 1020) (i32.mul (i32.load (i32.const 0)) (i32.const 4)))))
    (local.set $end (i32.add (i32.const 2048) (i32.load (i32.const 4))))
    (i32.store8 (i32.sub (local.get $end) (i32.const 1)) (i32.const {marker}))
    (block $read_all
      (loop $read
        (i32.store (i32.const 8) (i32.add (i32.const 65536) (local.get $len)))
        (i32.store (i32.const 12) (i32.sub (i32.const 131072) (local.get $len)))
        (br_if $read_all (call $fd_read (i32.const 0) (i32.const 8) (i32.const 1) (i32.const 16)))
        (local.set $len (i32.add (local.get $len) (i32.load (i32.const 16))))
        (br_if $read (i32.load (i32.const 16)))))
    (i32.store (i32.const 32) (local.get $text))
    (i32.store (i32.const 36) (i32.sub (local.get $end) (local.get $text)))
    (i32.store (i32.const 40) (i32.const 65536))
    (i32.store (i32.const 44) (local.get $len))
    (drop (call $fd_write (i32.const 1) (i32.const 40) (i32.const 1) (i32.const 16)))
    (drop (call $fd_write (i32.const 1) (i32.const 32) (i32.const 1) (i32.const 16)))
    ;; without declared outputs there is no directory 3
    (if (i32.eqz (call $path_open (i32.const 3) (i32.const 0) (i32.const 512) (i32.const 8) (i32.const 1)
          (i64.const 64) (i64.const 0) (i32.const 0) (i32.const 20)))
      (then
        (drop (call $fd_write (i32.load (i32.const 20)) (i32.const 32) (i32.const 1) (i32.const 16)))
        (drop (call $fd_write (i32.load (i32.const 20)) (i32.const 40) (i32.const 1) (i32.const 16)))))))"#
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_logs_are_prefixes_of_each_task_output() {
        let dir = tempfile::tempdir().unwrap();
        let params = JobFixtureParams {
            name: "work",
            tasks: 3,
            rounds: 1,
            marker: '!',
            blobs: false,
        };
        let fixture = JobFixture::write(dir.path(), params, 1).unwrap();
        assert_eq!(fixture.expected_logs(), b"0!1!2!");
        assert!(
            [&b"0!1!2!"[..], b"01!2", b"2!", b""]
                .into_iter()
                .all(|left| fixture.is_partial_logs(left))
        );
        assert!(
            [&b"1!0!"[..], b"!", b"0!1!2!3!"]
                .into_iter()
                .all(|wrong| !fixture.is_partial_logs(wrong))
        );
    }
}
