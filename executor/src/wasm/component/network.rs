//! Denies a component the network, and notes that it has asked.
//!
//! Toolchains import sockets and HTTP whether or not a program uses them, so importing is allowed.

use wasmtime::component::types::ComponentItem;
use wasmtime::component::{Component, ResourceType, Val};

use super::{GuestLinker, interface};
use crate::wasm::limits::GuestAbortReason;

/// The functions through which all use of sockets begins.
const SOCKET_CONSTRUCTORS: [(&str, &str); 3] = [
    ("sockets/tcp-create-socket", "create-tcp-socket"),
    ("sockets/udp-create-socket", "create-udp-socket"),
    ("sockets/ip-name-lookup", "resolve-addresses"),
];

pub(super) fn add_to_linker(
    linker: &mut GuestLinker,
    component: &Component,
) -> wasmtime::Result<()> {
    for (name, function) in SOCKET_CONSTRUCTORS {
        interface(linker, name)?.func_new(function, |mut guest, _, _, results| {
            guest.data_mut().has_tried_network = true;
            let denied = Val::Enum("access-denied".into());
            results.fill(Val::Result(Err(Some(Box::new(denied)))));
            Ok(())
        })?;
    }
    add_http(linker, component)
}

/// Defines the imports of `wasi:http` as functions that abort the guest.
fn add_http(linker: &mut GuestLinker, component: &Component) -> wasmtime::Result<()> {
    let engine = component.engine();
    // An interface also lists the resources that it takes from earlier ones.
    let mut known_resources = Vec::new();
    for (name, import) in component.component_type().imports(engine) {
        let ComponentItem::ComponentInstance(instance) = import.ty else {
            continue;
        };
        let is_http = name.starts_with("wasi:http/");
        for (member, item) in instance.exports(engine) {
            match item.ty {
                ComponentItem::Resource(resource) if !known_resources.contains(&resource) => {
                    known_resources.push(resource);
                    if is_http {
                        let unused = ResourceType::host::<()>();
                        linker
                            .instance(name)?
                            .resource(member, unused, |_, _| Ok(()))?;
                    }
                }
                ComponentItem::ComponentFunc(_) if is_http => {
                    linker
                        .instance(name)?
                        .func_new(member, |_, _, _, _| Err(GuestAbortReason::Network.into()))?;
                }
                _ => {}
            }
        }
    }
    Ok(())
}
