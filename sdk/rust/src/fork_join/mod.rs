//! Fork and join: lets a task call other tasks and use their results.
//!
//! See also: `replay` suspends and resumes a call, and `report` exchanges calls with the node.

mod replay;
pub(crate) mod report;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

pub(crate) use self::replay::{ReplayableCall, RunEnding};
use crate::Function;
use crate::function::CallOutcome;
use crate::task::{self, EncodedCall};

/// A function and its arguments, created by [`call`]. It runs when it is passed to [`gather`].
#[derive(Clone, Copy, Debug)]
#[must_use = "a call runs only when it is passed to `gather`"]
pub struct Call<F, A> {
    function: F,
    arguments: A,
}

/// Why [`gather`] has no results. Return it from the task with `?`.
///
/// It converts into a `String`. Give an error type of your own a variant with `#[from]`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum GatherError {
    /// The calls have not run yet. Whatever the task returns now is discarded, and it runs again
    /// when they have finished.
    #[error("the task is suspended until its calls have finished")]
    Suspended,
    /// A call panicked. The text contains the panic message and the call's arguments.
    #[error("{0}")]
    Panicked(String),
    /// A call ended without returning, for example because it crashed or exceeded a limit.
    #[error("{0}")]
    Aborted(String),
    /// This task, or one that it called, asked for different calls when it was replayed.
    #[error("{0}")]
    Nondeterministic(String),
}

/// What [`gather`] accepts: a [`Call`], or a `Vec` or a tuple of up to six values that are
/// themselves accepted.
#[diagnostic::on_unimplemented(message = "`{Self}` is not a `Call`, or a `Vec` or tuple of calls")]
pub trait Gather {
    /// The same shape, with the function's own `Result` in place of each call.
    type Output;

    #[doc(hidden)]
    fn encode(&self, calls: &mut Vec<EncodedCall>);

    #[doc(hidden)]
    fn decode(self, outcomes: &mut std::slice::Iter<ByteBuf>) -> Result<Self::Output, GatherError>;

    #[doc(hidden)]
    fn run_locally(self) -> Self::Output;
}

/// Describes a call of a `#[task]` function, for [`gather`].
pub const fn call<F: Function<A>, A>(function: F, arguments: A) -> Call<F, A> {
    Call {
        function,
        arguments,
    }
}

/// Runs calls in parallel on the swarm, from inside a task, and returns their results.
///
/// ```
/// use swarm_sdk::task;
///
/// #[task(dynamic = true)]
/// fn fibonacci(n: u32) -> Result<u64, String> {
///     if n < 2 {
///         return Ok(n.into());
///     }
///     let (a, b) = task::gather((
///         task::call(fibonacci, (n - 1,)),
///         task::call(fibonacci, (n - 2,)),
///     ))?;
///     Ok(a? + b?)
/// }
///
/// assert_eq!(fibonacci(10), Ok(55));
/// ```
///
/// The task does not wait in a slot. It ends here, and is *replayed* from its beginning once the
/// calls have finished. **Code before a `gather` therefore runs more than once**, and must ask for
/// the same calls each time.
///
/// If the task was called directly instead of by a swarm, the calls run one after the other in the
/// current thread.
///
/// # Errors
///
/// [`GatherError::Suspended`] on the first run, and otherwise the first call that neither returned
/// a value nor an error of its own.
///
/// # Panics
///
/// If the job's function is not marked with `#[task(dynamic = true)]`, if a called function is not
/// marked with `#[task]`, or in a thread other than the one that runs the task.
pub fn gather<G: Gather>(calls: G) -> Result<G::Output, GatherError> {
    if !task::is_dynamic_worker("task::gather") {
        return Ok(calls.run_locally());
    }
    let mut encoded = Vec::new();
    calls.encode(&mut encoded);
    let outcomes = replay::join(encoded)?;
    calls.decode(&mut outcomes.iter())
}

impl From<GatherError> for String {
    fn from(error: GatherError) -> Self {
        error.to_string()
    }
}

impl<F, A> Gather for Call<F, A>
where
    F: Function<A>,
    F::Value: DeserializeOwned,
    F::Error: DeserializeOwned,
    A: Serialize,
{
    type Output = Result<F::Value, F::Error>;

    fn encode(&self, calls: &mut Vec<EncodedCall>) {
        calls.push(task::encode_call(self.function, &self.arguments));
    }

    fn decode(self, outcomes: &mut std::slice::Iter<ByteBuf>) -> Result<Self::Output, GatherError> {
        let outcome = outcomes.next().expect("a join has one outcome per call");
        match task::decode(outcome).map_err(GatherError::Panicked)? {
            CallOutcome::Returned(value) => Ok(Ok(value)),
            CallOutcome::Failed(error) => Ok(Err(error)),
            CallOutcome::Panicked(text) => Err(GatherError::Panicked(text)),
            CallOutcome::Aborted(text) => Err(GatherError::Aborted(text)),
            CallOutcome::Nondeterministic(text) => Err(GatherError::Nondeterministic(text)),
        }
    }

    fn run_locally(self) -> Self::Output {
        self.function.apply(self.arguments)
    }
}

impl<G: Gather> Gather for Vec<G> {
    type Output = Vec<G::Output>;

    fn encode(&self, calls: &mut Vec<EncodedCall>) {
        self.iter().for_each(|element| element.encode(calls));
    }

    fn decode(self, outcomes: &mut std::slice::Iter<ByteBuf>) -> Result<Self::Output, GatherError> {
        self.into_iter()
            .map(|element| element.decode(outcomes))
            .collect()
    }

    fn run_locally(self) -> Self::Output {
        self.into_iter().map(G::run_locally).collect()
    }
}

macro_rules! impl_gather {
    ($($name:ident $field:tt)*) => {
        impl<$($name: Gather),*> Gather for ($($name,)*) {
            type Output = ($($name::Output,)*);

            fn encode(&self, calls: &mut Vec<EncodedCall>) {
                $(self.$field.encode(calls);)*
            }

            fn decode(
                self,
                outcomes: &mut std::slice::Iter<ByteBuf>,
            ) -> Result<Self::Output, GatherError> {
                Ok(($(self.$field.decode(outcomes)?,)*))
            }

            fn run_locally(self) -> Self::Output {
                ($(self.$field.run_locally(),)*)
            }
        }
    };
}

impl_gather!(A 0 B 1);
impl_gather!(A 0 B 1 C 2);
impl_gather!(A 0 B 1 C 2 D 3);
impl_gather!(A 0 B 1 C 2 D 3 E 4);
impl_gather!(A 0 B 1 C 2 D 3 E 4 F 5);
