//! `swarm module`: publishes, lists and inspects WebAssembly modules.

use std::path::{Path, PathBuf};

use axum::body::Body;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use swarm_api::display::short_hex;
use swarm_api::view::{PublishModuleRequest, PublishedModuleInfo};
use swarm_api::{ApiError, ErrorCode, format_error_chain};
use swarm_client::SwarmClient;
use swarm_executor::{InvalidWasmModuleError, WasmImport, WasmModuleInfo};
use swarm_jobfile::{MODULE_BYTES_MAX, check_extensions, text};
use swarm_protocol::Hash;

use super::args::{self, GlobalArgs};
use super::output::{self, CliOutputFormat, format_bytes, format_key_values, sanitize};
use crate::module_arguments::read_limited;
use crate::module_check::validate_module;

/// Size limit for `module.toml`. Generous, since a description is at most 4 KiB.
const MANIFEST_BYTES_MAX: u64 = 64 * 1024;
/// Schema name for the output of `swarm module inspect`.
pub(super) const INSPECTION_SCHEMA: &str = "swarm.module-inspection/1";
/// Schema name for the output of `swarm module show`.
pub(super) const MODULE_SCHEMA: &str = "swarm.module/1";

/// The contents of `module.toml`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ModuleManifest {
    name: String,
    namespace: String,
    version: String,
    /// Path to the WebAssembly file, relative to the manifest.
    binary: PathBuf,
    #[serde(default)]
    description: String,
    #[serde(default)]
    required_extensions: Vec<String>,
    #[serde(default)]
    permissions: Vec<String>,
}

/// Runs `swarm module`.
pub(super) async fn module(
    client: &SwarmClient,
    global: &GlobalArgs,
    command: &args::ModuleSubcommand,
) -> Result<(), ApiError> {
    match command {
        args::ModuleSubcommand::Run(args) => crate::module_run::run(global, args).await,
        args::ModuleSubcommand::Publish { manifest } => publish(client, global, manifest).await,
        args::ModuleSubcommand::Ls { name } => output::print_list(
            global.output,
            &client.modules(name.as_deref().unwrap_or_default()).await?,
        ),
        args::ModuleSubcommand::Show { reference } => {
            show(global.output, &client.module(reference).await?)
        }
        args::ModuleSubcommand::Yank { reference } => {
            output::print_list(global.output, &client.yank(reference).await?)
        }
        args::ModuleSubcommand::Inspect { module } => inspect(global.output, module),
    }
}

async fn publish(client: &SwarmClient, global: &GlobalArgs, path: &Path) -> Result<(), ApiError> {
    let hint = "see `swarm module publish --help` for the manifest format";
    let manifest = read_manifest(path).map_err(|failure| failure.hint(hint))?;
    let binary = path
        .parent()
        .unwrap_or(Path::new(""))
        .join(&manifest.binary);
    let module = read_limited(&binary, MODULE_BYTES_MAX)?;
    check_runnable(&binary, &module)?;
    let request = PublishModuleRequest {
        name: format!("{}.{}", manifest.namespace, manifest.name),
        version: manifest.version,
        wasm: Hash::of(&module).to_hex(),
        description: manifest.description,
        extensions: manifest.required_extensions,
        permissions: manifest.permissions,
    };
    let published = upload_and_publish(client, module, &request).await?;
    let name = format!("{}@{}", published.name, published.version);
    if let Err(error) = check_extensions(&name, &published.extensions) {
        stderr_line!(
            "warning: {}",
            swarm_api::display::sanitize(&error.to_string())
        );
    }
    output::print_object(global.output, MODULE_SCHEMA, &published, &name, || {
        format!("{name}\n")
    })
}

/// Expands `1` and `1.2` to semantic versions.
fn complete_version(version: String) -> String {
    let is_numeric = version.split('.').all(|part| part.parse::<u64>().is_ok());
    match version.split('.').count() {
        1 if is_numeric => version + ".0.0",
        2 if is_numeric => version + ".0",
        _ => version,
    }
}

/// Uploads a module to the node if it is missing there, and publishes it.
pub(super) async fn upload_and_publish(
    client: &SwarmClient,
    module: Vec<u8>,
    request: &PublishModuleRequest,
) -> Result<PublishedModuleInfo, ApiError> {
    let hash = Hash::of(&module);
    if client.missing_blobs(&[hash]).await?.contains(&hash) {
        client.put_blob(hash, Body::from(module)).await?;
    }
    let published = client.publish_module(request).await?;
    if published.disputed {
        let PublishedModuleInfo { name, version, .. } = &published;
        stderr_line!(
            "a different module was also published as {name}@{version}; publish yours under a newer version"
        );
    }
    Ok(published)
}

fn read_manifest(path: &Path) -> Result<ModuleManifest, ApiError> {
    let bytes = read_limited(path, MANIFEST_BYTES_MAX)?;
    let invalid =
        |why: String| ApiError::new(ErrorCode::Invalid, format!("`{}`: {why}", path.display()));
    let text = text::decode(bytes).map_err(|why| invalid(format!("not a text file: {why}")))?;
    let mut manifest: ModuleManifest =
        toml::from_str(&text).map_err(|error| invalid(error.to_string().trim_end().into()))?;
    manifest.version = complete_version(manifest.version);
    let version = manifest.version.parse::<semver::Version>();
    version.map_err(|error| {
        invalid(format!(
            "invalid semantic version `{}`: {error}",
            manifest.version
        ))
    })?;
    Ok(manifest)
}

/// Fails if the module cannot run as a task.
pub(super) fn check_runnable(path: &Path, module: &[u8]) -> Result<(), ApiError> {
    let invalid = |why| {
        ApiError::new(
            ErrorCode::Invalid,
            format!("`{}` is not a runnable module: {why}", path.display()),
        )
    };
    validate_module(module, "_start").map(drop).map_err(invalid)
}

fn show(format: CliOutputFormat, module: &PublishedModuleInfo) -> Result<(), ApiError> {
    output::print_object(
        format,
        MODULE_SCHEMA,
        module,
        &format!("blake3:{}", module.wasm),
        || format_module(module),
    )
}

fn format_module(module: &PublishedModuleInfo) -> String {
    let mut lines = vec![
        ("module", format!("{}@{}", module.name, module.version)),
        ("wasm", format!("blake3:{}", module.wasm)),
        ("size", format_bytes(module.len_bytes)),
        ("published", module.published.clone()),
        ("publisher", module.publisher.clone()),
    ];
    for (label, list) in [
        ("needs", &module.extensions),
        ("permissions", &module.permissions),
    ] {
        if !list.is_empty() {
            lines.push((label, sanitize(&list.join(", "))));
        }
    }
    if !module.description.is_empty() {
        lines.push(("about", sanitize(&module.description)));
    }
    if module.yanked {
        lines.push(("yanked", "this version should no longer be used".into()));
    }
    if module.disputed {
        lines.push((
            "disputed",
            "a different module was also published as this version; see `swarm module ls`".into(),
        ));
    }
    format_key_values(&lines)
}

impl output::TableRow for PublishedModuleInfo {
    const HEADER: &'static [&'static str] =
        &["MODULE", "PUBLISHER", "SIZE", "WASM", "STATE", "ABOUT"];
    const OPTIONAL_COLUMNS: &'static [&'static str] = &["SIZE"];
    const WRAPPED_COLUMNS: &'static [&'static str] = &["ABOUT"];

    fn cells(&self) -> Vec<String> {
        let note = match (self.yanked, self.disputed) {
            (true, _) => "yanked",
            (false, true) => "disputed",
            (false, false) => "",
        };
        vec![
            format!("{}@{}", self.name, self.version),
            short_hex(&self.publisher).into(),
            format_bytes(self.len_bytes),
            short_hex(&self.wasm).into(),
            note.into(),
            sanitize(self.description.lines().next().unwrap_or_default()),
        ]
    }

    fn id(&self) -> String {
        self.wasm.clone()
    }
}

/// The output of `swarm module inspect`.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct ModuleInspectionReport {
    /// The module's BLAKE3 hash, as 64 hexadecimal digits.
    wasm: String,
    len_bytes: u64,
    memory_bytes: Option<u64>,
    memory_bytes_max: Option<u64>,
    functions: u32,
    code_bytes: u64,
    data_bytes: u64,
    /// The imports, such as `function wasi_snapshot_preview1.fd_read`. Those unavailable to tasks
    /// are marked.
    imports: Vec<String>,
    /// The exports, such as `function _start`.
    exports: Vec<String>,
    /// Import namespaces that no node provides.
    needs: Vec<String>,
    /// Why the module cannot run as a task; absent if it can.
    #[serde(skip_serializing_if = "Option::is_none")]
    refused: Option<String>,
}

fn inspect(format: CliOutputFormat, path: &Path) -> Result<(), ApiError> {
    let bytes = read_limited(path, MODULE_BYTES_MAX)?;
    let item = ModuleInspectionReport::from_wasm(&bytes).map_err(|error| {
        ApiError::new(
            ErrorCode::Invalid,
            format!(
                "`{}` is not a module: {}",
                path.display(),
                format_error_chain(&error)
            ),
        )
    })?;
    output::print_object(
        format,
        INSPECTION_SCHEMA,
        &item,
        &format!("blake3:{}", item.wasm),
        || item.to_text(),
    )
}

impl ModuleInspectionReport {
    fn from_wasm(module: &[u8]) -> Result<Self, InvalidWasmModuleError> {
        let inspection = WasmModuleInfo::inspect(module)?;
        let needs = inspection
            .unsupported_namespaces()
            .into_iter()
            .map(String::from)
            .collect();
        let import = |import: WasmImport| match import.is_supported {
            true => import.to_string(),
            false => format!("{import}  (unavailable)"),
        };
        Ok(Self {
            wasm: Hash::of(module).to_hex(),
            len_bytes: module.len() as u64,
            memory_bytes: inspection.memory.map(|(initial, _)| initial),
            memory_bytes_max: inspection.memory.and_then(|(_, maximum)| maximum),
            functions: inspection.functions,
            code_bytes: inspection.code_bytes,
            data_bytes: inspection.data_bytes,
            imports: inspection.imports.into_iter().map(import).collect(),
            exports: inspection
                .exports
                .into_iter()
                .map(|(name, kind)| format!("{kind} {name}"))
                .collect(),
            needs,
            refused: inspection
                .validation_error
                .map(|refused| refused.to_string()),
        })
    }

    fn to_text(&self) -> String {
        let memory = match (self.memory_bytes, self.memory_bytes_max) {
            (None, _) => "none".to_owned(),
            (Some(initial), None) => format!("{} initial", format_bytes(initial)),
            (Some(initial), Some(maximum)) => format!(
                "{} initial, {} maximum",
                format_bytes(initial),
                format_bytes(maximum)
            ),
        };
        let verdict = match &self.refused {
            None => "can run as a task".to_owned(),
            Some(why) => format!("cannot run as a task: {why}"),
        };
        let mut lines = vec![
            ("wasm", format!("blake3:{}", self.wasm)),
            ("size", format_bytes(self.len_bytes)),
            (
                "code",
                format!(
                    "{} functions, {}",
                    self.functions,
                    format_bytes(self.code_bytes)
                ),
            ),
            ("data", format_bytes(self.data_bytes)),
            ("memory", memory),
        ];
        if !self.needs.is_empty() {
            lines.push(("needs", self.needs.join(", ")));
        }
        lines.push(("verdict", sanitize(&verdict)));
        let imports = self
            .imports
            .iter()
            .map(|import| format!("import  {import}\n"));
        let exports = self
            .exports
            .iter()
            .map(|export| format!("export  {export}\n"));
        format_key_values(&lines) + &imports.chain(exports).collect::<String>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manifest_errors_name_the_offending_key() {
        let dir = tempfile::tempdir().unwrap();
        let read = |text: &str| {
            std::fs::write(dir.path().join("module.toml"), text).unwrap();
            read_manifest(&dir.path().join("module.toml"))
        };
        let text = "name = \"loudify\"\nnamespace = \"sh.example\"\nversion = \"1.2.0\"\nbinary = \"l.wasm\"\n";
        let manifest = read(text).unwrap();
        assert_eq!(
            (manifest.version.as_str(), manifest.binary),
            ("1.2.0", PathBuf::from("l.wasm"))
        );
        for (short, complete) in [("1", "1.0.0"), ("1.2", "1.2.0")] {
            let manifest = read(&text.replace("1.2.0", short)).unwrap();
            assert_eq!(manifest.version, complete);
        }
        for (invalid, expected) in [
            (text.replace("1.2.0", "1.x"), "version"),
            (format!("{text}binray = 1\n"), "binray"),
            ("name = \"x\"".into(), "namespace"),
        ] {
            let failure = read(&invalid).unwrap_err();
            assert!(
                failure.code == ErrorCode::Invalid && failure.message.contains(expected),
                "{}",
                failure.message
            );
        }
    }
}
