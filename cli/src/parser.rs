//! The top of the command line: the subcommands, with their descriptions.
//!
//! See also: `args` has the options of each, and `lib` runs them.

use clap::{Parser, Subcommand};

use crate::args::{
    AddHostsArgs, AttachArgs, BlobSubcommand, BridgeArgs, CancelArgs, CompletionsArgs,
    DiskUsageArgs, DrainArgs, EventsArgs, ExplainArgs, GetArgs, GlobalArgs, HostAgentArgs,
    InviteArgs, LabelArgs, LogsArgs, LsArgs, ManPageArgs, ModuleSubcommand, PauseArgs, PlanArgs,
    PruneJobsArgs, RemoveJobsArgs, RemoveNodeArgs, ResumeArgs, RetryJobArgs, RunArgs,
    ServiceSubcommand, ShowArgs, StartNodeArgs, StopNodeArgs, SubmitArgs, TokenSubcommand, UiArgs,
    UndoArgs, ValidateArgs, VerifyArgs, WaitArgs, examples,
};
use crate::schemas::PrintJsonSchemaArgs;

/// Leaderless peer-to-peer batch computing: submit a job to any node and fetch the results from any
/// other
#[derive(Debug, Parser)]
#[command(name = "swarm", version, max_term_width = 100)]
pub(super) struct Cli {
    /// The subcommand to run.
    #[command(subcommand)]
    pub(super) command: CliSubcommand,
    /// Options shared by all subcommands.
    #[command(flatten)]
    pub(super) global: GlobalArgs,
}

/// The top-level subcommands.
///
/// With `defer`, clap builds a subcommand's arguments only when it is invoked, because building all
/// of them takes longer than most commands run. Deferring also makes the doc comment of an
/// arguments type override the subcommand's description, so those types have none.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(super) enum CliSubcommand {
    /// Run a node in the foreground
    #[command(after_help = examples!(
        "swarm start --name anna --label zone=a",
        "swarm start --slots 2 --memory 4GiB",
        "swarm start --bootstrap 192.0.2.7:7919",
    ))]
    Start(StartNodeArgs),
    /// Stop the node on this machine, and wait until it has exited
    #[command(after_help = examples!("swarm stop", "swarm stop --drain-timeout 10s"))]
    Stop(StopNodeArgs),
    /// Submit a job file and print its id
    #[command(after_help = examples!(
        "swarm submit job.toml",
        "swarm submit job.toml --set size=64 --label team=art --wait",
        "swarm submit job.toml --local",
    ))]
    Submit(SubmitArgs),
    /// Run commands on the swarm as GNU parallel runs them locally; exits with 3 if a task fails
    #[command(after_help = examples!(
        "swarm run wc -l {} ::: *.txt",
        "swarm run -k 'sort {} > {.}.sorted' ::: *.txt",
        "swarm run --dry-run gzip ::: *.txt",
    ))]
    Run(Box<RunArgs>),
    /// Preview a job's tasks and their placement; exits with 9 if some cannot run on any node
    #[command(after_help = examples!("swarm plan job.toml", "swarm plan job.toml --offline -o json"))]
    Plan(PlanArgs),
    /// List jobs, newest first
    #[command(after_help = examples!("swarm ls", "swarm ls --state running --label team=art", "swarm ls --all -o id"))]
    Ls(LsArgs),
    /// Show details of a job, task or node
    #[command(after_help = examples!(
        "swarm show @last",
        "swarm show '@last/hello[2]'",
        "swarm show @last --spec",
        "swarm show $(swarm status -o id)",
    ))]
    Show(ShowArgs),
    /// Wait for jobs to finish
    #[command(after_help = examples!("swarm wait @last", "swarm wait @last --timeout 5m"))]
    Wait(WaitArgs),
    /// Follow a job, and receive its output and files
    #[command(after_help = examples!("swarm attach @last", "swarm attach @last --to results"))]
    Attach(AttachArgs),
    /// Reverse the changes that `swarm run` or Python calls have made to your files
    #[command(after_help = examples!("swarm undo --dry-run", "swarm undo"))]
    Undo(UndoArgs),
    /// Print the output of tasks, in task order
    #[command(after_help = examples!(
        "swarm logs @last",
        "swarm logs '@last/hello[2]' --prefix",
        "swarm logs @last --failed",
    ))]
    Logs(LogsArgs),
    /// Download and verify a job's files
    #[command(after_help = examples!("swarm get @last got", "swarm get @last/make -", "swarm get @last --force got --include 'make/*'"))]
    Get(GetArgs),
    /// Run, publish, list and inspect WebAssembly modules
    #[command(subcommand, after_help = examples!("swarm module run hello.wasm", "swarm module inspect hello.wasm"))]
    Module(ModuleSubcommand),
    /// Store, fetch, verify and pin content-addressed files
    #[command(subcommand, after_help = examples!("swarm blob put hello.wasm", "swarm blob ls"))]
    Blob(BlobSubcommand),
    /// Explain why a job or task is pending or failed, and suggest a next step
    #[command(after_help = examples!("swarm explain @last", "swarm explain '@last/hello[2]'", "swarm explain @last -o json"))]
    Explain(ExplainArgs),
    /// Print the node's log of job, task and node events
    #[command(after_help = examples!("swarm events -o jsonl", "swarm events --since 0 --job @last"))]
    Events(EventsArgs),
    /// Cancel jobs
    #[command(after_help = examples!("swarm cancel @last"))]
    Cancel(CancelArgs),
    /// Rerun a finished job, or with --failed only the tasks that did not succeed or have changed
    #[command(after_help = examples!(
        "swarm retry @last",
        "swarm retry @last --failed",
        "swarm retry @last/make",
        "swarm retry @last job.toml --set size=64",
    ))]
    Retry(RetryJobArgs),
    /// Check the results of volunteers by running a sample again on trusted nodes
    #[command(after_help = examples!("swarm verify @last", "swarm verify @last --sample 20%"))]
    Verify(VerifyArgs),
    /// Remove finished jobs, with their inputs and results, from all nodes
    #[command(after_help = examples!("swarm rm @last", "swarm rm @last --force"))]
    Rm(RemoveJobsArgs),
    /// Remove all finished jobs that match the filters and do not set `keep`
    #[command(after_help = examples!(
        "swarm prune --dry-run",
        "swarm prune --older-than 7d --yes",
        "swarm prune --state failed --state cancelled --yes",
    ))]
    Prune(PruneJobsArgs),
    /// Show the disk usage of nodes or jobs
    #[command(after_help = examples!("swarm df", "swarm df --jobs"))]
    Df(DiskUsageArgs),
    /// Drain a node: finish its tasks, hand off its data and leave the swarm
    #[command(after_help = examples!("swarm drain", "swarm drain anna --drain-timeout 10s", "swarm drain -o json"))]
    Drain(DrainArgs),
    /// Pause a node: freeze its tasks and let other nodes run them
    #[command(after_help = examples!("swarm pause", "swarm pause anna --for 2h"))]
    Pause(PauseArgs),
    /// End a pause; frozen tasks continue unless they have finished elsewhere
    #[command(after_help = examples!("swarm resume", "swarm resume anna"))]
    Resume(ResumeArgs),
    /// Show, set or remove labels of the node on this machine, without a restart
    #[command(after_help = examples!("swarm label", "swarm label zone=a disk=nvme", "swarm label --remove disk"))]
    Label(LabelArgs),
    /// Install swarm on machines that you can reach with ssh, and make them nodes of this swarm
    ///
    /// Starts a node on this machine if none is running. Each host becomes fully trusted, and so does
    /// whoever administers it. Run the command again to repair or upgrade a host.
    #[command(after_help = examples!("swarm add desktop anna@pi", "swarm add lab1 lab2 -- --hours 19:00-07:00"))]
    Add(AddHostsArgs),
    /// Carry out one step of `swarm add` or `swarm remove --uninstall` on this machine
    #[command(hide = true)]
    Host(HostAgentArgs),
    /// Connect standard input and output to a node
    #[command(hide = true)]
    Bridge(BridgeArgs),
    /// Create an invitation and print the command that joins a new machine
    #[command(after_help = examples!("swarm invite", "swarm invite --uses 50 --for 1d", "swarm invite --volunteer -o id"))]
    Invite(InviteArgs),
    /// Remove a machine from the swarm, for example after theft
    #[command(after_help = examples!("swarm remove anna", "swarm remove anna --undo", "swarm remove anna --with-invited", "swarm remove pi --uninstall"))]
    Remove(RemoveNodeArgs),
    /// Close an open swarm: current members stay, new machines need an invitation
    #[command(after_help = examples!("swarm close"))]
    Close,
    /// Show the status of the node and its view of the swarm
    #[command(after_help = examples!("swarm status", "swarm status -o json"))]
    Status,
    /// List all known nodes
    #[command(after_help = examples!("swarm nodes", "swarm nodes -o id"))]
    Nodes,
    /// Open the node's dashboard in a browser
    #[command(after_help = examples!("swarm ui --print"))]
    Ui(UiArgs),
    /// Create, list and revoke access tokens for the HTTP API
    #[command(subcommand, after_help = examples!("swarm token new --name ci --for 30d"))]
    Token(TokenSubcommand),
    /// Manage the node as a systemd service that starts at boot
    #[command(subcommand, after_help = examples!("swarm service install"))]
    Service(ServiceSubcommand),
    /// Diagnose problems with this machine, its node and its connections; exits with 1 if any are
    /// found
    #[command(after_help = examples!("swarm doctor", "swarm doctor -o json"))]
    Doctor(StartNodeArgs),
    /// Validate job files without a running node
    #[command(after_help = examples!("swarm validate job.toml", "swarm validate job.toml --set size=64 -o json"))]
    Validate(ValidateArgs),
    /// Upload programs or an image for jobs that are submitted over the HTTP API
    ///
    /// Reads a JSON object from standard input, and prints {"environment": VALUE}, where VALUE is
    /// for the job file key `environment`. All fields are optional.
    ///
    /// `programs` lists names or paths of programs. `with`, `conda`, `image` and `ship` are as in a
    /// job file, and `variables` is an object of environment variables. Set `volunteers` to true if
    /// the job allows volunteers, so that fewer of your own files are shipped.
    ///
    /// `interpreter` is a Python to ship without its packages. `layers` lists further files, each as
    /// {"name": NAME, "files": {DESTINATION: SOURCE}}, and `mounts` the paths at which they appear.
    /// A layer of your own code also has a `source_root`, the directory that its files are from; those
    /// that may hold credentials, or match a `.swarmignore` or a pattern in `exclude`, are left out
    /// with a warning. `portable` has the `programs`,
    /// `layers`, `mounts` and `variables` for nodes that use their own programs instead.
    /// Set `repacks` to true if you pack again after a node's software has changed; system files are
    /// then packed only for the nodes that need them now.
    #[command(after_help = examples!(r#"echo '{"programs": ["sort"]}' | swarm pack"#))]
    Pack,
    /// Capture workspaces and apply their changes for an SDK, which sends requests as JSON lines
    #[command(hide = true)]
    WorkspaceHelper,
    /// Print the JSON Schema of job files or of a command's -o json output
    #[command(after_help = examples!("swarm schema job > job.schema.json", "swarm schema swarm.nodes/1"))]
    Schema(PrintJsonSchemaArgs),
    /// Generate a shell completion script
    #[command(after_help = examples!("swarm completions bash > swarm.bash", "swarm completions fish > swarm.fish"))]
    Completions(CompletionsArgs),
    /// Print the man page, or write one page per command to a directory
    #[command(after_help = examples!("swarm man > swarm.1", "swarm man pages"))]
    Man(ManPageArgs),
    /// Print the version
    #[command(after_help = examples!("swarm version"))]
    Version,
}

impl CliSubcommand {
    /// Whether the command's job comes from a job file.
    pub(super) const fn uses_job_file(&self) -> bool {
        matches!(
            self,
            Self::Submit(_) | Self::Plan(_) | Self::Validate(_) | Self::Retry(_)
        )
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }
}
