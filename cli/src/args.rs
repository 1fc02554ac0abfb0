//! The options of each subcommand, with their help texts. `parser` lists the subcommands.
#![expect(
    rustdoc::broken_intra_doc_links,
    reason = "brackets in help texts are not links"
)]

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use swarm_daemon::{AllowCommandsFlag, AllowedDirectory, TaskPriority, WorkingHours};
use swarm_environment::ShipPolicy;
use swarm_jobfile::text::to_nfc;
use swarm_parallel::ParallelArgs;
use swarm_protocol::{Hash, NodeName, SecretName};

use super::output::CliOutputFormat;
use super::secrets::SecretSource;
use super::value_parsers::{
    BootstrapPeer, HttpListenSetting, job_reference_parser, parse_blob_hash, parse_bootstrap_peer,
    parse_duration, parse_http_listen, parse_label, parse_label_filter, parse_listen_address,
    parse_memory, parse_node_label, parse_parameter, parse_percentage, parse_resource, parse_size,
    path_parser,
};
use crate::job_completion::complete_jobs;

/// The id of the global `--verbose`. Clap shares the values of global options by id, so it differs
/// from the ids of all other options.
const LOG_VERBOSITY_ID: &str = "log_verbosity";
// The sections of `swarm run --help` and `swarm module run --help`.
const FILES_HEADING: &str = "Files";
const INPUT_HEADING: &str = "Files and variables";
const SOFTWARE_HEADING: &str = "Software";
const PLACEMENT_HEADING: &str = "Resources and placement";
const JOB_HEADING: &str = "Job";

// The sections of `swarm start --help`.
const MEMBERSHIP_HEADING: &str = "Joining a swarm";
const CAPACITY_HEADING: &str = "Capacity";
const SHARING_HEADING: &str = "Sharing the machine";
const PERMISSIONS_HEADING: &str = "What tasks may use";
const STORAGE_HEADING: &str = "Storage";
const BANDWIDTH_HEADING: &str = "Bandwidth";
const MONITORING_HEADING: &str = "Dashboard and log";

/// Builds the "Examples" section of a command's help. A test executes every example.
macro_rules! examples {
    ($($line:literal),+ $(,)?) => { concat!("Examples:", $("\n  ", $line),+) };
}
pub(super) use examples;

/// Options shared by all subcommands.
#[derive(Clone, Debug, Default, Args)]
pub(super) struct GlobalArgs {
    /// Data directory of the node to connect to, or ssh://HOST
    #[arg(long, global = true, env = "SWARM_NODE", value_name = "DIR", hide_env_values = true, value_parser = path_parser())]
    pub(super) node: Option<PathBuf>,
    /// Configuration file [default: swarm/config.toml in your configuration directory]
    #[arg(long, global = true, env = "SWARM_CONFIG", value_name = "FILE", hide_env_values = true, value_parser = path_parser())]
    pub(super) config: Option<PathBuf>,
    /// Output format
    #[arg(
        short,
        long,
        global = true,
        env = "SWARM_OUTPUT",
        hide_env = true,
        value_enum,
        default_value_t,
        value_name = "FORMAT"
    )]
    pub(super) output: CliOutputFormat,
    /// Log verbosely to standard error (-vv for debug logs)
    #[arg(id = LOG_VERBOSITY_ID, short = 'v', long = "verbose", global = true, action = clap::ArgAction::Count)]
    pub(super) verbose: u8,
}

#[derive(Clone, Debug, Args)]
pub(super) struct PlanArgs {
    /// The job file, or `-` for standard input
    pub(super) file: PathBuf,
    /// Set a job parameter, such as size=8192 (repeatable)
    #[arg(long, value_name = "K=V", value_parser = parse_parameter)]
    pub(super) set: Vec<(String, String)>,
    /// Show which results would be taken from recent jobs, and why the other tasks would run.
    /// Like a submission, this creates the job's environments, and uploads its small inputs
    #[arg(long, conflicts_with = "offline")]
    pub(super) reuse: bool,
    /// Do not contact a node; omits task placement
    #[arg(long)]
    pub(super) offline: bool,
}

#[derive(Clone, Debug, Args)]
pub(super) struct LsArgs {
    /// List all jobs
    #[arg(long, conflicts_with = "limit")]
    pub(super) all: bool,
    /// Filter by job state (repeatable)
    #[arg(long, value_name = "STATE", value_parser = ["running", "stopping", "done", "failed", "cancelled"])]
    pub(super) state: Vec<String>,
    /// Filter by label, such as team=art; a key alone matches any value (repeatable)
    #[arg(long = "label", value_name = "K[=V]", value_parser = parse_label_filter)]
    pub(super) labels: Vec<String>,
    /// List at most N jobs
    #[arg(long, value_name = "N", default_value = "50")]
    pub(super) limit: usize,
}

#[derive(Clone, Debug, Subcommand)]
pub(super) enum ServiceSubcommand {
    /// Install and start a user service; with sudo, a system service that runs as user `swarm` and
    /// is available to the group `swarm`
    #[command(after_help = examples!("swarm service install", "sudo swarm service install --name anna --label zone=a"))]
    Install {
        /// Print the systemd unit instead of installing it
        #[arg(long)]
        print: bool,
        /// Flags to pass to `swarm start`
        #[arg(
            value_name = "FLAG",
            trailing_var_arg = true,
            allow_hyphen_values = true
        )]
        start: Vec<String>,
    },
    /// Show the status of the service
    #[command(after_help = examples!("swarm service status"))]
    Status,
    /// Stop the node and uninstall the service, keeping the node's data
    #[command(after_help = examples!("swarm service remove"))]
    Remove,
}

#[derive(Clone, Debug, Args)]
pub(super) struct EventsArgs {
    /// Show only events after this sequence number
    #[arg(long, value_name = "SEQ")]
    pub(super) since: Option<u64>,
    /// Show only events of this job
    #[arg(long, value_name = "JOB", value_parser = job_reference_parser(), add = complete_jobs())]
    pub(super) job: Option<String>,
    /// Keep printing new events until Ctrl-C
    #[arg(long)]
    pub(super) follow: bool,
}

#[derive(Clone, Debug, Args)]
pub(super) struct VerifyArgs {
    /// The job: its id, a prefix of it, or `@last`
    #[arg(value_name = "JOB")]
    pub(super) id: String,
    /// The share of each volunteer's tasks to run again: at least 1 and at most 1000 of each stage
    #[arg(long, value_name = "PERCENT", default_value = "5%", value_parser = parse_percentage)]
    pub(super) sample: f64,
}

#[derive(Clone, Debug, Args)]
pub(super) struct PauseArgs {
    /// Node name, or an id prefix of at least six digits [default: the connected node]
    #[arg(value_name = "NODE")]
    pub(super) target: Option<String>,
    /// Resume by itself after this time [default: only with `swarm resume`]
    #[arg(long = "for", value_name = "TIME", value_parser = parse_duration)]
    pub(super) duration: Option<Duration>,
}

#[derive(Clone, Debug, Args)]
pub(super) struct ResumeArgs {
    /// Node name, or an id prefix of at least six digits [default: the connected node]
    #[arg(value_name = "NODE")]
    pub(super) target: Option<String>,
}

#[derive(Clone, Debug, Args)]
pub(super) struct LabelArgs {
    /// Labels to set, such as zone=a
    #[arg(value_name = "K=V", value_parser = parse_node_label)]
    pub(super) set: Vec<(String, String)>,
    /// Remove the label with this key (repeatable)
    #[arg(long, value_name = "K")]
    pub(super) remove: Vec<String>,
}

/// The values of `--task-priority`.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(super) enum TaskPriorityFlag {
    Low,
    Normal,
}

impl From<TaskPriorityFlag> for TaskPriority {
    fn from(flag: TaskPriorityFlag) -> Self {
        match flag {
            TaskPriorityFlag::Low => Self::Low,
            TaskPriorityFlag::Normal => Self::Normal,
        }
    }
}

#[derive(Clone, Debug, Args)]
pub(super) struct DrainArgs {
    /// Node name, or an id prefix of at least six digits [default: the connected node]
    #[arg(value_name = "NODE")]
    pub(super) target: Option<String>,
    /// Time to let running tasks finish before they are rescheduled, such as 30s [default: the
    /// node's setting]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub(super) drain_timeout: Option<Duration>,
}

#[derive(Clone, Debug, Args)]
pub(super) struct StopNodeArgs {
    /// Time to let running tasks finish before they are rescheduled, such as 30s [default: the
    /// node's setting]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub(super) drain_timeout: Option<Duration>,
}

#[derive(Clone, Debug, Args)]
pub(super) struct InviteArgs {
    /// Number of machines that may use the invitation
    #[arg(long, value_name = "N", default_value = "1", value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) uses: u32,
    /// Time until the invitation expires, such as 1d
    #[arg(long = "for", value_name = "TIME", default_value = "1h", value_parser = parse_duration)]
    pub(super) ttl: Duration,
    /// Invite volunteers, which run tasks of jobs that opt in but cannot submit or list jobs
    #[arg(long)]
    pub(super) volunteer: bool,
    /// Invite temporary nodes, such as those of a cluster allocation, which run any task but store
    /// nothing; they can return after an absence until the invitation expires
    #[arg(long, conflicts_with = "volunteer")]
    pub(super) temporary: bool,
    /// Revoke all outstanding invitations instead; machines that already joined stay
    #[arg(long, conflicts_with_all = ["uses", "ttl", "volunteer", "temporary"])]
    pub(super) revoke: bool,
}

#[derive(Clone, Debug, Args)]
pub(super) struct RemoveNodeArgs {
    /// Node name, or an id prefix of at least six digits
    #[arg(value_name = "NODE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(super) target: String,
    /// Also remove the machines that this machine invited, recursively
    #[arg(long)]
    pub(super) with_invited: bool,
    /// Readmit a removed machine
    #[arg(long, conflicts_with = "with_invited")]
    pub(super) undo: bool,
    /// Take NODE for an ssh destination, drain its node, and delete what `swarm add` has installed
    #[arg(long, conflicts_with = "undo")]
    pub(super) uninstall: bool,
}

#[derive(Clone, Debug, Args)]
pub(super) struct AddHostsArgs {
    /// Destinations for ssh, such as pi, anna@192.0.2.7 or ssh://nas:2222
    #[arg(value_name = "HOST", required = true)]
    pub(super) hosts: Vec<swarm_api::ssh::SshDestination>,
    /// Run only modules and the commands of `swarm run --in-place` there, without a sandbox: every
    /// machine of the swarm can then do anything that your account there can
    #[arg(long, conflicts_with = "sudo")]
    pub(super) no_sandbox: bool,
    /// Use sudo there to install the AppArmor profile that the sandbox needs on Ubuntu
    #[arg(long)]
    pub(super) sudo: bool,
    /// The swarm executable for hosts of its architecture (repeatable) [default: this one, or
    /// swarm-ARCH beside it]
    #[arg(long = "binary", value_name = "FILE", value_parser = path_parser())]
    pub(super) binaries: Vec<PathBuf>,
    /// Flags for `swarm start` on the hosts [default: those given before]
    #[arg(value_name = "FLAG", last = true)]
    pub(super) start: Vec<String>,
}

#[derive(Clone, Debug, Args)]
pub(super) struct HostAgentArgs {
    /// As root, install a copy of this program with its AppArmor profile
    #[arg(long)]
    pub(super) apparmor: bool,
}

#[derive(Clone, Debug, Args)]
pub(super) struct BridgeArgs {
    pub(super) kind: BridgeKind,
}

/// What `swarm bridge` connects to.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(super) enum BridgeKind {
    /// The API socket, with many connections at once
    Api,
    /// The port for other nodes
    Peer,
    /// Nothing: keep the proxy of `--node ssh://HOST` running for an SDK
    Proxy,
}

#[derive(Clone, Debug, Args)]
pub(super) struct ExplainArgs {
    /// The job, stage or task, such as poster-3fa9c1d20b4e/tile[3]
    #[arg(value_name = "JOB[/TASK]", value_parser = job_reference_parser(), add = complete_jobs())]
    pub(super) target: String,
}

#[derive(Clone, Debug, Args)]
pub(super) struct RetryJobArgs {
    /// The job, or a stage to rerun in full; other stages then rerun as with --failed
    #[arg(value_name = "JOB[/TASK]", value_parser = job_reference_parser(), add = complete_jobs())]
    pub(super) id: String,
    /// Use this job file instead of the submitted one; its input files are read again
    pub(super) file: Option<PathBuf>,
    /// Rerun only tasks that did not succeed or whose item differs in FILE, and their dependents;
    /// reuse all other results
    #[arg(long)]
    pub(super) failed: bool,
    /// Like --failed, but also rerun tasks whose results no reachable node has
    #[arg(long, conflicts_with = "produced_by")]
    pub(super) missing: bool,
    /// Like --failed, but also rerun tasks whose results this node produced;
    /// NODE is its name or id
    #[arg(long, value_name = "NODE")]
    pub(super) produced_by: Option<String>,
    /// Wait for the job to finish; exits with 3 if it fails
    #[arg(long)]
    pub(super) wait: bool,
    /// Set a parameter of FILE, such as size=8192 (repeatable)
    #[arg(long, value_name = "K=V", value_parser = parse_parameter, requires = "file")]
    pub(super) set: Vec<(String, String)>,
}

#[derive(Clone, Debug, Args)]
pub(super) struct CompletionsArgs {
    /// The shell to generate completions for
    #[arg(value_enum)]
    pub(super) shell: clap_complete::Shell,
}

#[derive(Clone, Debug, Args)]
pub(super) struct ManPageArgs {
    /// Directory to write the man pages to
    pub(super) dir: Option<PathBuf>,
}

#[derive(Clone, Debug, Args)]
pub(super) struct StartNodeArgs {
    /// Join with an invitation from `swarm invite`, or with the address of a node in an open swarm
    /// (repeatable)
    #[arg(long, value_name = "[CODE@]ADDRESS", env = "SWARM_BOOTSTRAP", value_delimiter = ',', value_parser = parse_bootstrap_peer,
        hide_env_values = true, help_heading = MEMBERSHIP_HEADING)]
    pub(super) bootstrap: Vec<BootstrapPeer>,
    /// Address to listen on, such as 0.0.0.0:7919 (repeatable) [default: port 7919 or the next free
    /// one, reused after a restart]
    #[arg(long, value_name = "ADDRESS", env = "SWARM_LISTEN", value_delimiter = ',', value_parser = parse_listen_address, help_heading = MEMBERSHIP_HEADING)]
    pub(super) listen: Vec<String>,
    /// Leave the current swarm and join the invitation's swarm; the old data is moved to DIR/left
    #[arg(long, help_heading = MEMBERSHIP_HEADING)]
    pub(super) leave: bool,
    /// Run an open swarm, which any node that connects can join with full access; required on each
    /// machine's first start
    #[arg(long, env = "SWARM_OPEN", value_parser = clap::builder::BoolishValueParser::new(), help_heading = MEMBERSHIP_HEADING)]
    pub(super) open: bool,
    /// Discover other nodes on the local network (mDNS)
    #[arg(long, env = "SWARM_LAN", value_parser = clap::builder::BoolishValueParser::new(), help_heading = MEMBERSHIP_HEADING)]
    pub(super) lan: bool,
    /// Name of the node: letters, digits, `-`, `_` and `.` [default: the hostname]
    #[arg(long, env = "SWARM_NAME", help_heading = MEMBERSHIP_HEADING)]
    pub(super) name: Option<NodeName>,
    /// Name of the swarm; different swarms are isolated and need separate data directories
    /// [default: default]
    #[arg(long, value_name = "NAME", env = "SWARM_SWARM", help_heading = MEMBERSHIP_HEADING)]
    pub(super) swarm: Option<String>,
    /// Set a node label for placement constraints, such as zone=a (repeatable)
    #[arg(long = "label", value_name = "K=V", env = "SWARM_LABEL", value_delimiter = ',', value_parser = parse_node_label, help_heading = MEMBERSHIP_HEADING)]
    pub(super) labels: Vec<(String, String)>,

    /// Number of tasks to run concurrently; 0 to only submit jobs and store replicas [default: the
    /// number of CPUs]
    #[arg(long, value_name = "N", env = "SWARM_SLOTS", value_parser = clap::value_parser!(u32).range(0..=4096), help_heading = CAPACITY_HEADING)]
    pub(super) slots: Option<u32>,
    /// Total memory limit for tasks, such as 4GiB [default: half of the machine's memory]
    #[arg(long, value_name = "SIZE", env = "SWARM_MEMORY", value_parser = parse_memory, help_heading = CAPACITY_HEADING)]
    pub(super) memory: Option<u64>,
    /// Declare a countable resource that tasks can reserve, such as licence=2 (repeatable)
    /// [default: gpu=N, as detected]
    #[arg(long = "resource", value_name = "NAME=N", env = "SWARM_RESOURCE", value_delimiter = ',', value_parser = parse_resource, help_heading = CAPACITY_HEADING)]
    pub(super) resources: Vec<(String, u32)>,
    /// Time to let running tasks finish on shutdown before they are rescheduled [default: 30s]
    #[arg(long, value_name = "TIME", env = "SWARM_DRAIN_TIMEOUT", value_parser = parse_duration, help_heading = CAPACITY_HEADING)]
    pub(super) drain_timeout: Option<Duration>,

    /// CPU and I/O priority of tasks; `low` gives them only what other programs leave [default: low]
    #[arg(long, value_name = "PRIORITY", env = "SWARM_TASK_PRIORITY", help_heading = SHARING_HEADING)]
    pub(super) task_priority: Option<TaskPriorityFlag>,
    /// Run tasks only at these local times, such as 19:00-07:00; separate several periods with commas
    #[arg(long, value_name = "FROM-TO", env = "SWARM_HOURS", help_heading = SHARING_HEADING)]
    pub(super) hours: Option<WorkingHours>,
    /// Run tasks only while this shell command succeeds; it runs every 5s, for at most 10s
    #[arg(long, value_name = "COMMAND", env = "SWARM_ONLY_WHEN", help_heading = SHARING_HEADING)]
    pub(super) only_when: Option<String>,
    /// Run the jobs of other machines on battery too [default: only jobs submitted on this one]
    #[arg(long, env = "SWARM_ON_BATTERY", value_parser = clap::builder::BoolishValueParser::new(), help_heading = SHARING_HEADING)]
    pub(super) on_battery: bool,
    /// Run this shell command when a job submitted on this node ends, with $SWARM_JOB,
    /// $SWARM_JOB_NAME and $SWARM_JOB_STATE
    #[arg(long, value_name = "COMMAND", env = "SWARM_NOTIFY", help_heading = SHARING_HEADING)]
    pub(super) notify: Option<String>,

    /// Allow tasks to run sandboxed native commands, or forbid it with `none` [default: on for a
    /// trusted node of a closed swarm, off for a volunteer and in an open swarm]
    #[arg(long, value_name = "any|none", env = "SWARM_ALLOW_COMMANDS", num_args = 0..=1,
        default_missing_value = "any", help_heading = PERMISSIONS_HEADING)]
    pub(super) allow_commands: Option<AllowCommandsFlag>,
    /// Run only modules and the commands of `swarm run --in-place`, without a sandbox: every machine
    /// of the swarm can then do anything that your account can
    #[arg(long, env = "SWARM_NO_SANDBOX", value_parser = clap::builder::BoolishValueParser::new(), conflicts_with = "allow_commands", help_heading = PERMISSIONS_HEADING)]
    pub(super) no_sandbox: bool,
    /// Allow native commands to use the network if their task requests it
    #[arg(long, env = "SWARM_ALLOW_NETWORK", value_parser = clap::builder::BoolishValueParser::new(), help_heading = PERMISSIONS_HEADING)]
    pub(super) allow_network: bool,
    /// Allow native commands to read a directory if their task requests it, such as /mnt/nas;
    /// /mnt/nas:rw also allows writing (repeatable)
    #[arg(
        long = "allow-folder",
        value_name = "PATH[:rw]",
        env = "SWARM_ALLOW_FOLDER",
        value_delimiter = ',',
        help_heading = PERMISSIONS_HEADING
    )]
    pub(super) folders: Vec<AllowedDirectory>,
    /// Provide a secret to native commands whose task requests it: NAME reads that environment
    /// variable, NAME=@FILE reads a file (repeatable); any machine in your swarm can read the
    /// secret through a task
    #[arg(
        long = "secret",
        value_name = "NAME[=@FILE]",
        env = "SWARM_SECRET",
        value_delimiter = ',',
        hide_env_values = true,
        help_heading = PERMISSIONS_HEADING
    )]
    pub(super) secrets: Vec<SecretSource>,

    /// Data directory of the node [default: the value of --node]
    #[arg(long, value_name = "DIR", env = "SWARM_DATA", value_parser = path_parser(), help_heading = STORAGE_HEADING)]
    pub(super) data: Option<PathBuf>,
    /// Disk quota for blobs and unpacked archives, such as 100GiB; at 90%, caches and finished
    /// jobs make room for new data [default: half of the free space]
    #[arg(long, value_name = "SIZE", env = "SWARM_DISK", value_parser = parse_size, help_heading = STORAGE_HEADING)]
    pub(super) disk: Option<u64>,
    /// Disk space reserved for the node's database, such as 1GiB; blobs, outputs and compiled
    /// modules cannot use it [default: 64MiB, or 1/16 of a small disk]
    #[arg(long, value_name = "SIZE", env = "SWARM_DISK_RESERVE", value_parser = parse_size, help_heading = STORAGE_HEADING)]
    pub(super) disk_reserve: Option<u64>,
    /// Time to keep uploads that no pin, job or published module references, such as 30m
    /// [default: 1h]
    #[arg(long, value_name = "TIME", env = "SWARM_GC_GRACE", value_parser = parse_duration, help_heading = STORAGE_HEADING)]
    pub(super) gc_grace: Option<Duration>,
    /// Time that a node may be offline before the data that it holds is copied to other nodes
    /// [default: 10m]
    #[arg(long, value_name = "TIME", env = "SWARM_REPAIR_DELAY", value_parser = parse_duration, help_heading = STORAGE_HEADING)]
    pub(super) repair_delay: Option<Duration>,
    /// Interval for verifying all stored blobs and refetching corrupt ones [default: 24h]
    #[arg(long, value_name = "TIME", env = "SWARM_SCRUB_EVERY", value_parser = parse_duration, help_heading = STORAGE_HEADING)]
    pub(super) scrub_every: Option<Duration>,
    /// Size of the compiled module cache; the least recently used are evicted first [default: 1GiB]
    #[arg(long, value_name = "SIZE", env = "SWARM_CODE_CACHE", value_parser = parse_size, help_heading = STORAGE_HEADING)]
    pub(super) code_cache: Option<u64>,
    /// Size of the unpacked programs and images that are kept for later jobs [default: 20GiB]
    #[arg(long, value_name = "SIZE", env = "SWARM_LAYER_CACHE", value_parser = parse_size, help_heading = STORAGE_HEADING)]
    pub(super) layer_cache: Option<u64>,

    /// Total blob upload limit in bytes per second, such as 50MB [default: no limit]
    #[arg(long, value_name = "SIZE", env = "SWARM_UPLOAD_RATE", value_parser = parse_size, help_heading = BANDWIDTH_HEADING)]
    pub(super) upload_rate: Option<u64>,
    /// Blob upload limit per peer in bytes per second [default: no limit]
    #[arg(long, value_name = "SIZE", env = "SWARM_UPLOAD_RATE_PER_PEER", value_parser = parse_size, help_heading = BANDWIDTH_HEADING)]
    pub(super) upload_rate_per_peer: Option<u64>,
    /// Total blob download limit in bytes per second, such as 50MB [default: no limit]
    #[arg(long, value_name = "SIZE", env = "SWARM_DOWNLOAD_RATE", value_parser = parse_size, help_heading = BANDWIDTH_HEADING)]
    pub(super) download_rate: Option<u64>,
    /// Blob download limit per peer in bytes per second [default: no limit]
    #[arg(long, value_name = "SIZE", env = "SWARM_DOWNLOAD_RATE_PER_PEER", value_parser = parse_size, help_heading = BANDWIDTH_HEADING)]
    pub(super) download_rate_per_peer: Option<u64>,

    /// Address of the HTTP API and dashboard, or `off` [default: localhost, port 7920 or the next
    /// free one]
    #[arg(long, value_name = "ADDRESS", env = "SWARM_HTTP", value_parser = parse_http_listen, help_heading = MONITORING_HEADING)]
    pub(super) http: Option<HttpListenSetting>,
    /// Accept an additional host name in HTTP requests, such as that of a proxy (repeatable)
    #[arg(
        long,
        value_name = "NAME",
        env = "SWARM_HTTP_HOST",
        value_delimiter = ',',
        help_heading = MONITORING_HEADING
    )]
    pub(super) http_host: Vec<String>,
    /// Format of the log on standard error; `json` writes one object per line [default: text]
    #[arg(long, value_name = "FORMAT", env = "SWARM_LOG_FORMAT", help_heading = MONITORING_HEADING)]
    pub(super) log_format: Option<LogFormat>,

    /// Accept connections through any permanent node, as the nodes of `swarm add` do
    #[arg(long, hide = true)]
    pub(super) use_any_relay: bool,

    /// A stand-in for /sys/class/power_supply, for tests
    #[arg(long, value_name = "DIR", hide = true)]
    pub(super) power_supply_dir: Option<PathBuf>,

    /// Advertise this speed, where 1 is a desktop core, instead of measuring it; for tests
    #[arg(long, value_name = "FACTOR", env = "SWARM_SPEED", hide = true)]
    pub(super) speed: Option<swarm_protocol::NodeSpeed>,
}

#[derive(Clone, Debug, Args)]
pub(super) struct UiArgs {
    /// Print the URL instead of opening it; the URL grants access to the node for a week
    #[arg(long)]
    pub(super) print: bool,
}

/// Subcommands of `swarm token`.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum TokenSubcommand {
    /// Create a token; it is shown only once
    #[command(after_help = examples!("swarm token new --name ci --for 30d", "swarm token new --read"))]
    New {
        /// Make the token read-only (GET requests only)
        #[arg(long)]
        read: bool,
        /// Time until the token expires, such as 30d [default: never]
        #[arg(long = "for", value_name = "TIME", value_parser = parse_duration)]
        time: Option<Duration>,
        /// A descriptive name for the token
        #[arg(long, default_value = "", hide_default_value = true)]
        name: String,
    },
    /// List valid tokens
    #[command(after_help = examples!("swarm token ls"))]
    Ls,
    /// Revoke tokens with immediate effect
    #[command(after_help = examples!("swarm token revoke $(swarm token ls -o id)"))]
    Revoke {
        /// Token ids, as shown by `swarm token ls`
        #[arg(required = true, value_name = "ID")]
        ids: Vec<String>,
    },
}

#[derive(Clone, Debug, Args)]
pub(super) struct SubmitArgs {
    /// The job file, or `-` for standard input
    pub(super) file: PathBuf,
    /// Wait for the job to finish; exits with 3 if it fails
    #[arg(long)]
    pub(super) wait: bool,
    /// Wait for the job and stream the output of its tasks
    #[arg(long)]
    pub(super) follow: bool,
    /// Run the job in this process, without a node, and print its output
    #[arg(long)]
    pub(super) local: bool,
    /// Wait for the job and download its outputs to this directory
    #[arg(long, value_name = "DIR")]
    pub(super) get: Option<PathBuf>,
    /// Allow --get to overwrite existing files
    #[arg(long, requires = "get")]
    pub(super) force: bool,
    /// Override the job's name
    #[arg(long)]
    pub(super) name: Option<String>,
    /// Set a job parameter, such as size=8192 (repeatable)
    #[arg(long, value_name = "K=V", value_parser = parse_parameter)]
    pub(super) set: Vec<(String, String)>,
    /// Add a label to the job, such as team=art (repeatable)
    #[arg(long = "label", value_name = "K=V", value_parser = parse_label)]
    pub(super) labels: Vec<(String, String)>,
    /// Override the job's priority (-100 to 100)
    #[arg(long, value_name = "N", allow_hyphen_values = true, value_parser = clap::value_parser!(i8).range(-100..=100))]
    pub(super) priority: Option<i8>,
    /// Take the results of unchanged tasks from recent jobs of the same name
    #[arg(long, conflicts_with = "local")]
    pub(super) reuse: bool,
}

#[derive(Clone, Debug, Args)]
#[command(mut_args = yield_verbose_flag)]
pub(super) struct RunArgs {
    /// The command for bash, run once for each item after `:::` or each line of standard input:
    /// `{}` is the item, `{.}` the item without its extension, `{/}` its basename, `{2}` the item
    /// after a second `:::`, and `{#}` the command's number. Without a command, each item is one
    #[arg(value_name = "COMMAND", trailing_var_arg = true)]
    pub(super) words: Vec<OsString>,
    /// Run the command once, without items
    #[arg(long)]
    pub(super) once: bool,
    /// Run the command once on each machine; each machine's files go into a directory of its name;
    /// add `--ship never` to run each machine's own programs
    #[arg(long, conflicts_with = "local")]
    pub(super) on_all: bool,
    /// Print the job's id and return once it is replicated; `swarm attach` gets the results
    #[arg(long, conflicts_with = "local")]
    pub(super) detach: bool,
    /// How long `--detach` watches the first tasks for files that they miss; `0s` skips that
    #[arg(long, env = "SWARM_CHECK_FOR", value_name = "DURATION", default_value = "30s", hide_env_values = true, value_parser = parse_duration)]
    pub(super) check_for: Duration,
    /// Run the job in this process, without a node [default if no node is running]
    #[arg(long)]
    pub(super) local: bool,
    /// Run the commands directly in this directory, on the nodes that share it, with their programs;
    /// no files are sent, and nothing can be undone
    #[arg(long, conflicts_with_all = ["on_all", "checkpoint", "includes", "exclude", "without", "no_trace", "no_trash", "fetch", "with", "conda", "image", "ship", "reuse"])]
    pub(super) in_place: bool,
    /// Save a command's files and output when this file or directory changes, so that any node can
    /// restart it from there
    #[arg(long, value_name = "PATH", help_heading = JOB_HEADING)]
    pub(super) checkpoint: Option<String>,
    /// Minimum time between two checkpoints [default: 10m]
    #[arg(long, value_name = "TIME", requires = "checkpoint", help_heading = JOB_HEADING)]
    pub(super) checkpoint_every: Option<String>,
    /// Size limit of one checkpoint [default: 4GiB]
    #[arg(long, value_name = "SIZE", requires = "checkpoint", help_heading = JOB_HEADING)]
    pub(super) checkpoint_max_size: Option<String>,

    /// Also send this file or directory (repeatable)
    #[arg(long = "include", value_name = "PATH", allow_hyphen_values = true, help_heading = INPUT_HEADING)]
    pub(super) includes: Vec<PathBuf>,
    /// Do not send files that match this pattern, such as '*.tmp', unless the command names them
    /// (repeatable)
    #[arg(long, value_name = "GLOB", help_heading = INPUT_HEADING)]
    pub(super) exclude: Vec<String>,
    /// Let tasks find nothing at this path, instead of asking whether to send it (repeatable)
    #[arg(long, value_name = "PATH", allow_hyphen_values = true, help_heading = INPUT_HEADING)]
    pub(super) without: Vec<PathBuf>,
    /// Do not record which paths tasks use, so that debuggers work; a task may then miss one of your
    /// files unnoticed
    #[arg(long, conflicts_with = "reuse", help_heading = INPUT_HEADING)]
    pub(super) no_trace: bool,
    /// Delete the files that tasks remove or replace, instead of keeping them for `swarm undo`
    #[arg(long, help_heading = INPUT_HEADING)]
    pub(super) no_trash: bool,
    /// Download items that are https://, http:// or s3:// URLs, and pass them as files such as
    /// s3/BUCKET/KEY; S3 keys may have wildcards [default: only s3://, and only without --network]
    #[arg(long, help_heading = INPUT_HEADING)]
    pub(super) fetch: bool,
    /// Pass items that are s3:// URLs as text, without downloading them
    #[arg(long, conflicts_with = "fetch", help_heading = INPUT_HEADING)]
    pub(super) no_fetch: bool,
    /// Use this file as every task's standard input, or `-` to forward this command's [default: empty]
    #[arg(long, value_name = "FILE", allow_hyphen_values = true, help_heading = INPUT_HEADING)]
    pub(super) stdin: Option<PathBuf>,
    /// Set a variable, or send one that is withheld by default, such as a token (repeatable)
    #[arg(long, value_name = "NAME[=VALUE]", help_heading = INPUT_HEADING)]
    pub(super) env: Vec<String>,
    /// Pass a node secret to the command as an environment variable, such as HF_TOKEN; without a
    /// node, it is read from this shell's environment (repeatable)
    #[arg(long = "secret", value_name = "NAME", help_heading = INPUT_HEADING)]
    pub(super) secrets: Vec<SecretName>,

    /// Also ship this program, file or directory, such as a program that the command starts
    /// (repeatable)
    #[arg(long, value_name = "NAME|PATH", value_parser = clap::builder::NonEmptyStringValueParser::new(), help_heading = SOFTWARE_HEADING)]
    pub(super) with: Vec<String>,
    /// Run in this conda environment: a file such as environment.yml, or an existing prefix
    #[arg(long, value_name = "PATH", value_parser = path_parser(), help_heading = SOFTWARE_HEADING)]
    pub(super) conda: Option<PathBuf>,
    /// Run in this container image: docker://NAME:TAG, a `docker save` file, an OCI layout or a root
    /// file system archive
    #[arg(long, value_name = "IMAGE", conflicts_with_all = ["with", "conda"], value_parser = clap::builder::NonEmptyStringValueParser::new(), help_heading = SOFTWARE_HEADING)]
    pub(super) image: Option<String>,
    /// When to ship system programs: `auto` if a node has other software, `always` also if they are
    /// very large, or `never` [default: auto]
    #[arg(long, value_name = "WHEN", help_heading = SOFTWARE_HEADING)]
    pub(super) ship: Option<ShipPolicy>,

    /// Number of GPUs that each task reserves
    #[arg(long, value_name = "N", help_heading = PLACEMENT_HEADING)]
    pub(super) gpus: Option<u32>,
    /// Allow the command to use the network, on nodes started with --allow-network
    #[arg(long, help_heading = PLACEMENT_HEADING)]
    pub(super) network: bool,
    /// Do not fail a command that tries to use the network and carries on without it
    #[arg(long, conflicts_with = "network", help_heading = PLACEMENT_HEADING)]
    pub(super) offline: bool,

    #[command(flatten)]
    pub(super) job: JobSettingsArgs,
    #[command(flatten)]
    pub(super) parallel: ParallelArgs,
    /// The environment as the shell passed it, before the configuration file was applied to it.
    #[arg(skip)]
    pub(super) inherited_variables: Vec<(OsString, OsString)>,
}

// The options that `swarm run` and `swarm module run` share.
#[derive(Clone, Debug, Args)]
pub(super) struct JobSettingsArgs {
    /// Memory limit per task, such as 256MiB
    #[arg(long, value_name = "SIZE", help_heading = PLACEMENT_HEADING)]
    pub(super) memory: Option<String>,
    /// Number of slots that each task reserves [default: 1]
    #[arg(long, value_name = "N", help_heading = PLACEMENT_HEADING)]
    pub(super) cpus: Option<u32>,
    /// Use only nodes that satisfy this condition, such as 'label.zone = a' (repeatable)
    #[arg(long = "where", value_name = "CONDITION", help_heading = PLACEMENT_HEADING)]
    pub(super) conditions: Vec<String>,

    /// The job's name [default: the name of the program]
    #[arg(long, help_heading = JOB_HEADING)]
    pub(super) name: Option<String>,
    /// The job's priority (-100 to 100) [default: 0]
    #[arg(long, value_name = "N", allow_negative_numbers = true, help_heading = JOB_HEADING)]
    pub(super) priority: Option<i32>,
    /// Time to keep the job in the swarm, such as 7d, even if disk space is short [default: 30d, or
    /// 1d once the results are delivered]
    #[arg(long, value_name = "TIME", help_heading = JOB_HEADING)]
    pub(super) keep: Option<String>,
    /// Take the results of unchanged tasks from recent runs with --reuse
    #[arg(long, conflicts_with = "local", help_heading = JOB_HEADING)]
    pub(super) reuse: bool,
}

#[derive(Clone, Debug, Args)]
pub(super) struct ModuleRunArgs {
    /// A .wasm file, blake3:HEX, or a published name such as sh.example.loudify@1
    #[arg(value_name = "FILE|NAME")]
    pub(super) module: String,
    /// The module's arguments, and then perhaps `::: ITEM...` as for `swarm run`; write `--` before
    /// them if one starts with a hyphen
    #[arg(value_name = "ARG")]
    pub(super) arguments: Vec<String>,
    /// Run one task per number in this range, such as 0..100; `{{ item }}` is the number
    #[arg(long, value_name = "A..B")]
    pub(super) range: Option<String>,
    /// Run one task per non-blank line of this file (`-` for standard input); `{{ item }}` is the
    /// line
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with = "range",
        allow_hyphen_values = true
    )]
    pub(super) each_line: Option<PathBuf>,
    /// Run the job in this process, without a node [default if no node is running]
    #[arg(long)]
    pub(super) local: bool,

    /// Provide a file or directory as /in/DST; DST defaults to its name (repeatable)
    #[arg(long = "include", value_name = "SRC[:DST]", allow_hyphen_values = true, help_heading = FILES_HEADING)]
    pub(super) includes: Vec<String>,
    /// Leave out the files of included directories that match this pattern (repeatable)
    #[arg(long, value_name = "GLOB", requires = "includes", help_heading = FILES_HEADING)]
    pub(super) exclude: Vec<String>,
    /// Use this file as every task's standard input [default: piped input]
    #[arg(long, value_name = "FILE", allow_hyphen_values = true, help_heading = FILES_HEADING)]
    pub(super) stdin: Option<PathBuf>,
    /// Declare a file that tasks write under /out (repeatable)
    #[arg(long = "out", value_name = "PATH", allow_hyphen_values = true, help_heading = FILES_HEADING)]
    pub(super) outputs: Vec<String>,
    /// Download the declared files to this directory [default: ./NAME-xxxxxxxxxxxx]
    #[arg(long, value_name = "DIR", requires = "outputs", help_heading = FILES_HEADING)]
    pub(super) get: Option<PathBuf>,
    /// Allow --get to overwrite existing files
    #[arg(long, requires = "get", help_heading = FILES_HEADING)]
    pub(super) force: bool,

    /// Maximum number of tasks that run concurrently
    #[arg(short, long, value_name = "N", help_heading = PLACEMENT_HEADING)]
    pub(super) jobs: Option<u32>,
    /// Time limit per task, such as 30s
    #[arg(long, value_name = "TIME", help_heading = PLACEMENT_HEADING)]
    pub(super) timeout: Option<String>,
    /// Allow volunteers to run tasks; they can read the inputs and falsify results
    #[arg(long, conflicts_with = "local", help_heading = PLACEMENT_HEADING)]
    pub(super) volunteers: bool,
    #[command(flatten)]
    pub(super) job: JobSettingsArgs,
}

/// Renames the global `-v` and `--verbose` inside `swarm run`, where they have GNU parallel's
/// meaning. Before `run`, they keep their names.
fn yield_verbose_flag(arg: clap::Arg) -> clap::Arg {
    if arg.get_id() == LOG_VERBOSITY_ID {
        arg.short(None).long("verbose-log").hide(true)
    } else {
        arg
    }
}

#[derive(Clone, Debug, Args)]
pub(super) struct ShowArgs {
    /// A job, stage or task, such as poster-3fa9c1d20b4e/tile[3]; or a node's name or id prefix (at
    /// least six digits)
    #[arg(value_name = "JOB[/TASK]|NODE", value_parser = job_reference_parser(), add = complete_jobs())]
    pub(super) id: String,
    /// Also list the job's tasks
    #[arg(long)]
    pub(super) tasks: bool,
    /// Print the original job file
    #[arg(long, conflicts_with = "tasks")]
    pub(super) spec: bool,
}

#[derive(Clone, Debug, Args)]
pub(super) struct AttachArgs {
    /// The job to follow
    #[arg(value_name = "JOB", value_parser = job_reference_parser(), add = complete_jobs())]
    pub(super) id: String,
    /// Write the files below DIR [default: for a job file, ./NAME-xxxxxxxxxxxx; for `swarm run`,
    /// their original paths on the submitting machine; otherwise the current directory]
    #[arg(long, value_name = "DIR")]
    pub(super) to: Option<PathBuf>,
    /// Apply the job's changes again after `swarm undo`
    #[arg(long)]
    pub(super) redo: bool,
    /// Accept the results of tasks that did not find this path (repeatable)
    #[arg(long, value_name = "PATH", allow_hyphen_values = true)]
    pub(super) without: Vec<PathBuf>,
}

#[derive(Clone, Debug, Args)]
pub(super) struct UndoArgs {
    /// A job of the run; all jobs of a Python process are one run [default: the latest run that
    /// changed files in this directory]
    #[arg(value_name = "JOB")]
    pub(super) job: Option<String>,
    /// List what would be restored and removed, and change nothing
    #[arg(short = 'n', long)]
    pub(super) dry_run: bool,
    /// Also undo the files that have changed since the run, and move those versions to the trash
    #[arg(short, long)]
    pub(super) force: bool,
}

#[derive(Clone, Debug, Args)]
pub(super) struct WaitArgs {
    /// The jobs to wait for
    #[arg(required = true, value_name = "JOB", value_parser = job_reference_parser(), add = complete_jobs())]
    pub(super) ids: Vec<String>,
    /// Stop waiting after this time, such as 90s or 5m, and exit with 7
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub(super) timeout: Option<Duration>,
}

#[derive(Clone, Debug, Args)]
pub(super) struct LogsArgs {
    /// The job or task, such as poster-3fa9c1d20b4e/tile[3]
    #[arg(value_name = "JOB[/TASK]", value_parser = job_reference_parser(), add = complete_jobs())]
    pub(super) target: String,
    /// Print the tasks' standard output [default]
    #[arg(long)]
    pub(super) stdout: bool,
    /// Print the tasks' standard error
    #[arg(long)]
    pub(super) stderr: bool,
    /// Show only failed tasks, with both output streams unless one is selected
    #[arg(long)]
    pub(super) failed: bool,
    /// Prefix each line with the task's name
    #[arg(long)]
    pub(super) prefix: bool,
    /// Stream output from running tasks until the job finishes
    #[arg(short, long)]
    pub(super) follow: bool,
    /// Show only the last N lines of each task
    #[arg(long, value_name = "N")]
    pub(super) tail: Option<usize>,
    /// Do not filter control characters on a terminal [default: only newlines and tabs pass]
    #[arg(long)]
    pub(super) raw: bool,
}

#[derive(Clone, Debug, Args)]
pub(super) struct GetArgs {
    /// The job or task, such as poster-3fa9c1d20b4e/tile[3]
    #[arg(value_name = "JOB[/TASK]", value_parser = job_reference_parser(), add = complete_jobs())]
    pub(super) target: String,
    /// Destination directory, or `-` to print a single file [default: ./NAME-xxxxxxxxxxxx]
    pub(super) dest: Option<PathBuf>,
    /// Like DEST; `s3://BUCKET/PREFIX` uploads the files with your AWS credentials
    #[arg(long, value_name = "DEST", conflicts_with = "dest")]
    pub(super) to: Option<PathBuf>,
    /// Download only files whose name ('*.csv') or path under DEST ('merge/*') matches (repeatable)
    #[arg(long, value_name = "GLOB", value_parser = |text: &str| glob::Pattern::new(&to_nfc(text)))]
    pub(super) include: Vec<glob::Pattern>,
    /// Overwrite existing files
    #[arg(long)]
    pub(super) force: bool,
}

/// Subcommands of `swarm module`.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum ModuleSubcommand {
    /// Run a module without a job file, print its output and download its files; exits with 3 if a
    /// task fails
    #[command(after_help = examples!(
        "swarm module run hello.wasm",
        "swarm module run echo.wasm {.}.out ::: a.txt b.txt",
        "swarm module run echo.wasm --range 0..3 '{{ item }}'",
        "swarm module run echo.wasm --each-line lines.txt --local '{{ item }}'",
    ))]
    Run(Box<ModuleRunArgs>),
    /// Permanently publish a module version; `module.toml` requires `name`, `namespace`, `version`
    /// and `binary`, and accepts `description`, `required_extensions` and `permissions`
    #[command(after_help = examples!("swarm module publish", "swarm module publish module.toml -o json"))]
    Publish {
        /// Path to the manifest; `binary` is resolved relative to it
        #[arg(default_value = "module.toml")]
        manifest: PathBuf,
    },
    /// List published modules
    #[command(after_help = examples!("swarm module ls", "swarm module ls sh.example.loudify -o json"))]
    Ls {
        /// Filter by module name, such as `sh.example.loudify`
        name: Option<String>,
    },
    /// Show the version that a module reference resolves to
    #[command(after_help = examples!("swarm module show sh.example.loudify@1", "swarm module show sh.example.loudify -o id"))]
    Show {
        /// The module reference, such as `sh.example.loudify@1`; append `#KEY` to require a
        /// specific publisher
        #[arg(value_name = "NAME@VERSION")]
        reference: String,
    },
    /// Show the imports, exports, memory and size of a module, and whether it can run as a task
    #[command(after_help = examples!("swarm module inspect hello.wasm", "swarm module inspect hello.wasm -o json"))]
    Inspect {
        /// A WebAssembly file
        module: PathBuf,
    },
    /// Yank a version: new jobs cannot use it, but existing jobs still run
    #[command(after_help = examples!("swarm module yank sh.example.loudify@1.2.0"))]
    Yank {
        /// The version, such as `sh.example.loudify@1.2.0`
        #[arg(value_name = "NAME@VERSION")]
        reference: String,
    },
}

/// Subcommands of `swarm blob`.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum BlobSubcommand {
    /// List the node's blobs and why each is retained
    #[command(after_help = examples!("swarm blob ls", "swarm blob ls -o id"))]
    Ls,
    /// Fetch blobs to the node and retain them until they are unpinned
    #[command(after_help = examples!("swarm blob pin $(swarm blob put hello.wasm)"))]
    Pin(BlobHashArgs),
    /// Unpin blobs so that they can be garbage-collected
    #[command(after_help = examples!("swarm blob unpin $(swarm blob put hello.wasm)"))]
    Unpin(BlobHashArgs),
    /// Garbage-collect blobs that no pin, job or published module references
    #[command(after_help = examples!("swarm blob gc", "swarm blob gc --grace 10m -o json"))]
    Gc {
        /// Keep blobs that were written or used within this time, such as 10m [default: the node's
        /// setting, 1h]
        #[arg(long, value_name = "TIME", value_parser = parse_duration)]
        grace: Option<Duration>,
    },
    /// Store files on the node and print their hashes
    #[command(after_help = examples!("swarm blob put hello.wasm", "echo hello | swarm blob put -"))]
    Put {
        /// The files, or `-` for standard input
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
    /// Download and verify a blob from any node that has it
    #[command(after_help = examples!("swarm blob get $(swarm blob put hello.wasm) back.wasm"))]
    Get {
        /// The hash of the blob (blake3:HEX)
        #[arg(value_name = "HASH", value_parser = parse_blob_hash)]
        hash: Hash,
        /// Destination file [default: standard output]
        dest: Option<PathBuf>,
        /// Overwrite an existing file
        #[arg(long)]
        force: bool,
    },
    /// Show the size of blobs and whether the node has them in full
    #[command(after_help = examples!("swarm blob stat $(swarm blob put hello.wasm)"))]
    Stat(BlobHashArgs),
    /// Verify the node's copies of blobs; exits with 11 if one is corrupt
    #[command(after_help = examples!("swarm blob verify $(swarm blob put hello.wasm)"))]
    Verify(BlobHashArgs),
}

#[derive(Clone, Debug, Args)]
pub(super) struct BlobHashArgs {
    /// The hashes of the blobs (blake3:HEX)
    #[arg(required = true, value_name = "HASH")]
    pub(super) hashes: Vec<String>,
}

#[derive(Clone, Debug, Args)]
pub(super) struct CancelArgs {
    /// The jobs to cancel
    #[arg(required = true, value_name = "JOB", value_parser = job_reference_parser(), add = complete_jobs())]
    pub(super) ids: Vec<String>,
}

#[derive(Clone, Debug, Args)]
pub(super) struct RemoveJobsArgs {
    /// The jobs to remove, each with the jobs that run its dynamic tasks
    #[arg(required = true, value_name = "JOB", value_parser = job_reference_parser(), add = complete_jobs())]
    pub(super) ids: Vec<String>,
    /// Cancel a job that is still running, then remove it
    #[arg(short, long)]
    pub(super) force: bool,
}

#[derive(Clone, Debug, Args)]
pub(super) struct PruneJobsArgs {
    /// Remove only jobs that were submitted at least this long ago, such as 7d
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub(super) older_than: Option<Duration>,
    /// Remove only jobs in this state (repeatable)
    #[arg(long, value_name = "STATE", value_delimiter = ',')]
    pub(super) state: Vec<FinishedJobState>,
    /// Remove only jobs with this label, such as team=art; a key alone matches any value
    /// (repeatable)
    #[arg(long = "label", value_name = "K[=V]", value_parser = parse_label_filter)]
    pub(super) labels: Vec<String>,
    /// Empty this machine's trash instead, after which its runs cannot be undone; needs no node
    #[arg(long, conflicts_with_all = ["state", "labels"])]
    pub(super) trash: bool,
    /// List the jobs instead of removing them
    #[arg(short = 'n', long)]
    pub(super) dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long, alias = "force", short_alias = 'f')]
    pub(super) yes: bool,
}

#[derive(Clone, Debug, Args)]
pub(super) struct DiskUsageArgs {
    /// List the jobs that take disk space, largest first, instead of the nodes
    #[arg(long)]
    pub(super) jobs: bool,
}

#[derive(Clone, Debug, Args)]
pub(super) struct ValidateArgs {
    /// The job files to validate
    #[arg(required = true, value_name = "FILE")]
    pub(super) files: Vec<PathBuf>,
    /// Set a job parameter, such as size=8192 (repeatable)
    #[arg(long, value_name = "K=V", value_parser = parse_parameter)]
    pub(super) set: Vec<(String, String)>,
}

/// The format of a node's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum LogFormat {
    Text,
    Json,
}

/// A value of `swarm prune --state`.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(super) enum FinishedJobState {
    Done,
    Failed,
    Cancelled,
}
