//! Packs the programs that a job needs into layers.

mod blob;
mod conda;
mod infer;
mod pack;
mod prefix;
mod python;

pub use self::blob::{PackedEnvironment, PackedLayer};
pub use self::conda::{CondaActivation, CondaError, create_conda_prefix};
pub use self::infer::{
    AUTO_SHIP_BYTES_MAX, EnvironmentPreview, ExtraFiles, InferenceError, InferenceRequest,
    InferredEnvironment, InvalidShipPolicy, LINKER_CACHE_FILE, NodePlatform, PortableFiles,
    RequestedProgram, ShipPolicy, infer_environment, installed_libraries, preview_environment,
};
pub use self::pack::{LayerContents, LayerEntry, LayerPackError, LayerPacker, PackProgress};
pub use self::prefix::{
    ExternalToolError, InstallationPrefix, PROGRAM_DIRECTORIES, PrefixContents, PrefixError,
    PrefixKind, PrefixOptions, UserShell, is_managed_version, is_shim, withhold_files,
};
pub use self::python::{ScriptEnvironmentError, script_interpreter};
