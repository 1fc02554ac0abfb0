//! Builds and uploads an environment for a client that submits jobs over the HTTP API.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;

use serde::Deserialize;
use swarm_api::display::sanitize;
use swarm_api::{ApiError, ErrorCode};
use swarm_environment::{
    ExtraFiles, LayerContents, LayerEntry, NodePlatform, PortableFiles, ShipPolicy, UserShell,
    withhold_files,
};
use swarm_jobfile::{ImageSelection, JobFileTable};
use swarm_workspace::capture::InvokedPrograms;
use swarm_workspace::selector::WithheldFileReason;

use super::{
    BuiltEnvironment, ImageRequest, LocalSoftwareRequest, activate_conda, blob_reference,
    node_platforms, upload_job_blobs,
};
use crate::frontend::Frontend;
use crate::named_path::NamedPathRules;
use crate::upload::FileGrowthPolicy;
use crate::{SwarmClient, library_error};

/// The process on whose behalf an environment is built.
#[derive(Debug)]
pub struct PackContext {
    pub working_directory: PathBuf,
    /// Its environment variables.
    pub variables: Vec<(OsString, OsString)>,
}

/// The software to ship. `swarm pack --help` describes the fields.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PackRequest {
    programs: Vec<String>,
    with: Vec<String>,
    exclude: Vec<String>,
    conda: Option<PathBuf>,
    image: Option<PackImage>,
    ship: Option<String>,
    interpreter: Option<PathBuf>,
    variables: BTreeMap<String, String>,
    mounts: BTreeSet<PathBuf>,
    layers: Vec<PackLayer>,
    portable: Option<PackPortableFiles>,
    volunteers: bool,
    /// Whether the caller packs again, and repeats its tasks, if a node's software changes.
    repacks: bool,
}

#[derive(Debug, Deserialize)]
#[serde(
    untagged,
    expecting = "`image` to be a string, or an object with a string for each architecture"
)]
enum PackImage {
    Single(String),
    ByArchitecture(BTreeMap<String, String>),
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PackLayer {
    name: String,
    /// The local file for each path in the sandbox.
    files: BTreeMap<PathBuf, PathBuf>,
    /// The directory of the user's own code that `files` are from, unless a package installed them.
    source_root: Option<PathBuf>,
}

/// What nodes get that use their own copies of `programs`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PackPortableFiles {
    programs: BTreeSet<String>,
    layers: Vec<PackLayer>,
    mounts: BTreeSet<PathBuf>,
    variables: BTreeMap<String, String>,
}

impl PackRequest {
    /// Builds the environment, uploads what the node lacks, and returns the value of the job file
    /// key `environment`. Blocks while it builds.
    pub async fn pack(
        self,
        client: &SwarmClient,
        context: PackContext,
    ) -> Result<JobFileTable, ApiError> {
        let nodes = node_platforms(&client.nodes().await?.items, self.volunteers);
        let built = self.build(&client.frontend, context, &nodes)?;
        let environments = std::slice::from_ref(&built);
        upload_job_blobs(client, &built.blobs(), FileGrowthPolicy::Fail, environments).await?;
        for image in &built.images {
            client.frontend.info(format!("using the image {image}"));
        }
        let layers = built.packed.layers.keys().copied().map(blob_reference);
        Ok(built
            .variants_table()
            .with("layers", Vec::from_iter(layers)))
    }

    fn build(
        mut self,
        frontend: &Arc<dyn Frontend>,
        context: PackContext,
        nodes: &[NodePlatform],
    ) -> Result<BuiltEnvironment, ApiError> {
        let ship = self.ship.as_deref().map(str::parse).transpose();
        let ship: Option<ShipPolicy> = ship
            .map_err(|error| ApiError::new(ErrorCode::Usage, format!("invalid `ship`: {error}")))?;
        let ship = ship.unwrap_or_default();
        match self.image.take() {
            Some(image) => self.pull_image(frontend, &context, image, ship, nodes),
            None => self.infer(&**frontend, context, ship, nodes),
        }
    }

    fn pull_image(
        self,
        frontend: &Arc<dyn Frontend>,
        context: &PackContext,
        image: PackImage,
        ship: ShipPolicy,
        nodes: &[NodePlatform],
    ) -> Result<BuiltEnvironment, ApiError> {
        let conflicts = [
            ("with", !self.with.is_empty()),
            ("conda", self.conda.is_some()),
            ("ship", ship == ShipPolicy::Never),
            ("interpreter", self.interpreter.is_some()),
            ("mounts", !self.mounts.is_empty()),
            ("layers", !self.layers.is_empty()),
            ("portable", self.portable.is_some()),
        ];
        if let Some((field, _)) = conflicts.iter().find(|(_, is_set)| *is_set) {
            let message = format!("`{field}` cannot be combined with `image`");
            return Err(ApiError::new(ErrorCode::Usage, message)
                .hint("install what the tasks need in the image"));
        }
        let selection = match image {
            PackImage::Single(name) => ImageSelection::Single(name),
            PackImage::ByArchitecture(images) if images.is_empty() => {
                return Err(ApiError::new(ErrorCode::Usage, "`image` must not be empty"));
            }
            PackImage::ByArchitecture(images) => ImageSelection::ByArchitecture(images),
        };
        let request = ImageRequest {
            frontend,
            selection: &selection,
            path_rules: NamedPathRules::new(&context.working_directory, &self.exclude),
            overridden_variables: &BTreeSet::new(),
            variables: &Vec::from_iter(self.variables),
        };
        request.pull(nodes).map(|(built, _shell)| built)
    }

    fn infer(
        self,
        frontend: &dyn Frontend,
        context: PackContext,
        ship: ShipPolicy,
        nodes: &[NodePlatform],
    ) -> Result<BuiltEnvironment, ApiError> {
        let PackContext {
            working_directory,
            mut variables,
        } = context;
        let path_rules = NamedPathRules::new(&working_directory, &self.exclude);
        let conda = self.conda.as_deref();
        let conda = conda.map(|path| activate_conda(frontend, path, path_rules, &mut variables));
        let mut programs = InvokedPrograms::default();
        for name in &self.programs {
            programs.insert(name, true);
        }
        let shell = UserShell::new(&working_directory, &variables)
            .with_excludes(&self.exclude)
            .map_err(|error| library_error(ErrorCode::Usage, &error, None))?;
        let mut withheld = BTreeSet::new();
        let (mut mounts, other_mounts): (Vec<_>, Vec<_>) =
            self.mounts.into_iter().partition(|mount| {
                let mut paths = self.layers.iter().flat_map(|layer| layer.files.keys());
                paths.any(|path| path.starts_with(mount))
            });
        let layers = shippable_layers(self.layers, &shell, &mut withheld);
        // A node would refuse a mount all of whose files were withheld.
        mounts.retain(|mount| {
            let mut paths = layers.iter().flat_map(|layer| layer.entries.keys());
            paths.any(|path| path.starts_with(mount))
        });
        let portable = self.portable.map(|files| PortableFiles {
            programs: files.programs,
            layers: shippable_layers(files.layers, &shell, &mut withheld),
            mounts: files.mounts,
            variables: files.variables.into_iter().collect(),
        });
        for (path, reason) in withheld {
            let path = sanitize(&path.to_string_lossy());
            frontend.warn(format!("`{path}` is not shipped, because it {reason}"));
        }
        let software = LocalSoftwareRequest {
            frontend,
            programs: &programs,
            installed_programs: &BTreeSet::new(),
            with: &self.with,
            conda: conda.transpose()?,
            extra: ExtraFiles {
                layers,
                mounts: mounts.into_iter().chain(other_mounts).collect(),
                variables: self.variables.into_iter().collect(),
                interpreter: self.interpreter,
                portable,
            },
            variables: &variables,
            shell: &shell,
            working_directory: &working_directory,
            for_volunteers: self.volunteers,
            has_workspace: false,
            expects_upgrades: !self.repacks,
            ship,
        };
        software.build(nodes)
    }
}

/// Converts the requested layers, and moves the files that stay on this machine to `withheld`.
fn shippable_layers(
    layers: Vec<PackLayer>,
    shell: &UserShell,
    withheld: &mut BTreeSet<(PathBuf, WithheldFileReason)>,
) -> Vec<LayerContents> {
    let convert = |layer: PackLayer| {
        let files = layer.files.into_iter();
        let entries = files.map(|(path, source)| (path, LayerEntry::Local(source)));
        let mut contents = LayerContents {
            name: layer.name,
            entries: entries.collect(),
        };
        withheld.extend(withhold_files(
            &mut contents,
            layer.source_root.as_deref(),
            shell,
        ));
        contents
    };
    layers.into_iter().map(convert).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_field_is_an_error_at_any_depth() {
        for request in [
            r#"{"program": ["a"]}"#,
            r#"{"layers": [{"file": {}}]}"#,
            r#"{"portable": {"with": []}}"#,
        ] {
            let error = serde_json::from_str::<PackRequest>(request).unwrap_err();
            assert!(error.to_string().starts_with("unknown field"), "{error}");
        }
    }
}
