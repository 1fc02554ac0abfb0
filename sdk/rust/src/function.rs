//! Functions that a swarm can call, and the errors of a call.

use serde::{Deserialize, Serialize};

use crate::Error;

/// An ordinary function with up to eight arguments, which returns a `Result`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` does not return a `Result`, or takes other arguments than `{Arguments}`"
)]
pub trait Function<Arguments>: Copy {
    /// The function's success type.
    type Value;
    /// The function's error type.
    type Error;
    /// Calls the function in the current process.
    #[expect(
        clippy::missing_errors_doc,
        reason = "returns the function's own error"
    )]
    fn apply(self, arguments: Arguments) -> Result<Self::Value, Self::Error>;
}

macro_rules! impl_function {
    ($($name:ident)*) => {
        impl<F, T, E, $($name),*> Function<($($name,)*)> for F
        where
            F: Fn($($name),*) -> Result<T, E> + Copy,
        {
            type Value = T;
            type Error = E;
            #[expect(non_snake_case, reason = "the type parameters double as variable names")]
            fn apply(self, ($($name,)*): ($($name,)*)) -> Result<T, E> {
                self($($name),*)
            }
        }
    };
}

impl_function!(A);
impl_function!(A B);
impl_function!(A B C);
impl_function!(A B C D);
impl_function!(A B C D G);
impl_function!(A B C D G H);
impl_function!(A B C D G H I);
impl_function!(A B C D G H I J);

/// The serialized outcome of a function call.
#[derive(Serialize, Deserialize)]
pub(crate) enum CallOutcome<T, E> {
    Returned(T),
    Failed(E),
    Panicked(String),
    Aborted(String),
    Nondeterministic(String),
}

impl CallOutcome<(), ()> {
    /// Serializes an outcome that has neither a value nor an error of the function.
    pub(crate) fn into_bytes(self) -> Vec<u8> {
        crate::task::encode(&self).expect("a string always serializes")
    }
}

/// The reason a remote function call failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError<E> {
    /// The function returned this error.
    #[error("{0}")]
    Failed(E),
    /// The function panicked. The text contains the panic message and the call's arguments.
    #[error("{0}")]
    Panicked(String),
    /// The task ended before the function returned, for example because it was cancelled. The text
    /// is the task's status.
    #[error("{0}")]
    Aborted(String),
    /// The function asked [`gather`](crate::task::gather) for different calls when it was replayed.
    #[error("{0}")]
    Nondeterministic(String),
    /// The node rejected a request or is not responding.
    #[error(transparent)]
    Swarm(#[from] Error),
}

impl<T, E> From<CallOutcome<T, E>> for Result<T, CallError<E>> {
    fn from(outcome: CallOutcome<T, E>) -> Self {
        match outcome {
            CallOutcome::Returned(value) => Ok(value),
            CallOutcome::Failed(error) => Err(CallError::Failed(error)),
            CallOutcome::Panicked(text) => Err(CallError::Panicked(text)),
            CallOutcome::Aborted(text) => Err(CallError::Aborted(text)),
            CallOutcome::Nondeterministic(text) => Err(CallError::Nondeterministic(text)),
        }
    }
}
