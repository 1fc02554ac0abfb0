//! Records in a job what its modules need of the nodes, before it is signed.

use std::fs::File;
use std::io::Read as _;

use swarm_executor::WasmEngine;
use swarm_protocol::{
    COMPONENTS_PROTOCOL_VERSION, Hash, JobSpec, MemberLivenessState, Program, WORKING_DIRECTORY,
};

use crate::handle::NodeHandle;

/// The length of the magic number and the version, which tell a component from a module.
const HEADER_BYTES: usize = 8;

impl NodeHandle {
    pub(super) fn mark_module_features(&self, spec: &mut JobSpec) {
        let programs = spec.stages.iter().map(|it| &it.program);
        let modules = Vec::from_iter(programs.filter_map(|it| match it {
            Program::Module(module) => Some(module.wasm),
            _ => None,
        }));
        let options = &mut spec.options;
        options.has_components |= modules.iter().any(|it| self.is_component(*it));
        modules
            .iter()
            .for_each(|it| self.fetcher.notify_stored(*it));
        if modules.is_empty() {
            return;
        }
        if !self.do_all_support(COMPONENTS_PROTOCOL_VERSION) {
            // The job is as it was for those nodes, so that it can run on them.
            for stage in spec.stages.iter_mut().filter(|it| !it.has_working_inputs()) {
                stage.outputs.retain(|it| it.path != WORKING_DIRECTORY);
            }
        } else if options.seed.is_none() {
            options
                .clock_start_unix_s
                .get_or_insert(spec.submitted_unix_ms / 1000);
        }
    }

    fn do_all_support(&self, version: u16) -> bool {
        self.members.borrow().iter().all(|it| {
            it.state == MemberLivenessState::Left || it.record.protocol_version >= version
        })
    }

    /// A published module that this node lacks counts as none, and an older node then rejects it.
    fn is_component(&self, module: Hash) -> bool {
        let mut header = [0; HEADER_BYTES];
        let read =
            File::open(self.blobs.path(module)).and_then(|mut it| it.read_exact(&mut header));
        read.is_ok() && WasmEngine::is_component(&header)
    }
}
