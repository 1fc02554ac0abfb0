//! Tracks lost and rejected outputs, so that a command can report them and continue with the rest.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_api::display::sanitize;
use swarm_api::{ApiError, ErrorCode, display};

use crate::frontend::Frontend;

/// The outputs that a command could not print or download.
pub struct UnretrievedTaskOutputs {
    frontend: Arc<dyn Frontend>,
    lost_names: Vec<String>,
    /// The error code of the first lost output, which determines the exit code.
    code: Option<ErrorCode>,
    /// Outputs from volunteers that were rejected as unsafe.
    rejected: Vec<String>,
    /// The first notice about output files that a task wrote but the node did not keep.
    omission: Option<String>,
    /// The first notice about a printed task whose output or files were truncated.
    truncation: Option<String>,
    /// The names of tasks or stages whose outputs the swarm has released.
    released: Vec<String>,
    has_discarded_files: bool,
    /// The paths in the working directory whose new versions went elsewhere.
    conflicts: BTreeSet<String>,
}

impl UnretrievedTaskOutputs {
    /// Creates an empty list, which reports each lost or rejected output as it is added.
    pub fn new(frontend: &Arc<dyn Frontend>) -> Self {
        Self {
            frontend: Arc::clone(frontend),
            lost_names: Vec::new(),
            code: None,
            rejected: Vec::new(),
            omission: None,
            truncation: None,
            released: Vec::new(),
            has_discarded_files: false,
            conflicts: BTreeSet::new(),
        }
    }

    /// Handles the result of fetching one output. If the output is corrupt or on no reachable node,
    /// reports it, records it and returns `None`. Other errors, such as a node or local disk
    /// failure, would affect every output and are propagated.
    pub fn skip_if_lost<T>(
        &mut self,
        name: &str,
        outcome: Result<T, ApiError>,
    ) -> Result<Option<T>, ApiError> {
        match outcome {
            Err(ApiError {
                code: code @ (ErrorCode::NotFound | ErrorCode::Integrity),
                message,
                ..
            }) => {
                self.frontend
                    .info(format!("{}: lost: {message}", sanitize(name)));
                self.code.get_or_insert(code);
                if self.lost_names.last().is_none_or(|last| last != name) {
                    self.lost_names.push(name.to_owned());
                }
                Ok(None)
            }
            outcome => outcome.map(Some),
        }
    }

    /// Reports and records that an output file from an untrusted node (a volunteer) was rejected as
    /// unsafe. `reason` is printed after "it is", for example "hidden".
    pub fn reject(&mut self, name: &str, reason: &str) {
        self.frontend.info(format!(
            "{}: rejected output of a job with volunteers: it is {reason}",
            sanitize(name)
        ));
        self.rejected.push(name.to_owned());
    }

    /// Records that a file could not be written to the working directory.
    pub fn record_conflict(&mut self, path: &str) {
        self.conflicts.insert(path.to_owned());
    }

    /// Records that the outputs of a task were released, and so are not fetched.
    pub fn record_release(&mut self, name: &str) {
        if self.released.last().is_none_or(|last| last != name) {
            self.released.push(name.to_owned());
        }
    }

    /// Records that the node did not keep all of a task's output files.
    pub fn record_omission(&mut self, notice: String) {
        self.omission.get_or_insert(notice);
    }

    /// Warns about the first task that has left files outside `/out`. They may well be temporary, so
    /// they fail nothing.
    pub fn warn_about_discarded_files(&mut self, task: &str, paths: &[String]) {
        if !std::mem::replace(&mut self.has_discarded_files, true) {
            let paths = Vec::from_iter(paths.iter().map(|it| format!("`{}`", sanitize(it))));
            self.frontend.warn(format!(
                "{task} wrote {}, but a command's home directory and /tmp are discarded; write \
                 results to its working directory, /out",
                paths.join(", ")
            ));
        }
    }

    /// Records that the node did not keep all of a task's output.
    pub fn record_truncation(&mut self, notice: String) {
        self.truncation.get_or_insert(notice);
    }

    /// Fails with a list of the lost, released or rejected outputs, if there are any.
    pub fn ensure_none(&self) -> Result<(), ApiError> {
        self.ensure_none_released()?;
        if !self.conflicts.is_empty() {
            let names = Vec::from_iter(
                self.conflicts
                    .iter()
                    .map(|it| format!("`{}`", sanitize(it))),
            );
            let message = format!(
                "conflict: you or another task also changed {}",
                display::abbreviate_list(&names)
            );
            return Err(ApiError::new(ErrorCode::Failed, message)
                .hint("each task's version is in the job's directory; give each task its own file, such as `{.}.out`"));
        }
        let Some(code) = self.code else {
            return self.ensure_none_rejected();
        };
        let names = sanitize(&display::abbreviate_list(&self.lost_names));
        let message = format!("some outputs are lost: {names}");
        Err(ApiError::new(code, message).hint(
            "start a node that stored them, or compute them again with `swarm retry JOB --missing`",
        ))
    }

    /// Fails with a list of the released outputs, if there are any.
    pub fn ensure_none_released(&self) -> Result<(), ApiError> {
        if self.released.is_empty() {
            return Ok(());
        }
        let names = sanitize(&display::abbreviate_list(&self.released));
        Err(ApiError::results_released(&names))
    }

    fn ensure_none_rejected(&self) -> Result<(), ApiError> {
        if let Some(notice) = self.omission.as_ref().filter(|_| self.rejected.is_empty()) {
            let message = format!("the result is incomplete: {}", sanitize(notice));
            return Err(ApiError::new(ErrorCode::Failed, message)
                .hint("`swarm logs` names them; put links and unusual names into an archive"));
        }
        if let Some(notice) = self
            .truncation
            .as_ref()
            .filter(|_| self.rejected.is_empty())
        {
            let message = format!("the result is incomplete: {}", sanitize(notice));
            return Err(ApiError::new(ErrorCode::Failed, message).hint(
                "write long output to a file, and put links and unusual names into an archive",
            ));
        }
        if self.rejected.is_empty() {
            return Ok(());
        }
        let names = sanitize(&display::abbreviate_list(&self.rejected));
        let message = format!("rejected outputs from volunteers: {names}");
        Err(ApiError::new(ErrorCode::NotAllowed, message)
            .hint("run `swarm get @last - --include NAME` to print one of them"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_outputs_are_listed_once_and_other_errors_propagate() {
        let mut lost = UnretrievedTaskOutputs::new(&crate::frontend::SilentFrontend::shared());
        let not_found = || {
            Err::<(), _>(ApiError::new(
                ErrorCode::NotFound,
                "no reachable node has it",
            ))
        };
        assert_eq!(lost.skip_if_lost("x[1]", Ok(7)), Ok(Some(7)));
        assert_eq!(lost.ensure_none(), Ok(()));
        for name in ["x[3]", "x[3]", "x[5]"] {
            assert_eq!(lost.skip_if_lost(name, not_found()), Ok(None));
        }
        let disconnected = ApiError::new(
            ErrorCode::Unreachable,
            "the connection to the node was lost",
        );
        assert_eq!(
            lost.skip_if_lost("x[6]", Err::<(), _>(disconnected.clone())),
            Err(disconnected)
        );
        let error = lost.ensure_none().unwrap_err();
        assert_eq!(
            (error.code, error.message.as_str()),
            (ErrorCode::NotFound, "some outputs are lost: x[3], x[5]")
        );
    }
}
