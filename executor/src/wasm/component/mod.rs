//! Runs WASI 0.2 command components with the limits and the determinism of modules.
//!
//! The linker starts with wasmtime's implementation, and replaces the functions that would depend on
//! the machine or escape a quota. Their state is that of a module, in `guest`.

mod deterministic;
mod file_streams;
mod files;
mod network;
mod validate;

use wasmtime::Store;
use wasmtime::component::{Component, Linker};
use wasmtime_wasi::I32Exit;
use wasmtime_wasi::p2::bindings::sync::CommandPre;

pub(crate) use self::validate::{check, interfaces, is_supported_import};
use crate::wasm::guest::WasmGuestHostState;

/// The version under which wasmtime defines the interfaces. It also serves imports of other 0.2 versions.
const WASI_VERSION: &str = "0.2.12";

type GuestLinker = Linker<WasmGuestHostState>;
type Guest<'a> = wasmtime::StoreContextMut<'a, WasmGuestHostState>;

/// A component whose imports have been resolved. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LinkedComponent(CommandPre<WasmGuestHostState>);

impl LinkedComponent {
    pub(crate) fn new(component: &Component) -> wasmtime::Result<Self> {
        let mut linker = Linker::new(component.engine());
        wasmtime_wasi::p2::add_to_linker_sync(&mut linker)?;
        linker.allow_shadowing(true);
        deterministic::add_to_linker(&mut linker)?;
        files::add_to_linker(&mut linker)?;
        network::add_to_linker(&mut linker, component)?;
        CommandPre::new(linker.instantiate_pre(component)?).map(Self)
    }

    pub(crate) fn engine(&self) -> &wasmtime::Engine {
        self.0.engine()
    }

    /// Instantiates the component, and calls `wasi:cli/run`.
    pub(crate) fn call(&self, store: &mut Store<WasmGuestHostState>) -> wasmtime::Result<()> {
        let command = self.0.instantiate(&mut *store)?;
        let result = command.wasi_cli_run().call_run(store)?;
        result.map_err(|()| I32Exit(1).into())
    }
}

/// Reopens one of wasmtime's interfaces, such as `io/poll`.
fn interface<'a>(
    linker: &'a mut GuestLinker,
    name: &str,
) -> wasmtime::Result<wasmtime::component::LinkerInstance<'a, WasmGuestHostState>> {
    linker.instance(&format!("wasi:{name}@{WASI_VERSION}"))
}
