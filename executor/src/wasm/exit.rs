//! How a wasm host process has ended, in words for its tasks' users.

/// How a wasm host process exited.
#[derive(Debug)]
pub enum WasmHostExit {
    /// The node stopped the host deliberately.
    Stopped,
    /// The host exited by itself or was killed by the OS.
    Died {
        /// The signal that terminated the process, if any.
        signal: Option<i32>,
        /// The error message that the process wrote to stderr.
        message: String,
    },
}

impl std::fmt::Display for WasmHostExit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Stopped => f.write_str("stopped by the node"),
            Self::Died {
                signal: Some(libc::SIGKILL),
                ..
            } => f.write_str(
                "killed by SIGKILL, probably for exceeding the available memory \
                 (`swarm start --memory`)",
            ),
            Self::Died {
                signal: Some(signal),
                message,
            } if message.is_empty() => {
                write!(f, "terminated by signal {signal}")
            }
            Self::Died {
                signal: Some(signal),
                message,
            } => {
                write!(f, "terminated by signal {signal}: {message}")
            }
            Self::Died {
                signal: None,
                message,
            } if message.is_empty() => f.write_str("exited without an error message"),
            Self::Died {
                signal: None,
                message,
            } => f.write_str(message),
        }
    }
}
