//! Turns container images into an environment with one variant for each architecture.

use std::collections::BTreeSet;
use std::env::consts::ARCH;
use std::sync::Arc;

use swarm_api::display::sanitize;
use swarm_api::{ApiError, ErrorCode};
use swarm_environment::{NodePlatform, PackedLayer};
use swarm_jobfile::{ImageSelection, text};
use swarm_protocol::{EnvName, EnvValue, EnvironmentManifest, EnvironmentRoot, EnvironmentTarget};
use swarm_remote::{ImagePlatform, ImageSource};

use super::BuiltEnvironment;
use crate::blocking::block_on_thread;
use crate::error::library_error;
use crate::frontend::Frontend;
use crate::named_path::NamedPathRules;
use crate::remote::remote_client;

/// The `PATH` of an image that sets none, as in Docker.
const DEFAULT_SEARCH_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The images of a job.
pub struct ImageRequest<'a> {
    pub frontend: &'a Arc<dyn Frontend>,
    pub selection: &'a ImageSelection,
    /// For the paths of image files.
    pub path_rules: NamedPathRules<'a>,
    /// Variables that the user sets explicitly, and whose values in the image therefore do not
    /// apply.
    pub overridden_variables: &'a BTreeSet<&'a str>,
    /// Variables to set on top of the image's.
    pub variables: &'a [(String, String)],
}

/// The best shell that all architectures of an image have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ImageShell {
    None,
    Posix,
    Bash,
}

impl ImageRequest<'_> {
    /// Checks the names of the images, without contacting a registry.
    pub fn check(&self) -> Result<(), ApiError> {
        let images = self.images(&BTreeSet::new());
        images
            .iter()
            .try_for_each(|(name, _)| self.source(name).map(drop))
    }

    /// Pulls the images for the architectures of `nodes`, or for this machine's if there are none.
    /// Blocks.
    pub fn pull(&self, nodes: &[NodePlatform]) -> Result<(BuiltEnvironment, ImageShell), ApiError> {
        let mut architectures = BTreeSet::from_iter(nodes.iter().map(|node| node.arch.clone()));
        if architectures.is_empty() {
            architectures.insert(ARCH.to_owned());
        }
        let mut images = self.images(&architectures);
        // If no node has any of the architectures, all are pulled for nodes that may yet join.
        if images.iter().any(|it| it.1.is_subset(&architectures)) {
            images.retain(|it| it.1.is_subset(&architectures));
        }
        let mut built = BuiltEnvironment::default();
        let mut shell = ImageShell::Bash;
        for (name, architectures) in images {
            let source = self.source(name)?;
            let pulled = block_on_thread(async || {
                let pulled = remote_client(self.frontend)?
                    .pull_image(&source, &architectures)
                    .await;
                pulled.map_err(|error| library_error(ErrorCode::Invalid, &error, error.hint()))
            })?;
            for (arch, platform) in pulled.platforms {
                shell = shell.min(ImageShell::of(&platform));
                self.add_variant(&mut built, name, arch, platform)?;
            }
            built.contents.push(sanitize(name));
            let image = format!("{name} ({})", pulled.digest);
            built.images.push(sanitize(&image));
        }
        Ok((built, shell))
    }

    /// Each image, with the architectures that it is meant for.
    fn images(&self, architectures: &BTreeSet<String>) -> Vec<(&str, BTreeSet<String>)> {
        match self.selection {
            ImageSelection::Single(name) => vec![(name, architectures.clone())],
            ImageSelection::ByArchitecture(images) => images
                .iter()
                .map(|(arch, name)| (name.as_str(), [arch.clone()].into()))
                .collect(),
        }
    }

    fn source(&self, name: &str) -> Result<ImageSource, ApiError> {
        let expanded = text::expand_tilde(name.into());
        let source =
            ImageSource::parse(&expanded.to_string_lossy(), self.path_rules.base_directory)
                .map_err(|error| library_error(ErrorCode::Invalid, &error, error.hint()))?;
        if let ImageSource::File(path) = &source {
            self.path_rules.check(path)?;
        }
        Ok(source)
    }

    fn add_variant(
        &self,
        built: &mut BuiltEnvironment,
        name: &str,
        arch: String,
        platform: ImagePlatform,
    ) -> Result<(), ApiError> {
        let unusable = |error: &(dyn std::error::Error + 'static)| {
            let context = format!("cannot use the image `{}`", sanitize(name));
            ApiError::with_cause(ErrorCode::Invalid, &context, error)
        };
        let mut variables: Vec<(EnvName, EnvValue)> = Vec::new();
        let default_path = [("PATH".to_owned(), DEFAULT_SEARCH_PATH.to_owned())];
        let of_image = default_path.iter().chain(&platform.variables);
        let of_image = of_image.filter(|it| !self.overridden_variables.contains(it.0.as_str()));
        for (name, value) in of_image.chain(self.variables) {
            variables.retain(|(earlier, _)| earlier.as_str() != name);
            let name = name.parse().map_err(|error| unusable(&error))?;
            variables.push((name, value.parse().map_err(|error| unusable(&error))?));
        }
        let manifest = EnvironmentManifest {
            root: EnvironmentRoot::Layers,
            variables,
            ..EnvironmentManifest::default()
        };
        let layers = platform.layers.into_iter().map(|layer| PackedLayer {
            blob: layer.blob,
            file: layer.file,
        });
        let added = built
            .packed
            .add_variant(EnvironmentTarget::Arch(arch), manifest, layers);
        added.map_err(|error| unusable(&error))
    }
}

impl ImageShell {
    const fn of(platform: &ImagePlatform) -> Self {
        match (platform.has_bash, platform.has_sh) {
            (true, _) => Self::Bash,
            (false, true) => Self::Posix,
            (false, false) => Self::None,
        }
    }
}
