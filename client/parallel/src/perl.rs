//! Evaluates `{= =}` in one process of the user's `perl`, so that an expression keeps its variables.
//!
//! Invariant: items reach Perl as data, never as code.

use std::cell::{Cell, RefCell};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use crate::ExpandError;
use crate::template::TemplateValues;

/// Starts `perl` when it is first needed.
#[derive(Default)]
pub(crate) struct PerlEvaluator {
    process: RefCell<Option<PerlProcess>>,
    error: RefCell<Option<ExpandError>>,
    is_skipped: Cell<bool>,
}

/// What an expression has made of an item.
pub(crate) struct PerlValue {
    pub(crate) text: Vec<u8>,
    /// False if the expression has called `uq()`.
    pub(crate) is_quoted: bool,
}

struct PerlProcess {
    child: Child,
    requests: ChildStdin,
    responses: BufReader<ChildStdout>,
}

impl PerlEvaluator {
    /// Returns `None` if the expression fails or skips the command, which [`Self::finish_command`] reports.
    pub(crate) fn evaluate(
        &self,
        expression: &[u8],
        item: &[u8],
        values: TemplateValues<'_>,
    ) -> Option<PerlValue> {
        let mut error = self.error.borrow_mut();
        if error.is_some() {
            return None;
        }
        let [sequence, total, count] = [
            values.sequence,
            values.total as u64,
            values.items.len() as u64,
        ]
        .map(|it| it.to_string().into_bytes());
        let fields = [expression, &sequence, &total, item, &count];
        let mut request = [&fields, values.items].concat().join(&0);
        request.push(0);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        match self.exchange(&request) {
            Ok((b's', _)) => self.is_skipped.set(true),
            Ok((b'e', message)) => {
                *error = Some(ExpandError::PerlExpression {
                    expression: text(expression),
                    message: text(&message),
                });
            }
            Ok((kind, text)) => {
                let is_quoted = kind == b'q';
                return Some(PerlValue { text, is_quoted });
            }
            Err(source) => *error = Some(ExpandError::RunPerl(source)),
        }
        None
    }

    /// Returns whether an expression has called `skip()` since the previous command.
    pub(crate) fn finish_command(&self) -> Result<bool, ExpandError> {
        self.error.take().map_or(Ok(self.is_skipped.take()), Err)
    }

    /// Returns the letter and the text of the response.
    fn exchange(&self, request: &[u8]) -> io::Result<(u8, Vec<u8>)> {
        let mut process = self.process.borrow_mut();
        let process = match &mut *process {
            Some(process) => process,
            none => none.insert(PerlProcess::start()?),
        };
        process.requests.write_all(request)?;
        let mut response = Vec::new();
        process.responses.read_until(0, &mut response)?;
        match &response[..] {
            [kind, text @ .., 0] => Ok((*kind, text.to_vec())),
            _ => Err(io::Error::other("it has exited")),
        }
    }
}

impl PerlProcess {
    fn start() -> io::Result<Self> {
        let mut child = Command::new("perl")
            .args(["-e", include_str!("perl.pl")])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        Ok(Self {
            requests: child.stdin.take().expect("stdin is piped"),
            responses: BufReader::new(child.stdout.take().expect("stdout is piped")),
            child,
        })
    }
}

impl Drop for PerlProcess {
    fn drop(&mut self) {
        let _may_have_exited = self.child.kill().and_then(|()| self.child.wait());
    }
}
