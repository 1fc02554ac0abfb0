//! Gives each stage of native commands its [`Environment`], and downloads the inputs with a `url`.
//!
//! Invariants:
//! - Only a `SubmitterResolver` reads the submitter's installed software or contacts a server.
//!   Nodes have none, so a job that arrives over the HTTP API can do neither.
//! - The resolver is called only if the rest of the job file is valid, because it may take minutes.

use std::collections::{BTreeMap, BTreeSet};

use swarm_protocol::{
    ANY_COMMAND, Environment, EnvironmentVariant, Hash, InputSource, InputSpec,
    PlacementConstraint, Program, StageSpec,
};

use super::blobs::JobBlobLoader;
use super::error::{JobFileErrorCollector, JobFileErrorWithSpan};
use super::syntax::{Located, LocatedString, TomlValue};
use super::template::{self, JobParams};
use crate::parsed::{
    ImageConfig, JobFileInputSource, JobFileTaskDefinition, ParsedJobFile, PrebuiltEnvironment,
    ShipSetting, SoftwareKeys, TaskProgram,
};
use crate::submitter::{ImageSelection, StageEnvironmentRequest};

/// Maximum number of tasks whose commands a [`StageEnvironmentRequest`] has.
const SAMPLED_COMMANDS_MAX: usize = 1000;
/// The architectures that nodes advertise.
const ARCHITECTURES: [&str; 8] = [
    "x86_64",
    "aarch64",
    "arm",
    "x86",
    "riscv64",
    "powerpc64",
    "s390x",
    "loongarch64",
];
const URL_SCHEMES: [&str; 3] = ["https://", "http://", "s3://"];

impl SoftwareKeys {
    /// The keys that are set and need a `SubmitterResolver`, with their positions.
    fn submitter_keys(&self) -> impl Iterator<Item = Located<&'static str>> {
        let keys = [
            self.image.as_ref().map(|it| it.with_value("image")),
            self.conda.as_ref().map(|it| it.with_value("conda")),
            self.with.first().map(|it| it.with_value("with")),
            self.ship.as_ref().map(|it| it.with_value("ship")),
        ];
        keys.into_iter().flatten()
    }

    /// Rejects keys that contradict each other, or that need a resolver if there is none.
    pub(super) fn check(&self, has_resolver: bool) -> Result<(), JobFileErrorWithSpan> {
        let never_ships = self.ship.as_ref().map(|it| it.value) == Some(ShipSetting::Never);
        for key in self.submitter_keys() {
            let name = key.value;
            let adds_software = name != "ship" || never_ships;
            let complete_key = match (&self.environment, &self.image) {
                (Some(_), _) => Some("environment"),
                (None, Some(_)) if name != "image" => Some("image"),
                _ => None,
            };
            if let Some(other) = complete_key.filter(|_| adds_software) {
                return Err(key.error(format!(
                    "`{name}` cannot be combined with `{other}`, which provides all of the \
                     command's software"
                )));
            }
            if !has_resolver {
                return Err(key.error(format!(
                    "`{name}` needs the submitter's machine; submit the job with `swarm submit`, \
                     or set `environment` to the output of `swarm pack`"
                )));
            }
        }
        Ok(())
    }
}

/// Completes the `stages` that were built from the valid `job`.
pub(super) fn resolve_external(
    stages: &mut [StageSpec],
    job: &ParsedJobFile,
    params: &JobParams,
    blobs: &mut JobBlobLoader<'_>,
) -> Result<(), JobFileErrorCollector> {
    let task_of = |stage: &StageSpec| job.tasks.iter().find(|task| task.name.value == stage.name);
    let mut diagnostics = JobFileErrorCollector::default();
    let mut downloads = BTreeMap::new();
    for stage in stages.iter_mut() {
        if let Some(task) = task_of(stage) {
            download_inputs(stage, task, &mut downloads, blobs, &mut diagnostics);
        }
    }
    diagnostics.into_result()?;
    for stage in stages {
        if let Some(task) = task_of(stage) {
            let environment = stage_environment(stage, task, job, params, blobs)?;
            set_environment(stage, environment);
        }
    }
    Ok(())
}

/// The result of downloading each URL with its expected checksum.
type Downloads<'t> = BTreeMap<(&'t str, Option<&'t str>), Result<Hash, String>>;

fn download_inputs<'t>(
    stage: &mut StageSpec,
    task: &'t JobFileTaskDefinition,
    downloads: &mut Downloads<'t>,
    blobs: &mut JobBlobLoader<'_>,
    diagnostics: &mut JobFileErrorCollector,
) {
    let Some(resolver) = blobs.submitter() else {
        return;
    };
    for (path, input) in &task.inputs {
        let Some(JobFileInputSource::Url(url)) = &input.value.kind else {
            continue;
        };
        let sha256 = input.value.sha256.as_deref();
        let downloaded = downloads.entry((&url.value, sha256)).or_insert_with(|| {
            let blob = resolver.download(&url.value, sha256)?;
            Ok(blobs.add_blob(blob))
        });
        match downloaded {
            Ok(hash) => stage.inputs.push(InputSpec {
                path: path.clone(),
                source: InputSource::File(*hash),
                workdir: input.value.workdir.value,
            }),
            Err(message) => diagnostics.record(url.error(message.clone())),
        }
    }
}

fn stage_environment(
    stage: &StageSpec,
    task: &JobFileTaskDefinition,
    job: &ParsedJobFile,
    params: &JobParams,
    blobs: &mut JobBlobLoader<'_>,
) -> Result<Environment, JobFileErrorWithSpan> {
    let keys = &task.software;
    if let Some(prebuilt) = &keys.environment {
        return Ok(prebuilt.value.add_to(blobs));
    }
    let (TaskProgram::Command(argv), Some(resolver)) = (&task.program, blobs.submitter()) else {
        return Ok(Environment::default());
    };
    let input_files = stage.inputs.iter().filter_map(|input| match input.source {
        InputSource::File(hash) => Some((input.path.as_str(), blobs.content_of(hash)?)),
        _ => None,
    });
    let conditions = task.placement.value.require.iter();
    let request = StageEnvironmentRequest {
        base_directory: blobs.base_directory(),
        image: keys.image.as_ref().map(|image| image.value.to_selection()),
        conda: keys.conda.as_ref().map(|path| path.value.as_str()),
        with: keys.with.iter().map(|it| it.value.clone()).collect(),
        ship: keys.ship.as_ref().map(|it| it.value).unwrap_or_default(),
        commands: sample_commands(&argv[0].value, stage, task, params),
        input_files: input_files.collect(),
        sets_search_path: task.env.contains_key("PATH"),
        allows_volunteers: job.options.volunteers,
        installed_programs: conditions
            .filter_map(PlacementConstraint::tested_program)
            .collect(),
    };
    let resolved =
        resolver
            .environment(&request)
            .map_err(|message| match keys.submitter_keys().next() {
                Some(key) => key.error(message),
                None => argv[0].error(message),
            })?;
    for blob in resolved.blobs {
        blobs.add_blob(blob);
    }
    Ok(resolved.environment)
}

/// Renders the commands of the first tasks, since an item may be a line for a shell.
fn sample_commands(
    program: &str,
    stage: &StageSpec,
    task: &JobFileTaskDefinition,
    params: &JobParams,
) -> BTreeSet<Vec<String>> {
    let count = task.items.len().clamp(1, SAMPLED_COMMANDS_MAX);
    let render = |index: usize| {
        let variables = template::task_variables(stage, index as u32, task.items.get(index));
        let variables = variables.with_params(params);
        // The templates have been checked for these tasks.
        let arguments = stage.args.iter();
        let arguments = arguments.map(|it| template::render(it, &variables).unwrap_or_default());
        [program.to_owned()].into_iter().chain(arguments).collect()
    };
    (0..count).map(render).collect()
}

/// Makes a stage need a node that matches the environment, instead of one that has its program.
fn set_environment(stage: &mut StageSpec, environment: Environment) {
    let (Program::Process(process), Some(constraint)) =
        (&mut stage.program, environment.constraint())
    else {
        return;
    };
    let required = &mut stage.options.placement.require;
    // An equal condition from `where` comes earlier, and stays.
    let has_program = PlacementConstraint::has_command(process.command.as_str());
    if let Some(implied) = required.iter_mut().rfind(|it| **it == has_program) {
        *implied = PlacementConstraint::has_command(ANY_COMMAND);
    }
    required.push(constraint);
    process.environment = environment;
}

impl ImageConfig {
    fn to_selection(&self) -> ImageSelection {
        let images = self.by_architecture.iter();
        let images = images.map(|(arch, image)| (arch.clone(), image.value.clone()));
        match &self.single {
            Some(image) => ImageSelection::Single(image.clone()),
            None => ImageSelection::ByArchitecture(images.collect()),
        }
    }
}

impl PrebuiltEnvironment {
    fn add_to(&self, blobs: &mut JobBlobLoader<'_>) -> Environment {
        let mut environment = Environment::default();
        for variant in &self.variants {
            if let (Some(target), Some(manifest)) = (variant.target.clone(), variant.manifest) {
                blobs.add_stored(manifest);
                let variant = EnvironmentVariant { target, manifest };
                environment.variants.push(variant);
            }
        }
        self.layers.iter().for_each(|hash| blobs.add_stored(*hash));
        environment
    }
}

pub(super) fn parse_blob_hash(value: &TomlValue<'_>) -> Result<Hash, JobFileErrorWithSpan> {
    let text = value.text();
    let hash = text.strip_prefix("blake3:").and_then(|_| text.parse().ok());
    hash.ok_or_else(|| {
        value.command_line_error("must be `blake3:` followed by 64 hexadecimal digits")
    })
}

pub(super) fn parse_url(value: &TomlValue<'_>) -> Result<LocatedString, JobFileErrorWithSpan> {
    let text = value.text();
    if URL_SCHEMES.iter().any(|scheme| text.starts_with(scheme)) {
        Ok(value.locate(text))
    } else {
        Err(value.command_line_error("must start with `https://`, `http://` or `s3://`"))
    }
}

pub(super) fn check_sha256(text: &str) -> Result<(), String> {
    match text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        true => Ok(()),
        false => Err("`sha256` must have 64 hexadecimal digits, as printed by `sha256sum`".into()),
    }
}

pub(super) fn check_image(text: &str) -> Result<(), String> {
    match text {
        "" => Err("`image` must not be empty".into()),
        _ if text.starts_with("blake3:") => {
            Err("`image` cannot be a stored blob; name a `docker://` image or a local file".into())
        }
        _ => Ok(()),
    }
}

pub(super) fn check_architecture(name: &str) -> Result<(), String> {
    match name {
        _ if ARCHITECTURES.contains(&name) => Ok(()),
        "amd64" => Err("unknown architecture `amd64`; did you mean `x86_64`?".into()),
        "arm64" => Err("unknown architecture `arm64`; did you mean `aarch64`?".into()),
        _ => Err(format!(
            "unknown architecture `{name}`; expected one such as `x86_64` or `aarch64`"
        )),
    }
}
