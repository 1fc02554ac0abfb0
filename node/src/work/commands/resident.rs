//! Programs that stay: each is started once, and given one task of its stage after the other.
//!
//! Always true: a program that was given a task is given no other before it has answered. If it ends, only the task at hand is lost. It
//! runs the tasks of all stages that would start it in the same way, of one job after the other.
//!
//! In its sandbox:
//!
//! ```text
//! /in            the shared inputs of all tasks
//! /out/TASK      the folder of a task, where it leaves its outputs; the path is a line of standard input
//! /out/TASK/in   its inputs
//! ```
//!
//! The answer is a line on descriptor 3: the exit code of the task.

use std::fs::{self, File};
use std::io::{self, PipeReader, Read as _, Write as _, pipe};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::process::{ChildStdin, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use swarm_executor::{Finished, leave_abstract_sockets};
use swarm_protocol::{Ending, EnvName, EnvValue, Hash};

use super::attempt::{Attempt, Bounds, Sink};
use super::processes::{Processes, Sandboxed, wait_for};
use super::{Folders, Offered, usage};
use crate::common::scratch::Scratch;
use crate::work::inputs::InDir;

/// The longest answer.
const ANSWER_BYTES_MAX: usize = 64;

/// The programs that stay and wait for a task.
#[derive(Default)]
pub(in crate::work) struct Residents(Mutex<Vec<Resident>>);

/// What a program is started with: a hash of its stage's settings, and the variables of its reserved things.
pub(in crate::work) type StartedWith = (Hash, Vec<(EnvName, EnvValue)>);

/// A program that stays, and its folders.
pub(in crate::work) struct Resident {
    running: Option<Running>,
    started_with: StartedWith,
    /// When it had its last task.
    used: Instant,
    pub(in crate::work) folders: Arc<Folders>,
    _in_common: InDir,
    _folder: Scratch,
    /// Holds what was unpacked for it.
    _program: Offered,
}

struct Running {
    processes: Processes,
    tasks: ChildStdin,
    answers: PipeReader,
    printed: [File; 2],
    /// The system ends the sandbox with the thread that started it, and that thread ends when this is dropped.
    _keeper: Sender<()>,
}

impl Residents {
    /// Takes a program that was started in this way and still runs.
    pub(in crate::work) fn take(&self, started_with: &StartedWith) -> Option<Resident> {
        let next = || {
            let mut waiting = self.0.lock();
            let at = waiting.iter().rposition(|it| it.started_with == *started_with)?;
            Some(waiting.swap_remove(at))
        };
        let resident = std::iter::from_fn(next).find(Resident::is_running)?;
        resident.running.iter().for_each(|running| running.processes.resume());
        Some(resident)
    }

    /// Keeps a program for another task, unless it has ended. Its processes are stopped meanwhile.
    pub(in crate::work) fn put(&self, resident: Resident) {
        if resident.is_running() && resident.running.as_ref().is_some_and(|running| running.processes.pause()) {
            self.0.lock().push(Resident { used: Instant::now(), ..resident });
        }
    }

    /// Ends programs that were idle for this time.
    pub(in crate::work) fn end_unused(&self, lately: Duration) {
        let unused: Vec<_> = self.0.lock().extract_if(.., |it| it.used.elapsed() >= lately).collect();
        drop(unused);
    }
}

impl Resident {
    /// Creates its folders. The program is started when the first task is ready.
    pub(in crate::work) fn new(
        folder: Scratch,
        in_common: InDir,
        program: Offered,
        started_with: StartedWith,
    ) -> io::Result<Self> {
        let tasks = folder.path().join("in");
        fs::create_dir(&tasks)?;
        let folders = Folders::make(folder.path(), in_common.path().map(Path::to_owned), None)?;
        let folders = Arc::new(Folders { tasks: Some(tasks), ..folders });
        Ok(Self {
            running: None,
            started_with,
            used: Instant::now(),
            folders,
            _in_common: in_common,
            _folder: folder,
            _program: program,
        })
    }

    /// Whether the program runs.
    pub(in crate::work) fn is_running(&self) -> bool {
        let is_over = |it: &Running| wait_for(&[it.processes.maker_fd()], Some(Duration::ZERO)).unwrap_or(true);
        self.running.as_ref().is_some_and(|it| !is_over(it))
    }

    /// Starts the program.
    pub(in crate::work) fn start(&mut self, mut sandboxed: Sandboxed) -> io::Result<()> {
        let (answers, answer) = pipe()?;
        sandboxed.answer_to(answer)?;
        sandboxed.command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let (started, starts) = channel();
        let (keeper, kept) = channel();
        thread::Builder::new().name("resident".into()).spawn(move || {
            // Processes inherit this thread's restrictions.
            leave_abstract_sockets();
            if started.send(sandboxed.start()).is_ok() {
                let _dropped = kept.recv();
            }
        })?;
        let mut processes = starts.recv().map_err(io::Error::other)??;
        let printed = processes.take_printed();
        let tasks = processes.maker.stdin.take().expect("it was just asked for");
        processes.begin();
        self.running = Some(Running { processes, tasks, answers, printed, _keeper: keeper });
        Ok(())
    }

    /// Gives the program a task, whose folder this is, and waits for its answer.
    pub(in crate::work) fn ask(
        &mut self,
        folder: &str,
        attempt: &Attempt,
        printed: &[Arc<File>; 2],
        bounds: &Bounds<'_>,
    ) -> io::Result<Finished> {
        let Some(mut running) = self.running.take() else { return Err(io::ErrorKind::BrokenPipe.into()) };
        attempt.begin(&running.processes);
        // A program that has just ended does not read it.
        let _unread = writeln!(running.tasks, "/out/{folder}");
        let [stdout, stderr] = running.printed.each_ref().map(File::try_clone);
        let mut sinks = Sink::of([stdout?, stderr?], printed, bounds);
        let until = [running.processes.maker_fd(), running.answers.as_fd()];
        let mut ended = attempt.attend(&running.processes, &until, &mut sinks, bounds)?;
        let code = if ended.is_none() { running.answer()? } else { None };
        if ended.is_none() && code.is_none() {
            // Its answer pipe closes a moment before the process is gone.
            let over = [running.processes.maker_fd()];
            ended = attempt.attend(&running.processes, &over, &mut sinks, bounds)?;
        }
        if let Some(code) = code {
            sinks.iter_mut().try_for_each(Sink::take_rest)?;
            attempt.note_cpu(&usage::processes(running.processes.first()).unwrap_or_default());
            self.running = Some(running);
            return Ok(Finished { ending: Ending::Exited(code), printed: sinks.map(|sink| sink.printed) });
        }
        let mut finished = attempt.finish(&mut running.processes, sinks, ended, bounds)?;
        if finished.ending == Ending::Exited(0) {
            finished.ending = Ending::Trapped("the program ended before it answered on descriptor 3".to_owned());
        }
        Ok(finished)
    }
}

impl Running {
    /// Its answer, an exit code; `None` if it has ended.
    fn answer(&mut self) -> io::Result<Option<i32>> {
        let mut line = Vec::new();
        while wait_for(&[self.answers.as_fd()], Some(Duration::ZERO))? && line.len() < ANSWER_BYTES_MAX {
            let mut byte = [0];
            match self.answers.read(&mut byte)? {
                0 => return Ok(None),
                _ if byte == *b"\n" => break,
                _ => line.extend(byte),
            }
        }
        // An answer that is not a number counts as a failure.
        let said = String::from_utf8_lossy(&line);
        Ok((!line.is_empty()).then(|| said.trim().parse().unwrap_or(1)))
    }
}
